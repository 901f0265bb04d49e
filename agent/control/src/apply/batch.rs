//! Combines policy changes into one request. Each request costs a write and a pass over all
//! policies, which is too slow for a file with thousands.

use weft_model::Label;

use super::Change;
use crate::{
    limits::{MAX_RECORD_BYTES, json_bytes},
    request::Request,
};

/// One request that combines the consecutive policy changes at the start of a list.
#[derive(Debug)]
#[doc(hidden)]
pub struct Batch {
    pub len: usize,
    pub request: Request,
}

impl Batch {
    /// Returns the batch that `changes` start with, or `None` if the first is not about a policy.
    ///
    /// All policies in a batch have the same action. Peers may receive them in any order, so a deny
    /// could otherwise take effect before the allows that precede it. A batch is also limited to
    /// `MAX_RECORD_BYTES`, which fits in the space that is reserved for unpublished records.
    pub fn first_of(changes: &[Change]) -> Option<Self> {
        // Take the leading changes that fit in the size limit. The batch ends earlier at a change
        // whose `batch_key` differs from that of the first.
        let fitting = changes.iter().scan(0, |bytes, change| {
            *bytes += json_bytes(change);
            (*bytes <= MAX_RECORD_BYTES).then_some(change)
        });

        match changes.first()? {
            Change::AddPolicy { network, owner, policy } => {
                let batch_key = (network, owner, policy.action);
                let policies = Vec::from_iter(fitting.map_while(|change| {
                    let Change::AddPolicy { network, owner, policy } = change else { return None };
                    ((network, owner, policy.action) == batch_key).then(|| policy.clone())
                }));
                let len = policies.len();
                let network = network.to_string();
                let owner = owner.clone();
                Some(Self { len, request: Request::AddPolicies { network, policies, owner } })
            }
            Change::RemovePolicy { network, name } => {
                let batch_key = (network, action_in(name));
                let names = Vec::from_iter(fitting.map_while(|change| {
                    let Change::RemovePolicy { network, name } = change else { return None };
                    ((network, action_in(name)) == batch_key).then(|| name.clone())
                }));
                let len = names.len();
                let network = network.to_string();
                Some(Self { len, request: Request::RemovePolicies { network, names } })
            }
            _ => None,
        }
    }
}

/// Returns the first part of a policy's name, which is its action.
fn action_in(name: &Label) -> Option<&str> {
    name.as_str().split('-').next()
}
