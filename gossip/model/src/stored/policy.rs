//! The encoding of a [`Policy`] in gossip records and on disk.
//!
//! An agent drops unknown fields when it republishes a record, but preserves unknown labels. A stored
//! policy therefore has only an action, two selectors and ports. All other settings are reserved
//! labels of its `to` selector:
//!
//! | Label | Setting |
//! |---|---|
//! | `weft=egress` | The destination address ranges |
//! | `weft=audit` | The audit mode |
//! | `weft=domains` | The destination domains |
//! | `weft=resolve` | The names that may be looked up in DNS |
//! | `weft=host` | The source's own host as the destination |
//! | `weft=learn` | The expiry of a learning policy |
//! | `weft=ports` | The port ranges of an allow policy |
//!
//! Every egress policy has `weft=egress`, with an unroutable range if it has no real one. An agent
//! that cannot read its other labels then still knows that it does not select containers.
//!
//! Decoding fails closed on a label that it cannot read. An allow policy keeps its readable parts,
//! and a deny policy matches every value of the unreadable part.
//!
//! A policy's name is a hash of this encoding, so the bytes for a given policy must never change.

#[cfg(test)]
mod tests;

use std::{collections::BTreeSet, str::FromStr};

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::is_reserved_label;
use crate::{
    Cidr, CollectTree as _, Egress, Labels, Policy, PolicyAction, PolicyPort, PolicyPorts,
    PolicyTarget, PortRange, Selector, policy::StoredForm,
};

const DOMAINS: &str = "weft=domains";
const RESOLVE: &str = "weft=resolve";
const HOST: &str = "weft=host";
const LEARN: &str = "weft=learn";
const PORTS: &str = "weft=ports";
const EGRESS: &str = "weft=egress";
const AUDIT: &str = "weft=audit";

/// The labels that make a policy an egress policy, even if it has no address ranges.
const OTHER_EGRESS: [&str; 4] = [DOMAINS, RESOLVE, HOST, LEARN];
/// The value of `weft=egress` in a policy without address ranges.
const NOWHERE: &str = "0.0.0.0/32";

impl Serialize for Policy {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match &self.original {
            Some(original) => original.serialize(serializer),
            None => encode(self).serialize(serializer),
        }
    }
}

impl<'de> Deserialize<'de> for Policy {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let stored = StoredForm::deserialize(deserializer)?;
        let mut policy = decode(stored.clone());
        if encode(&policy) != stored {
            policy.original = Some(Box::new(stored));
        }
        Ok(policy)
    }
}

fn encode(policy: &Policy) -> StoredForm {
    let mut to = policy.to().cloned().unwrap_or_default();
    if policy.is_egress() {
        to.labels.insert(EGRESS.into(), NOWHERE.into());
    }
    match &policy.target {
        PolicyTarget::Containers(_) => {}
        PolicyTarget::Outside(destinations) => {
            for egress in destinations {
                encode_egress(egress, &mut to.labels);
            }
        }
        PolicyTarget::Learning { until } => {
            to.labels.insert(LEARN.into(), until.to_string());
        }
    }
    if policy.audit {
        to.labels.insert(AUDIT.into(), "true".into());
    }

    let ports = encode_ports(policy, &mut to.labels);
    StoredForm { action: policy.action, from: Selector::clone(&policy.from), to, ports }
}

fn encode_egress(egress: &Egress, labels: &mut Labels) {
    let (key, value) = match egress {
        Egress::Ranges(ranges) => (EGRESS, join(ranges)),
        Egress::Domains(domains) => (DOMAINS, join_sorted(domains)),
        Egress::Lookups(names) => (RESOLVE, join_sorted(names)),
        Egress::Host => (HOST, "true".to_owned()),
    };
    if !value.is_empty() {
        labels.insert(key.into(), value);
    }
}

/// Returns the `ports` field, and adds the port ranges of an allow policy to `labels`.
///
/// An agent that cannot read that label uses only the field. An allow policy lists the first port of
/// each range there, because an empty list would allow all ports. A deny policy lists every port,
/// because it must never match less.
fn encode_ports(policy: &Policy, labels: &mut Labels) -> Vec<PolicyPort> {
    match (&policy.ports, policy.action) {
        (PolicyPorts::All, _) => Vec::new(),
        (PolicyPorts::Listed(ports), _) => ports.clone(),
        (PolicyPorts::Ranges(ranges), PolicyAction::Deny) => {
            ranges.iter().copied().flat_map(PortRange::ports).collect()
        }
        (PolicyPorts::Ranges(ranges), PolicyAction::Allow) => {
            labels.insert(PORTS.into(), join(ranges));
            ranges.iter().map(|range| range.ends().0).collect()
        }
    }
}

fn join(items: impl IntoIterator<Item: ToString>) -> String {
    items.into_iter().map(|item| item.to_string()).collect::<Vec<_>>().join(",")
}

