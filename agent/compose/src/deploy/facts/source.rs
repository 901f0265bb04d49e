//! The project as this host's Compose reads it, and its review for the new placement.

use serde::{Deserialize, Serialize};

use crate::{
    place::{layout::Layout, placement::Earlier},
    read::{host_state::HostState, own_file::OwnFile, project::Project},
    review::advice::{Advice, Relevance},
};

#[derive(Deserialize, Serialize)]
pub(crate) struct Source {
    #[serde(with = "super::document")]
    pub(crate) project: Project,
    /// The state of this host's Docker, and each agent's report on the project.
    pub(crate) state: HostState,
    pub(crate) earlier: Earlier,
    /// The body of the generated file with which the project may be running.
    pub(crate) earlier_body: String,
    pub(crate) override_file: OwnFile,
    /// The file that the override includes, which selects each host's services.
    pub(crate) selection_file: OwnFile,
}

/// The result of loading the project with weft's settings, and of testing its hosts' tunnels.
#[derive(Default, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct Review {
    /// Whether the override must encrypt the new networks.
    pub(crate) encrypts_new: bool,
    /// The tunnels that fail between the hosts of the encrypted networks.
    pub(crate) tunnel_faults: Vec<String>,
    pub(crate) findings: Vec<Finding>,
}

/// A piece of advice, with the field that its JSON form omits.
#[derive(Deserialize, Serialize)]
pub(crate) struct Finding {
    advice: Advice,
    relevance: Relevance,
}

impl Source {
    pub(crate) fn layout(&self) -> Layout<'_> {
        Layout::new(&self.project, &self.state, &self.earlier_body)
    }
}

impl Finding {
    pub(crate) fn new(advice: Advice) -> Self {
        Self { relevance: advice.relevance, advice }
    }

    pub(crate) fn advice(&self) -> Advice {
        self.advice.clone().relevant(self.relevance)
    }
}
