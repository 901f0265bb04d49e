use std::{
    fs,
    io::{self, ErrorKind, Read as _, Write as _},
    net::{TcpListener, TcpStream, UdpSocket},
    path::PathBuf,
    process::Command,
    thread,
    time::{Duration, Instant},
};

use super::*;
use crate::sys::nft;

type Start = fn(&Namespace, Ipv4Addr, u16, u16) -> Result<DnsRedirect, KernelError>;

const RESOLVER: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 11);
const TARGET: Target = Target { resolver: RESOLVER, udp: 5311, tcp: 5311, has_keepalive: false };
const AGENT: (Ipv4Addr, u16) = (RESOLVER, 5311);
const DOCKER: (Ipv4Addr, u16) = (RESOLVER, 4000);
const SIDECAR: (Ipv4Addr, u16) = (Ipv4Addr::LOCALHOST, 5353);
const MARK: u32 = 7;
const TIMEOUT: Duration = Duration::from_mins(1);
const BRIEFLY: Duration = Duration::from_millis(200);
const HELD_ERRORS: [ErrorKind; 2] = [ErrorKind::WouldBlock, ErrorKind::TimedOut];

const DOCKER_RULES: &str = "table ip nat {
    chain OUTPUT {
        type nat hook output priority -100
        ip daddr 127.0.0.11 meta l4proto { tcp, udp } th dport 53 dnat to 127.0.0.11:4000
    }
}
";
const SIDECAR_RULE: &str = "add table ip nat
    add chain ip nat OUTPUT { type nat hook output priority -100; }
    insert rule ip nat OUTPUT meta l4proto { tcp, udp } th dport 53 redirect to 5353
";

#[test]
#[ignore = "needs root: run `make test`"]
fn redirect_is_exclusive_and_replaces_stale_table() {
    let namespace = sandbox("table ip weft_dns {\nchain stale {\n}\n}\n");
    let redirect = start(for_docker, &namespace);
    let table = listed(&namespace, "table ip weft_dns").unwrap();
    assert!(!table.contains("stale"), "{table}");
    for_docker(&namespace, RESOLVER, 1, 2).unwrap_err();
    let table = listed(&namespace, "table ip weft_dns").unwrap();
    assert!(table.contains("set 5311"), "the second redirect changed the ports: {table}");
    redirect.end();
    assert_eq!(listed(&namespace, "tables").unwrap(), "");
    start(for_docker, &namespace);
}

#[test]
#[ignore = "needs root: run `make test`"]
fn withheld_names_never_reach_docker() {
    let namespace = sandbox(DOCKER_RULES);
    let redirect = start(for_docker, &namespace);
    let names = ["db", "a-long-service-name.appnet"].map(|name| name.parse().unwrap());
    redirect.withhold(RESOLVER, names.into());
    // Loopback delivers in order, so the first query that arrives shows which were dropped.
    let first_of = |server: &Server<'_>, names: &[&[u8]]| {
        let client = inside(&namespace, || UdpSocket::bind("127.0.0.1:0"));
        for name in names {
            client.send_to(&[&[0; 12], *name, &[0, 1, 0, 1]].concat(), (RESOLVER, 53)).unwrap();
        }
        let mut query = [0; 64];
        let length = server.udp.recv(&mut query).unwrap();
        query[12..length - 4].to_vec()
    };
    let (short, long) = (b"\x02dB\0", b"\x13a-long-service-name\x06appnet\0");
    let qualified = b"\x02db\x04prod\0";
    let docker = Server::bind(&namespace, DOCKER);
    assert_eq!(first_of(&Server::bind(&namespace, AGENT), &[short]), short);
    redirect.leave();
    expire_keepalive(&namespace);
    assert_eq!(first_of(&docker, &[short, long, qualified]), qualified);
    let saved = listed(&namespace, "ruleset").unwrap();
    nft::load(&namespace, &format!("flush ruleset\n{saved}")).unwrap();
    assert_eq!(first_of(&docker, &[short, long, qualified]), qualified);
    docker.answers(53);
}