fn join_sorted(items: &[impl ToString]) -> String {
    join(items.iter().map(ToString::to_string).collect_tree::<BTreeSet<_>>())
}

fn decode(mut stored: StoredForm) -> Policy {
    let labels = &mut stored.to.labels;
    let audit = take_audit(labels);
    let ranges = take_ranges(labels);

    // A deny policy with only lookup names denies no connection, so there is nothing to widen.
    let is_dismissal = ranges.is_empty() && labels.keys().eq([RESOLVE]);
    let policy = if stored.action == PolicyAction::Allow || is_dismissal {
        decode_narrowly(stored, ranges)
    } else {
        decode_widely(stored, ranges)
    };
    Policy { audit, ..policy }
}

/// Removes the label of the audit mode if it is readable, and returns whether it was.
fn take_audit(labels: &mut Labels) -> bool {
    let is_audit = labels.get(AUDIT).is_some_and(|value| value == "true");
    if is_audit {
        labels.remove(AUDIT);
    }
    is_audit
}

/// Removes the label of the address ranges and returns them, unless one of them is unreadable.
fn take_ranges(labels: &mut Labels) -> Vec<Cidr> {
    let Some(text) = labels.get(EGRESS) else { return Vec::new() };
    let ranges = if text == NOWHERE && has_other_egress(labels) {
        Vec::new()
    } else if let Ok(ranges) = text.split(',').map(str::parse).collect() {
        ranges
    } else {
        return Vec::new();
    };

    labels.remove(EGRESS);
    ranges
}

/// Builds a policy from the readable parts of `stored`, whose address `ranges` are already decoded.
/// Unknown labels stay in the selectors, where they match no container.
fn decode_narrowly(stored: StoredForm, ranges: Vec<Cidr>) -> Policy {
    let StoredForm { action, from, mut to, ports } = stored;
    let port_ranges = to.labels.remove(PORTS).map_or_default(|text| readable_items(&text));
    let ports = PolicyPorts::new(ports, port_ranges);

    let target = if let Some(Ok(until)) = to.labels.get(LEARN).map(|text| text.parse()) {
        PolicyTarget::Learning { until }
    } else if !ranges.is_empty() || has_other_egress(&to.labels) {
        PolicyTarget::Outside(decode_egress(&to.labels, ranges))
    } else {
        PolicyTarget::from(to)
    };
    Policy { ports, ..Policy::new(action, from, target) }
}

/// Returns the destinations of an egress policy. It keeps each kind of destination even if none of
/// its names is readable.
fn decode_egress(labels: &Labels, ranges: Vec<Cidr>) -> Vec<Egress> {
    let mut destinations = Vec::new();
    if !ranges.is_empty() {
        destinations.push(Egress::Ranges(ranges));
    }
    if let Some(text) = labels.get(DOMAINS) {
        destinations.push(Egress::Domains(readable_items(text)));
    }
    if let Some(text) = labels.get(RESOLVE) {
        destinations.push(Egress::Lookups(readable_items(text)));
    }
    if labels.contains_key(HOST) {
        destinations.push(Egress::Host);
    }
    destinations
}

/// Builds a deny policy from `stored`, whose audit mode and address `ranges` are already decoded.
///
/// This release writes no other reserved label in such a policy, so any that remains is from a newer
/// release. The part of the policy that it describes is widened to match everything.
fn decode_widely(stored: StoredForm, ranges: Vec<Cidr>) -> Policy {
    let StoredForm { action, mut from, mut to, ports } = stored;
    let is_widened = has_reserved_label(&from) || has_reserved_label(&to);

    // Ignore an unreadable condition on the source, and enforce an unreadable audit mode.
    from.labels.retain(|key, _| !is_reserved_label(key));
    to.labels.remove(AUDIT);

    // Deny all ports if the policy has port ranges in a label.
    let ports = match to.labels.remove(PORTS) {
        Some(_) => PolicyPorts::All,
        None => PolicyPorts::new(ports, []),
    };

    // A reserved label that is still left describes the destination, so deny all addresses or all
    // containers.
    let is_egress =
        !ranges.is_empty() || to.labels.contains_key(EGRESS) || has_other_egress(&to.labels);
    let target: PolicyTarget = if has_reserved_label(&to) {
        if is_egress { Egress::everywhere().into() } else { Selector::default().into() }
    } else if is_egress {
        Egress::Ranges(ranges).into()
    } else {
        to.into()
    };
    Policy { ports, is_widened, ..Policy::new(action, from, target) }
}

/// Parses a list with commas, and skips the items that cannot be read.
fn readable_items<T: FromStr>(text: &str) -> Vec<T> {
    text.split(',').filter_map(|item| item.parse().ok()).collect()
}

fn has_other_egress(labels: &Labels) -> bool {
    OTHER_EGRESS.iter().any(|key| labels.contains_key(*key))
}

fn has_reserved_label(selector: &Selector) -> bool {
    selector.labels.keys().any(|key| is_reserved_label(key))
}
