//! Allocation errors, and the checks that determine why an address request failed.

use std::{collections::BTreeMap, fmt, net::IpAddr};

use weft_model::{AddressGrant, EndpointId, Family, Label, Network, NodeId, Subnet, Unit};

use crate::{
    Ask, Lease, State, Usage, layout::reserved, local_view::LocalView, singles::MAX_SMALL_CLUSTER,
    state::Clock, usage,
};

/// A rejected address request, with its reason. The rejection may be temporary.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
pub enum Refusal {
    #[error("network {network} has no {family} subnet: request an address of the other IP version")]
    NoPool { network: Label, family: Family },
    #[error(
        "address {ip} is not in network {network} ({subnets}): choose an address in the network"
    )]
    Outside { network: Label, ip: IpAddr, subnets: String },
    #[error("address {ip} in network {network} is {what}: choose another address")]
    Reserved { network: Label, ip: IpAddr, what: String },
    #[error(
        "address {ip} in network {network} is in use by endpoint {} on node {}: detach that \
         endpoint or choose another address", endpoint.short(), node.short()
    )]
    InUse { network: Label, ip: IpAddr, node: NodeId, endpoint: EndpointId },
    #[error(
        "endpoint {} already has address {ip} in network {network}: detach the endpoint before \
         requesting {asked}", endpoint.short()
    )]
    HasOther { network: Label, endpoint: EndpointId, ip: IpAddr, asked: IpAddr },
    #[error(
        "address {ip} of endpoint {} in network {network} was reassigned because this node was \
         removed from the cluster: detach the endpoint", endpoint.short()
    )]
    Fenced { network: Label, endpoint: EndpointId, ip: IpAddr },
    #[error("{0}")]
    Exhausted(Box<Shortage>),
    #[error(
        "cannot allocate an {family} address in network {network}: all block owners are \
         unreachable ({}) and this node has no free address ({usage}); check `weft node ls`, or \
         detach containers on this node to release addresses",
        list(lenders)
    )]
    LendersUnreachable { network: Label, family: Family, lenders: Vec<NodeId>, usage: Usage },
    #[error(
        "cannot allocate {ip} in network {network}: node {}, which owns its address block, is \
         unreachable; check `weft node ls` or choose another address", node.short()
    )]
    LenderUnreachable { network: Label, ip: IpAddr, node: NodeId },
    #[error(
        "cannot allocate {ip} in network {network}: the address is delegated to node {}, which is \
         unreachable; check `weft node ls` or choose another address", node.short()
    )]
    HolderUnreachable { network: Label, ip: IpAddr, node: NodeId },
    #[error(
        "cannot allocate {ip} in network {network}: node {} holds the address and may be using or \
         reserving it; retry once it is free or choose another address",
        node.short()
    )]
    Kept { network: Label, ip: IpAddr, node: NodeId },
    #[error(
        "node {} has not delegated addresses in network {network} to this node yet: run \
         `weft status` on that node, and try again",
        asked.short()
    )]
    Waiting { network: Label, asked: NodeId },
}

impl Refusal {
    /// Returns whether the failure is temporary, so that the same request may succeed after a view
    /// change.
    pub fn may_pass(&self) -> bool {
        match self {
            Self::Exhausted(_)
            | Self::LendersUnreachable { .. }
            | Self::LenderUnreachable { .. }
            | Self::HolderUnreachable { .. }
            | Self::Kept { .. }
            | Self::Waiting { .. } => true,
            Self::NoPool { .. }
            | Self::Outside { .. }
            | Self::Reserved { .. }
            | Self::InUse { .. }
            | Self::HasOther { .. }
            | Self::Fenced { .. } => false,
        }
    }
}

/// Details of a pool that has no free block left.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Shortage {
    pub network: Label,
    pub subnet: Subnet,
    /// Number of blocks in the pool that have assignable addresses.
    pub blocks: usize,
    pub block_size: u32,
    /// This node's address usage.
    pub usage: Usage,
    /// Number of blocks delegated to each other node.
    pub holders: BTreeMap<NodeId, usize>,
    /// Block owners that are unreachable.
    pub unreachable: Vec<NodeId>,
}

impl fmt::Display for Shortage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { network, subnet, blocks, block_size, usage, holders, unreachable } = self;
        let elsewhere: usize = holders.values().sum();
        write!(
            f,
            "network {network} has no free address left for this node: {subnet} has {blocks} \
             blocks of size {block_size}, {} on this node ({usage}) and {elsewhere} on {} other \
             nodes",
            usage.blocks,
            holders.len(),
        )?;

        if !holders.is_empty() {
            let shares =
                holders.iter().map(|(node, count)| format!("{} has {count}", node.short()));
            write!(f, " ({})", shares.collect::<Vec<_>>().join(", "))?;
        }
        if !unreachable.is_empty() {
            write!(f, ", and some block owners are unreachable ({})", list(unreachable))?;
        }

        f.write_str(
            "; detach containers to release addresses, or create a network with a larger subnet",
        )
    }
}

impl fmt::Display for Usage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { leased, quarantined, owned, .. } = self;
        write!(f, "{leased} of {owned} addresses leased, {quarantined} quarantined")
    }
}

/// Answers a repeated request from an endpoint that already has `lease`.
pub(crate) fn recheck(
    network: &Network,
    own: &State,
    lease: &Lease,
    ask: Ask,
) -> Result<AddressGrant, Refusal> {
    let Lease { endpoint, grant } = *lease;
    let network = network.name.clone();
    match ask {
        _ if !own.is_backed(lease) => Err(Refusal::Fenced { network, endpoint, ip: grant.ip }),
        Ask::Fixed(asked) if asked != grant.ip => {
            Err(Refusal::HasOther { network, endpoint, ip: grant.ip, asked })
        }
        Ask::Fixed(_) | Ask::Any(_) => Ok(grant),
    }
}

