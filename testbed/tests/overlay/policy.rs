//! Network policies that allow or deny connections between containers.

use std::{
    net::{IpAddr, SocketAddr, TcpListener, TcpStream},
    time::Duration,
};

use anyhow::{Context as _, ensure};
use weft_testbed::{Container, Echo, Lab, Stop, eventually};

const TIMEOUT: Duration = Duration::from_mins(1);

fn connect(from: &Container, to: IpAddr, port: u16) -> anyhow::Result<()> {
    from.inside(|| {
        TcpStream::connect_timeout(&SocketAddr::new(to, port), Duration::from_millis(500))?;
        Ok(())
    })
}

#[test]
fn policies_apply_cluster_wide_and_count_drops() -> anyhow::Result<()> {
    let lab = Lab::cluster(2)?;
    lab.create_network("app --subnet 10.40.0.0/24")?;
    let attached = |host: u8, name: &str| {
        let container = lab.host(host).container(name)?;
        container.attach("app", &format!("--label role={name}"))?;
        anyhow::Ok(container)
    };
    let (db, api, cron) = (attached(2, "db")?, attached(1, "api")?, attached(2, "cron")?);
    let ip = IpAddr::from(db.on("app")?.ip4.context("no IPv4 address")?);
    let _listeners = db.inside(|| Ok([80, 81].map(|port| TcpListener::bind(("0.0.0.0", port)))))?;
    api.reaches("db", TIMEOUT)?;

    let host = lab.host(1);
    let denied = host.weft("policy deny app --to role=db")?.ok()?;
    host.weft("policy allow app --from role=api --to db --port 80")?.ok()?;
    eventually(TIMEOUT, "the deny rule blocks connections to db", || {
        ensure!(connect(&cron, ip, 80).is_err() && connect(&api, ip, 81).is_err());
        Ok(())
    })?;
    eventually(TIMEOUT, "the allow rule lets api connect to port 80", || connect(&api, ip, 80))?;
    ensure!(connect(&cron, ip, 80).is_err() && api.ping(&ip.to_string()).is_err());
    db.pings("api")?;

    let listed = lab.host(2).weft_json("policy ls app")?;
    let listed = listed.as_array().context("the policy list is not an array")?;
    let counted = listed.iter().find(|policy| policy["name"] == denied.trim());
    let refused = counted.and_then(|policy| policy["refused"].as_u64());
    ensure!(listed.len() == 2 && refused.is_some_and(|packets| packets > 0), "{listed:?}");

    lab.host(2).weft(&format!("policy rm app {denied}"))?.ok()?;
    eventually(TIMEOUT, "connections to db are allowed again", || connect(&cron, ip, 81))?;
    lab.finish();
    Ok(())
}

#[test]
fn listed_selectors_are_valid_input_and_counted() -> anyhow::Result<()> {
    let lab = Lab::cluster(1)?;
    lab.create_network("app")?;
    let host = lab.host(1);
    let db = host.container("db")?;
    db.attach("app", "--label env=prod --label zones=a,b")?;

    let added = host.weft("policy deny app --to zones=a%2Cb --to env=prod --port 80,53/udp")?;
    ensure!(added.stderr.is_empty(), "{added}");
    let table = host.weft("policy ls")?.ok()?;
    let row: Vec<&str> = table.lines().last().context("no row")?.split_whitespace().collect();
    let [name, _, action, from, to, ports, _, "enforce", "1", "1"] = row[..] else {
        anyhow::bail!("unexpected row: {table}");
    };
    let again =
        host.weft(&format!("policy {action} app --from {from} --to {to} --port {ports}"))?;
    ensure!(again.ok()? == name, "the listed policy has another meaning");

    let unmatched = "--from env=test matches no";
    host.weft("policy deny app --from env=test")?.refused(1, &[unmatched, "--force"])?;
    host.weft("policy deny app --from env=test --force")?.ok()?;
    host.weft("policy deny app --from env=test")?.ok()?;
    let listed = host.weft("policy ls")?;
    ensure!(listed.code == 0 && listed.stderr.contains(unmatched), "{listed}");
    lab.finish();
    Ok(())
}

