//! The addresses and ports under which the host's firewall sees containers.

use std::{
    io::{Read as _, Write as _},
    net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, TcpStream},
    path::Path,
    time::Duration,
};

use anyhow::{Context as _, ensure};
use serde_json::Value;
use socket2::{Domain, Socket, Type};
use weft_test_support::server::Server;
use weft_testbed::{By, Echo, Host, Lab, Stop, eventually, in_network_namespace};

use super::scene::{Outside, TIMEOUT, blocked, connect, listen};

#[test]
fn forward_chain_sees_nat_address_and_container_port() -> anyhow::Result<()> {
    let lab = Lab::cluster(1)?;
    let (host, outside) = (lab.host(1), Outside::start(&lab)?);
    let mut servers = Vec::new();
    // The networks overlap, and so do the containers' addresses and ports.
    for (name, port) in [("one", 8081), ("two", 8082)] {
        lab.create_network(&format!("{name} --subnet 10.40.0.0/24"))?;
        let container = host.container(name)?;
        container.attach(name, &format!("--ip 10.40.0.7 -p {port}:80"))?;
        servers.push((Echo::start(&container, 80)?, container, port));
    }
    let works = |[one, two]: [&str; 2]| {
        host.sh(&format!(
            "nft 'table inet test; delete table inet test
                  table inet test {{
                    chain forward {{
                      type filter hook forward priority 0
                      ip daddr {{ {one}, {two} }} tcp dport 80 accept
                      ip saddr {{ {one}, {two} }} accept
                      ct state new drop
                    }}
                  }}'"
        ))?;
        for (_, container, port) in &servers {
            let (name, inside) = (container.name(), container.namespace()?);
            let answer = eventually(TIMEOUT, &format!("port {port} responds"), || {
                By::Tcp.ask(&lab.underlay_namespace(), (host.address(), *port).into())
            })?;
            ensure!(answer.name == name && answer.client == lab.router(), "{answer:?}");
            eventually(TIMEOUT, "egress works", || connect(&inside, None, outside.allowed()))?;
        }
        anyhow::Ok(())
    };
    works(["10.119.0.7", "10.119.1.7"])?;
    host.weft("network create three --subnet 10.119.9.0/24")?.refused(1, &["10.119.0.0/16"])?;

    host.sh("ip route add 10.119.8.0/24 dev eth0")?;
    apply_remedy(host, "uplink-overlap", "10.119.8.0/24")?;
    works(["10.117.128.7", "10.117.129.7"])?;
    eventually(TIMEOUT, "the old routes are removed", || {
        let routes = host.sh("ip route show table all root 10.119.0.0/22")?;
        ensure!(routes.is_empty(), "{routes}");
        Ok(())
    })?;
    lab.finish();
    Ok(())
}

#[test]
fn nat_addresses_do_not_depend_on_the_sites_routing() -> anyhow::Result<()> {
    let lab = Lab::cluster(1)?;
    let (host, outside) = (lab.host(1), lab.underlay_namespace());
    lab.create_network("app --subnet 192.168.100.0/24")?;
    let web = host.container("web")?;
    web.attach("app", "--ip 192.168.100.7 -p 8080:80 -p 8080:80/udp")?;
    let (_echo, inside, own) = (Echo::start(&web, 80)?, web.namespace()?, host.namespace()?);
    listen(&outside, 80)?;
    listen(&own, 9000)?;
    let (port, server) = ((host.address(), 8080), (host.address(), 9000));
    let works = |situation: &str| {
        eventually(TIMEOUT, &format!("weft's traffic passes {situation}"), || {
            for by in [By::Tcp, By::Udp] {
                by.ask(&outside, port.into()).context("published port")?;
                by.ask(&own, (Ipv4Addr::LOCALHOST, 8080).into()).context("loopback")?;
                by.ask(&inside, port.into()).context("hairpin")?;
            }
            connect(&inside, None, (lab.router(), 80)).context("egress")?;
            connect(&inside, None, server).context("the host's server")
        })
    };
    // The site has another address of the container's block, behind the host's default route.
    let site = IpAddr::from([10, 119, 0, 50]);
    lab.underlay_sh(&format!("ip address add {site}/32 dev lo"))?;
    host.sh(&format!(
        "sysctl -qw net.ipv4.conf.all.rp_filter=1 net.ipv4.ip_forward=1
         nft 'table ip other {{
           chain in {{ type nat hook prerouting priority -100; tcp dport 81 dnat to {site}:80; }}
           chain own {{ type nat hook output priority -100; tcp dport 81 dnat to {site}:80; }}
         }}'"
    ))?;
    let site_works = || {
        eventually(TIMEOUT, "the site's traffic passes", || {
            connect(&outside, Some(site), server).context("to the host")?;
            connect(&outside, Some(site), port).context("to the published port")?;
            for from in [&own, &inside] {
                connect(from, None, (site, 80)).context("to the site")?;
                connect(from, None, (host.address(), 81)).context("through another DNAT rule")?;
            }
            anyhow::Ok(())
        })
    };
    works("strict reverse path filtering")?;
    site_works()?;

    let filter = "fib saddr . iif oif missing iif != lo drop";
    let chain = format!("chain c {{ type filter hook prerouting priority -300; {filter}; }}");
    let vpn = "ip link add vpn0 up type veth peer name vpn1; ip link set vpn1 up
               ip route add 10.112.0.0/12 dev vpn0 table 52; ip rule add lookup 52";
    let blackhole = |verb| format!("ip route {verb} blackhole 10.112.0.0/12");
    for (situation, start, end) in [
        ("a VPN's table", vpn.into(), "ip rule del lookup 52".into()),
        ("a blackhole route", blackhole("add"), blackhole("del")),
        (
            "a fib rule",
            format!("nft 'table ip rp {{ {chain}; }}'"),
            "nft delete table ip rp".into(),
        ),
    ] {
        host.sh(&start)?;
        works(situation)?;
        host.sh(&end)?;
        site_works()?;
    }
    // udev applies this default to each new interface on RHEL.
    host.sh("for link in /proc/sys/net/ipv4/conf/wfu*; do echo 1 >$link/rp_filter; done")?;
    host.stop_agent(Stop::Gracefully)?;
    works("a strict uplink, without the agent")?;
    lab.finish();
    Ok(())
}

