//! The backends that a client on h1 gets while a route, a link or an agent fails.

use std::{
    collections::BTreeSet,
    net::{IpAddr, SocketAddr, TcpStream},
    path::PathBuf,
    thread,
    time::Duration,
};

use anyhow::{Context as _, ensure};
use weft_testbed::{
    By, Container, DockerApi, Echo, Lab, Stop, eventually, holds_for, in_network_namespace,
};

const TIMEOUT: Duration = Duration::from_mins(1);
const PORT: u16 = 7000;
const PUBLISHED_PORT: u16 = 8080;
const VIP: [u8; 4] = [10, 40, 0, 100];

#[test]
fn replica_behind_a_failed_route_is_left_out() -> anyhow::Result<()> {
    let site = Site::build("", "", &[2, 3])?;
    site.wait_until_used(&["web2", "web3"])?;

    // Drop only VXLAN, so that gossip has no reason to suspect h3.
    let far = site.lab.host(3);
    far.sh(&format!(
        "nft 'add table inet fault; add chain inet fault input {{ type filter hook input priority -500; }}; \
         add rule inet fault input ip saddr {} udp dport 4789 drop'",
        site.lab.host(1).address()
    ))?;
    site.wait_until_used(&["web2"])?;
    site.has_state("web3", "ready")?;
    let why = site.lab.host(1).weft("why tasks.web")?.ok()?;
    ensure!(why.contains("path to its host has failed"), "{why}");

    far.sh("nft delete table inet fault")?;
    site.wait_until_used(&["web2", "web3"])?;
    site.lab.finish();
    Ok(())
}

#[test]
#[ignore = "waits for two outages: run `make test-applications`"]
fn connections_wait_for_the_last_backend() -> anyhow::Result<()> {
    let site = Site::build("", "", &[3])?;
    site.wait_until_used(&["web3"])?;
    let frontends = site.frontends()?;

    site.lab.partition(&[1, 2], &[3])?;
    eventually(TIMEOUT, "h1 suspects h3", || site.has_state("web3", "unreachable"))?;
    thread::scope(|scope| {
        let requests = frontends.each_ref().map(|frontend| scope.spawn(|| frontend.connect()));
        holds_for(Duration::from_secs(2), "web3 is kept", || site.lists(&["web3"]))?;
        ensure!(site.readiness()? == "503", "h1 is ready without a reachable backend");

        site.lab.heal()?;
        requests.into_iter().try_for_each(|request| request.join().expect("no request panics"))
    })?;

    site.lab.wait_all_alive(TIMEOUT)?;
    site.lab.host(3).power_off()?;
    eventually(TIMEOUT, "the grace ends", || site.lists(&[]))?;
    site.lab.finish();
    Ok(())
}

#[test]
#[ignore = "waits for the tunnel's timeout: run `make test-applications`"]
fn standby_takes_over_from_a_stopped_agent_on_an_encrypted_network() -> anyhow::Result<()> {
    let site = Site::build("--encrypted", "--prefer standby", &[2, 3])?;
    let near = site.lab.host(1);
    // A plain network on all hosts lets a restarted agent find that h3 is up.
    site.lab.create_network("plain --subnet 10.41.0.0/24")?;
    near.weft("service create other --network plain -p 8081:80")?.ok()?;
    site.wait_until_used(&["web3"])?;

    site.lab.host(3).stop_agent(Stop::Killed)?;
    site.wait_until_used(&["web2"])?;
    site.has_state("web3", "unreachable")?;

    near.stop_agent(Stop::Gracefully)?;
    near.start_agent()?;
    holds_for(Duration::from_secs(12), "h1 does not fail back", || site.resolves(&["web2"]))?;
    site.wait_until_used(&["web2"])?;

    site.lab.host(3).start_agent()?;
    site.wait_until_used(&["web3"])?;
    site.lab.finish();
    Ok(())
}

/// Three hosts with the service `web`, which is also a Traefik service. Its backend on host N is
/// `webN`, with weight N.
struct Site {
    lab: Lab,
    client: Container,
    backends: Vec<Backend>,
}

struct Backend {
    container: Container,
    ip: IpAddr,
    _server: Echo,
}

