//! Tests the tunnels for a new encrypted network, and turns encryption on for an existing one.

use anyhow::{bail, ensure};
use weft_api::{
    client::TunnelScope,
    progress,
    types::{
        CreateNetwork, DefaultEncryption, EncryptNetwork, HostFault, NodeLiveness, TunnelTest,
    },
};
use weft_model::{Label, Network};
use weft_terminal::{consent, output, underlay::test_tunnels};

use crate::Client;

const EFFECTS: &str = "Encryption cannot be turned off again. Traffic between hosts then depends on \
    their agents, and pauses while one is stopped. Podman and CNI configurations, and files for \
    `weft apply`, must first drop an explicit encrypted=false";

/// A prepared switch of a network to encryption. Its tunnels have passed the test, and the user has
/// agreed.
pub(super) struct Switch {
    network: Network,
    force: bool,
    /// The unreachable hosts that `--force` has accepted.
    cut_off: Vec<Label>,
}

impl Switch {
    /// Tests the tunnels and asks for consent, without changing anything.
    pub(super) async fn prepare(agent: &Client, name: &str, force: bool) -> anyhow::Result<Self> {
        let network = agent.network(name).await?.network;

        let mut test = TunnelTest::default();
        if force || !network.encrypted {
            test = test_tunnels(agent, TunnelScope::Network(network.id)).await?;
        }
        if !network.encrypted {
            confirm(&network, &test, force)?;
        }
        Ok(Self {
            network,
            force,
            cut_off: test.unreachable.into_iter().map(|host| host.node).collect(),
        })
    }

    /// Encrypts the network, and waits for the hosts to switch. Fails if a host that was reachable
    /// has not switched.
    pub(super) async fn run(self, agent: &Client) -> anyhow::Result<()> {
        let Self { network: Network { id, name, .. }, force, cut_off } = self;
        let agent = agent.without_progress();
        let body = EncryptNetwork { force };
        let pending: Vec<HostFault> =
            progress::show("waiting for the hosts to switch", agent.encrypt_network(id, &body))
                .await?;

        for HostFault { node, reason } in &pending {
            output::warn(format_args!("{node} has not switched: {reason}"));
        }
        ensure!(
            pending.iter().all(|host| cut_off.contains(&host.node)),
            "network {name} is encrypted, but not yet on {}; repeat the command to wait again",
            output::list(pending.iter().map(|host| &host.node))
        );
        Ok(())
    }
}

/// Fails if the tunnel test found an obstacle. Otherwise prints its warnings, and asks for consent
/// on a terminal unless `force` is set.
fn confirm(Network { name, .. }: &Network, test: &TunnelTest, force: bool) -> anyhow::Result<()> {
    for HostFault { node, reason } in &test.others {
        output::warn(format_args!("{node} cannot use an encrypted network yet: {reason}"));
    }
    if let Some(why) = test.obstacles(force) {
        let remedy = if test.faults.is_empty() {
            "start or reconnect the agent, or add --force to cut that host off until it has contact"
        } else {
            "fix that, for example in the hosts' firewalls, and repeat the command"
        };
        bail!("cannot encrypt network {name}: {why}; {remedy}");
    }

    test.detours.iter().for_each(output::warn);
    for HostFault { node, .. } in &test.unreachable {
        output::warn(format_args!(
            "{node} will be cut off from network {name}, and sends clear text until it has contact"
        ));
    }

    if force || !consent::is_interactive() {
        output::warn(EFFECTS);
    } else {
        let question = format!("{EFFECTS}.\nEncrypt network {name}?");
        ensure!(consent::ask(&question)?, "network {name} was not encrypted");
    }
    Ok(())
}

/// Fails if one of the new networks in `requests` needs encryption by default, and the tunnel fails
/// between reachable hosts. `opt_out` is the option or key that chooses clear text.
pub(super) async fn check_default(
    agent: &Client,
    requests: &[&CreateNetwork],
    opt_out: &str,
) -> anyhow::Result<()> {
    let mut undecided = requests.to_vec();
    undecided.retain(|request| request.encryption_choice().is_none() && !request.driver.is_local());
    if undecided.is_empty() || agent.default_encryption().await? == DefaultEncryption::Off {
        return Ok(());
    }

    let existing = agent.networks().await?;
    undecided.retain(|request| existing.iter().all(|status| status.network.name != request.name));
    let Some(CreateNetwork { name, .. }) = undecided.first() else { return Ok(()) };

    let mut nodes = agent.nodes().await?;
    nodes.retain(|node| node.state == NodeLiveness::Alive);
    let scope = TunnelScope::Nodes(nodes.iter().map(|node| node.id).collect());
    let faults = test_tunnels(agent, scope).await?.faults;
    ensure!(
        faults.is_empty(),
        "cannot create network {name}: it needs encryption, because a host has a public address, \
         but {}; fix that, for example in the hosts' firewalls, or choose clear text with {opt_out}",
        faults.join("; ")
    );
    Ok(())
}
