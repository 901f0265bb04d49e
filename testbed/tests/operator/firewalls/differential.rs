//! Common rule sets give weft's containers the verdicts that they give a Docker bridge.
//!
//! ```text
//!   LAN, STRANGER, FRIEND ── h1: bridged (8081), own (8082), service (8083) ── h2: its backend
//! ```

use std::{
    collections::BTreeMap,
    io::{Read as _, Write as _},
    net::{IpAddr, Ipv6Addr, SocketAddr, TcpListener},
    path::{Path, PathBuf},
    thread,
    time::Duration,
};

use anyhow::{Context as _, ensure};
use socket2::{Domain, Socket, Type};
use weft_test_support::server::Server;
use weft_testbed::{Docker, Engine as _, Lab, current_program, eventually, in_network_namespace};

use super::scene::TIMEOUT;

/// A rule set's name, whether it changes any verdict, and its script. The script runs once for each
/// of [`FAMILIES`].
type RuleSet = (&'static str, bool, &'static str);

const RULE_SETS: [RuleSet; 15] = [
    (
        "ufw-docker",
        true,
        "for net in $PRIVATE; do user -s $net -j RETURN; done
         for net in $PRIVATE; do user -d $net -m conntrack --ctstate NEW -j DROP; done",
    ),
    (
        "ufw-docker with `ufw route allow from FRIEND to any port 80`",
        true,
        "user -p tcp -s $FRIEND --dport 80 -j ACCEPT
         for net in $PRIVATE; do user -s $net -j RETURN; done
         for net in $PRIVATE; do user -d $net -m conntrack --ctstate NEW -j DROP; done",
    ),
    (
        "fail2ban",
        true,
        "$IPTABLES -N f2b; $IPTABLES -A f2b -s $STRANGER -j REJECT; $IPTABLES -A f2b -j RETURN
         user -p tcp -m multiport --dports 80,443 -j f2b",
    ),
    (
        "fail2ban's nftables action",
        true,
        "rule forward 'tcp dport { 80, 443 }' $PROTO saddr $STRANGER reject",
    ),
    ("a ban of one address", true, "user -s $STRANGER -j DROP"),
    (
        "an allow-list of clients",
        true,
        "user -m conntrack --ctstate ESTABLISHED,RELATED -j RETURN
         user -i eth0 ! -s $FRIEND -j DROP",
    ),
    (
        "an allow-list for a container port",
        true,
        "user -i eth0 -p tcp --dport 80 -s $FRIEND -j RETURN
         user -i eth0 -p tcp --dport 80 -j DROP",
    ),
    (
        "an allow-list for host ports",
        true,
        "user -i eth0 -p tcp ! -s $LAN -m conntrack --ctdir ORIGINAL --ctorigdstport 8081:8083 -j DROP",
    ),
    (
        "a stateless allow-list of ports",
        true,
        "user -p tcp --dport 80 -j RETURN; user -p tcp --sport 80 -j RETURN; user -j DROP",
    ),
    ("no outbound mail", true, "user -o eth0 -p tcp --dport 25 -j REJECT"),
    (
        "no access to the LAN",
        true,
        "for net in $PRIVATE; do user -s $net -d $LAN -m conntrack --ctstate NEW -j DROP; done",
    ),
    ("no link-local addresses", false, "user -d $LINK_LOCAL -j DROP; user -s $LINK_LOCAL -j DROP"),
    (
        "only private sources leave",
        false,
        "for net in $PRIVATE; do user -o eth0 -s $net -j RETURN; done; user -o eth0 -j DROP",
    ),
    (
        "wg-quick's routing with a kill switch",
        true,
        "$IP route add default via $VPN dev vpn0 table 100
         $IP rule add priority 101 not fwmark 51820 table 100
         $IP rule add priority 100 table main suppress_prefixlength 0
         user -o eth0 -m conntrack --ctstate NEW -j REJECT",
    ),
    (
        "private sources are routed through a VPN",
        true,
        "$IP route add default via $VPN dev vpn0 table 100
         for net in $PRIVATE; do $IP rule add priority 100 from $net to $STRANGER table 100; done",
    ),
];

