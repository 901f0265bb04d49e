//! Connections from a host to its own containers, on a network that was created for Docker.

use std::{
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use anyhow::{Context as _, ensure};
use weft_testbed::{By, Container, Echo, Lab, bulk, eventually};

const TIMEOUT: Duration = Duration::from_mins(1);
const PORT: u16 = 7000;

#[test]
fn host_reaches_only_its_own_unguarded_containers() -> anyhow::Result<()> {
    let lab = Lab::cluster(2)?;
    let (host, here) = (lab.host(1), lab.host(1).namespace()?);
    host.sh("sysctl net.ipv4.conf.all.rp_filter=1")?;
    lab.create_network("app --docker --encrypted --subnet 10.81.0.0/24 --subnet fd00:81::/64")?;
    let gateways: [IpAddr; 2] = ["10.81.0.1".parse()?, "fd00:81::1".parse()?];
    let start = |index, name, options| {
        let container = lab.host(index).container(name)?;
        let ips: Vec<_> = container.attach("app", options)?.ips().collect();
        anyhow::Ok((ips, (Echo::start(&container, PORT)?, container)))
    };
    host.weft("service create pool --network app --vip 10.81.0.200")?.ok()?;
    let (web, (_echo, server)) = start(1, "web", "--service pool")?;
    let (db, _db) = start(1, "db", "-p 8080:7000")?;
    let (far, _far) = start(2, "far", "--service pool")?;
    host.weft("publish pool 9000:7000")?.ok()?;
    let seen = |by: By, to: (IpAddr, u16)| {
        eventually(TIMEOUT, "the host gets a reply", || by.ask(&here, to.into()))
            .map(|it| it.client)
    };
    let is_closed = |ip: IpAddr| By::Tcp.ask(&here, SocketAddr::new(ip, PORT)).is_err();
    let routes = |ip: IpAddr, link: &str| {
        eventually(TIMEOUT, &format!("{ip} is routed to {link}"), || {
            host.sh(&format!("ip route get {ip} | grep 'dev {link}'"))
        })
    };
    let explains = |target: &str, reason: &str| {
        let ran = host.weft(&format!("trace h1 {target}:{PORT}"))?;
        let text = ran.stdout.split_whitespace().collect::<Vec<_>>().join(" ");
        ensure!(
            ran.code == 5 && text.contains(reason) && text.contains("weft expose app"),
            "{ran}"
        );
        Ok(())
    };

    host.weft("policy deny app --to db")?.ok()?;
    host.weft("policy deny app --from db --to web")?.ok()?;
    eventually(TIMEOUT, "db is closed", || is_closed(db[0]).then_some(()).context("it is open"))?;
    for (family, loopback) in ["127.0.0.1", "::1"].into_iter().enumerate() {
        for by in [By::Tcp, By::Udp] {
            ensure!(seen(by, (web[family], PORT))? == gateways[family]);
        }
        ensure!(seen(By::Tcp, (loopback.parse()?, 8080))? == gateways[family]);
        ensure!(is_closed(db[family]) && is_closed(far[family]));
        bulk(&Container::running(host, "host", 1), &server, web[family], 1 << 20)?;
    }
    let vip = "10.81.0.200".parse()?;
    routes(vip, "eth0")?;
    host.sh(&format!("ip route add {vip} $(ip route get {} | grep -o 'via [^ ]*')", web[0]))?;
    ensure!(is_closed(vip), "the host reaches a VIP");
    host.sh(&format!("ip route del {vip}"))?;
    eventually(TIMEOUT, "the published port leads to the other host", || {
        let answer = By::Tcp.ask(&here, ([127, 0, 0, 1], 9000).into())?;
        ensure!(answer.name == "far" && answer.client == host.address(), "{answer:?}");
        Ok(())
    })?;
    lab.host(2).weft("trace h1 web:7000")?.ok()?;
    explains("db", "deny policy")?;
    explains("far", "none of its own containers")?;

    // Forwarded packets, and replies to a client of the site, keep their route.
    for source in [format!("{} iif eth0", lab.router()), host.address().to_string()] {
        host.sh(&format!("ip route get {} from {source} | grep 'dev eth0'", web[0]))?;
    }
    host.sh(&format!("! ip route get {} from fd98::1 iif eth0 | grep wfu", web[1]))?;
    host.sh(&format!("ip route add {} via {}", web[0], lab.router()))?;
    routes(web[0], "eth0")?;
    routes(db[0], "wfu")?;
    // A VPN's default route is not specific.
    host.sh(&format!(
        "ip route del {}; ip route add default dev eth0 table 9
         ip rule add lookup 9; ip rule add lookup main suppress_prefixlength 0",
        web[0]
    ))?;
    routes(web[0], "wfu")?;

    host.weft("expose app")?.ok()?;
    host.weft("policy allow app --from h1 --to db")?.ok()?;
    routes(web[0], "wfx")?;
    for ip in [web[0], db[0], far[0], far[1]] {
        ensure!(!gateways.contains(&seen(By::Tcp, (ip, PORT))?));
    }
    host.weft("hide app")?.ok()?;
    ensure!(seen(By::Tcp, (web[0], PORT))? == gateways[0]);

    lab.create_network("twin --subnet 10.81.0.0/25")?;
    let twin = host.container("twin")?;
    twin.attach("twin", "")?;
    routes(web[0], "eth0")?;
    explains("web", "overlaps")?;
    ensure!(!host.sh("weft export; weft network inspect app")?.contains("host-access"));
    lab.finish();
    Ok(())
}

#[test]
fn deny_warns_of_a_proxy_on_the_host_and_the_remedy_works() -> anyhow::Result<()> {
    let lab = Lab::cluster(1)?;
    let host = lab.host(1);
    lab.create_network("app --docker")?;
    let web = host.container("web")?;
    let address = web.attach("app", "")?.ips().next().context("web has no address")?;
    let _echo = Echo::start(&web, PORT)?;
    let namespace = host.namespace()?;
    let proxy = || By::Tcp.ask(&namespace, SocketAddr::new(address, PORT));
    eventually(TIMEOUT, "the proxy reaches web", proxy)?;

    let file = lab.dir().join("deny.toml");
    std::fs::write(&file, "[[network.app.policy]]\naction = 'deny'\nto = 'later'")?;
    for (command, warns) in [
        ("policy deny app --audit", false),
        ("policy deny app --to-cidr 192.0.2.0/24", false),
        ("policy deny app --from web --port 22", false),
        ("policy deny app --port 22 --dry-run", true),
        (&format!("apply -f {} --dry-run", file.display()), true),
        (&format!("apply -f {}", file.display()), true),
        (&format!("apply -f {}", file.display()), false),
        ("network create isolated --docker --icc=false", true),
        ("network create plain", false),
        ("policy deny plain", false),
    ] {
        let ran = host.weft(command)?;
        ensure!(ran.code == 0 && ran.stderr.contains("`weft expose") == warns, "{ran}");
    }

    let denied = host.weft("policy deny app")?;
    ensure!(denied.stderr.contains("closes web to"), "{denied}");
    eventually(TIMEOUT, "the proxy is cut off", || proxy().err().context("it is open"))?;

    for remedy in denied.stderr.split('`').skip(1).step_by(2) {
        host.sh(&remedy.replace("SERVICE", "web"))?;
    }
    eventually(TIMEOUT, "the proxy reaches web again", proxy)?;
    lab.finish();
    Ok(())
}
