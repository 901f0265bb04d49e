//! Plans the incidents that end a run.
//!
//! Random operations rarely leave the backends that an incident needs, so each one follows steps
//! that set up a network of its own. The rest of the cluster goes through the incident too.
//!
//! | Service | On the victim | On the other host |
//! |---|---|---|
//! | Balanced | `near` | `far` |
//! | Single | `only` | |
//! | Standby | `primary` | `standby` |

use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use weft_testbed::Disk;

use crate::{
    harness::Replayable as _,
    soak::{
        declarations::{
            CONTAINER_PORTS, Mode, Prefer, Protocol, Publication, SERVICE_PORTS, SERVICES, Service,
            Source,
        },
        step::{Incident, NewContainer, NewNetwork, Runtime, Setup, Step},
    },
};

/// Returns the steps of a seed's incidents. Four consecutive seeds have every kind.
pub(super) fn plan(seed: u64, setup: &Setup, without: &[String]) -> Vec<Step> {
    let mut rng = StdRng::seed_from_u64(seed);
    let victim = rng.random_range(1..=setup.hosts);
    let stage = Stage {
        victim,
        other: victim % setup.hosts + 1,
        encrypted: setup.site.encrypted,
        docker_host: setup.docker.first().copied(),
    };

    let mut steps = Vec::new();
    for &host in &setup.previous {
        steps.extend([Step::Upgrade { host }, Step::Check]);
    }
    steps.extend(stage.declarations());
    if stage.encrypted {
        steps.extend(plain_network(setup.hosts));
    }
    for incident in stage.incidents(&mut rng).into_iter().skip((seed % 4) as usize).step_by(4) {
        steps.extend(stage.backends());
        steps.push(Step::Check);
        steps.extend(incident);
        steps.push(Step::Check);
    }

    steps.retain(|step| match step {
        Step::Incident { incident: Incident::BadDisk { operation, .. } } => {
            !without.contains(&operation.kind())
        }
        _ => !without.contains(&step.kind()),
    });
    steps
}

struct Stage {
    victim: u8,
    other: u8,
    encrypted: bool,
    docker_host: Option<u8>,
}

impl Stage {
    fn declarations(&self) -> Vec<Step> {
        let host = self.docker_host.unwrap_or(self.other);
        let network = NewNetwork {
            name: NETWORK.into(),
            subnet: Some(91),
            encrypted: self.encrypted,
            docker: self.docker_host.is_some(),
            ..NewNetwork::default()
        };

        let mut steps = vec![Step::CreateNetwork { host, network }];
        for (name, port) in SERVICES.into_iter().zip(SERVICE_PORTS) {
            let service = Service {
                vip: true,
                check: true,
                prefer: if name == STANDBY { Prefer::Standby } else { Prefer::None },
                published: vec![publication(port)],
                ..Service::default()
            };
            steps.push(Step::PutService {
                host,
                network: NETWORK.into(),
                name: name.into(),
                service,
            });
        }
        steps
    }

    /// Returns the steps that start the backends, or restore them after an incident.
    fn backends(&self) -> Vec<Step> {
        vec![
            Step::DrainHost { host: self.victim, draining: false },
            Step::DrainHost { host: self.other, draining: false },
            run(self.victim, backend("primary", STANDBY)),
            run(self.victim, backend("near", BALANCED)),
            run(self.victim, backend("only", SINGLE)),
            run(self.other, backend("far", BALANCED)),
            run(self.other, backend("standby", STANDBY)),
            Step::SetHealth { container: "near".into(), sick: false },
        ]
    }

    fn incidents(&self, rng: &mut StdRng) -> [Vec<Step>; 10] {
        let host = self.victim;
        [
            alone(Incident::LinkAway { host, seconds: rng.random_range(3..=10) }),
            alone(Incident::AgentDown { host, frozen: false }),
            alone(Incident::AgentDown { host, frozen: true }),
            alone(Incident::RouteLost { hosts: [host, self.other] }),
            // This position falls to even seeds, which have Docker.
            alone(self.slow_start()),
            alone(self.replica_fails(Disk::Full, rng)),
            alone(self.replica_fails(Disk::Hanging, rng)),
            self.late_replica(Step::Pause { seconds: 4 }),
            self.returning_host(),
            // The check waits until the replica has taken over.
            self.late_replica(Step::Check),
        ]
    }

    /// Prefers Docker, which publishes the port in a request of its own.
    fn slow_start(&self) -> Incident {
        let host = self.docker_host.unwrap_or(self.victim);
        let container = NewContainer {
            runtime: if self.docker_host.is_some() { Runtime::Docker } else { Runtime::WeftRun },
            port: Some(CONTAINER_PORTS[0]),
            service: None,
            ..backend("slow", BALANCED)
        };
        Incident::BadDisk { host, disk: Disk::Slow, operation: Box::new(run(host, container)) }
    }

    fn replica_fails(&self, disk: Disk, rng: &mut StdRng) -> Incident {
        let container = "near".to_owned();
        let operation = if rng.random_bool(0.5) {
            Step::SetHealth { container, sick: true }
        } else {
            Step::Stop { container, graceful: false }
        };
        Incident::BadDisk { host: self.victim, disk, operation: Box::new(operation) }
    }

    /// Runs a replica beside the drained victim, for as long as `wait` takes.
    fn late_replica(&self, wait: Step) -> Vec<Step> {
        vec![
            Step::DrainHost { host: self.victim, draining: true },
            run(self.other, backend("late", SINGLE)),
            wait,
            Step::Stop { container: "late".into(), graceful: false },
        ]
    }

    /// Boots a host that still has the records of its lost replicas, beside the drained victim.
    fn returning_host(&self) -> Vec<Step> {
        vec![
            Step::PowerOff { host: self.other },
            Step::CheckDegraded,
            Step::DrainHost { host: self.victim, draining: true },
            Step::Start { host: self.other },
        ]
    }
}

/// Puts every host on a plain network too. Behind a firewall, only that network's probes show that
/// a host without an agent is up. Otherwise the incident would look like a power failure.
fn plain_network(hosts: u8) -> Vec<Step> {
    let network = NewNetwork { name: "plain".into(), subnet: Some(92), ..NewNetwork::default() };
    let mut steps = vec![Step::CreateNetwork { host: 1, network }];
    for host in 1..=hosts {
        let container = NewContainer { service: None, ..backend(&format!("idle{host}"), BALANCED) };
        steps.push(Step::Run { host, network: "plain".into(), container });
    }
    steps
}

fn alone(incident: Incident) -> Vec<Step> {
    vec![Step::Incident { incident }]
}

fn run(host: u8, container: NewContainer) -> Step {
    Step::Run { host, network: NETWORK.into(), container }
}

fn backend(name: &str, service: &str) -> NewContainer {
    NewContainer {
        name: name.into(),
        role: "x".into(),
        service: Some(service.into()),
        ..NewContainer::default()
    }
}

fn publication(port: u16) -> Publication {
    Publication {
        protocol: Protocol::Tcp,
        port,
        target: 80,
        count: None,
        mode: Mode::Ingress,
        source: Source::Preserve,
        proxy_protocol: false,
        allow_from: Vec::new(),
    }
}

const NETWORK: &str = "stage";
const BALANCED: &str = SERVICES[0];
const SINGLE: &str = SERVICES[1];
const STANDBY: &str = SERVICES[2];
