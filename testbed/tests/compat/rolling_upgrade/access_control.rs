//! Runs egress policies, audit policies and restricted ports beside release 0.1.0, which has
//! none of them.

use std::{fs, net::SocketAddr, path::Path, time::Duration};

use anyhow::{Context as _, ensure};
use weft_testbed::{By, Container, Echo, Host, Lab, Stop, eventually, release_binary};

use super::install;

const TIMEOUT: Duration = Duration::from_secs(45);
const OPEN: u16 = 8080;
const RESTRICTED: u16 = 8081;

/// Commands that would open a port or change a verdict between containers if their last option
/// were ignored.
const COMMANDS: [&str; 4] = [
    "policy deny app --from client --to-cidr 198.51.100.0/24",
    "policy allow app --from stranger --to-cidr 203.0.113.0/24",
    "policy deny app --to web --audit",
    "publish web 80 --network app --port 8081 --allow-from 198.51.100.0/24",
];

#[test]
#[ignore = "needs release 0.1.0: run `make test-upgrade`"]
fn older_release_neither_misreads_nor_loses_restrictions() -> anyhow::Result<()> {
    let previous = release_binary("WEFT_0_1_0")?;
    let lab = Lab::builder().hosts(2).build()?;
    let (first, late) = (lab.host(1), lab.host(2));
    let current = fs::read_link(first.dir().join("bin/weft"))?;
    lab.form_cluster_of(1)?;
    first.weft("network create app")?.ok()?;
    first.weft("policy deny app --from stranger")?.ok()?;
    first.weft(&format!("publish web 80 --network app --port {OPEN}"))?.ok()?;
    for command in COMMANDS {
        first.weft(command)?.ok()?;
    }
    let declared = declarations(first)?;

    install(late, &previous)?;
    lab.join(2)?;
    let attached = |host: u8, name: &str| {
        let container = lab.host(host).container(name)?;
        eventually(TIMEOUT, "a container attaches", || container.attach("app", ""))?;
        anyhow::Ok(container)
    };
    let (web, client, stranger) =
        (attached(2, "web")?, attached(1, "client")?, attached(1, "stranger")?);
    let _echo = Echo::start(&web, 80)?;
    let check = || check_access(&lab, &web, &client, &stranger);
    check().context("after an old host joined")?;
    first.finding("node-outdated", &["h2"])?;
    for command in COMMANDS {
        let ran = first.weft(command)?;
        ensure!(ran.code != 0 && ran.stderr.contains("h2"), "{ran}");
    }

    // A new command must not send the options to an old agent that is still running.
    install(late, &current)?;
    for command in COMMANDS {
        let ran = late.weft(command)?;
        ensure!(ran.code != 0 && ran.stderr.contains("restart"), "{ran}");
    }

    // The old release now writes the only copies of all records.
    restart(first, &previous)?;
    first.weft("service update web --label-add tier=front")?.ok()?;
    check().context("after a rollback")?;

    for host in [first, late] {
        restart(host, &current)?;
    }
    check().context("after the second upgrade")?;
    for host in [first, late] {
        ensure!(declarations(host)? == declared, "{:?} is not {declared:?}", declarations(host));
    }
    lab.finish();
    Ok(())
}

fn restart(host: &Host, binary: &Path) -> anyhow::Result<()> {
    install(host, binary)?;
    host.stop_agent(Stop::Gracefully)?;
    host.start_agent()
}

/// Returns the settings of the policies and published ports that the old release does not know.
fn declarations(host: &Host) -> anyhow::Result<Vec<String>> {
    let (policies, services) = (host.weft_json("policy ls")?, host.weft_json("service ls")?);
    let policies = policies.as_array().context("the policy list is not an array")?;
    let ports = services[0]["published"].as_array().context("the service has no ports")?;
    let fields = ["name", "to", "to_cidr", "audit", "port", "allow_from"];
    let values = policies.iter().chain(ports).flat_map(|one| fields.map(|field| &one[field]));
    Ok(values.map(ToString::to_string).collect())
}

fn check_access(
    lab: &Lab,
    web: &Container,
    client: &Container,
    stranger: &Container,
) -> anyhow::Result<()> {
    let direct = SocketAddr::new(web.on("app")?.ips().next().context("no address")?, 80);
    let (client, stranger) = (client.namespace()?, stranger.namespace()?);
    eventually(TIMEOUT, "only the stranger is denied", || {
        ensure!(By::Tcp.ask(&stranger, direct).is_err(), "the stranger is allowed");
        By::Tcp.ask(&client, direct)
    })?;
    for host in lab.hosts() {
        let ask =
            |port| By::Tcp.ask(&lab.underlay_namespace(), SocketAddr::new(host.address(), port));
        eventually(TIMEOUT, "the unrestricted port is open", || ask(OPEN))?;
        ensure!(ask(RESTRICTED).is_err(), "the restricted port is open on {}", host.name());
    }
    Ok(())
}