#[test]
#[ignore = "needs root: run `make test`"]
fn only_marked_socket_reaches_dockers_own_port() {
    let namespace = sandbox(DOCKER_RULES);
    let redirect = start(for_docker, &namespace);
    let docker = Server::bind(&namespace, DOCKER);
    let agent = Server::bind(&namespace, AGENT);
    agent.answers(53);
    let client = inside(&namespace, || UdpSocket::bind("127.0.0.1:0"));
    assert_eq!(client.send_to(b"no", DOCKER).unwrap_err().kind(), ErrorKind::PermissionDenied);
    socket2::SockRef::from(&client).set_mark(MARK).unwrap();
    client.send_to(b"marked", DOCKER).unwrap();
    assert_eq!(docker.udp.recv(&mut [0; 9]).unwrap(), b"marked".len());
    redirect.leave();
    expire_keepalive(&namespace);
    docker.answers(53);
}

#[test]
#[ignore = "needs root: run `make test`"]
fn docker_gets_queries_only_after_keepalive_expires() {
    let target = Target { has_keepalive: true, ..TARGET };
    for rules in keepalive_rules(target, MARK) {
        let namespace = sandbox(DOCKER_RULES);
        let restart = || {
            let mut tables = Tables::open(&namespace, &[REDIRECT], target).unwrap();
            tables.install(rules.clone()).unwrap();
            keepalive::remaining(&mut tables.requests, REDIRECT).unwrap().unwrap()
        };
        let docker = Server::bind(&namespace, DOCKER);
        assert!(restart() > keepalive::DURATION / 2);
        assert_eq!(errors(&namespace, BRIEFLY), HELD_ERRORS);
        assert!(restart() <= keepalive::DURATION - BRIEFLY, "the restart renewed the keepalive");

        // A frozen agent has sockets, but sends no heartbeats.
        let agent = Server::bind(&namespace, AGENT);
        agent.answers(53);
        expire_keepalive(&namespace);
        docker.answers(53);
        assert_eq!(restart(), Duration::ZERO);
        docker.answers(53);
        agent.udp.send_to(&[], (RESOLVER, DNS_HEARTBEAT_PORT)).unwrap_err();
        agent.answers(53);
        let saved = listed(&namespace, "ruleset").unwrap();
        nft::load(&namespace, &format!("flush ruleset\n{saved}")).unwrap();
    }
}

#[test]
#[ignore = "needs root: run `make test`"]
fn next_redirect_wakes_waiting_client() {
    for (how, rules) in [(for_docker as Start, DOCKER_RULES), (rewrite_dns, "")] {
        let namespace = sandbox(rules);
        start(how, &namespace).leave();
        let client = waiting_client(&namespace);
        let agent = Server::bind(&namespace, AGENT);
        let _redirect = start(how, &namespace);
        assert_eq!(client.recv(&mut [0; 9]).unwrap_err().kind(), ErrorKind::ConnectionRefused);
        client.send(b"again").unwrap();
        assert_eq!(agent.udp.recv(&mut [0; 9]).unwrap(), b"again".len());
    }
}

#[test]
#[ignore = "needs root: run `make test`"]
fn redirects_share_one_thread_outside_their_sandboxes() {
    let sandboxes = [(); 3].map(|()| sandbox(""));
    let start_inside = |it| inside(it, || Ok(start(rewrite_dns, it)));
    let _redirects = sandboxes.each_ref().map(start_inside);
    let is_watcher = |task: &PathBuf| {
        fs::read_to_string(task.join("comm")).is_ok_and(|name| name == "dns-rules\n")
    };
    // A new thread has its creator's name until it has set its own.
    let deadline = Instant::now() + TIMEOUT;
    let watcher = loop {
        let tasks = fs::read_dir("/proc/self/task").unwrap().map(|task| task.unwrap().path());
        match &tasks.filter(is_watcher).collect::<Vec<_>>()[..] {
            [watcher] => break watcher.clone(),
            all => assert!(Instant::now() < deadline, "{all:?}"),
        }
        thread::yield_now();
    };
    let namespace = Namespace::open(watcher.join("ns/net")).unwrap();
    assert!(namespace.is(&Namespace::of_main_thread().unwrap()));
}

#[test]
#[ignore = "needs root: run `make test`"]
fn containers_own_redirect_wins() {
    for (how, rules) in [(for_docker as Start, DOCKER_RULES), (rewrite_dns, "")] {
        let namespace = sandbox(rules);
        let _redirect = start(how, &namespace);
        let _agent = Server::bind(&namespace, AGENT);
        nft::load(&namespace, SIDECAR_RULE).unwrap();
        Server::bind(&namespace, SIDECAR).answers(53);
    }
}

