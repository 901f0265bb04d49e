//! Policies that allow egress by domain name.

use std::{
    fs,
    net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket},
    time::Duration,
};

use anyhow::{Context as _, ensure};
use weft_testbed::{
    Container, DnsReply, Lab, Question, Stop, Upstream, eventually, in_network_namespace, query,
};

const TIMEOUT: Duration = Duration::from_mins(1);
const SERVFAIL: u8 = 2;
const NXDOMAIN: u8 = 3;
/// The name that [`Upstream`] puts between every name and its addresses.
const CNAME_TARGET: &str = "edge.cdn.test";
const STABLE: [u8; 4] = [198, 51, 100, 250];

/// One host with the network `app`, and servers on ports 80 and 81 of every address in the answers.
/// Each answer for `rotating.example.com` has a new address.
struct World {
    _servers: (Upstream, [TcpListener; 2]),
    lab: Lab,
}

impl World {
    fn start() -> anyhow::Result<Self> {
        let lab = Lab::builder().hosts(1).build()?;
        let mut rotating = (1..=200).cycle().map(|last| IpAddr::from([198, 51, 100, last]));
        let host = lab.host(1).address();
        let upstream = Upstream::start(&lab, move |name| match name {
            "host.example.net" => vec![host],
            "rotating.example.com" => rotating.next().into_iter().collect::<Vec<_>>(),
            _ => vec![STABLE.into()],
        })?;
        lab.underlay_sh("ip route add local 198.51.100.0/24 dev lo")?;
        lab.host(1).sh(&format!("ip route add 198.51.100.0/24 via {}", lab.router()))?;
        let listen = || Ok([TcpListener::bind("0.0.0.0:80")?, TcpListener::bind("0.0.0.0:81")?]);
        let listeners = in_network_namespace(&lab.underlay_namespace(), listen)?;
        lab.form_cluster()?;
        lab.create_network("app --subnet 10.40.0.0/24")?;
        Ok(Self { _servers: (upstream, listeners), lab })
    }

    fn attach(&self, name: &str, options: &str) -> anyhow::Result<Container> {
        let container = self.lab.host(1).container(name)?;
        container.attach("app", options)?;
        Ok(container)
    }

    fn run(&self, command: &str) -> anyhow::Result<String> {
        self.lab.host(1).weft(command)?.ok()
    }
}

fn ask(client: &Container, name: &str) -> anyhow::Result<DnsReply> {
    let socket = client.inside(|| Ok(UdpSocket::bind("0.0.0.0:0")?))?;
    socket.connect("127.0.0.11:53")?;
    // An agent that has just started may not be listening yet.
    eventually(TIMEOUT, "DNS responds", || {
        query(&socket, name, Question::A, Duration::from_secs(5))
    })
}

fn resolve(client: &Container, name: &str) -> anyhow::Result<IpAddr> {
    let reply = ask(client, name)?;
    reply.addresses.first().copied().with_context(|| format!("{name}: {reply:?}"))
}

fn connect(from: &Container, to: impl Into<SocketAddr>, timeout: Duration) -> anyhow::Result<()> {
    let to = to.into();
    from.inside(|| TcpStream::connect_timeout(&to, timeout).map(drop).context(to))
}

fn is_denied(from: &Container, to: impl Into<SocketAddr>) -> bool {
    connect(from, to, Duration::from_millis(200)).is_err()
}

fn await_denial(from: &Container, to: (IpAddr, u16)) -> anyhow::Result<()> {
    eventually(TIMEOUT, &format!("{to:?} is denied"), || {
        ensure!(is_denied(from, to));
        Ok(())
    })
}

