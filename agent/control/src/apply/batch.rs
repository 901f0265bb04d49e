//! Combines changes to policies or services into one request. Each request costs a write, and makes
//! every host derive the network again, so separate requests would take quadratic time.

use std::mem;

use weft_model::{Label, PolicyAction};

use super::Change;
use crate::{
    limits::{MAX_RECORD_BYTES, json_bytes},
    request::{Planned, PolicyFields, Request},
};

/// One request that combines the similar changes at the start of a list.
#[derive(Debug)]
pub struct Batch {
    pub len: usize,
    pub request: Request,
}

impl Batch {
    /// Returns the batch that `changes` start with, or `None` if the first must be sent alone.
    ///
    /// All policies in a batch have the same action. Peers may receive them in any order, so a deny
    /// could otherwise take effect before the allows that precede it. A batch is also limited to
    /// `MAX_RECORD_BYTES`, which fits in the space that is reserved for unpublished records.
    pub fn first_of(changes: &[Change]) -> Option<Self> {
        match changes.first()? {
            Change::AddPolicy { network, owner, policy } => {
                let policies = leading_additions(changes, network, owner, policy.action);
                let len = policies.len();
                let network = network.to_string();
                let owner = owner.clone();
                let later = planned(&changes[len..]);
                Some(Self {
                    len,
                    request: Request::AddPolicies { network, policies, owner, later },
                })
            }
            Change::RemovePolicy { network, name } => {
                let names = leading_removals(changes, network, action_in(name));
                let len = names.len();
                let network = network.to_string();
                Some(Self { len, request: Request::RemovePolicies { network, names } })
            }
            Change::CreateService(_)
            | Change::UpdateService { .. }
            | Change::RemoveService { .. } => Some(Self::of_services(changes, MAX_RECORD_BYTES)),
            _ => None,
        }
    }

    /// Returns the changes to services at the start of `changes` that are of one kind, and together
    /// fit in `max_bytes`.
    pub(crate) fn of_services(changes: &[Change], max_bytes: usize) -> Self {
        let mut orders = Vec::new();
        for change in within(changes, max_bytes) {
            if mem::discriminant(change) != mem::discriminant(&changes[0]) {
                break;
            }
            let Request::Service(order) = change.clone().into() else { break };
            orders.push(order);
        }
        Self { len: orders.len(), request: Request::Services(orders) }
    }
}

/// Returns the parts of `changes` that decide whether a deny holds.
fn planned(changes: &[Change]) -> Planned {
    let mut planned = Planned::default();
    for change in changes {
        match change {
            Change::AddPolicy { network, policy, .. } => {
                planned.on(network).added.push(policy.to_policy());
            }
            Change::RemovePolicy { network, name } => {
                planned.on(network).removed.insert(name.clone());
            }
            Change::CreateService(service) => {
                planned.on(&service.network).services.insert(service.name.clone());
            }
            _ => {}
        }
    }
    planned
}

/// Returns the policies that the start of `changes` adds, up to the first change of another kind or
/// with another network, owner or action.
fn leading_additions(
    changes: &[Change],
    network: &Label,
    owner: &Label,
    action: PolicyAction,
) -> Vec<PolicyFields> {
    let batch_key = (network, owner, action);
    let mut policies = Vec::new();
    for change in within_size_limit(changes) {
        let Change::AddPolicy { network, owner, policy } = change else { break };
        if (network, owner, policy.action) != batch_key {
            break;
        }
        policies.push(policy.clone());
    }
    policies
}

/// Returns the names of the policies that the start of `changes` removes, up to the first change of
/// another kind or with another network or action.
fn leading_removals(changes: &[Change], network: &Label, action: Option<&str>) -> Vec<Label> {
    let batch_key = (network, action);
    let mut names = Vec::new();
    for change in within_size_limit(changes) {
        let Change::RemovePolicy { network, name } = change else { break };
        if (network, action_in(name)) != batch_key {
            break;
        }
        names.push(name.clone());
    }
    names
}

/// Returns the changes from the start of the list that together fit in `MAX_RECORD_BYTES`.
pub(crate) fn within_size_limit(changes: &[Change]) -> impl Iterator<Item = &Change> {
    within(changes, MAX_RECORD_BYTES)
}

fn within(changes: &[Change], max_bytes: usize) -> impl Iterator<Item = &Change> {
    changes.iter().scan(0, move |bytes, change| {
        *bytes += size(change);
        (*bytes <= max_bytes).then_some(change)
    })
}

/// Returns the size of `change` in bytes. A policy counts with its record if that is larger, as it is
/// for the port ranges of a deny policy.
fn size(change: &Change) -> usize {
    match change {
        Change::AddPolicy { policy, .. } => json_bytes(change).max(json_bytes(&policy.to_policy())),
        _ => json_bytes(change),
    }
}

/// Returns the first part of a policy's name, which is its action.
fn action_in(name: &Label) -> Option<&str> {
    name.as_str().split('-').next()
}