/// An address of the service, with the namespace of its client.
struct Frontend {
    client: PathBuf,
    address: SocketAddr,
}

impl Site {
    fn build(network_options: &str, service_options: &str, hosts: &[u8]) -> anyhow::Result<Self> {
        let lab = Lab::cluster(3)?;
        lab.create_network(&format!(
            "app --subnet 10.40.0.0/24 --docker-api traefik. {network_options}"
        ))?;
        let create = format!(
            "service create web --network app --vip {} -p {PUBLISHED_PORT}:{PORT} {service_options}",
            IpAddr::from(VIP)
        );
        lab.host(1).weft(&create)?.ok()?;

        let mut backends = Vec::new();
        for &host in hosts {
            let container = lab.host(host).container(&format!("web{host}"))?;
            let server = Echo::start(&container, PORT)?;
            let options = format!(
                "--service web --label weft.weight={host} \
                 --label traefik.http.services.web.loadbalancer.server.port={PORT}"
            );
            let ip = container.attach("app", &options)?.ips().next().context("no address")?;
            backends.push(Backend { container, ip, _server: server });
        }

        let client = lab.host(1).container("client")?;
        client.attach("app", "")?;
        Ok(Self { lab, client, backends })
    }

    /// Waits until DNS, the Docker API, the VIP and the published port lead to exactly `names`.
    fn wait_until_used(&self, names: &[&str]) -> anyhow::Result<()> {
        eventually(TIMEOUT, &format!("h1 uses {names:?}"), || {
            self.lists(names)?;
            for Frontend { client, address } in self.frontends()? {
                let mut replies = BTreeSet::new();
                for _ in 0..20 {
                    replies.insert(By::Tcp.ask(&client, address)?.name);
                }
                ensure!(replies.iter().eq(names), "{address} leads to {replies:?}");
            }
            Ok(())
        })
    }

    /// Checks the backends in DNS and in the Docker API.
    fn lists(&self, names: &[&str]) -> anyhow::Result<()> {
        let mut listed = DockerApi::of(self.lab.host(1), "app")?.names()?;
        listed.retain(|name| name != "client");
        listed.sort();
        ensure!(listed == names, "the Docker API lists {listed:?}");
        self.resolves(names)
    }

    fn resolves(&self, names: &[&str]) -> anyhow::Result<()> {
        // The lookup fails if the name has no address.
        let ips = self.client.resolve("tasks.web").unwrap_or_default();
        let resolved: Vec<_> = self
            .backends
            .iter()
            .filter(|backend| ips.contains(&backend.ip))
            .map(|backend| backend.container.name())
            .collect();
        ensure!(resolved == names, "DNS returns {resolved:?}");
        Ok(())
    }

    fn has_state(&self, name: &str, state: &str) -> anyhow::Result<()> {
        let service = self.lab.host(1).weft_json("service inspect web")?;
        let mut backends = service[0]["backends"].as_array().into_iter().flatten();
        ensure!(
            backends.any(|backend| backend["name"] == name && backend["state"] == state),
            "{service}"
        );
        Ok(())
    }

    /// Returns the HTTP status of h1's readiness check for the published port.
    fn readiness(&self) -> anyhow::Result<String> {
        self.lab.host(1).sh(&format!(
            "curl -so /dev/null -w '%{{http_code}}' http://127.0.0.1:9480/v1/ready?port={PUBLISHED_PORT}"
        ))
    }

    fn frontends(&self) -> anyhow::Result<[Frontend; 2]> {
        let published = SocketAddr::new(self.lab.host(1).address(), PUBLISHED_PORT);
        Ok([
            Frontend { client: self.client.namespace()?, address: (VIP, PORT).into() },
            Frontend { client: self.lab.underlay_namespace(), address: published },
        ])
    }
}

impl Frontend {
    /// Makes a single attempt to connect, which waits through an outage.
    fn connect(&self) -> anyhow::Result<()> {
        in_network_namespace(&self.client, || {
            TcpStream::connect_timeout(&self.address, TIMEOUT)
                .with_context(|| format!("cannot connect to {}", self.address))?;
            Ok(())
        })
    }
}
