//! DNS lookups from containers: common resolver libraries, DNS options and upstream servers.

use std::{
    fs,
    net::{IpAddr, UdpSocket},
    path::{Path, PathBuf},
    process::Command,
    sync::Arc,
    time::Duration,
};

use anyhow::{Context as _, ensure};
use weft_testbed::{Daemon, Docker, Engine as _, Host, Lab, Question, Stop, eventually, query};

const TIMEOUT: Duration = Duration::from_mins(1);
/// The address of the [`Upstream`] servers.
const UPSTREAM: &str = "10.99.0.12";

/// An upstream DNS server (dnsmasq) on host 2.
struct Upstream(Daemon);

impl Upstream {
    /// Starts a server that resolves every name in `domain` to `address`. `#` matches all domains.
    fn start(host: &Arc<Host>, port: u16, domain: &str, address: &str) -> anyhow::Result<Self> {
        let (port, answer) = (format!("--port={port}"), format!("--address=/{domain}/{address}"));
        let argv = ["dnsmasq", "-k", "--conf-file=", "--no-hosts", "--no-resolv", "--user=root"];
        let own = ["--pid-file=", "--log-queries", "--log-facility=-", &port, &answer];
        Ok(Self(Daemon::start(host, &port[2..], &[&argv[..], &own[..]].concat())?))
    }

    fn received_query(&self, name: &str) -> bool {
        self.0.log().contains(&format!("] {name} from"))
    }
}

/// Resolves `name` in a container started by `weft run OPTIONS` and returns the first address.
fn found(host: &Host, options: &str, name: &str) -> anyhow::Result<String> {
    let ran = host.weft(&format!("run --name q {options} -- getent ahostsv4 {name}"))?.ok()?;
    Ok(ran.split_whitespace().next().unwrap_or_default().to_owned())
}

#[test]
fn failed_listener_is_reported_until_it_starts() -> anyhow::Result<()> {
    let lab = Lab::cluster(1)?;
    lab.create_network("app")?;
    let host = lab.host(1);
    let web = host.container("web")?;
    // Without a loopback address, the agent cannot bind 127.0.0.11.
    web.sh("ip link set lo up && ip address flush dev lo")?;
    web.attach("app", "")?;
    eventually(TIMEOUT, "the failure is reported", || {
        host.finding("names-unanswered", &["container web", "DNS socket"])
    })?;

    web.sh("ip address add 127.0.0.1/8 dev lo")?;
    eventually(TIMEOUT, "the finding clears", || {
        ensure!(host.findings("names-unanswered")?.is_empty());
        Ok(())
    })?;
    ensure!(!web.resolve("web")?.is_empty());
    lab.finish();
    Ok(())
}

