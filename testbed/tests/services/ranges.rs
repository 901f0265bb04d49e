//! Published port ranges.

use std::{
    net::{IpAddr, SocketAddr, TcpListener},
    time::Duration,
};

use anyhow::{Context as _, ensure};
use weft_testbed::{Answer, By, Container, Echo, Host, Lab, Stop, eventually};

const TIMEOUT: Duration = Duration::from_mins(1);

fn serve(container: &Container, ports: &[u16]) -> anyhow::Result<Vec<Echo>> {
    ports.iter().map(|port| Echo::start(container, *port)).collect()
}

fn ask(lab: &Lab, by: By, ip: IpAddr, port: u16) -> anyhow::Result<Answer> {
    by.ask(&lab.underlay_namespace(), SocketAddr::new(ip, port))
}

fn reached(lab: &Lab, by: By, ip: IpAddr, port: u16) -> anyhow::Result<Answer> {
    eventually(TIMEOUT, &format!("{ip} serves port {port}"), || ask(lab, by, ip, port))
}

fn rules(host: &Host) -> anyhow::Result<String> {
    host.sh(r#"nft -j list ruleset | grep -o '{"rule":' | wc -l"#)
}

/// `WEFT_TEST_PORTS` sets the size of the large range.
#[test]
fn label_range_reaches_every_port_with_constant_rules() -> anyhow::Result<()> {
    let size: u16 = std::env::var("WEFT_TEST_PORTS").map_or(Ok(500), |text| text.parse())?;
    let lab = Lab::cluster(2)?;
    lab.create_network("app --subnet 10.40.0.0/24 --subnet fd00:40::/64 --label-ports 80")?;
    lab.underlay_sh("ip address add fd98::1/64 dev br0 nodad")?;
    lab.host(1).sh("ip address add fd98::11/64 dev eth0 nodad")?;
    // The sockets of a large range must not use up the agent's descriptors.
    let agent = format!("$(cat {}/agent.pid)", lab.host(1).dir().display());
    lab.host(1).sh(&format!("prlimit --pid {agent} --nofile=600:"))?;
    let entries = [lab.host(1).address(), lab.host(2).address(), "fd98::11".parse()?];
    let (turn, last) = (lab.host(2).container("turn")?, 10_000 + size - 1);
    let _echoes = serve(&turn, &[10_000, 10_002, last, last + 1])?;
    let mut counts = Vec::new();
    for (end, is_first) in [(10_002, true), (last, false)] {
        turn.attach("app", &format!("--label weft.publish=10000-{end}/udp"))?;
        let remedy = format!("network update app --label-ports-add 10000-{end}/udp");
        eventually(TIMEOUT, "the range is reported", || {
            lab.host(2).finding("label-ignored", &[&remedy])
        })?;
        lab.host(1).weft(&remedy)?.ok()?;
        for (ip, port) in entries.iter().flat_map(|ip| [(*ip, 10_000), (*ip, end)]) {
            reached(&lab, By::Udp, ip, port)?;
        }
        counts.push([rules(lab.host(1))?, rules(lab.host(2))?]);
        if is_first {
            turn.detach("app")?;
        }
    }
    ensure!(counts[0] == counts[1], "the number of rules grows with the range: {counts:?}");
    ensure!(lab.host(2).findings("label-ignored")?.is_empty());
    ensure!(ask(&lab, By::Udp, entries[0], last + 1).is_err(), "the next port is open");
    ensure!(ask(&lab, By::Tcp, entries[0], last).is_err(), "TCP is open");

    lab.host(1).stop_agent(Stop::Killed)?;
    reached(&lab, By::Udp, entries[0], 10_002)?;
    lab.host(1).start_agent()?;
    reached(&lab, By::Udp, entries[0], last)?;
    lab.finish();
    Ok(())
}

#[test]
fn declared_range_works_with_the_options_of_a_port() -> anyhow::Result<()> {
    let lab = Lab::cluster(2)?;
    let (one, two) = (lab.host(1), lab.host(2));
    lab.create_network("app --subnet 10.40.0.0/24")?;
    let backends = [one.container("near")?, two.container("far")?];
    let mut echoes = Vec::new();
    for backend in &backends {
        backend.attach("app", "--service ftp")?;
        echoes.push(serve(backend, &[7000, 7001, 7009])?);
    }
    one.weft("service create ftp --network app --affinity 1m -p 7000-7009")?.ok()?;
    let names = |ports: [u16; 3]| {
        let all = ports.map(|port| ask(&lab, By::Tcp, one.address(), port).map(|it| it.name));
        all.into_iter().collect::<anyhow::Result<Vec<_>>>()
    };
    eventually(TIMEOUT, "a client has one backend on all ports", || {
        let names = names([7000, 7001, 7009])?;
        ensure!(names.iter().all(|name| *name == names[0]), "{names:?}");
        Ok(())
    })?;

    // A range may lead to other ports, and no other service may take one of its own.
    let solo = two.container("solo")?;
    solo.attach("app", "")?;
    echoes.push(serve(&solo, &[7000, 7001, 7009])?);
    two.weft("publish solo 7000-7009 --network app --port 8000-8009")?.ok()?;
    let answer = reached(&lab, By::Tcp, one.address(), 8009)?;
    ensure!(answer.name == "solo" && answer.client == lab.router(), "{answer:?}");
    ensure!(ask(&lab, By::Tcp, one.address(), 8002).is_err(), "8002 does not lead to 7002");
    one.weft("publish near 7000 --network app --port 8005")?.refused(1, &["8005", "solo"])?;

    // A policy for one target port closes only its host port.
    let inside = backends[0].namespace()?;
    let from_near = |port| By::Tcp.ask(&inside, SocketAddr::new(two.address(), port));
    eventually(TIMEOUT, "a container reaches the range", || from_near(8009))?;
    one.weft("policy deny app --from near --to solo --port 7009")?.ok()?;
    eventually(TIMEOUT, "the policy applies", || from_near(8009).err().context("8009 is open"))?;
    eventually(TIMEOUT, "the other ports stay open", || from_near(8001))?;

    let closes = |port| {
        eventually(TIMEOUT, &format!("port {port} closes"), || {
            ask(&lab, By::Tcp, one.address(), port).err().context("it is open")
        })
    };
    let admit = |range: &str| {
        two.weft(&format!("publish solo 7000-7009 --port 8000-8009 --allow-from {range}"))?.ok()
    };
    admit("198.51.100.0/24")?;
    closes(8009)?;
    admit(&lab.router().to_string())?;
    reached(&lab, By::Tcp, one.address(), 8001)?;

    two.weft("unpublish solo 7000-7009")?.ok()?;
    eventually(TIMEOUT, "the ports are free", || {
        one.inside(|| Ok(TcpListener::bind("0.0.0.0:8001")?))
    })?;
    lab.finish();
    Ok(())
}
