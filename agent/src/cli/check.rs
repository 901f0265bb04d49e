use std::path::PathBuf;

use clap::Args;

use super::{Client, client::ClientError, join::host_label, output::Output, steps};
use crate::{
    api::types::{Outcome, Step},
    config::Config,
    observe::diagnosis::{Steps, host},
};

/// Look at this host: kernel, ports, firewall, resolvers, underlay, peers, containers
///
/// Works before the host is in a cluster, too. The exit code is 5 if something has failed.
#[derive(Args, Debug)]
#[command(after_help = "Example:
  weft check
  weft check --format json")]
pub(super) struct Check {
    /// The agent's configuration, for a host whose agent does not run
    #[arg(long, value_name = "PATH")]
    config: Option<PathBuf>,
}

impl Check {
    pub(super) async fn run(self, agent: &Client, out: &mut Output<'_>) -> anyhow::Result<()> {
        let found = match agent.get::<Vec<Step>>("/v1/check").await {
            Ok(found) => found,
            Err(error) if error.is_unreachable() => self.without_agent(&error)?,
            Err(error) => return Err(error.into()),
        };
        steps::show(&found, out)
    }

    /// What can be seen of a host whose agent does not answer.
    fn without_agent(&self, error: &ClientError) -> anyhow::Result<Vec<Step>> {
        let (node, config) = (host_label()?, Config::load(self.config.as_deref())?);
        let mut steps = Steps::new(node.clone());
        host::examine(&mut steps, &config, false);
        let mut found = steps.into_inner();
        let (part, evidence) = ("agent".to_owned(), error.to_string());
        found.push(Step { part, node, outcome: Outcome::Unknown, evidence, remedy: None });
        Ok(found)
    }
}