#[test]
fn local_clients_have_the_gateways_address() -> anyhow::Result<()> {
    let lab = Lab::cluster(1)?;
    let (host, gateway) = (lab.host(1), IpAddr::from([192, 168, 100, 1]));
    lab.create_network("app --subnet 192.168.100.0/24")?;
    let (web, client) = (host.container("web")?, host.container("client")?);
    web.attach("app", "-p 8080:80")?;
    client.attach("app", "")?;
    let (_echo, inside, own) = (Echo::start(&web, 80)?, client.namespace()?, host.namespace()?);
    let loopback = IpAddr::from(Ipv4Addr::LOCALHOST);
    for (from, to) in [(&own, loopback), (&inside, host.address())] {
        let what = format!("{to} responds");
        let answer = eventually(TIMEOUT, &what, || By::Tcp.ask(from, (to, 8080).into()))?;
        ensure!(answer.client == gateway, "{answer:?}");
    }
    listen(&own, 9000)?;
    eventually(TIMEOUT, "the host responds", || connect(&inside, None, (host.address(), 9000)))?;
    ensure!(connect(&inside, None, (gateway, 9000)).is_err(), "the gateway leads to the host");

    host.weft("policy deny app --from client --to web")?.ok()?;
    blocked("the published port", || connect(&inside, None, (host.address(), 8080)))?;
    lab.finish();
    Ok(())
}

#[test]
fn containers_that_share_a_nat_address_stay_apart() -> anyhow::Result<()> {
    let lab = Lab::cluster(1)?;
    let (host, outside) = (lab.host(1), lab.underlay_namespace());
    ensure!(lab.create_network("app")?.subnets == ["10.32.0.0/20"]);
    serve_echo(&outside)?;
    let server = SocketAddr::from((lab.router(), 80));
    let mut all = Vec::new();
    // The last byte selects the NAT address. The last three get a block's ends and the gateway's
    // NAT address.
    for (port, ip) in (8081..).zip(["0.7", "1.7", "2.0", "2.255", "3.1"]) {
        let container = host.container(&format!("c{port}"))?;
        container.attach("app", &format!("--ip 10.32.{ip} -p {port}:80"))?;
        let stream = eventually(TIMEOUT, &format!("10.32.{ip} connects from port 40000"), || {
            container.inside(|| {
                let socket = Socket::new(Domain::IPV4, Type::STREAM, None)?;
                socket.bind(&SocketAddr::from((Ipv4Addr::UNSPECIFIED, 40000)).into())?;
                socket.connect_timeout(&server.into(), Duration::from_secs(1))?;
                socket.set_read_timeout(Some(TIMEOUT))?;
                Ok(TcpStream::from(socket))
            })
        })?;
        all.push((Echo::start(&container, 80)?, container, port, stream));
    }
    for (_, container, port, stream) in &mut all {
        let answer = eventually(TIMEOUT, &format!("port {port} responds"), || {
            By::Tcp.ask(&outside, (host.address(), *port).into())
        })?;
        ensure!(answer.name == container.name() && answer.client == lab.router(), "{answer:?}");
        // Enough round trips for the fast path to take over.
        for _ in 0..40 {
            let mut echoed = [0; 2];
            stream.write_all(&port.to_be_bytes())?;
            stream.read_exact(&mut echoed)?;
            ensure!(echoed == port.to_be_bytes());
        }
    }
    lab.finish();
    Ok(())
}

