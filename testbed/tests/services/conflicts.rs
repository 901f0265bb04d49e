//! Changes that both sides of a partition accept.

use std::{
    net::{SocketAddr, TcpStream},
    thread,
    time::Duration,
};

use anyhow::{Context as _, ensure};
use weft_testbed::{By, Echo, Lab, eventually, in_network_namespace};

const TIMEOUT: Duration = Duration::from_mins(1);

#[test]
fn restriction_wins_and_remedies_clear_the_findings() -> anyhow::Result<()> {
    let lab = Lab::cluster(2)?;
    lab.create_network("app")?;
    let (one, two) = (lab.host(1), lab.host(2));
    let web = one.container("web")?;
    web.attach("app", "")?;
    let _echo = Echo::start(&web, 80)?;
    let reachable = |port| {
        lab.hosts().iter().try_for_each(|host| {
            eventually(TIMEOUT, &format!("port {port} of {} leads to web", host.name()), || {
                By::Tcp.ask(&lab.underlay_namespace(), SocketAddr::new(host.address(), port))
            })
            .map(drop)
        })
    };
    one.weft("publish web 80 --port 8080 --network app")?.ok()?;
    reachable(8080)?;

    lab.cut(2)?;
    let client = lab.router();
    one.weft("publish web 80 --port 8080 --allow-from 198.51.100.0/24")?.ok()?;
    one.weft(&format!("publish web 80 --port 9090 --allow-from {client}"))?.ok()?;
    two.weft("publish web 80 --port 8080")?.ok()?;
    two.weft("publish admin 80 --port 9090 --network app")?.ok()?;
    lab.mend(2)?;

    let mut remedies = Vec::new();
    for (id, words) in [
        ("change-lost", ["service web", "h2 set port 8080/tcp"]),
        ("port-conflict", ["service admin", "service web"]),
    ] {
        eventually(TIMEOUT, "h1 reports the conflict", || one.finding(id, &words))?;
        let finding = eventually(TIMEOUT, "h2 reports the conflict", || two.finding(id, &words))?;
        let command = finding["remedy"].as_str().and_then(|text| text.split('`').nth(1));
        remedies.push(command.context("the remedy has no command")?.replacen("weft ", "", 1));
    }
    reachable(9090)?;
    for remedy in remedies {
        two.weft(&remedy)?.ok()?;
    }
    for host in lab.hosts() {
        eventually(TIMEOUT, "the findings clear and port 8080 is restricted", || {
            let findings = [host.findings("change-lost")?, host.findings("port-conflict")?];
            ensure!(findings.concat().is_empty(), "{findings:?}");
            let address = SocketAddr::new(host.address(), 8080);
            let connect = || Ok(TcpStream::connect_timeout(&address, Duration::from_millis(250))?);
            ensure!(in_network_namespace(&lab.underlay_namespace(), connect).is_err());
            Ok(())
        })?;
    }

    two.weft(&format!("publish web 80 --port 8080 --allow-from {client}"))?.ok()?;
    reachable(8080)?;

    // Each command sends all labels, and must not drop those that the others add meanwhile.
    thread::scope(|scope| {
        let add =
            |n| scope.spawn(move || one.weft(&format!("service update web --label-add l{n}=1")));
        let mut running = [1, 2, 3, 4].map(add).into_iter();
        running.try_for_each(|one| one.join().expect("the thread does not panic")?.ok().map(drop))
    })?;
    let shown = one.weft("service inspect web")?.ok()?;
    ensure!((1..=4).all(|n| shown.contains(&format!("l{n}=1"))), "{shown}");
    lab.finish();
    Ok(())
}