/// The variables of each family's scripts.
const FAMILIES: [&str; 2] = [
    "IPTABLES=iptables IP='ip -4' PROTO=ip PRIVATE='10.0.0.0/8 172.16.0.0/12 192.168.0.0/16'
     LAN=10.99.0.1 STRANGER=203.0.113.7 FRIEND=198.51.100.9 LINK_LOCAL=169.254.0.0/16 VPN=100.64.0.1",
    "IPTABLES=ip6tables IP='ip -6' PROTO=ip6 PRIVATE=fd00::/8
     LAN=fd98::1 STRANGER=2001:db8::7 FRIEND=2001:db8::9 LINK_LOCAL=fe80::/10 VPN=fd64::1",
];
const FUNCTIONS: &str = r#"
    user() { $IPTABLES -A DOCKER-USER "$@"; }
    rule() { nft add rule inet operator "$@"; }"#;
const CLEAR: &str = "
    $IPTABLES -F DOCKER-USER
    if $IPTABLES -F f2b; then $IPTABLES -X f2b; fi
    nft flush table inet operator
    while $IP rule del priority 100 || $IP rule del priority 101; do :; done
    $IP route flush table 100 || true";

/// The LAN's address, `STRANGER` and `FRIEND`, for each family.
const PEERS: [&str; 6] =
    ["10.99.0.1", "203.0.113.7", "198.51.100.9", "fd98::1", "2001:db8::7", "2001:db8::9"];

#[test]
#[ignore = "slow: run `make test-firewalls`"]
fn rule_sets_treat_weft_like_a_docker_bridge() -> anyhow::Result<()> {
    // Docker manages ip6tables from release 27 on.
    current_program("bin/dockerd")?;
    let lab = Lab::cluster(2)?;
    let (host, other) = (lab.host(1), lab.host(2));
    connect_outside(&lab)?;
    let docker = Docker::start(&lab, 1)?;
    docker.run("network create --ipv6 --subnet fd00:18::/64 plain")?;
    docker.create_network("--ipv6 -o weft.gateway=true shop")?;
    docker.container("bridged", "--network plain -p 8081:80")?;
    docker.container("own", "--network shop -p 8082:80")?;
    host.weft("service create web --network shop --port 80 -p 8083:80")?.ok()?;
    let backend = other.container("backend")?;
    eventually(TIMEOUT, "the backend attaches", || backend.attach("shop", "--service web"))?;
    let (bridged, own) = (docker.process("bridged")?, docker.process("own")?);
    for container in [&bridged, &own, &backend] {
        serve(&container.namespace()?, 80)?;
    }

    let outside = lab.underlay_namespace();
    let addresses = [host.address(), "fd98::11".parse()?];
    let subject =
        |port, inside: Option<PathBuf>| Subject { outside: &outside, addresses, port, inside };
    let subjects = [
        subject(8081, Some(bridged.namespace()?)),
        subject(8082, Some(own.namespace()?)),
        subject(8083, None),
    ];
    let run = |script: &str| {
        let run = |family: &&str| host.sh(&format!("{family}{FUNCTIONS}\n{script}")).map(drop);
        FAMILIES.iter().try_for_each(run)
    };
    let unfiltered = eventually(TIMEOUT, "every path works", || {
        let verdicts = compare(&subjects)?;
        ensure!(verdicts.values().all(Option::is_some), "{verdicts:#?}");
        Ok(verdicts)
    })?;
    for (name, has_effect, script) in RULE_SETS {
        run(script).context(name)?;
        eventually(TIMEOUT, &format!("the verdicts are equal with {name}"), || {
            let verdicts = compare(&subjects)?;
            for is_v4 in [true, false] {
                let mut own = verdicts.iter().filter(|((peer, _), _)| peer.is_ipv4() == is_v4);
                let differs = own.clone().any(|(path, verdict)| unfiltered[path] != *verdict);
                ensure!(differs == has_effect, "{verdicts:#?}");
                ensure!(own.any(|(_, verdict)| verdict.is_some()), "{verdicts:#?}");
            }
            Ok(())
        })?;
        run(CLEAR)?;
    }
    host.weft("status --wait 30s")?.ok()?;
    lab.finish();
    Ok(())
}

