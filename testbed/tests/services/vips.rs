//! Service VIPs and port ownership: a service is created on one host and reachable from all.

use std::{collections::BTreeMap, net::SocketAddr, time::Duration};

use anyhow::{Context as _, ensure};
use serde_json::Value;
use weft_testbed::{Answer, By, Container, Echo, Lab, Stop, eventually, holds_for};

const TIMEOUT: Duration = Duration::from_mins(1);
/// The directory in which an agent caches the records of its peers.
const PEER_CACHE: &str = "/var/lib/weft/peer-cache";
/// The port on which the containers listen.
const TARGET: u16 = 7000;

/// Three hosts, each with a backend of the service `web`.
struct Site {
    lab: Lab,
    backends: Vec<(Container, Echo)>,
}

impl Site {
    fn build(create: &str) -> anyhow::Result<Self> {
        let lab = Lab::cluster(3)?;
        lab.create_network(&format!("app --subnet 10.40.0.0/24 --subnet fd00:40::/64 {create}"))?;
        let backends = (1..=3).map(|index| {
            let container = lab.host(index).container(&format!("web{index}"))?;
            container.attach("app", "--service web")?;
            let echo = Echo::start(&container, TARGET)?;
            Ok((container, echo))
        });
        let backends = backends.collect::<anyhow::Result<_>>()?;
        Ok(Self { lab, backends })
    }

    /// Waits until all hosts report the same VIPs for `service`, and returns them.
    fn vips(&self, service: &str) -> anyhow::Result<Vec<std::net::IpAddr>> {
        eventually(TIMEOUT, &format!("all hosts agree on {service}"), || {
            let of_host = |index| -> anyhow::Result<Vec<std::net::IpAddr>> {
                let status = inspect(&self.lab, index, service)?;
                let vips = status["vips"].as_array().context("the service has no `vips` array")?;
                Ok(vips.iter().filter_map(|ip| ip.as_str()?.parse().ok()).collect())
            };
            let all: Vec<_> = (1..=3).map(of_host).collect::<anyhow::Result<_>>()?;
            ensure!(!all[0].is_empty() && all.iter().all(|vips| *vips == all[0]), "{all:?}");
            Ok(all[0].clone())
        })
    }

    /// Sends `times` requests from backend `from`, and counts the replies per backend and per
    /// observed client address.
    fn spread(
        &self,
        from: usize,
        by: By,
        target: SocketAddr,
        times: u32,
    ) -> anyhow::Result<Spread> {
        let mut spread = Spread::default();
        let inside = self.backends[from].0.namespace()?;
        for _ in 0..times {
            let Answer { name, client } = by.request(&inside, target)?;
            *spread.names.entry(name).or_default() += 1;
            *spread.clients.entry(client).or_default() += 1;
        }
        Ok(spread)
    }

    fn settle(&self, target: SocketAddr, count: usize) -> anyhow::Result<()> {
        for from in 0..self.backends.len() {
            eventually(
                TIMEOUT,
                &format!("{count} backends reply to client {from} at {target}"),
                || {
                    // Fail fast while the VIP is not programmed yet.
                    By::Tcp.ask(&self.backends[from].0.namespace()?, target)?;
                    let spread = self.spread(from, By::Tcp, target, 30)?;
                    ensure!(spread.names.len() == count, "{spread:?}");
                    Ok(())
                },
            )?;
        }
        Ok(())
    }
}

#[derive(Debug, Default)]
struct Spread {
    names: BTreeMap<String, u32>,
    clients: BTreeMap<std::net::IpAddr, u32>,
}

impl Spread {
    /// Returns Pearson's chi-squared statistic against a uniform distribution.
    fn chi_square(&self) -> f64 {
        let total: u32 = self.names.values().sum();
        let expected = f64::from(total) / self.names.len() as f64;
        self.names.values().map(|&seen| (f64::from(seen) - expected).powi(2) / expected).sum()
    }
}