#[test]
fn allowed_name_of_a_host_is_reported_with_a_remedy() -> anyhow::Result<()> {
    let world = World::start()?;
    let (host, api) = (world.lab.host(1), world.attach("api", "")?);
    let _server = host.inside(|| Ok(TcpListener::bind("0.0.0.0:443")?))?;
    world.run("policy allow app --from api --to-domain host.example.net --port 443")?;
    world.run("policy deny app --to-cidr 0.0.0.0/0")?;
    let to = (resolve(&api, "host.example.net")?, 443);
    await_denial(&api, to)?;
    let finding = eventually(TIMEOUT, "the denial is reported", || {
        ensure!(is_denied(&api, to));
        host.finding("domain-unadmitted", &["host.example.net"])
    })?;
    host.sh(finding["remedy"]
        .as_str()
        .and_then(|it| it.split('`').nth(1))
        .context("no command")?)?;
    connect(&api, to, TIMEOUT)?;
    world.run("status")?;
    world.lab.finish();
    Ok(())
}

#[test]
fn remedy_for_ever_new_domains_opens_one_port_of_one_service() -> anyhow::Result<()> {
    let world = World::start()?;
    let host = world.lab.host(1);
    let reader = world.attach("reader", "")?;
    let other = world.attach("other", "")?;
    world.run("policy allow app --from reader --to-domain first.example.org --port 80")?;
    world.run("policy deny app --to-cidr 0.0.0.0/0")?;
    let finding = eventually(TIMEOUT, "the refusal is reported", || {
        ensure!(ask(&reader, "second.example.org")?.rcode == NXDOMAIN);
        host.finding("name-refused", &["second.example.org"])
    })?;

    let remedy = finding["remedy"].as_str().and_then(|text| text.rsplit('`').nth(1));
    host.sh(remedy.context("no command")?)?;

    let feed = eventually(TIMEOUT, "any name resolves", || resolve(&reader, "third.example.org"))?;
    connect(&reader, (feed, 80), TIMEOUT)?;
    await_denial(&reader, (feed, 81))?;
    await_denial(&other, (feed, 80))?;
    ensure!(host.findings("name-refused")?.is_empty());
    world.lab.finish();
    Ok(())
}