#[test]
#[ignore = "needs root: run `make test`"]
fn redirect_survives_flush_and_saved_ruleset_loads() {
    let chain = |hook| {
        format!(
            "chain {hook} {{\ntype filter hook {hook} priority 0; policy drop\n\
             ct state established accept\nct state new ip daddr {RESOLVER} accept\n}}\n"
        )
    };
    let firewall = format!("table ip own {{\n{}{}}}\n", chain("input"), chain("output"));
    for (how, rules) in [(for_docker as Start, DOCKER_RULES), (rewrite_dns, "")] {
        let namespace = sandbox(rules);
        let _redirect = start(how, &namespace);
        let agent = Server::bind(&namespace, AGENT);
        agent.answers(53);
        // A ruleset that was saved under an earlier agent has other ports.
        let saved = listed(&namespace, "ruleset").unwrap().replace("5311", "5312");
        for ruleset in ["", &saved] {
            nft::load(&namespace, &format!("flush ruleset\n{ruleset}{firewall}")).unwrap();
            let deadline = Instant::now() + TIMEOUT;
            while !listed(&namespace, "ruleset").is_some_and(|rules| rules.contains("set 5311")) {
                assert!(Instant::now() < deadline, "the redirect was not restored");
                thread::yield_now();
            }
            agent.answers(53);
        }
    }
}

#[test]
#[ignore = "needs root: run `make test`"]
fn nat_replaces_refused_rules_and_redirects_retries() {
    let namespace = sandbox("");
    leave(&namespace, &Target { udp: 1, ..TARGET }.nat(BEFORE_DOCKER));
    let agent = Server::bind(&namespace, AGENT);
    let client = inside(&namespace, || UdpSocket::bind("127.0.0.1:0"));
    client.send_to(b"lost", (RESOLVER, 53)).unwrap();
    let refused = vec![nft::delete_table(HELD)];
    let tables = Tables::open(&namespace, &[REDIRECT], TARGET).unwrap();
    let _table_guard = install(&namespace, tables, [refused, TARGET.nat(BEFORE_DOCKER)]).unwrap();
    client.send_to(b"again", (RESOLVER, 53)).unwrap();
    assert_eq!(agent.udp.recv(&mut [0; 9]).unwrap(), b"again".len());
    agent.answers(53);
}

#[test]
#[ignore = "needs root: run `make test`"]
fn held_query_is_redirected_on_retry() {
    let namespace = sandbox("");
    leave(&namespace, &rules::hold(HELD, RESOLVER));
    let agent = Server::bind(&namespace, AGENT);
    let client = inside(&namespace, || UdpSocket::bind("127.0.0.1:0"));
    client.send_to(b"lost", (RESOLVER, 53)).unwrap();
    let _redirect = start(for_docker, &namespace);
    client.send_to(b"again", (RESOLVER, 53)).unwrap();
    assert_eq!(agent.udp.recv(&mut [0; 9]).unwrap(), b"again".len());
}

#[test]
#[ignore = "needs root: run `make test`"]
fn rewrite_needs_no_conntrack_and_leaves_port_53_free() {
    let namespace = sandbox("");
    let own = inside(&namespace, || UdpSocket::bind("0.0.0.0:53"));
    // An agent that fell back to NAT leaves this table behind.
    leave(&namespace, &rules::hold(HELD, RESOLVER));
    let _redirect = start(rewrite_dns, &namespace);
    assert_eq!(listed(&namespace, &format!("table {HELD}")), None);
    Server::bind(&namespace, AGENT).answers(53);
    own.send_to(b"local", "127.0.0.1:53").unwrap();
    assert_eq!(own.recv(&mut [0; 9]).unwrap(), b"local".len());
    assert_eq!(conntrack::read(&mut Netfilter::open(&namespace).unwrap()).unwrap(), []);
}

#[test]
#[ignore = "needs root: run `make test`"]
fn queries_are_held_until_refused() {
    let namespace = sandbox("");
    // A killed agent leaves its rules, but no socket.
    let redirect = start(rewrite_dns, &namespace);
    assert_eq!(errors(&namespace, BRIEFLY), HELD_ERRORS);
    redirect.end();
    assert_eq!(errors(&namespace, BRIEFLY), HELD_ERRORS);
    // The fallback to NAT holds queries with another table, which must be removed too.
    leave(&namespace, &rules::hold(HELD, RESOLVER));
    for _ in 0..2 {
        refuse_dns(&namespace).unwrap();
        assert_eq!(errors(&namespace, TIMEOUT), [ErrorKind::ConnectionRefused; 2]);
    }
}

