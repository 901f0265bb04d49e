//! Checks that an upgrade and a rollback change only the traffic that their dry runs name, and that
//! the printed commands keep that traffic as it is.
//!
//! The same site exists twice. The commands run for the networks whose names start with `kept`,
//! and not for those that start with `left`.

use std::{
    collections::BTreeSet,
    fs,
    net::{IpAddr, Ipv4Addr, SocketAddr, TcpStream, UdpSocket},
    path::Path,
    time::Duration,
};

use anyhow::{Context as _, ensure};
use weft_test_support::server::Server;
use weft_testbed::{
    Container, Echo, Host, Lab, Upstream, eventually, in_network_namespace, previous_release,
};

use super::{PORT, TIMEOUT, install, replace_agent};

/// The address of a machine behind the forwarder.
const LAN: Ipv4Addr = Ipv4Addr::new(192, 168, 77, 50);
/// The time for which a probe waits for its answer.
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);

/// The probes that pass under each release.
const PREVIOUS: [&str; 5] = ["exposed host", "forwarder", "lookup", "multicast", "neighbour"];
const CURRENT: [&str; 2] = ["host access", "neighbour"];

#[test]
#[ignore = "needs the previous release: run `make test-upgrade`"]
fn dry_run_names_what_changes_and_its_commands_keep_it() -> anyhow::Result<()> {
    let previous = previous_release()?;
    let lab = Lab::builder().hosts(2).build()?;
    let current = fs::read_link(lab.host(1).dir().join("bin/weft"))?;
    let _upstream = Upstream::start(&lab, |_| vec![IpAddr::from([198, 51, 100, 7])])?;
    lab.hosts().iter().try_for_each(|host| install(host, &previous))?;
    lab.form_cluster()?;

    let listener = lab.host(2).inside(|| Ok(std::net::TcpListener::bind(("0.0.0.0", PORT))?))?;
    Server::tcp_echo(listener).detach();
    let kept = Site::build(&lab, "kept", "")?;
    let left = Site::build(&lab, "left", "--encrypted")?;
    kept.expect(&PREVIOUS)?;
    left.expect(&PREVIOUS)?;

    let upgrade = dry_run(lab.host(1), &current, "")?;
    ensure!(upgrade.matches("  network left").count() == 5, "{upgrade}");
    run_commands(lab.host(1), &upgrade, "kept")?;
    let repeated = dry_run(lab.host(1), &current, "")?;
    ensure!(!repeated.contains("network kept"), "{repeated}");

    replace_agents(&lab, &current)?;
    left.expect(&CURRENT)?;
    kept.expect(&PREVIOUS)?;
    for (to, words) in [(LAN.into(), "through left-vpn"), (left.exposed, "denies connections")] {
        let trace = lab.host(1).weft(&format!("trace left-db {}", SocketAddr::new(to, PORT)))?;
        ensure!(trace.stdout.contains(words) && trace.stdout.contains("denies"), "{trace}");
    }

    let rollback = dry_run(lab.host(1), &current, "--rollback 0.9.0")?;
    ensure!(rollback.matches("  network left").count() == 5, "{rollback}");
    ensure!(!rollback.contains("network kept"), "{rollback}");
    // Hiding and exposing concern h2, which has the destinations.
    run_commands(lab.host(2), &rollback, "left")?;

    replace_agents(&lab, &previous)?;
    left.expect(&["forwarder", "host access", "multicast", "neighbour"])?;
    lab.finish();
    Ok(())
}

#[test]
#[ignore = "needs the previous release: run `make test-upgrade`"]
fn dry_run_names_the_container_that_would_not_start_again() -> anyhow::Result<()> {
    let lab = Lab::builder().hosts(1).build()?;
    let host = lab.host(1);
    let current = fs::read_link(host.dir().join("bin/weft"))?;
    install(host, &previous_release()?)?;
    lab.form_cluster()?;
    lab.create_network("app --label-ports 8080")?;
    let mut containers = Vec::new();
    for (name, service) in [("shop-1", "shop"), ("shop-2", "shop"), ("blog-1", "blog")] {
        let container = host.container(name)?;
        container.attach("app", &format!("--service {service} --label weft.publish=8080:80"))?;
        containers.push(container);
    }

    let upgrade = dry_run(host, &current, "")?;

    ensure!(upgrade.matches("will not start again").count() == 1, "{upgrade}");
    let named = "blog-1 will not start again, because service shop has its port 8080/tcp";
    ensure!(upgrade.contains(named), "{upgrade}");
    lab.finish();
    Ok(())
}

/// Returns the output of a dry run by the `current` binary. The command fails after it has printed
/// the impacts, because the lab's hosts have neither systemd nor SSH.
fn dry_run(host: &Host, current: &Path, options: &str) -> anyhow::Result<String> {
    let weft = current.display();
    host.sh(&format!("{weft} node upgrade --dry-run --ssh false {options} || true"))
}

/// Runs the commands in `output` that concern the networks of `site`. Only `db` routes through the
/// forwarder.
fn run_commands(host: &Host, output: &str, site: &str) -> anyhow::Result<()> {
    for command in output.split('`').skip(1).step_by(2).filter(|command| command.contains(site)) {
        host.sh(&command.replace("CLIENT", "db"))?;
    }
    Ok(())
}

