//! The truth about the services and the hosts, as the incidents have made it.

use std::{net::IpAddr, time::Duration};

use weft_model::{EndpointId, Label};

#[derive(Debug)]
pub(super) struct Site {
    pub(super) transport: Transport,
    pub(super) replicas: Vec<Replica>,
    pub(super) failure: Option<Failure>,
    pub(super) drain: Option<HostDrain>,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Transport {
    Plain,
    Encrypted,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) struct Service {
    pub(super) name: &'static str,
    pub(super) replicas: usize,
    /// The published port. A service that has one also has a VIP, and the others have only a name.
    pub(super) port: Option<u16>,
    pub(super) is_standby: bool,
}

pub(super) const SERVICES: [Service; 5] = [
    Service { name: "web", replicas: 3, port: Some(8001), is_standby: false },
    Service { name: "api", replicas: 2, port: None, is_standby: false },
    Service { name: "db", replicas: 2, port: Some(8002), is_standby: true },
    Service { name: "queue", replicas: 1, port: Some(8003), is_standby: false },
    Service { name: "cache", replicas: 1, port: None, is_standby: false },
];

/// A container, which keeps its name when it is started again.
#[derive(Debug)]
pub(super) struct Replica {
    pub(super) name: String,
    pub(super) service: Service,
    pub(super) host: usize,
    /// The endpoint, while the container runs.
    pub(super) endpoint: Option<EndpointId>,
    /// The address of its latest run.
    pub(super) address: Option<IpAddr>,
    pub(super) health: Health,
    /// Whether the operator has drained the container itself.
    pub(super) is_drained: bool,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Health {
    Passing,
    /// The service's check passes, but the container's `HEALTHCHECK` has no result.
    EnginePending,
    Failing,
}

/// A failure that keeps packets from a host or from its agent.
#[derive(Clone, Copy, Debug)]
pub(super) struct Failure {
    pub(super) host: usize,
    pub(super) kind: FailureKind,
    pub(super) since: Duration,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum FailureKind {
    LinkDown,
    PowerLoss,
    StoppedAgent,
    StalledAgent,
    NoRouteTo(usize),
}

#[derive(Clone, Copy, Debug)]
pub(super) struct HostDrain {
    pub(super) host: usize,
    pub(super) since: Duration,
}

impl Site {
    pub(super) fn replicas_of(&self, service: Service) -> impl Iterator<Item = &Replica> {
        self.replicas.iter().filter(move |replica| replica.service == service)
    }

    pub(super) fn is_drained(&self, host: usize) -> bool {
        self.drain.is_some_and(|drain| drain.host == host)
    }

    /// Returns the failure that keeps the containers of two hosts from reaching each other.
    pub(super) fn failure_between(&self, one: usize, other: usize) -> Option<Failure> {
        let ends = [one, other];
        let failure =
            self.failure.filter(|failure| one != other && ends.contains(&failure.host))?;

        let is_broken = match failure.kind {
            FailureKind::LinkDown | FailureKind::PowerLoss => true,
            FailureKind::StoppedAgent | FailureKind::StalledAgent => {
                self.transport == Transport::Encrypted
            }
            // An encrypted network takes a relay.
            FailureKind::NoRouteTo(peer) => {
                self.transport == Transport::Plain && ends.contains(&peer)
            }
        };
        is_broken.then_some(failure)
    }

    /// Returns whether the agent of `replica` runs, or the replica can be a successor without it.
    pub(super) fn may_vouch_for(&self, replica: &Replica) -> bool {
        let has_no_agent = self.failure.is_some_and(|failure| {
            failure.host == replica.host
                && matches!(failure.kind, FailureKind::StoppedAgent | FailureKind::StalledAgent)
        });
        !has_no_agent || replica.service.is_standby && self.transport == Transport::Plain
    }
}

impl Service {
    pub(super) fn label(self) -> Label {
        self.name.parse().expect("the service's name is a valid label")
    }
}

impl Replica {
    /// Returns whether the container should get connections, as far as it is up to the container.
    pub(super) fn accepts_connections(&self) -> bool {
        self.endpoint.is_some() && self.health != Health::Failing && !self.is_drained
    }
}