fn inspect(lab: &Lab, index: u8, service: &str) -> anyhow::Result<Value> {
    let found = lab.host(index).weft_json(&format!("service inspect {service}"))?;
    Ok(found[0].clone())
}

/// Waits until no host lists `service` as declared.
fn is_gone(lab: &Lab, service: &str) -> anyhow::Result<()> {
    eventually(TIMEOUT, &format!("{service} is removed everywhere"), || {
        for host in lab.hosts() {
            let all = host.weft_json("service ls")?;
            let found = all
                .as_array()
                .context("the service list is not an array")?
                .iter()
                .find(|one| one["name"] == service);
            let declared = found.is_some_and(|one| one["mode"] != "implied");
            ensure!(!declared, "{}: {all}", host.name());
        }
        Ok(())
    })
}

#[test]
fn vip_balances_and_preserves_client_address() -> anyhow::Result<()> {
    let site = Site::build("")?;
    site.lab
        .host(2)
        .weft("service create web --network app --port 80:7000 --port 80:7000/udp")?
        .ok()?;
    let vips = site.vips("web")?;
    ensure!(vips.len() == 2, "expected one VIP per address family: {vips:?}");
    for vip in vips {
        let target = SocketAddr::new(vip, 80);
        site.settle(target, 3)?;
        for from in 0..3 {
            let own: Vec<_> = site.backends[from].0.on("app")?.ips().collect();
            for by in [By::Tcp, By::Udp] {
                let spread = site.spread(from, by, target, 120)?;
                // With two degrees of freedom, 27.6 is exceeded by chance once in a million runs.
                let chi = spread.chi_square();
                ensure!(spread.names.len() == 3 && chi < 27.6, "{by:?} {target}: {chi} {spread:?}");
                // Only hairpin connections are translated to the gateway address, because the
                // backend would otherwise reply to itself directly.
                let translated = spread.clients.iter().filter(|(ip, _)| !own.contains(ip));
                let translated_count: u32 = translated.map(|(_, count)| count).sum();
                let itself = spread.names[site.backends[from].0.name()];
                ensure!(translated_count <= itself, "{by:?} {target}: {spread:?}");
            }
        }
    }
    let off = &site.lab.host(1).status()?["flow_cache_off"];
    ensure!(*off == serde_json::json!({}), "the flow cache is off: {off}");
    site.lab.finish();
    Ok(())
}

/// Direct eBGP neighbours send with a TTL of 1, and a backend's port is one hop further away.
#[test]
fn backend_port_is_reachable_with_a_ttl_of_1() -> anyhow::Result<()> {
    let site = Site::build("")?;
    site.lab.host(1).weft("service create web --network app")?.ok()?;
    for vip in site.vips("web")? {
        site.settle(SocketAddr::new(vip, TARGET), 3)?;
    }
    for (backend, _) in &site.backends {
        backend.sh(
            "echo 1 | tee /proc/sys/net/ipv4/ip_default_ttl /proc/sys/net/ipv6/conf/*/hop_limit",
        )?;
    }

    for ip in site.backends[1].0.on("app")?.ips() {
        for by in [By::Tcp, By::Udp] {
            let spread = site.spread(0, by, SocketAddr::new(ip, TARGET), 5)?;
            ensure!(spread.names.keys().eq(["web2"]), "{by:?} {ip}: {spread:?}");
        }
    }
    site.lab.finish();
    Ok(())
}

