//! The `make demo` walkthrough: builds a three-host lab, runs weft commands as a user would, and
//! checks their results.

pub(crate) mod ingress;

use std::{
    net::IpAddr,
    path::PathBuf,
    time::{Duration, Instant},
};

use anyhow::{Context as _, ensure};
use weft_testbed::{Capture, Container, Host, Lab, NetworkView, eventually, report::percentile};

use crate::benches::converge::{AttachScenario, milliseconds};

/// Runs the demo, printing each command and its output. With `keep`, the lab stays up afterwards.
pub(crate) fn run(keep: bool) -> anyhow::Result<()> {
    let start = Instant::now();
    let lab = Lab::builder().hosts(3).build()?;
    let mut timings: Vec<(&str, Duration)> = vec![("create three hosts", start.elapsed())];

    let mark = Instant::now();
    show_hosts(&lab)?;
    make_cluster(&lab)?;
    timings.push(("form the cluster", mark.elapsed()));

    let mark = Instant::now();
    let app = make_networks(&lab)?;
    let containers = start_containers(&lab)?;
    timings.push(("two networks, five containers", mark.elapsed()));

    let mark = Instant::now();
    reach_by_name(&lab)?;
    show_isolation(&lab, &containers)?;
    timings.push(("DNS and isolation checks", mark.elapsed()));

    show_kernel(&lab, &app)?;
    show_wire(&lab, &app, &containers)?;
    let mark = Instant::now();
    show_encryption(&lab, &containers)?;
    timings.push(("encrypted network", mark.elapsed()));
    show_convergence(&lab)?;

    title("Timings");
    for (what, took) in timings {
        line(&format!("{what:<34} {:>7.0} ms", took.as_secs_f64() * 1e3));
    }
    line(&format!("{:<34} {:>7.1} s", "total", start.elapsed().as_secs_f64()));
    if keep { keep_running(lab) } else { take_down(lab) }
}

fn show_hosts(lab: &Lab) -> anyhow::Result<()> {
    title("Three hosts: network namespaces on a shared underlay");
    for host in lab.hosts() {
        run_and_show(host, &["ip", "-br", "address", "show", "eth0"])?;
    }
    Ok(())
}

fn make_cluster(lab: &Lab) -> anyhow::Result<()> {
    title("Create a cluster on h1, then join h2 and h3 with tokens");
    let first = lab.host(1);
    weft(first, &format!("init --name h1 --advertise {}", first.address()))?;
    start_agent(first)?;
    for host in &lab.hosts()[1..] {
        let token = weft(first, "token create")?;
        let (name, address) = (host.name(), host.address());
        weft(host, &format!("join {token} --name {name} --advertise {address}"))?;
        start_agent(host)?;
    }
    lab.wait_all_alive(TIMEOUT)?;
    weft(lab.host(2), "nodes").map(drop)
}

fn make_networks(lab: &Lab) -> anyhow::Result<NetworkView> {
    title("Create two networks, which replicate to every host");
    weft(lab.host(1), "network create appnet --ipv6")?;
    weft(lab.host(3), "network create vault --internal")?;
    for host in lab.hosts() {
        eventually(TIMEOUT, "every host lists both networks", || {
            host.weft("network inspect appnet vault")?.ok()
        })?;
    }
    weft(lab.host(2), "network ls")?;
    NetworkView::read(lab.host(1), "appnet")
}

fn start_containers(lab: &Lab) -> anyhow::Result<Vec<Container>> {
    title("Start containers on all three hosts");
    let mut containers = Vec::new();
    for (index, network, name) in [
        (1, "appnet", "web"),
        (2, "appnet", "worker"),
        (3, "appnet", "cache"),
        (1, "vault", "keys"),
        (3, "vault", "store"),
    ] {
        let host = lab.host(index);
        let run = format!("run --network {network} --name {name} -d -- sleep 3600");
        let pid = weft(host, &run)?;
        containers.push(Container::running(
            host,
            name,
            pid.parse().context("`weft run -d` did not print a pid")?,
        ));
    }
    eventually(TIMEOUT, "h2 lists all five containers", || {
        let ps = host_ps(lab.host(2))?;
        ensure!(ps == 5, "{ps} endpoints");
        Ok(())
    })?;
    for (from, to) in [(0, "worker"), (1, "web"), (1, "cache"), (3, "store")] {
        containers[from].reaches(to, TIMEOUT)?;
    }
    weft(lab.host(2), "ps")?;
    Ok(containers)
}