/// Adds the peers' addresses and servers, and a second link that stands in for a VPN.
fn connect_outside(lab: &Lab) -> anyhow::Result<()> {
    let host = lab.host(1);
    let namespace = host.namespace()?;
    let namespace = namespace.display();
    lab.underlay_sh(&format!("ip link add vpn1 up type veth peer name vpn0 netns {namespace}"))?;
    host.sh("ip link set vpn0 up
         ip address add 100.64.0.2/24 dev vpn0
         ip address add fd64::2/64 dev vpn0 nodad
         ip address add fd98::11/64 dev eth0 nodad
         ip -6 route add default via fd98::1
         sysctl -qw net.ipv4.conf.all.rp_filter=2
         nft add table inet operator
         nft 'add chain inet operator forward { type filter hook forward priority -1; }'")?;
    lab.underlay_sh(
        "ip link set lo up
         sysctl -qw net.ipv4.conf.all.rp_filter=2
         ip address add 100.64.0.1/24 dev vpn1
         ip address add fd64::1/64 dev vpn1 nodad
         ip address add fd98::1/64 dev br0 nodad
         for ip in 203.0.113.7 198.51.100.9 2001:db8::7 2001:db8::9; do ip address add $ip dev lo; done",
    )?;
    [80, 25].into_iter().try_for_each(|port| serve(&lab.underlay_namespace(), port))
}

/// A published port, and the container behind it if that is on the same host.
struct Subject<'a> {
    outside: &'a Path,
    /// The host's IPv4 and IPv6 address.
    addresses: [IpAddr; 2],
    port: u16,
    inside: Option<PathBuf>,
}

#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
enum Direction {
    Inbound,
    /// Egress to a port of the peer.
    Outbound(u16),
}

/// The client address that the server saw on each path, or `None` if the connection failed.
type Verdicts = BTreeMap<(IpAddr, Direction), Option<String>>;

impl Subject<'_> {
    /// Tries all paths at once, because a dropped connection takes the whole timeout.
    fn verdicts(&self) -> Verdicts {
        let peers = PEERS.map(|peer| peer.parse::<IpAddr>().expect("the address is valid"));
        let directions = [Direction::Inbound, Direction::Outbound(80), Direction::Outbound(25)];
        let paths = peers.into_iter().flat_map(|peer| directions.map(|it| (peer, it)));
        thread::scope(|scope| {
            let probes = paths.filter_map(|(peer, direction)| {
                let (namespace, from, to) = match direction {
                    Direction::Inbound => {
                        let host = self.addresses[usize::from(peer.is_ipv6())];
                        (self.outside, Some(peer), (host, self.port))
                    }
                    Direction::Outbound(port) => (self.inside.as_deref()?, None, (peer, port)),
                };
                Some(((peer, direction), scope.spawn(move || ask(namespace, from, to.into()).ok())))
            });
            let probes: Vec<_> = probes.collect();
            let joined = probes.into_iter().map(|(path, probe)| (path, probe.join()));
            joined.map(|(path, verdict)| (path, verdict.expect("a probe does not panic"))).collect()
        })
    }
}

/// Returns the verdicts of the first subject, the bridge. Fails if another subject's differ.
fn compare([bridge, others @ ..]: &[Subject<'_>; 3]) -> anyhow::Result<Verdicts> {
    let expected = bridge.verdicts();
    for subject in others {
        let mut differences = subject.verdicts();
        differences.retain(|path, verdict| expected[path] != *verdict);
        ensure!(differences.is_empty(), "port {}: {differences:?}, not {expected:?}", subject.port);
    }
    Ok(expected)
}

/// Responds to each connection with its source address, until the test process exits.
fn serve(namespace: &Path, port: u16) -> anyhow::Result<()> {
    let bind = || Ok(TcpListener::bind((Ipv6Addr::UNSPECIFIED, port))?);
    let listener = in_network_namespace(namespace, bind)?;
    Server::tcp(listener, |mut stream, client| stream.write_all(client.to_string().as_bytes()))
        .detach();
    Ok(())
}

fn ask(namespace: &Path, from: Option<IpAddr>, to: SocketAddr) -> anyhow::Result<String> {
    const SILENCE: Duration = Duration::from_millis(500);
    in_network_namespace(namespace, || {
        let mut socket = Socket::new(Domain::for_address(to), Type::STREAM, None)?;
        from.map_or(Ok(()), |ip| socket.bind(&SocketAddr::new(ip, 0).into()))?;
        socket.connect_timeout(&to.into(), SILENCE)?;
        socket.set_read_timeout(Some(SILENCE))?;
        let mut client = String::new();
        socket.read_to_string(&mut client)?;
        Ok(client)
    })
}