#[test]
fn egress_audit_and_published_ports_are_enforced_and_traced() -> anyhow::Result<()> {
    let lab = Lab::cluster(2)?;
    lab.create_network("app --subnet 10.40.0.0/24")?;
    let host = lab.host(1);
    let (db, web) = (lab.host(2).container("db")?, host.container("web")?);
    for container in [&db, &web] {
        container.attach("app", "")?;
    }
    let _echo = Echo::start(&db, 80)?;
    let outside = lab.router();
    let listen = || Ok([80, 81].map(|port| TcpListener::bind((outside, port))));
    let _listeners = weft_testbed::in_network_namespace(&lab.underlay_namespace(), listen)?;
    let run = |command: &str| host.weft(command)?.ok();
    let expect = |ip: IpAddr, port: u16, is_open: bool, words: &str| {
        eventually(TIMEOUT, &format!("{ip}:{port} is open: {is_open}"), || {
            ensure!(connect(&web, ip, port).is_ok() == is_open);
            Ok(())
        })?;
        if !words.is_empty() {
            let ran = host.weft(&format!("trace web {ip}:{port}"))?;
            ensure!((ran.code == 0) == is_open && ran.stdout.contains(words), "{ran}");
        }
        Ok(())
    };

    let audit = run("policy deny app --from web --to-cidr 0.0.0.0/0 --audit")?;
    expect(outside, 80, true, &format!("audit policy {audit}"))?;
    let deny = run("policy deny app --to-cidr 0.0.0.0/0")?;
    let allow = run(&format!("policy allow app --from web --to-cidr {outside} --port 80"))?;
    expect(outside, 81, false, &deny)?;
    expect(outside, 80, true, &allow)?;
    web.reaches("db", TIMEOUT)?;

    // An egress allow does not open a published port whose backend the source may not reach.
    let second: IpAddr = "203.0.113.1".parse()?;
    host.sh(&format!("ip address add {second}/32 dev lo"))?;
    run("policy allow app --from web --to-cidr 0.0.0.0/0")?;
    run("publish db 80 --network app --port 8080")?;
    run("publish db 80 --network app --port 8081 --allow-from 198.51.100.0/24")?;
    let remote = lab.host(2).address();
    for ip in [host.address(), remote, second] {
        expect(ip, 8080, true, "")?;
    }
    expect(remote, 8081, false, "admits only 198.51.100.0/24")?;
    let deny = run("policy deny app --from web --to db --port 80")?;
    for (ip, words) in [(host.address(), ""), (second, ""), (remote, deny.as_str())] {
        expect(ip, 8080, false, words)?;
    }
    expect(outside, 81, true, "")?;

    // An exception that would cancel the deny is refused, so the trace's remedy removes it first.
    let cancelling = host.weft("policy allow app --from web --to db")?;
    cancelling.refused(1, &[&format!("`weft policy rm app {deny}`")])?;
    let trace = host.weft("trace web db:80")?.stdout;
    let mut commands = trace.split('`').skip(1).step_by(2);
    let remedy = commands.find(|command| command.contains("&&")).context(trace.clone())?;
    host.sh(&remedy.split_whitespace().collect::<Vec<_>>().join(" "))?;
    expect(remote, 8080, true, "")?;
    lab.finish();
    Ok(())
}

/// Follows the tutorial's next steps for a second application on its network.
#[test]
fn learnt_application_keeps_working_behind_a_default_deny() -> anyhow::Result<()> {
    let lab = Lab::cluster(1)?;
    lab.create_network("app --icc=false")?;
    let (host, own_host) = (lab.host(1), lab.host(1).address());
    let run = |command: &str| host.weft(command)?.ok();
    let start = |name: &str, project: &str| {
        let container = host.container(name)?;
        let service = name.trim_end_matches(['-', '1', '2']);
        let options = format!("--service {service} --label com.docker.compose.project={project}");
        let ip = container.attach("app", &options)?.ips().next().context("no address")?;
        let listen = || Ok([80, 81, 3000].map(|port| TcpListener::bind((ip, port))));
        anyhow::Ok((container.inside(listen)?, container, ip))
    };
    let ((_a, wiki, wiki_ip), (_b, _pg, pg)) = (start("wiki-1", "wiki")?, start("pg", "wiki")?);
    let (_c, other, other_ip) = start("other", "news")?;
    let _relay = host.inside(|| Ok(TcpListener::bind((own_host, 2525))?))?;
    run("service create wiki --network app --port 80")?;
    let vip = host.weft_json("service inspect wiki")?[0]["vips"][0]
        .as_str()
        .context("no VIP")?
        .parse()?;
    let opens =
        |to, port| eventually(TIMEOUT, &format!("{to}:{port} opens"), || connect(&wiki, to, port));
    run("policy deny app --to pg --port 81-99")?;
    run("policy deny app --to-cidr 0.0.0.0/0")?;

    let learning = run("policy learn app --project wiki")?;
    for (to, port) in [(pg, 80), (vip, 80), (own_host, 2525)] {
        opens(to, port)?;
    }
    for (from, to, port) in [(&wiki, pg, 81), (&wiki, other_ip, 80), (&other, pg, 80)] {
        ensure!(connect(from, to, port).is_err(), "learning has opened {to}:{port}");
    }
    host.finding("policy-learning", &["project=wiki"])?;
    run(&format!("policy rm app {learning}"))?;
    let file =
        host.sh("weft policy suggest app | tee /run/app.toml; weft apply -f /run/app.toml")?;
    ensure!(file.contains("to-host = true") && file.contains("Not allowed: other.news"), "{file}");
    let (_d, second, _) = start("wiki-2", "wiki")?;
    for (to, port) in [(pg, 80), (wiki_ip, 80), (own_host, 2525)] {
        eventually(TIMEOUT, "the new replica is allowed", || connect(&second, to, port))?;
    }
    ensure!(connect(&wiki, pg, 3000).is_err());
    run("policy allow app --from wiki --to pg --port 2000-4000")?;
    opens(pg, 3000)?;

    // Each attempt may come too late on a busy machine.
    eventually(TIMEOUT, "a short learning starts", || {
        run("policy learn app --project wiki --for 4s")?;
        eventually(Duration::from_secs(2), "it opens", || connect(&second, wiki_ip, 81))
    })?;
    host.stop_agent(Stop::Killed)?;
    eventually(TIMEOUT, "the learning expires without the agent", || {
        ensure!(connect(&second, wiki_ip, 81).is_err());
        Ok(())
    })?;
    lab.finish();
    Ok(())
}