#[test]
fn answers_admit_their_addresses_for_one_container() -> anyhow::Result<()> {
    let world = World::start()?;
    let host = world.lab.host(1);
    let api = world.attach("api", "--label role=api --ip 10.40.0.8")?;
    let other = world.attach("other", "--label role=api")?;
    let cached = resolve(&api, "stable.example.com")?;

    world.run("policy allow app --from role=api --to-domain rotating.example.com --port 80")?;
    world.run("policy deny app --to-cidr 0.0.0.0/0 --audit")?;
    resolve(&api, "example.org").context("an audit refuses no name")?;
    let wildcard = world.run("policy allow app --from api --to-domain *.example.com --port 81")?;
    let denied = host.weft("policy deny app --to-cidr 0.0.0.0/0")?;
    ensure!(denied.stderr.contains("api has resolved example.org,"), "{denied}");
    let deny = denied.ok()?;
    await_denial(&api, (cached, 80))?;
    connect(&api, (cached, 81), TIMEOUT).context("an earlier answer is admitted")?;
    resolve(&api, "example.org").context("a used name keeps resolving")?;
    ensure!(ask(&api, "new.example.org")?.rcode == NXDOMAIN);
    let finding = host.finding("name-refused", &["new.example.org"])?;
    let remedy = finding["remedy"].as_str().and_then(|it| it.split('`').nth(3));
    host.sh(remedy.context("no command")?)?;
    eventually(TIMEOUT, "the remedy allows the lookup", || resolve(&api, "new.example.org"))?;
    ensure!(host.findings("name-refused")?.is_empty());
    ensure!(world.run("flows")?.contains(" new.example.org "));
    ensure!(ask(&other, CNAME_TARGET)?.rcode == NXDOMAIN);
    resolve(&other, "rotating.example.com")?;
    connect(&other, (resolve(&other, CNAME_TARGET)?, 80), TIMEOUT)?;

    // A dropped SYN would be retransmitted, so only the counter shows a late admission.
    let drops = || {
        let all = host.weft_json("policy ls")?;
        let mut all = all.as_array().into_iter().flatten();
        all.find(|it| it["name"] == *deny).and_then(|it| it["refused"].as_u64()).context("no deny")
    };
    let (before, mut latest) = (drops()?, cached);
    for _ in 0..20 {
        latest = resolve(&api, "rotating.example.com")?;
        connect(&api, (latest, 80), TIMEOUT)?;
    }
    ensure!(drops()? == before, "a connection preceded its admission");
    ensure!(is_denied(&other, (latest, 80)), "another container's answer was admitted");

    // The killed agent has not stored its last answers, so the next one adopts them from the kernel.
    host.stop_agent(Stop::Killed)?;
    connect(&api, (latest, 80), TIMEOUT)?;
    host.start_agent()?;
    // An answer waits only a few seconds for the first kernel pass.
    let fresh =
        eventually(TIMEOUT, "an answer is admitted", || resolve(&api, "rotating.example.com"))?;
    connect(&api, (fresh, 80), TIMEOUT)?;
    connect(&api, (latest, 81), TIMEOUT)?;
    let flows = host.weft_json("flows")?;
    let is_latest = |it: &&serde_json::Value| {
        it["destination"]["address"] == latest.to_string() && it["source"]["name"] == "api"
    };
    let mut own = flows["flows"].as_array().into_iter().flatten().filter(is_latest).peekable();
    ensure!(own.peek().is_some() && own.all(|it| it["current_verdict"] == "allowed"), "{flows}");

    let file = host.dir().join("exported.toml");
    let exported = world.run("export")?;
    ensure!(exported.contains("to-domain = [\"*.example.com\"]\nport"), "{exported}");
    ensure!(world.run("policy ls")?.contains(" *.example.com "));
    fs::write(&file, &exported)?;
    world.run(&format!("policy rm app {wildcard}"))?;
    await_denial(&api, (latest, 81))?;
    connect(&api, (latest, 80), TIMEOUT)?;
    world.run(&format!("apply -f {}", file.display()))?;
    connect(&api, (resolve(&api, "stable.example.com")?, 81), TIMEOUT)?;

    api.detach("app")?;
    let next = world.attach("next", "--label role=api --ip 10.40.0.8")?;
    ensure!(is_denied(&next, (latest, 80)), "the next owner of the address inherited admissions");
    connect(&next, (resolve(&next, "rotating.example.com")?, 80), TIMEOUT)?;
    world.lab.finish();
    Ok(())
}

#[test]
fn answers_that_cannot_be_admitted_are_findings() -> anyhow::Result<()> {
    let world = World::start()?;
    let host = world.lab.host(1);
    world.run("policy allow app --to-domain rotating.example.com")?;
    world.run("policy deny app --to-cidr 0.0.0.0/0")?;
    let expect = |words: &[&str]| {
        eventually(TIMEOUT, "the finding appears", || host.finding("domain-unadmitted", words))
    };
    let restart = |container: &Container, options: &str| {
        container.detach("app")?;
        container.attach("app", options)?;
        eventually(TIMEOUT, "the finding clears", || {
            ensure!(host.findings("domain-unadmitted")?.is_empty());
            Ok(())
        })?;
        connect(container, (resolve(container, "rotating.example.com")?, 80), TIMEOUT)
    };

    let api = world.attach("api", "--label weft.dns=10.40.0.53")?;
    expect(&["api", "10.40.0.53"])?;
    restart(&api, &format!("--label weft.dns={}", world.lab.router()))?;

    // A map with room for one address makes the kernel refuse the second.
    let network = weft_testbed::NetworkView::read(host, "app")?;
    host.stop_agent(Stop::Gracefully)?;
    network.sh(
        host,
        "nft 'flush chain inet weft check; delete map inet weft admitted4
              add map inet weft admitted4 { type classid . ipv4_addr : mark; flags dynamic; size 1; }'",
    )?;
    host.start_agent()?;
    // Either this answer or the one from before the restart takes the room.
    ask(&api, "rotating.example.com")?;
    ensure!(ask(&api, "rotating.example.com")?.rcode == SERVFAIL);
    expect(&["api", "restart the container"])?;
    restart(&api, "")?;
    world.lab.finish();
    Ok(())
}
