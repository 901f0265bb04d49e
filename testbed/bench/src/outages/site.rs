//! Four hosts that form both a swarm and a weft cluster.
//!
//! h1 has the clients and Swarm's manager. On each network, the service `three` has a replica on
//! each other host. The service `one` runs only on h4, which is the host that fails.

use std::time::Duration;

use weft_testbed::{Container, Docker, Echo, Engine as _, Lab, eventually};

use super::client::{Client, Contender, PORT};
use crate::docker::running;

pub(super) struct Site {
    pub(super) clients: Vec<Client>,
    servers: Vec<Echo>,
    dockers: Vec<Docker>,
    lab: Lab,
}

struct Service {
    name: &'static str,
    hosts: &'static [u8],
}

impl Site {
    pub(super) fn build() -> anyhow::Result<Self> {
        let (lab, dockers) = Docker::on_cluster(4)?;
        let mut site = Self { clients: Vec::new(), servers: Vec::new(), dockers, lab };
        site.add_control()?;

        site.form_swarm()?;
        site.docker(1).run("network create -d overlay --attachable --subnet 10.70.0.0/24 swarm")?;
        site.deploy(Contender::Swarm, "swarm")?;

        site.create_network("plain", "--subnet 10.71.0.0/24")?;
        site.deploy(Contender::Plain, "plain")?;

        site.create_network("encrypted", "--subnet 10.72.0.0/24 --encrypted")?;
        site.deploy(Contender::Encrypted, "encrypted")?;

        site.create_network("vip", "--subnet 10.73.0.0/24")?;
        for Service { name, .. } in SERVICES {
            site.lab.host(1).weft(&format!("service create {name} --network vip"))?.ok()?;
        }
        site.deploy(Contender::Vip, "vip")?;

        site.clients.sort_by_key(|client| client.replicas);
        Ok(site)
    }

    /// Drops the failing host's packets in both directions. Its interface stays up.
    pub(super) fn start_outage(&self) -> anyhow::Result<()> {
        self.lab.partition(&[FAILING_HOST], &[1, 2, 3])
    }

    pub(super) fn end_outage(&self) -> anyhow::Result<()> {
        self.lab.heal()
    }

    /// Takes the failing host's link down for good, which is all that its peers see of a power loss.
    /// Killing its processes instead would let the kernel close their connections.
    pub(super) fn power_off(&self) -> anyhow::Result<()> {
        self.lab.cut(FAILING_HOST)
    }

    pub(super) fn finish(self) {
        drop(self.servers);
        drop(self.dockers);
        self.lab.finish();
    }

    fn add_control(&mut self) -> anyhow::Result<()> {
        let host = self.lab.host(FAILING_HOST);
        let init_process = Container::running(host, "host", 1);
        self.servers.push(Echo::start(&init_process, PORT)?);

        self.clients.push(Client {
            contender: Contender::Bare,
            namespace: self.lab.host(1).namespace()?,
            target: host.address().to_string(),
            replicas: 1,
        });
        Ok(())
    }

    fn form_swarm(&self) -> anyhow::Result<()> {
        let manager = self.lab.host(1).address();
        self.docker(1).run(&format!("swarm init --advertise-addr {manager}"))?;

        let token = self.docker(1).run("swarm join-token -q worker")?;
        for worker in &self.dockers[1..] {
            worker.run(&format!("swarm join --token {token} {manager}:2377"))?;
        }
        Ok(())
    }

    fn create_network(&self, name: &str, options: &str) -> anyhow::Result<()> {
        self.lab.host(1).weft(&format!("network create {name} --docker {options}"))?.ok()?;
        for docker in &self.dockers {
            eventually(TIMEOUT, "Docker has the network", || {
                docker.run(&format!("network inspect {name}"))
            })?;
        }
        Ok(())
    }

    /// Starts both services and their clients on `network`.
    fn deploy(&mut self, contender: Contender, network: &str) -> anyhow::Result<()> {
        let client = running(self.docker(1), &format!("{network}-client"), network)?;

        for Service { name, hosts } in SERVICES {
            let naming = if contender.is_weft() {
                format!("--label weft.service={name}")
            } else {
                format!("--network-alias {name}")
            };
            for &host in hosts {
                let replica = format!("{network}-{name}-{host}");
                self.docker(host).container(&replica, &format!("--network {network} {naming}"))?;
                self.servers.push(Echo::start(&self.docker(host).process(&replica)?, PORT)?);
            }

            self.clients.push(Client {
                contender,
                namespace: client.namespace()?,
                target: name.to_owned(),
                replicas: hosts.len(),
            });
        }
        Ok(())
    }

    fn docker(&self, host: u8) -> &Docker {
        &self.dockers[usize::from(host) - 1]
    }
}

const FAILING_HOST: u8 = 4;
const SERVICES: [Service; 2] = [
    Service { name: "one", hosts: &[FAILING_HOST] },
    Service { name: "three", hosts: &[2, 3, FAILING_HOST] },
];
const TIMEOUT: Duration = Duration::from_mins(1);