/// Rejects requests that would also fail on a retry.
pub(crate) fn check(local: &LocalView<'_>, own: &State, ask: Ask) -> Result<(), Refusal> {
    let layout = local.layout;
    let network = || layout.network().name.clone();
    let ip = match ask {
        Ask::Any(family) if layout.blocks(family).is_some() => return Ok(()),
        Ask::Any(family) => return Err(Refusal::NoPool { network: network(), family }),
        Ask::Fixed(ip) => ip,
    };

    let Some(pool) = layout.network().pool_of(ip) else {
        let subnets = layout.network().pools.iter().map(|pool| pool.subnet.to_string());
        let subnets = subnets.collect::<Vec<_>>().join(", ");
        return Err(Refusal::Outside { network: network(), ip, subnets });
    };

    let refused = |what: String| Err(Refusal::Reserved { network: network(), ip, what });
    if !pool.subnet.is_host(ip) {
        return refused("not a host address".into());
    }
    if reserved(pool, ip) {
        return refused(match pool.aux.iter().find(|(_, aux)| **aux == ip) {
            Some((name, _)) => format!("reserved as auxiliary address {name}"),
            None => "the gateway".into(),
        });
    }

    let local_user = own.leases.get(&ip).map(|lease| (own.node, lease.endpoint));
    let remote_user = local.view.endpoints.get(&ip).copied().filter(|(node, _)| *node != own.node);
    match local_user.or(remote_user) {
        Some((node, endpoint)) => Err(Refusal::InUse { network: network(), ip, node, endpoint }),
        None => Ok(()),
    }
}

/// Returns the reason why a request that passed [`check`] could not be met.
pub(crate) fn explain(local: &LocalView<'_>, own: &State, clock: &Clock<'_>, ask: Ask) -> Refusal {
    match ask {
        Ask::Any(family) => explain_any(local, own, clock, family),
        Ask::Fixed(ip) => explain_fixed(local, own, ip),
    }
}

/// Explains why no dynamic address is available: every owner is unreachable, a delegation is still
/// expected, or the pool is exhausted.
fn explain_any(local: &LocalView<'_>, own: &State, clock: &Clock<'_>, family: Family) -> Refusal {
    let layout = local.layout;
    let network = layout.network().name.clone();
    let usage = usage::of(layout.network(), own, clock, family);
    let lenders = layout.lenders_for(own.node);
    let (reachable, unreachable): (Vec<NodeId>, Vec<NodeId>) =
        lenders.iter().partition(|&&owner| local.is_reachable(owner));
    if reachable.is_empty() {
        return Refusal::LendersUnreachable { network, family, lenders, usage };
    }
    let has_free = |owner: &&NodeId| local.free_blocks(**owner, family) > 0;
    if let Some(&asked) = reachable.iter().find(has_free) {
        return Refusal::Waiting { network, asked };
    }

    // A node in a large cluster can still get a single address from a peer's block. Do not report
    // exhaustion while such a request is pending.
    if local.view.nodes > MAX_SMALL_CLUSTER
        && let Some(asked) = owner_of_requested_address(local, own, family)
    {
        return Refusal::Waiting { network, asked };
    }

    let holders = count_peer_blocks(local, own.node, &lenders, family);
    let blocks = layout.blocks(family).expect("check verified that the family has a pool");
    Refusal::Exhausted(Box::new(Shortage {
        network,
        subnet: blocks.pool().subnet,
        blocks: layout.usable_blocks(family),
        block_size: blocks.size(),
        usage,
        holders,
        unreachable,
    }))
}

/// Returns the block owner of the first single address in the dynamic range that this node has
/// requested.
fn owner_of_requested_address(
    local: &LocalView<'_>,
    own: &State,
    family: Family,
) -> Option<NodeId> {
    let mut requested = own.wants.addresses.iter().filter(|ip| Family::of(**ip) == family);
    requested.find_map(|ip| local.layout.lender(local.layout.block_of(*ip)?))
}

/// Counts the blocks that `owners` have delegated to each node other than `this_node`.
fn count_peer_blocks(
    local: &LocalView<'_>,
    this_node: NodeId,
    owners: &[NodeId],
    family: Family,
) -> BTreeMap<NodeId, usize> {
    let mut counts = BTreeMap::new();
    for (node, count) in owners.iter().flat_map(|&owner| local.borrowed(owner, family)) {
        if node != this_node {
            *counts.entry(node).or_default() += count;
        }
    }
    counts
}

/// Explains why the fixed address `ip` is not available, by naming the owner or holder that this
/// node is waiting for.
pub(crate) fn explain_fixed(local: &LocalView<'_>, own: &State, ip: IpAddr) -> Refusal {
    let layout = local.layout;
    let network = layout.network().name.clone();
    let owner =
        layout.lender(Unit::Address(ip)).expect("check verified that the address is in a pool");
    if !local.is_reachable(owner) {
        return Refusal::LenderUnreachable { network, ip, node: owner };
    }
    match local.borrower_of(ip).filter(|&node| node != own.node) {
        Some(node) if !local.is_reachable(node) => Refusal::HolderUnreachable { network, ip, node },
        Some(node) => Refusal::Kept { network, ip, node },
        None => Refusal::Waiting { network, asked: owner },
    }
}

fn list(nodes: &[NodeId]) -> String {
    nodes.iter().map(NodeId::short).collect::<Vec<_>>().join(", ")
}