fn reach_by_name(lab: &Lab) -> anyhow::Result<()> {
    title("Ping containers on other hosts by name, over IPv4 and IPv6");
    let here = lab.host(2);
    weft(here, "run --network appnet --name guest4 -- ping -4 -c 2 -i 0.2 -w 60 web")?;
    weft(
        here,
        "run --network appnet --name guest6 -- ping -6 -c 2 -i 0.2 -w 60 cache.appnet.weft.internal",
    )?;
    weft(here, "resolve web --network appnet").map(drop)
}

fn show_isolation(lab: &Lab, containers: &[Container]) -> anyhow::Result<()> {
    title("Networks are isolated: appnet can neither resolve nor reach a container on vault");
    let here = lab.host(2);
    let store = containers
        .iter()
        .find(|c| c.name() == "store")
        .context("container `store` was not started")?;
    let address = store.sh("ip -4 -o address show dev eth0")?;
    let address = address.split_whitespace().nth(3).and_then(|cidr| cidr.split('/').next());
    let address = address.context("container `store` has no IPv4 address")?;
    for (command, word) in [
        ("run --network appnet --name by-name -- ping -c 1 -W 1 store".to_owned(), "ping: store:"),
        (
            format!("run --network appnet --name by-address -- ping -c 2 -i 0.2 -W 1 {address}"),
            "100% packet loss",
        ),
    ] {
        let ran = here.weft(&command)?;
        line(&format!("h2# weft {command}"));
        show(&ran.stdout);
        show(&ran.stderr);
        ensure!(format!("{ran}").contains(word), "the networks are not isolated: {ran}");
    }
    // The same address is reachable from its own network.
    weft(lab.host(1), &format!("run --network vault --name insider -- ping -c 1 -w 60 {address}"))
        .map(drop)
}

fn show_kernel(lab: &Lab, app: &NetworkView) -> anyhow::Result<()> {
    title("The FDB and neighbour entries that weft programmed on h1");
    let host = lab.host(1);
    let namespace = app.namespace();
    let inside = ["ip", "netns", "exec", &namespace];
    run_and_show(host, &[&inside[..], &["bridge", "fdb", "show", "dev", "vx0"]].concat())?;
    run_and_show(host, &[&inside[..], &["ip", "neigh", "show", "dev", "vx0"]].concat())?;
    Ok(())
}

fn show_wire(lab: &Lab, app: &NetworkView, containers: &[Container]) -> anyhow::Result<()> {
    title("A ping on the underlay, decoded by tcpdump");
    let web =
        containers.iter().find(|c| c.name() == "web").context("container `web` was not started")?;
    let file = lab.dir().join("demo.pcap");
    let capture = Capture::start(&lab.underlay_namespace(), "p1", "udp port 4789", file)?;
    web.pings("worker")?;
    let lines = capture.stop("")?;
    let vni = format!("vni {}", app.vni);
    ensure!(lines.iter().any(|line| line.contains(&vni)), "no {vni} in {lines:?}");
    lines.iter().take(4).for_each(|packet| line(packet));
    Ok(())
}

fn show_encryption(lab: &Lab, plain: &[Container]) -> anyhow::Result<()> {
    title("Compare the underlay traffic of a plain and an encrypted network");
    weft(lab.host(1), "network create secret --encrypted")?;
    let mut sealed = Vec::new();
    for (index, name) in [(1, "north"), (2, "south")] {
        let host = lab.host(index);
        eventually(TIMEOUT, "every host lists the encrypted network", || {
            host.weft("network inspect secret")?.ok()
        })?;
        let pid = weft(host, &format!("run --network secret --name {name} -d -- sleep 3600"))?;
        sealed.push(Container::running(
            host,
            name,
            pid.parse().context("`weft run -d` did not print a pid")?,
        ));
    }
    let web =
        plain.iter().find(|c| c.name() == "web").context("container `web` was not started")?;
    sealed[0].reaches("south", TIMEOUT)?;
    weft(lab.host(1), "run --network secret --name guest -- ping -c 2 -i 0.2 -w 60 south")?;
    for (from, to, network, clear) in
        [(web, "worker", "appnet", true), (&sealed[0], "south", "secret", false)]
    {
        let file = lab.dir().join(format!("{network}.pcap"));
        let filter = "udp portrange 6791-6798 or udp port 4789";
        let capture = Capture::start(&lab.underlay_namespace(), "p1", filter, file)?;
        let pattern: String = PING_PAYLOAD.iter().map(|byte| format!("{byte:02x}")).collect();
        let target = weft(lab.host(2), &format!("resolve {to} --network {network}"))?;
        let ip = target.split_whitespace().find(|word| word.parse::<IpAddr>().is_ok());
        let ip = ip.with_context(|| format!("no address in {target:?}"))?;
        from.exec(&["ping", "-n", "-c", "2", "-i", "0.2", "-w", "60", "-p", &pattern, ip])?.ok()?;
        let recording = capture.record()?;
        let (found, all) = (recording.holding(PING_PAYLOAD), recording.packets().len());
        let words = String::from_utf8_lossy(PING_PAYLOAD);
        line(&format!(
            "{network}: the ping payload {words:?} is readable in {found} of {all} underlay packets"
        ));
        ensure!(
            (found > 0) == clear && all > 0,
            "{network}: the capture does not match the network's encryption setting"
        );
        let last = recording.packets().last().context("the capture is empty")?;
        dump(last.get(42..).context("the captured packet is shorter than its headers")?);
    }
    let status = lab.host(1).weft("status --details")?.ok()?;
    line("h1# weft status --details");
    // The tables of offloads, peers and encrypted networks come last in the output.
    let rest = status.lines().skip_while(|text| !text.starts_with("OFFLOAD"));
    rest.for_each(|text| line(&format!("   {text}")));
    Ok(())
}