fn replace_agents(lab: &Lab, binary: &Path) -> anyhow::Result<()> {
    for host in lab.hosts() {
        replace_agent(host, binary)?;
    }
    lab.wait_all_alive(TIMEOUT)
}

/// Three networks, with one situation for each rule that differs between the releases.
struct Site {
    /// On h1. It has no egress, and may not connect to `vpn`.
    db: Container,
    vpn: IpAddr,
    /// The address of h2 on the network of `db`.
    exposed: IpAddr,
    /// A server on h2, one of whose ports is denied to another container.
    web: Container,
    web_address: IpAddr,
    /// The two ends of a broadcast on a network with `icc=false`.
    sender: UdpSocket,
    receiver: UdpSocket,
    _others: (Vec<Container>, [Echo; 2]),
}

impl Site {
    fn build(lab: &Lab, site: &str, options: &str) -> anyhow::Result<Self> {
        let one = lab.host(1);
        let two = lab.host(2);
        lab.create_network(&format!("{site}-app {options}"))?;
        lab.create_network(&format!("{site}-shop --docker {options}"))?;
        lab.create_network(&format!("{site}-apart --icc=false {options}"))?;
        let start = |host: u8, name: &str, network: &str, options: &str| {
            let container = lab.host(host).container(&format!("{site}-{name}"))?;
            let options = format!("--service {name} {options}");
            let endpoint = container.attach(&format!("{site}-{network}"), &options)?;
            let address = endpoint.ips().next().context("no address")?;
            anyhow::Ok((container, address))
        };

        let (db, _) = start(1, "db", "app", "")?;
        let (forwarder, vpn) = start(2, "vpn", "app", "--label weft.forward=true")?;
        // Keep the address out of ARP requests, which the network would drop as spoofed.
        forwarder.sh("sysctl -w net.ipv4.conf.all.arp_announce=2")?;
        forwarder.sh(&format!("ip link set lo up; ip address add {LAN} dev lo"))?;
        db.sh(&format!("ip route add {LAN} via {vpn}"))?;
        let exposure = two.weft_json(&format!("expose {site}-app"))?;
        let exposed = first_address(&exposure)?;

        let (web, web_address) = start(2, "web", "shop", "")?;
        let echoes = [Echo::start(&forwarder, PORT)?, Echo::start(&web, PORT)?];

        let (first, _) = start(2, "first", "apart", "")?;
        let (second, _) = start(2, "second", "apart", "")?;
        let sender = first.inside(|| Ok(UdpSocket::bind("0.0.0.0:0")?))?;
        sender.set_broadcast(true)?;
        let receiver = second.inside(|| Ok(UdpSocket::bind("0.0.0.0:5000")?))?;
        receiver.set_read_timeout(Some(PROBE_TIMEOUT))?;

        for policy in [
            format!("deny {site}-app --from db --to-cidr 0.0.0.0/0"),
            format!("deny {site}-app --from db --to vpn --port 80"),
            format!("deny {site}-shop --from blog --to web --port 22"),
        ] {
            one.weft(&format!("policy {policy}"))?.ok()?;
        }
        let _others = (vec![forwarder, first, second], echoes);
        Ok(Self { db, vpn, exposed, web, web_address, sender, receiver, _others })
    }

    /// Waits until exactly the `passing` probes pass.
    fn expect(&self, passing: &[&str]) -> anyhow::Result<()> {
        let expected: BTreeSet<_> = passing.iter().copied().collect();
        eventually(TIMEOUT, &format!("only {expected:?} pass for {}", self.db.name()), || {
            let passed = self.probe()?;
            ensure!(passed == expected, "{passed:?} pass");
            Ok(())
        })
    }

    fn probe(&self) -> anyhow::Result<BTreeSet<&'static str>> {
        let db = self.db.namespace()?;
        self.sender.send_to(b"x", (Ipv4Addr::BROADCAST, 5000))?;
        let results = [
            ("multicast", self.receiver.recv(&mut [0]).is_ok()),
            ("forwarder", connects(&db, LAN.into())),
            ("exposed host", connects(&db, self.exposed)),
            ("host access", connects(&self.web.host().namespace()?, self.web_address)),
            ("lookup", self.db.resolve("example.org").is_ok_and(|answers| !answers.is_empty())),
            // This one shows that the others do not fail because the hosts are disconnected.
            ("neighbour", self.db.sh(&format!("ping -c 1 -W 1 {}", self.vpn)).is_ok()),
        ];
        Ok(results.into_iter().filter(|(_, passes)| *passes).map(|(name, _)| name).collect())
    }
}

fn connects(from: &Path, to: IpAddr) -> bool {
    let connect = || Ok(TcpStream::connect_timeout(&(to, PORT).into(), PROBE_TIMEOUT)?);
    in_network_namespace(from, connect).is_ok()
}

/// Returns the first address in the output of `weft expose`.
fn first_address(output: &serde_json::Value) -> anyhow::Result<IpAddr> {
    let with_prefix = output["addresses"][0].as_str().with_context(|| output.to_string())?;
    Ok(with_prefix.split('/').next().unwrap_or_default().parse()?)
}