#[test]
#[ignore = "slow: run `make test-firewalls`"]
fn upgraded_host_keeps_its_addresses_until_pool_is_set() -> anyhow::Result<()> {
    let lab = Lab::cluster(1)?;
    let host = lab.host(1);
    lab.create_network("app")?;
    let (outside, web) = (Outside::start(&lab)?, host.container("web")?);
    web.attach("app", "-p 8080:80")?;
    let _echo = Echo::start(&web, 80)?;
    host.sh("iptables-nft -A FORWARD -s 169.254.192.0/18 -d 10.99.0.2 -j DROP")?;

    // Releases before 0.3.0 left a state directory with networks, but without this file.
    host.stop_agent(Stop::Gracefully)?;
    host.sh("rm /var/lib/weft/aliases.json")?;
    host.start_agent()?;
    restart(host)?;
    lab.create_network("later")?;
    let client = host.container("client")?;
    client.attach("later", "")?;
    for inside in [web.namespace()?, client.namespace()?] {
        eventually(TIMEOUT, "egress works", || connect(&inside, None, outside.allowed()))?;
        ensure!(connect(&inside, None, outside.banned()).is_err(), "the operator's rule misses");
    }

    let from = |ip| connect(&lab.underlay_namespace(), Some(ip), (host.address(), 8080));
    host.sh("iptables-nft -A FORWARD -d 10.0.0.0/8 -s 10.99.0.2 -j DROP")?;
    eventually(TIMEOUT, "the rule is reported", || host.finding("uplink-unfiltered", &[]))?;
    host.sh("iptables-nft -F FORWARD")?;
    host.weft("status --wait 30s")?.ok()?;
    host.sh("iptables-nft -A FORWARD -s 10.99.0.2 -p tcp --dport 80 -j DROP")?;
    eventually(TIMEOUT, "the rule misses the port", || from(outside.banned().0))?;
    apply_remedy(host, "uplink-unfiltered", "FORWARD")?;
    eventually(TIMEOUT, "the port responds", || from(outside.allowed().0))?;
    blocked("a banned client", || from(outside.banned().0))?;
    lab.finish();
    Ok(())
}

#[test]
#[ignore = "slow: run `make test-firewalls`"]
fn bridge_network_lets_quic_pass_beside_a_narrow_underlay() -> anyhow::Result<()> {
    let lab = Lab::builder().hosts(2).mtu(2, 1280).build()?;
    lab.form_cluster()?;
    lab.create_network("app")?;
    let host = lab.host(1);
    let (near, far) = (host.container("near")?, lab.host(2).container("far")?);
    near.attach("app", "")?;
    far.attach("app", "")?;
    let quic = format!("ping -n -c 1 -W 1 -M do -s 1280 {}", lab.router());
    let finding =
        eventually(TIMEOUT, "the MTU is reported", || host.finding("quic-mtu", &["app"]))?;
    eventually(TIMEOUT, "the packet is too large", || near.sh(&format!("! {quic}")))?;

    host.sh(&command(&finding)?.replace("NAME", "wide"))?;
    near.detach("app")?;
    near.attach("wide", "")?;
    near.attach("app", "")?;
    eventually(TIMEOUT, "the packet passes", || near.sh(&quic))?;
    near.reaches("far", TIMEOUT)?;
    ensure!(host.findings("quic-mtu")?.is_empty());
    lab.finish();
    Ok(())
}

/// Waits for the finding `id` about `cause`, applies the setting in its remedy, and waits until the
/// host has no findings.
fn apply_remedy(host: &Host, id: &str, cause: &str) -> anyhow::Result<()> {
    let finding = eventually(TIMEOUT, &format!("{id} is reported"), || host.finding(id, &[cause]))?;
    host.configure(command(&finding)?)?;
    restart(host)
}

/// Returns the first quoted command or setting in the remedy of `finding`.
fn command(finding: &Value) -> anyhow::Result<&str> {
    let quoted = finding["remedy"].as_str().and_then(|remedy| remedy.split('`').nth(1));
    quoted.context("the remedy quotes nothing")
}

fn restart(host: &Host) -> anyhow::Result<()> {
    host.stop_agent(Stop::Gracefully)?;
    host.start_agent()?;
    host.weft("status --wait 30s")?.ok().map(drop)
}

/// Echoes each connection to port 80 until the test process exits.
fn serve_echo(namespace: &Path) -> anyhow::Result<()> {
    let bind = || Ok(TcpListener::bind((Ipv4Addr::UNSPECIFIED, 80))?);
    let listener = in_network_namespace(namespace, bind)?;
    Server::tcp_echo(listener).detach();
    Ok(())
}