#[test]
fn listener_failure_clears_when_namespace_is_remounted() -> anyhow::Result<()> {
    let lab = Lab::cluster(1)?;
    lab.create_network("app")?;
    lab.create_network("other")?;
    let host = lab.host(1);
    let web = host.container("web")?;
    web.attach("app", "")?;
    let namespace = host.sh("ls /run/netns | grep ^weft- | while read -r name; do
        if ip netns exec $name ss -lun | grep -q ':53 '; then echo $name; fi; done")?;
    let is_mounted = || host.sh(&format!("test -e /run/netns/{}", namespace.trim()));
    host.sh(&format!("ip netns delete {}", namespace.trim()))?;

    // A change in another network makes the agent look at its listeners, without a remount.
    let cache = host.container("cache")?;
    cache.attach("other", "")?;
    eventually(TIMEOUT, "the failure is reported, unless a resync came first", || {
        ensure!(!host.findings("names-unanswered")?.is_empty() || is_mounted().is_ok());
        Ok(())
    })?;

    eventually(TIMEOUT, "the namespace is remounted", is_mounted)?;
    eventually(TIMEOUT, "the finding clears", || {
        ensure!(host.findings("names-unanswered")?.is_empty());
        Ok(())
    })?;
    ensure!(!web.resolve("web")?.is_empty());
    lab.finish();
    Ok(())
}

#[test]
fn upstream_honours_options_and_sees_no_overlay_names() -> anyhow::Result<()> {
    let lab = Lab::builder().hosts(3).build()?;
    let [one, two, three] = lab.hosts() else { unreachable!() };
    let conf = format!("search corp.example\nnameserver {UPSTREAM}\n");
    fs::write(one.dir().join("resolv.conf"), conf)?;
    one.configure(&format!("dns_domains = {{ \"lab.example\" = [\"{UPSTREAM}:5353\"] }}\n"))?;
    // This upstream resolves every name, as the DNS servers of some ISPs do.
    let all = Upstream::start(two, 53, "#", "192.0.2.66")?;
    let of_lab = Upstream::start(two, 5353, "lab.example", "192.0.2.80")?;
    lab.form_cluster()?;
    lab.create_network("app --subnet 10.40.0.0/24")?;
    three.weft("run --network app --name db --ip 10.40.0.77 -d -- sleep 1000")?.ok()?;

    // Until h1 knows the name, it forwards queries for it.
    eventually(TIMEOUT, "h1 lists db", || one.weft("inspect db")?.ok())?;

    let is = |options: &str, name: &str, expected: &str| {
        let options = format!("--network app {options}");
        eventually(TIMEOUT, &format!("{name} with {options} resolves to {expected}"), || {
            let found = found(one, &options, name)?;
            ensure!(found == expected, "{found}");
            Ok::<_, anyhow::Error>(())
        })
    };
    is("", "db", "10.40.0.77")?;
    is("", "files", "192.0.2.66")?;
    is("", "nas.lab.example", "192.0.2.80")?;
    is("--dns 10.99.0.12:5353 --dns-search lab.example", "files", "192.0.2.80")?;
    is("--add-host files:192.0.2.9", "files", "192.0.2.9")?;
    is("--add-host up:host-gateway", "up", "10.99.0.11")?;
    for name in ["host.weft.internal", "host.docker.internal", "host.containers.internal"] {
        is("", name, "10.99.0.11")?;
    }
    ensure!(!all.received_query("nas.lab.example") && of_lab.received_query("nas.lab.example"));

    // After its host fails, `db` must not resolve at all, even through a search domain.
    three.power_off()?;
    let own = one.container("own")?;
    own.attach("app", "")?;
    eventually(TIMEOUT, "db is hidden", || {
        let listed = one.weft("ps --network app")?.ok()?;
        ensure!(listed.lines().any(|l| l.contains(" db ") && l.contains("hidden")), "{listed}");
        Ok::<_, anyhow::Error>(())
    })?;
    eventually(TIMEOUT, "the grace for db ends", || {
        ensure!(own.resolve("db").is_err(), "db still resolves");
        Ok(())
    })?;
    for name in ["db", "db.app", "db.weft.internal"] {
        let ran = one.weft(&format!("run --network app --name q -- getent ahostsv4 {name}"))?;
        ensure!(ran.code != 0, "{name} resolved although its host is down: {ran}");
        for asked in [name.to_owned(), format!("{name}.corp.example")] {
            ensure!(
                !all.received_query(&asked),
                "the query for {asked} leaked to the upstream server:\n{}",
                all.0.log()
            );
        }
    }
    lab.finish();
    Ok(())
}

#[test]
fn gateway_dns_times_out_during_agent_outage() -> anyhow::Result<()> {
    let lab = Lab::cluster(1)?;
    lab.create_network("app --subnet 10.40.0.0/24")?;
    let host = lab.host(1);
    let container = host.container("web")?;
    container.attach("app", "")?;
    // Each query has its own socket, so that it cannot get the late answer to an earlier one.
    let ask = |timeout| {
        let socket = container.inside(|| Ok(UdpSocket::bind("0.0.0.0:0")?))?;
        socket.connect("10.40.0.1:53")?;
        query(&socket, "web", Question::A, timeout)
    };
    let reply =
        eventually(TIMEOUT, "the gateway answers the query", || ask(Duration::from_secs(1)))?;
    ensure!(reply.addresses == container.on("app")?.ips().collect::<Vec<_>>(), "{reply:?}");

    host.stop_agent(Stop::Killed)?;
    let error = ask(Duration::from_millis(500))
        .err()
        .context("the query was answered although the agent is down")?;
    let kind = error.downcast_ref::<std::io::Error>().map(std::io::Error::kind);
    ensure!(kind == Some(std::io::ErrorKind::WouldBlock), "expected a timeout, got: {error:#}");
    host.start_agent()?;
    eventually(TIMEOUT, "the gateway answers the query again", || ask(Duration::from_secs(1)))?;
    lab.finish();
    Ok(())
}

#[test]
fn docker_dns_options_match_bridge_networks() -> anyhow::Result<()> {
    let (lab, dockers) = Docker::on_cluster(2)?;
    let docker = &dockers[0];
    let _upstream = Upstream::start(lab.host(2), 53, "corp.example", "192.0.2.80")?;
    docker.create_network("--subnet 10.40.0.0/24 app")?;
    docker.run("network create --subnet 10.41.0.0/24 plain")?;
    for network in ["app", "plain"] {
        let (web, client) = (format!("{network}-web"), format!("{network}-client"));
        docker.container(&web, &format!("--network {network} --network-alias web"))?;
        let options = "--add-host nas:192.0.2.9 --dns-search corp.example --hostname box";
        let options = format!("--network {network} --dns {UPSTREAM} {options}");
        docker.container(&client, &options)?;
        let own = docker.address(&client, network)?;
        for (name, expected) in [
            ("web", docker.address(&web, network)?),
            ("files", "192.0.2.80".parse()?),
            ("files.corp.example", "192.0.2.80".parse()?),
            ("nas", "192.0.2.9".parse()?),
            ("box", own),
        ] {
            eventually(TIMEOUT, &format!("{name} on {network} resolves to {expected}"), || {
                let found: Vec<IpAddr> = docker.resolve(&client, name)?;
                ensure!(found == [expected], "{found:?}");
                Ok::<_, anyhow::Error>(())
            })?;
        }
    }
    // Docker accepts a container name that resolver libraries parse as an IP address.
    docker.container("1234", "--network app")?;
    eventually(TIMEOUT, "a finding reports the unresolvable container name", || {
        docker.host().finding("name-never-asked", &["1234"])
    })?;
    lab.finish();
    Ok(())
}

/// A program that resolves the name in its last argument and prints the addresses.
struct Client {
    name: &'static str,
    argv: Vec<String>,
}

/// Also prints the client compatibility table for the DNS documentation.
#[expect(clippy::print_stdout, reason = "prints a table for --nocapture")]
#[test]
#[ignore = "needs extra DNS clients: run `make test-clients`"]
fn every_client_resolves_every_name_form() -> anyhow::Result<()> {
    let lab = Lab::cluster(2)?;
    lab.create_network("app --subnet 10.40.0.0/24")?;
    lab.host(2).weft("run --network app --name web --ip 10.40.0.77 -d -- sleep 1000")?.ok()?;
    let host = lab.host(1);
    eventually(TIMEOUT, "web resolves on h1", || {
        ensure!(found(host, "--network app", "web")? == "10.40.0.77");
        Ok::<_, anyhow::Error>(())
    })?;
    let clients = clients(host.dir())?;
    println!("| | {} |", FORMS.join(" | "));
    println!("|---|{}", "---|".repeat(FORMS.len()));
    let mut wrong = Vec::new();
    for Client { name: client, argv } in &clients {
        let mut cells = Vec::new();
        for form in FORMS {
            let run = ["run", "--network", "app", "--name", "q", "--"];
            let argv: Vec<&str> = argv.iter().map(String::as_str).collect();
            let ran = host.weft_args(&[&run[..], &argv, &[form]].concat())?;
            let is_right = match form {
                "nosuch" => ran.code != 0 && ran.took < Duration::from_secs(4),
                _ => ran.stdout.trim() == "10.40.0.77",
            };
            cells.push(match (is_right, form) {
                (true, "nosuch") => "denied",
                (true, _) => "found",
                (false, _) => "**wrong**",
            });
            if !is_right {
                wrong.push(format!("{client}: {form}: {ran} after {:?}", ran.took));
            }
        }
        println!("| {client} | {} |", cells.join(" | "));
    }
    ensure!(wrong.is_empty(), "{}", wrong.join("\n"));
    lab.finish();
    Ok(())
}

const FORMS: [&str; 5] = ["web", "web.app", "web.app.weft.internal", "web.weft.internal", "nosuch"];

/// Returns the client programs, after compiling those that need it into `dir`.
fn clients(dir: &Path) -> anyhow::Result<Vec<Client>> {
    let sources = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/clients");
    let source = |name: &str| sources.join(name).display().to_string();
    let at = |name: &str| dir.join(name).display().to_string();
    let build = |argv: &[&str]| -> anyhow::Result<()> {
        let built = Command::new(argv[0]).args(&argv[1..]).env("CGO_ENABLED", "0").status();
        ensure!(
            built
                .with_context(|| format!(
                    "cannot start {}: run `make test-clients` to install it",
                    argv[0]
                ))?
                .success()
        );
        Ok(())
    };
    build(&["gcc", "-o", &at("glibc"), &source("look.c")])?;
    build(&["musl-gcc", "-static", "-o", &at("musl"), &source("look.c")])?;
    build(&["go", "build", "-o", &at("go"), &source("look.go")])?;
    build(&["javac", "-d", &at("java"), &source("Look.java")])?;
    let tree = std::env::var_os("WEFT_RESOLVED_TREE")
        .context("WEFT_RESOLVED_TREE is not set: run `make test-clients`")?;
    let tree = PathBuf::from(tree).display().to_string();
    let (js, py) = (source("look.js"), source("look.py"));
    let list: [(&'static str, Vec<String>); 8] = [
        ("glibc", vec![at("glibc")]),
        ("musl", vec![at("musl")]),
        ("Go's resolver", vec![at("go")]),
        ("Java", vec!["java".into(), "-cp".into(), at("java"), "Look".into()]),
        ("Node, `lookup`", vec!["node".into(), js.clone(), "lookup".into()]),
        ("Node, `resolve`", vec!["node".into(), js, "resolve".into()]),
        ("c-ares", vec!["/usr/bin/python3".into(), py]),
        ("systemd-resolved", vec!["sh".into(), source("resolved.sh"), tree, at("glibc")]),
    ];
    Ok(list.into_iter().map(|(name, argv)| Client { name, argv }).collect())
}
