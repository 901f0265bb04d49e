//! Restores the pure core from the state directory and from the ports found in the kernel.

use std::{collections::BTreeMap, time::Duration};

use anyhow::Context;
use ipnet::{IpNet, Ipv4Net};
use weft_control::{
    Controller, Now, Start,
    projection::{HostContext, NatSettings},
    state::LocalState,
};
use weft_model::{CollectTree as _, EndpointId, Node, VtepAddr};
use weft_vxlan::{DataPlane, published_targets};

use super::{Environment, cluster::StoredCluster};
use crate::{
    control::StateFile,
    encryption::Encryption,
    host::{clock, nat_range::Choice, orphans},
    observe::exits::PreviousRun,
};

/// The kernel file with a random ID that changes at every boot.
const BOOT_ID: &str = "/proc/sys/kernel/random/boot_id";

/// Time for which a network stays in the kernel after its last local container has left. It is
/// longer than a typical container restart.
const KEEP_UNUSED: Duration = Duration::from_secs(10);

pub(super) struct Restored {
    pub(super) core: Controller,
    /// The file that persists the core's state.
    pub(super) file: StateFile,
    /// The stored endpoints that have no port in the kernel.
    pub(super) reconnected: Vec<EndpointId>,
    pub(super) previous: PreviousRun,
    /// The address ranges of this host that no network may overlap. See `choose_ranges`.
    pub(super) reserved: Vec<IpNet>,
}

/// Restores the core, and adds the reserved ranges to the routes of `node`.
pub(super) async fn restore(
    env: &Environment,
    plane: &DataPlane,
    encryption: &Encryption,
    node: &mut Node,
    stored: &StoredCluster,
) -> anyhow::Result<Restored> {
    let (file, state) = StateFile::open(&env.config.state_dir)?;

    let HostRanges { nat_range, link_pool, reserved } = choose_ranges(env, &state, node, stored)?;
    node.routes.main.extend(&reserved);
    let nat = NatSettings { range: nat_range, adopted: published_targets(&env.host) };

    // If the state is new, any container in the kernel is an orphan: it was attached before this
    // host lost its state directory.
    let orphans = if state.is_new() { orphans::found(plane).await? } else { BTreeMap::new() };
    let ports = plane.present_ports().await?;
    let previous = PreviousRun::new(&state, &ports.keys().copied().collect_tree());
    let start = Start {
        state,
        peers: stored.peers.clone(),
        node: node.clone(),
        ports: ports.into_values().flatten().collect_tree(),
        orphans,
        boot: read_boot_id()?,
    };

    // A stored endpoint that has lost its port in the kernel must be connected again.
    let stored_endpoints = start.state.endpoints.by_id.keys().copied();
    let reconnected = stored_endpoints.filter(|id| !start.ports.contains(id)).collect();

    let now = Now { uptime: Duration::ZERO, unix: clock::unix_seconds() };
    let config = core_config(env, encryption, link_pool);
    let core = Controller::restore(config, nat, start, now)?;
    tracing::info!(endpoints = core.snapshot().state.endpoints.by_id.len(), "loaded the state");
    Ok(Restored { core, file, reconnected, previous, reserved })
}

/// The address ranges that weft uses between the host and the networks' namespaces.
struct HostRanges {
    /// The addresses that stand for containers and services in the host's firewall.
    nat_range: Option<Ipv4Net>,
    /// The addresses of the uplinks, which are the links from the host to each network.
    link_pool: Ipv4Net,
    /// The ranges that the node advertises as routes, so that no network overlaps them.
    reserved: Vec<IpNet>,
}

/// Loads or chooses the NAT range, and determines what remains of the uplink pool.
fn choose_ranges(
    env: &Environment,
    state: &LocalState,
    node: &Node,
    stored: &StoredCluster,
) -> anyhow::Result<HostRanges> {
    let pool = env.config.uplink_pool().trunc();
    // The NAT range must not contain a peer's address. The host's routes do not reveal peers that
    // are behind the default route, so pass the peers' addresses separately.
    let seeds = stored.seeds.iter().map(|seed| IpNet::from(seed.ip()));
    let explicit_pool = env.config.uplink_pool.is_some().then_some(pool);
    let nat_choice = Choice::load(&env.config.state_dir, explicit_pool, state, node, seeds)?;

    // Reserve the NAT range. If it is one half of the uplink pool, also reserve the other half,
    // from which the uplinks take their own addresses.
    let link_pool = nat_choice.link_pool(pool);
    let mut reserved: Vec<_> = nat_choice.range.map(IpNet::V4).into_iter().collect();
    if link_pool != pool {
        reserved.push(IpNet::V4(link_pool));
    }
    Ok(HostRanges { nat_range: nat_choice.range, link_pool, reserved })
}

fn read_boot_id() -> anyhow::Result<String> {
    let text = std::fs::read_to_string(BOOT_ID)
        .with_context(|| format!("cannot read {BOOT_ID}: check that /proc is mounted"))?;
    Ok(text.trim().to_owned())
}

fn core_config(
    env: &Environment,
    encryption: &Encryption,
    uplink_pool: Ipv4Net,
) -> weft_control::Config {
    let config = &env.config;
    weft_control::Config {
        host: HostContext {
            me: env.identity.node(),
            local: VtepAddr::from(env.advertise.ip()),
            vxlan_port: config.vxlan_port,
            sealed: encryption.ports(),
            uplink_pool,
        },
        timing: weft_ipam::Timing {
            quarantine: config.quarantine(),
            ..weft_ipam::Timing::default()
        },
        keep_unused: KEEP_UNUSED,
        domain: config.domain.clone(),
        encryption_missing: encryption.tunnel().err().map(ToString::to_string),
        seed: rand::random(),
    }
}
