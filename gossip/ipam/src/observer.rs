//! Validates the addresses that peers claim for their endpoints, before the controller programs
//! them into the kernel or DNS.

use std::{collections::BTreeMap, net::IpAddr};

use weft_model::{AddressGrant, CollectTree as _, Network, NodeId, Unit};

use crate::{Layout, View, local_view::LocalView};

/// Returns whether `node`'s claim to the address in `grant` is valid.
///
/// The result depends only on the IPAM records. An observer never accepts claims by two nodes to
/// one address, regardless of which records it has received. The owner's record names one holder
/// per unit, and a grant from a block is invalid while the address is delegated individually.
///
/// The owner's record may be missing, because the observer joined after the owner failed or the
/// owner's successor never saw the delegation. The address then belongs to the only node that
/// claims to hold it. If several nodes claim it, all are rejected, so that a false claim cannot
/// take over an address.
///
/// `view` must include the observer's own records, if it has any.
pub fn accepts(network: &Network, node: NodeId, grant: &AddressGrant, view: &View<'_>) -> bool {
    let layout = Layout::after(network, &view.successors);
    let local = LocalView { layout, view, own: None };
    let Some(owner) = layout.lender(grant.unit) else { return false };
    if !layout.covers(grant.unit, grant.ip) {
        return false;
    }
    if owner_agrees(&local, node, grant) {
        return true;
    }

    // Rely on the holders' records only if the owner's record is missing or may be incomplete.
    let has_owner_record = view.loans.contains_key(&owner) && !layout.is_inherited(grant.unit);
    !has_owner_record && local.lent_to(grant.ip).is_none() && is_only_holder(&local, node, grant)
}

/// Returns whether `ip` is neither delegated by its owner nor claimed by any holder.
pub fn is_free(network: &Network, ip: IpAddr, view: &View<'_>) -> bool {
    let local = LocalView { layout: Layout::after(network, &view.successors), view, own: None };
    local.lent_to(ip).is_none() && local.holders_of(ip).next().is_none()
}

/// Returns the nodes whose requests are denied because they hold too much unused address space,
/// each with the number of denied blocks and single addresses.
pub fn refused(network: &Network, view: &View<'_>) -> BTreeMap<NodeId, u64> {
    let local = LocalView { layout: Layout::after(network, &view.successors), view, own: None };
    let counts: Vec<_> =
        network.pools.iter().map(|pool| local.refused(pool.subnet.family())).collect();
    let refused = local.wants().map(|(node, want)| {
        let refused = counts.iter().map(|count| count(node, want)).sum();
        (node, refused)
    });
    refused.filter(|(_, refused)| *refused > 0).collect_tree()
}

/// Returns whether the block owner's active delegation gives the granted address to `node`.
fn owner_agrees(local: &LocalView<'_>, node: NodeId, grant: &AddressGrant) -> bool {
    let Some(loan) = local.outstanding(grant.unit) else { return false };
    if loan.to != node || loan.seq != grant.seq {
        return false;
    }

    match grant.unit {
        Unit::Address(_) => true,
        Unit::Block(..) => {
            !loan.except.contains(&grant.ip) && local.outstanding(Unit::Address(grant.ip)).is_none()
        }
    }
}

/// Returns whether `node` publishes the hold that `grant` refers to, and no other node claims to
/// hold the address.
fn is_only_holder(local: &LocalView<'_>, node: NodeId, grant: &AddressGrant) -> bool {
    let own = local.holds(node).and_then(|record| record.held.get(&grant.unit));
    own.is_some_and(|hold| hold.seq == grant.seq) && local.holders_of(grant.ip).eq([node])
}

#[cfg(test)]
mod tests {
    use std::{
        assert_matches,
        collections::{BTreeMap, BTreeSet},
    };

    use weft_model::{Driver, Family, Hold, HoldRecord, NetworkId, NetworkOptions, Pool, Vni};

    use super::*;

    fn node(n: u8) -> NodeId {
        NodeId::from([n; 16])
    }

    fn network() -> Network {
        let subnet: weft_model::Subnet = "10.1.0.0/24".parse().unwrap();
        let pool = Pool { subnet, gateway: subnet.first_host(), range: None, aux: BTreeMap::new() };
        Network {
            id: NetworkId::from([1; 16]),
            name: "app".parse().unwrap(),
            driver: Driver::Overlay,
            vni: Vni::try_from(5000).unwrap(),
            pools: vec![pool],
            internal: false,
            encrypted: false,
            clear_text: false,
            host_access: false,
            labels: BTreeMap::new(),
            options: NetworkOptions::default(),
            creator: node(1),
            lenders: vec![node(1)],
            created: 0,
        }
    }

    fn holding(units: &[(Unit, u64)]) -> HoldRecord {
        let hold = |seq| Hold { seq, transferred: BTreeSet::new() };
        let held = units.iter().map(|(unit, seq)| (*unit, hold(*seq))).collect();
        HoldRecord { held, released: BTreeMap::new() }
    }

    #[test]
    fn sole_holder_is_accepted_without_owner_record() {
        let network = network();
        let ip = "10.1.0.9".parse().unwrap();
        let block = Layout::of(&network).block_of(ip).unwrap();
        assert_matches!(block, Unit::Block(Family::V4, _));
        let grant = |unit, seq| AddressGrant { ip, unit, seq };
        let is_accepted = |holds: &BTreeMap<NodeId, HoldRecord>, n, grant: AddressGrant| {
            let holds = holds.iter().map(|(id, record)| (*id, record)).collect();
            accepts(&network, node(n), &grant, &View { holds, ..View::default() })
        };

        let alone = BTreeMap::from([(node(2), holding(&[(block, 1)]))]);
        assert!(is_accepted(&alone, 2, grant(block, 1)));
        assert!(!is_accepted(&alone, 2, grant(block, 2)));
        assert!(!is_accepted(&alone, 3, grant(block, 1)));

        for claim in [(block, 2), (block, u64::MAX), (Unit::Address(ip), 1)] {
            let mut holds = alone.clone();
            holds.insert(node(3), holding(&[claim]));
            assert!(!is_accepted(&holds, 3, grant(claim.0, claim.1)), "{claim:?}");
        }

        // A holder that has transferred the address back to the owner no longer claims it.
        let mut holds = alone;
        let hold = Hold { seq: 1, transferred: BTreeSet::from([ip]) };
        holds.insert(node(2), HoldRecord { held: [(block, hold)].into(), ..Default::default() });
        holds.insert(node(3), holding(&[(Unit::Address(ip), 1)]));
        assert!(is_accepted(&holds, 3, grant(Unit::Address(ip), 1)));
        assert!(!is_accepted(&holds, 2, grant(block, 1)));
    }
}