/// Returns the errors of a UDP query and a TCP connection to the resolver.
fn errors(namespace: &Namespace, timeout: Duration) -> [ErrorKind; 2] {
    let client = waiting_client(namespace);
    client.set_read_timeout(Some(timeout)).unwrap();
    let tcp = inside(namespace, || Ok(TcpStream::connect_timeout(&(RESOLVER, 53).into(), timeout)));
    [client.recv(&mut [0; 9]).unwrap_err().kind(), tcp.unwrap_err().kind()]
}

/// Returns a connected socket that has sent a query.
fn waiting_client(namespace: &Namespace) -> UdpSocket {
    inside(namespace, || {
        let client = UdpSocket::bind("0.0.0.0:0")?;
        client.connect((RESOLVER, 53))?;
        client.set_read_timeout(Some(TIMEOUT))?;
        client.send(b"query")?;
        Ok(client)
    })
}

/// Starts the redirect of a Docker sandbox.
fn for_docker(
    namespace: &Namespace,
    resolver: Ipv4Addr,
    udp: u16,
    tcp: u16,
) -> Result<DnsRedirect, KernelError> {
    redirect_dns(namespace, resolver, (udp, tcp), MARK, BTreeSet::new())
}

fn expire_keepalive(namespace: &Namespace) {
    nft::load(namespace, "flush set ip weft_dns alive").unwrap();
}

/// A DNS server's sockets.
struct Server<'a> {
    namespace: &'a Namespace,
    udp: UdpSocket,
    tcp: TcpListener,
}

impl<'a> Server<'a> {
    fn bind(namespace: &'a Namespace, at: (Ipv4Addr, u16)) -> Self {
        let (udp, tcp) = inside(namespace, || Ok((UdpSocket::bind(at)?, TcpListener::bind(at)?)));
        udp.set_read_timeout(Some(TIMEOUT)).unwrap();
        socket2::SockRef::from(&tcp).set_read_timeout(Some(TIMEOUT)).unwrap();
        Self { namespace, udp, tcp }
    }

    /// Checks that this server answers a client of the resolver's `port`, over UDP and TCP.
    fn answers(&self, port: u16) {
        inside(self.namespace, || {
            let client = UdpSocket::bind("0.0.0.0:0")?;
            client.set_read_timeout(Some(TIMEOUT))?;
            // A connected socket accepts only replies from that port.
            client.connect((RESOLVER, port))?;
            client.send(b"query")?;
            self.udp.send_to(b"reply", self.udp.recv_from(&mut [0; 9])?.1)?;
            client.recv(&mut [0; 9])?;
            let mut client = TcpStream::connect_timeout(&(RESOLVER, port).into(), TIMEOUT)?;
            client.set_read_timeout(Some(TIMEOUT))?;
            self.tcp.accept()?.0.write_all(b"reply")?;
            client.read_exact(&mut [0; 5])
        });
    }
}

fn sandbox(rules: &str) -> Namespace {
    let namespace = Namespace::temporary().unwrap();
    namespace.take_up_loopback().unwrap();
    nft::load(&namespace, rules).unwrap();
    namespace
}

fn start(how: Start, namespace: &Namespace) -> DnsRedirect {
    how(namespace, RESOLVER, TARGET.udp, TARGET.tcp).unwrap()
}

/// Installs `rules` without a table guard, as a killed agent leaves them.
fn leave(namespace: &Namespace, rules: &[Request]) {
    Netfilter::open(namespace).unwrap().commit(rules).unwrap();
}

#[track_caller]
fn inside<T: Send>(namespace: &Namespace, f: impl FnOnce() -> io::Result<T> + Send) -> T {
    namespace.run(|| Ok::<_, NetlinkError>(f()?)).unwrap()
}

/// Returns the output of `nft list WHAT`, if it succeeds.
fn listed(namespace: &Namespace, what: &str) -> Option<String> {
    let output = inside(namespace, || Command::new("nft").arg(format!("list {what}")).output());
    output.status.success().then(|| String::from_utf8(output.stdout).unwrap())
}