/// BGP's TTL security accepts only packets that have passed no router.
#[test]
fn port_outside_the_service_keeps_a_ttl_of_255() -> anyhow::Result<()> {
    let site = Site::build("")?;
    site.lab.host(1).weft("service create web --network app --port 80:7000")?.ok()?;
    site.settle(SocketAddr::new(site.vips("web")?[0], 80), 3)?;

    let client = &site.backends[0].0;
    let server = &site.backends[1].0;
    let _bgp = Echo::start(server, 179)?;
    client.sh("echo 255 >/proc/sys/net/ipv4/ip_default_ttl")?;
    server.sh("nft add table ip bgp
         nft add chain ip bgp input '{ type filter hook input priority 0; }'
         nft add rule ip bgp input tcp dport 179 ip ttl != 255 drop")?;

    let ip = server.on("app")?.ips().find(|ip| ip.is_ipv4()).context("no IPv4 address")?;
    let answer = By::Tcp.request(&client.namespace()?, SocketAddr::new(ip, 179))?;
    ensure!(answer.name == server.name(), "{answer:?}");
    site.lab.finish();
    Ok(())
}

#[test]
fn any_host_updates_and_removes_service() -> anyhow::Result<()> {
    let site = Site::build("")?;
    let (first, last) = (site.lab.host(1), site.lab.host(3));
    first.weft("service create web --network app --vip 10.40.0.200 --port 80:7000")?.ok()?;
    let vips = site.vips("web")?;
    ensure!(vips.contains(&"10.40.0.200".parse()?), "{vips:?}");
    let target = SocketAddr::new(vips[0], 80);
    site.settle(target, 3)?;

    // On any host, a request for the VIP fails with an error that names the service.
    last.weft("service create other --network app --vip 10.40.0.200")?
        .refused(1, &["service web"])?;
    let container = last.container("thief")?;
    container.try_attach("app", "--ip 10.40.0.200")?.refused(1, &["service web"])?;
    // Repeating `service create` changes only the given options, which here are none.
    first.weft("service create web --network app")?.ok()?;
    ensure!(site.vips("web")? == vips, "the repeated create changed the VIPs");

    last.weft("service update web --port 81:7000 --label-add tier=front")?.ok()?;
    ensure!(site.vips("web")? == vips, "the update changed the VIPs");
    site.settle(SocketAddr::new(vips[0], 81), 3)?;
    let inside = site.backends[0].0.namespace()?;
    ensure!(By::Tcp.ask(&inside, target).is_err(), "port 80 is still open");
    let status = inspect(&site.lab, 1, "web")?;
    ensure!(status["labels"]["tier"] == "front" && status["writer"] == "h3", "{status}");

    last.weft("service rm web")?.ok()?;
    is_gone(&site.lab, "web")?;
    eventually(TIMEOUT, "the VIP no longer responds", || {
        let answer = By::Tcp.ask(&inside, SocketAddr::new(vips[0], 81));
        ensure!(answer.is_err(), "{answer:?}");
        Ok(())
    })?;
    // The VIP is released, and can be requested for another service.
    eventually(TIMEOUT, "the VIP can be reused", || {
        last.weft("service create again --network app --vip 10.40.0.200")?.ok()
    })?;
    site.lab.finish();
    Ok(())
}

#[test]
fn concurrent_service_creates_release_losing_vip() -> anyhow::Result<()> {
    let lab = Lab::cluster(3)?;
    lab.create_network("app --subnet 10.40.0.0/24")?;
    lab.host(1).weft("service create first --network app --vip none")?.ok()?;
    lab.partition(&[1], &[2, 3])?;
    let mut declared = Vec::new();
    for index in [1, 2] {
        let at = lab.host(index);
        at.weft("service create web --network app")?.ok()?;
        declared.push(
            inspect(&lab, index, "web")?["vips"][0]
                .as_str()
                .context("the service has no VIP")?
                .to_owned(),
        );
    }
    lab.heal()?;
    lab.wait_all_alive(TIMEOUT)?;
    let winner = eventually(TIMEOUT, "all hosts agree on the VIP", || {
        let all = (1..=3).map(|index| {
            let status = inspect(&lab, index, "web")?;
            Ok(status["vips"][0].as_str().context("the service has no VIP")?.to_owned())
        });
        let all: Vec<String> = all.collect::<anyhow::Result<_>>()?;
        ensure!(all.iter().all(|one| *one == all[0]), "{all:?}");
        Ok(all[0].clone())
    })?;
    let lost =
        declared.iter().find(|vip| **vip != winner).context("both hosts chose the same VIP")?;
    eventually(TIMEOUT, "the losing VIP can be reused", || {
        lab.host(3).weft(&format!("service create other --network app --vip {lost}"))?.ok()
    })?;
    lab.finish();
    Ok(())
}

#[test]
fn services_survive_agent_restarts() -> anyhow::Result<()> {
    let site = Site::build("")?;
    site.lab.host(1).weft("service create web --network app --port 80:7000 --check tcp:7000 --check-interval 500ms --check-timeout 30s")?.ok()?;
    site.lab.host(1).weft("publish web 7000 --port 8080")?.ok()?;
    let target = SocketAddr::new(site.vips("web")?[0], 80);
    site.settle(target, 3)?;
    for index in [1, 2] {
        site.lab.host(index).stop_agent(Stop::Killed)?;
    }
    let inside = site.backends[0].0.namespace()?;
    for _ in 0..30 {
        By::Tcp
            .request_without_loss(&inside, target)
            .context("request failed while the agent was down")?;
    }
    for index in [1, 2] {
        site.lab.host(index).start_agent()?;
        for _ in 0..60 {
            By::Tcp
                .request_without_loss(&inside, target)
                .context("request failed after an agent restart")?;
        }
    }
    site.lab.wait_all_alive(TIMEOUT)?;
    site.settle(target, 3)?;
    ensure!(site.vips("web")?.contains(&target.ip()), "the restart changed the VIP");
    site.lab.finish();
    Ok(())
}

#[test]
fn acknowledged_drain_survives_stale_peer_cache() -> anyhow::Result<()> {
    let site = Site::build("")?;
    let (drained, host) = (site.lab.host(1), site.lab.host(3));
    host.weft("service create web --network app --port 80:7000")?.ok()?;
    let target = SocketAddr::new(site.vips("web")?[0], 80);
    site.settle(target, 3)?;
    // The peer cache lags behind gossip, but a shutdown completes it.
    host.stop_agent(Stop::Gracefully)?;
    host.sh(&format!("mkdir {PEER_CACHE}.before; cp {PEER_CACHE}/* {PEER_CACHE}.before"))?;
    host.start_agent()?;
    site.lab.wait_all_alive(TIMEOUT)?;
    site.settle(target, 3)?;
    drained.weft("drain web1")?.ok()?;

    // Imitate a crash before h3 has saved the drain to its peer cache. After the first crash h2
    // relays the drain, and after the second no agent is left to do so.
    let relay = site.lab.host(2);
    let inside = site.backends[2].0.namespace()?;
    for peer in [drained, relay] {
        host.stop_agent(Stop::Killed)?;
        peer.stop_agent(Stop::Killed)?;
        host.sh(&format!("cp {PEER_CACHE}.before/* {PEER_CACHE}"))?;
        host.start_agent()?;
        let mut answers = BTreeMap::new();
        // The span exceeds the agent's shortest warm-up.
        holds_for(Duration::from_secs(5), "the drained backend gets no connection", || {
            for _ in 0..20 {
                let Answer { name, .. } = By::Tcp.request(&inside, target)?;
                ensure!(name != "web1", "web1 replied after {answers:?}");
                *answers.entry(name).or_insert(0) += 1;
            }
            Ok(())
        })?;
        ensure!(answers.len() == 2, "{answers:?}");
    }
    relay.start_agent()?;
    drained.start_agent()?;
    site.lab.wait_all_alive(TIMEOUT)?;
    drained.weft("drain web1 --undo")?.ok()?;
    site.settle(target, 3)?;
    site.lab.finish();
    Ok(())
}

#[test]
fn port_conflict_names_owner() -> anyhow::Result<()> {
    let site = Site::build("")?;
    let (one, two) = (site.lab.host(1), site.lab.host(2));
    one.weft("publish web 7000 --port 8080")?.ok()?;
    let status = inspect(&site.lab, 1, "web")?;
    ensure!(status["mode"] == "dnsrr", "publishing should not allocate a VIP: {status}");
    // Publishing the same port again is a no-op.
    one.weft("publish web 7000 --port 8080")?.ok()?;
    // The backends imply the service, so its existence proves nothing.
    eventually(TIMEOUT, "h2 has the published port", || {
        let shown = two.weft("service inspect web")?.ok()?;
        ensure!(shown.contains(":8080->"), "{shown}");
        Ok(())
    })?;
    two.weft("service create db --network app --vip none")?.ok()?;
    two.weft("publish db 7000 --port 8080")?.refused(1, &["8080", "service web"])?;
    let container = two.container("lone")?;
    container.try_attach("app", "-p 8080:7000")?.refused(1, &["8080", "service web"])?;

    container.attach("app", "-p 8081:7000 -p 7000/udp")?;
    let listed = two.weft("port lone")?.ok()?;
    ensure!(listed.contains("7000/tcp -> 0.0.0.0:8081"), "{listed}");
    ensure!(listed.contains("7000/tcp -> [::]:8081"), "{listed}");
    ensure!(listed.lines().any(|line| line.starts_with("7000/udp -> 0.0.0.0:")), "{listed}");
    two.weft("publish db 7000 --port 8081")?.refused(1, &["container lone"])?;
    one.weft("unpublish web 7000")?.ok()?;
    eventually(TIMEOUT, "the port is free", || two.weft("publish db 7000 --port 8080")?.ok())?;
    site.lab.finish();
    Ok(())
}

#[test]
fn port_ranges_publish_unless_in_use() -> anyhow::Result<()> {
    let lab = Lab::cluster(2)?;
    lab.create_network("app --subnet 10.40.0.0/24")?;
    let host = lab.host(1);
    let process = host.inside(|| Ok(std::net::TcpListener::bind("0.0.0.0:20500")?))?;
    host.weft("service create web --network app --vip none")?.ok()?;
    host.weft("publish web 7000 --port 20500")?.refused(1, &["20500", "in use"])?;
    let container = host.container("lone")?;
    let many = "-p 20000-20999:20000-20999";
    container.try_attach("app", many)?.refused(1, &["20500", "in use"])?;
    container.try_attach("app", "-p 20000-21100:20000-21100")?.refused(2, &["1101", "1024"])?;
    drop(process);
    container.attach("app", many)?;
    let _echo = Echo::start(&container, 20_999)?;
    let client = lab.underlay_namespace();
    let at = SocketAddr::new(host.address(), 20_999);
    eventually(TIMEOUT, "the last port is open", || By::Tcp.ask(&client, at))?;
    lab.finish();
    Ok(())
}

#[test]
fn container_port_opens_only_on_its_host() -> anyhow::Result<()> {
    let lab = Lab::cluster(2)?;
    lab.create_network("app --subnet 10.40.0.0/24")?;
    let container = lab.host(1).container("lone")?;
    container.attach("app", "-p 8081:7000")?;
    let _echo = Echo::start(&container, TARGET)?;
    let client = lab.underlay_namespace();
    let at = |index| SocketAddr::new(lab.host(index).address(), 8081);
    let answer = eventually(TIMEOUT, "the port is open", || By::Tcp.ask(&client, at(1)))?;
    ensure!(answer.name == "lone" && answer.client == lab.router(), "{answer:?}");
    ensure!(By::Tcp.ask(&client, at(2)).is_err(), "the port is also open on h2");
    container.detach("app")?;
    eventually(TIMEOUT, "the port is closed", || {
        let answer = By::Tcp.ask(&client, at(1));
        ensure!(answer.is_err(), "{answer:?}");
        Ok(())
    })?;
    lab.finish();
    Ok(())
}