/// Prints the start of a UDP payload as a hex dump.
fn dump(payload: &[u8]) {
    for row in payload.chunks(16).take(9) {
        let hex: String = row.iter().map(|byte| format!("{byte:02x} ")).collect();
        let shown = |byte: &u8| if byte.is_ascii_graphic() { char::from(*byte) } else { '.' };
        let text: String = row.iter().map(shown).collect();
        line(&format!("   {hex:<48} {text}"));
    }
}

fn show_convergence(lab: &Lab) -> anyhow::Result<()> {
    title("Time until a new container is reachable from another host (20 runs)");
    let mut scenario = AttachScenario::new(lab)?;
    let samples = (0..20).map(|_| scenario.measure()).collect::<anyhow::Result<Vec<_>>>()?;
    let resolved = milliseconds(&samples, |sample| sample.resolved);
    let reached = milliseconds(&samples, |sample| sample.reached);
    for (what, values) in [("name resolved", resolved), ("first ping reply", reached)] {
        let (median, slowest) = (percentile(&values, 50.0), percentile(&values, 100.0));
        line(&format!("{what:<34} median {median:.1} ms, slowest {slowest:.1} ms"));
    }
    Ok(())
}

fn keep_running(lab: Lab) -> anyhow::Result<()> {
    title("The lab is still running");
    for host in lab.hosts() {
        line(&format!("open a shell on {}:  {}", host.name(), host.enter_script().display()));
    }
    line("commands to try:     weft ps, weft nodes, weft network inspect appnet, ip netns");
    line("remove the lab:      make sweep");
    lab.keep()
}

fn take_down(lab: Lab) -> anyhow::Result<()> {
    let dir: PathBuf = lab.dir().to_owned();
    lab.finish();
    ensure!(!dir.exists(), "failed to remove {}", dir.display());
    title("Done. The lab has been removed");
    Ok(())
}

fn start_agent(host: &Host) -> anyhow::Result<()> {
    line(&format!("{}# weft agent &", host.name()));
    host.start_agent()
}

fn host_ps(host: &Host) -> anyhow::Result<usize> {
    Ok(host.weft_json("ps")?.as_array().map_or(0, Vec::len))
}

/// Runs `weft ARGS` on a host, prints the command and its output, and returns the output.
fn weft(host: &Host, args: &str) -> anyhow::Result<String> {
    let words: Vec<&str> = args.split_whitespace().collect();
    run_and_show(host, &[&["weft"], &words[..]].concat())
}

fn run_and_show(host: &Host, argv: &[&str]) -> anyhow::Result<String> {
    line(&format!("{}# {}", host.name(), shortened(&argv.join(" "))));
    let text = host.exec(argv)?.ok()?;
    show(&text);
    Ok(text)
}

fn show(text: &str) {
    text.lines().for_each(|output| line(&format!("   {}", shortened(output))));
}

/// Truncates words longer than 60 characters, such as join tokens, for display.
fn shortened(text: &str) -> String {
    let shorten = |word: &str| match word.char_indices().nth(60) {
        Some((end, _)) => format!("{}…", &word[..end]),
        None => word.to_owned(),
    };
    text.split(' ').map(shorten).collect::<Vec<_>>().join(" ")
}

fn title(text: &str) {
    line("");
    line(&format!("== {text}"));
}

#[expect(clippy::print_stdout, reason = "the demo prints to the terminal")]
fn line(text: &str) {
    println!("{text}");
}

const TIMEOUT: Duration = Duration::from_secs(60);
/// The ping payload that the encryption step searches for in the captures.
const PING_PAYLOAD: &[u8; 16] = b"meet me at dawn!";
