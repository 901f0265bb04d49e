//! The operator's commands, and the events that follow them.

use std::ops::Not;

use serde::{Deserialize, Serialize};

use super::names::{Name, Network, Replica};
use crate::harness::Replayable;

/// The ports on which every container, every host and the outside server listen.
pub(super) const SERVER_PORTS: [u16; 2] = [80, 81];
/// The host ports that commands publish.
pub(super) const COMMAND_PORTS: [u16; 3] = [8080, 8081, 8082];
/// The host ports that the file publishes.
pub(super) const FILE_PORTS: [u16; 2] = [8085, 8086];
/// The host ports that labels publish.
pub(super) const LABEL_PORTS: [u16; 2] = [8090, 8091];

/// Every run has the same lab.
#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Setup {}

#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
#[serde(tag = "step", rename_all = "kebab-case", deny_unknown_fields)]
pub(super) enum Step {
    Start {
        container: Replica,
        network: Network,
        /// The host port in the label `weft.publish`.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        label_port: Option<u16>,
    },
    /// Attaches a container to its second network.
    Connect {
        container: Replica,
        takes_default_route: bool,
    },
    Stop {
        container: Replica,
    },
    Restart {
        container: Replica,
    },
    RestartAgent {
        host: u8,
    },
    Expose {
        host: u8,
        network: Network,
    },
    Policy {
        rule: Rule,
        /// Whether the command misspells the destination's project.
        #[serde(default, skip_serializing_if = "Not::not")]
        mistyped: bool,
    },
    Publish {
        port: Publication,
    },
    CreateService {
        network: Network,
        name: Name,
    },
    /// Applies the next version of the operator's only file.
    Apply {
        file: File,
        prune: bool,
    },
}

#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(deny_unknown_fields)]
pub(super) struct File {
    pub(super) rules: Vec<Rule>,
    pub(super) ports: Vec<Publication>,
}

impl File {
    /// Returns each version of the file that lacks one entry.
    pub(super) fn deletions(&self) -> Vec<Self> {
        let mut versions = Vec::new();
        for index in 0..self.rules.len() {
            let mut version = self.clone();
            version.rules.remove(index);
            versions.push(version);
        }
        for index in 0..self.ports.len() {
            let mut version = self.clone();
            version.ports.remove(index);
            versions.push(version);
        }
        versions
    }
}

/// A policy as the operator writes it.
#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Rule {
    pub(super) action: Action,
    pub(super) network: Network,
    pub(super) from: Name,
    pub(super) to: Destination,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) port: Option<u16>,
}

impl Rule {
    /// Returns whether the rules differ at most in their projects.
    pub(super) fn resembles(&self, other: &Self) -> bool {
        self.without_projects() == other.without_projects()
    }

    pub(super) fn without_projects(&self) -> Self {
        let to = match &self.to {
            Destination::Containers(name) => Destination::Containers(name.without_project()),
            egress => egress.clone(),
        };
        Self { from: self.from.without_project(), to, ..*self }
    }
}

#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Action {
    Allow,
    Deny,
}

#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Destination {
    Containers(Name),
    /// Every address outside the network.
    Anywhere,
    /// The address of the outside server.
    Partner,
    /// The source's own host. Only an allow can have it.
    OwnHost,
}

impl Destination {
    pub(super) fn containers(&self) -> Option<&Name> {
        match self {
            Self::Containers(name) => Some(name),
            Self::Anywhere | Self::Partner | Self::OwnHost => None,
        }
    }
}

/// A host port that leads to port 80 of a service.
#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Publication {
    pub(super) network: Network,
    pub(super) name: Name,
    pub(super) port: u16,
}

impl Replayable for Step {
    type Setup = Setup;

    fn simpler_setups(_: &Setup) -> Vec<Setup> {
        Vec::new()
    }

    fn is_basic(&self) -> bool {
        matches!(self, Self::Start { .. } | Self::Policy { .. })
    }

    fn parts(&self) -> Vec<Self> {
        let Self::Apply { file, prune } = self else { return Vec::new() };
        file.deletions().into_iter().map(|file| Self::Apply { file, prune: *prune }).collect()
    }
}
