//! The encoding of a policy in gossip records and on disk.
//!
//! Release 0.1.0 drops unknown fields when it replicates a record, and would enforce what is left
//! of an egress or audit policy between containers. These settings are therefore stored as reserved
//! labels of the `to` selector. That release preserves them, and finds no matching destination.
//!
//! Release 0.2.0 preserves the label with a policy's domains in the same way. Such a policy also gets
//! an unroutable range, so that release reads it as an egress policy that allows nothing. Otherwise
//! a container could carry the label and become its destination.
//!
//! The names of a lookup policy are stored like domains, under their own label. Release 0.3.0 thus
//! reads an egress policy that allows nothing, and refuses the names if it refused them before.
//!
//! Other programs build [`Policy`] with a literal, so it cannot gain a field. The domains therefore
//! stay in their label in memory too.

use std::collections::BTreeSet;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{
    Domain, Policy, PolicyAction, PolicyPort, Resolvable, Selector, policy::domain::matches,
};

const DOMAINS: &str = "weft=domains";
const RESOLVE: &str = "weft=resolve";
const EGRESS: &str = "weft=egress";
const AUDIT: &str = "weft=audit";
/// The range of a policy with domains or names to resolve.
const NOWHERE: &str = "0.0.0.0/32";

impl Policy {
    /// Returns the domains to which the policy allows egress, in order.
    #[doc(hidden)]
    pub fn domains(&self) -> Vec<Domain> {
        self.patterns().filter_map(|text| text.parse().ok()).collect()
    }

    #[doc(hidden)]
    pub fn has_domains(&self) -> bool {
        self.to.labels.contains_key(DOMAINS)
    }

    /// Returns the policy without its domains, and the domains. A label from which no domain can be
    /// read stays, because the policy would otherwise be one for all containers.
    #[doc(hidden)]
    pub fn split_domains(mut self) -> (Self, Vec<Domain>) {
        let domains = self.domains();
        if !domains.is_empty() {
            self.to.labels.remove(DOMAINS);
        }
        (self, domains)
    }

    /// Replaces the policy's domains, unless `domains` is empty.
    #[doc(hidden)]
    #[must_use]
    pub fn with_domains(mut self, domains: impl IntoIterator<Item = Domain>) -> Self {
        let domains: BTreeSet<String> = domains.into_iter().map(String::from).collect();
        if !domains.is_empty() {
            self.to.labels.insert(DOMAINS.into(), Vec::from_iter(domains).join(","));
        }
        self
    }

    /// Returns whether the policy allows egress to the addresses of `name`, which is in lower case
    /// and has no trailing dot.
    #[doc(hidden)]
    pub fn covers_name(&self, name: &str) -> bool {
        self.action == PolicyAction::Allow && self.patterns().any(|it| matches(it, name))
    }

    /// Returns whether the policy only allows DNS queries.
    #[doc(hidden)]
    pub fn is_lookup(&self) -> bool {
        self.to.labels.contains_key(RESOLVE)
    }

    /// Like [`split_domains`](Self::split_domains), for the names of a lookup policy.
    #[doc(hidden)]
    pub fn split_lookups(mut self) -> (Self, Vec<Resolvable>) {
        let names: Vec<_> = self.lookups().filter_map(|text| text.parse().ok()).collect();
        if !names.is_empty() {
            self.to.labels.remove(RESOLVE);
        }
        (self, names)
    }

    /// Replaces the names that the policy allows to resolve, unless `names` is empty.
    #[doc(hidden)]
    #[must_use]
    pub fn with_lookups(mut self, names: impl IntoIterator<Item = Resolvable>) -> Self {
        let names: BTreeSet<String> = names.into_iter().map(String::from).collect();
        if !names.is_empty() {
            self.to.labels.insert(RESOLVE.into(), Vec::from_iter(names).join(","));
        }
        self
    }

    /// Returns whether the policy allows DNS queries for `name`, with or without egress.
    #[doc(hidden)]
    pub fn resolves(&self, name: &str) -> bool {
        let is_listed = self.lookups().any(|it| it == Resolvable::ALL || matches(it, name));
        self.action == PolicyAction::Allow && is_listed || self.covers_name(name)
    }

    fn lookups(&self) -> impl Iterator<Item = &str> {
        self.to.labels.get(RESOLVE).into_iter().flat_map(|text| text.split(','))
    }

    fn patterns(&self) -> impl Iterator<Item = &str> {
        self.to.labels.get(DOMAINS).into_iter().flat_map(|text| text.split(','))
    }
}

#[derive(Deserialize, JsonSchema, Serialize)]
pub(crate) struct StoredPolicy {
    action: PolicyAction,
    #[serde(default, skip_serializing_if = "Selector::is_any")]
    from: Selector,
    #[serde(default, skip_serializing_if = "Selector::is_any")]
    to: Selector,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    ports: Vec<PolicyPort>,
}

impl From<Policy> for StoredPolicy {
    fn from(Policy { action, from, mut to, ports, to_cidr, audit }: Policy) -> Self {
        if !to_cidr.is_empty() {
            let ranges: Vec<_> = to_cidr.iter().map(ToString::to_string).collect();
            to.labels.insert(EGRESS.into(), ranges.join(","));
        } else if has_names(&to) {
            to.labels.entry(EGRESS.into()).or_insert_with(|| NOWHERE.into());
        }
        if audit {
            to.labels.insert(AUDIT.into(), "true".into());
        }
        Self { action, from, to, ports }
    }
}

impl From<StoredPolicy> for Policy {
    /// A reserved label that cannot be decoded stays in the selector, which then matches nothing.
    fn from(StoredPolicy { action, from, mut to, ports }: StoredPolicy) -> Self {
        if has_names(&to) && to.labels.get(EGRESS).is_some_and(|it| it == NOWHERE) {
            to.labels.remove(EGRESS);
        }
        let ranges = to.labels.get(EGRESS).map(|text| text.split(',').map(str::parse).collect());
        let to_cidr: Vec<_> = ranges.and_then(Result::ok).unwrap_or_default();
        let audit = to.labels.get(AUDIT).is_some_and(|value| value == "true");
        for (key, is_decoded) in [(EGRESS, !to_cidr.is_empty()), (AUDIT, audit)] {
            if is_decoded {
                to.labels.remove(key);
            }
        }
        Self { action, from, to, ports, to_cidr, audit }
    }
}

fn has_names(to: &Selector) -> bool {
    [DOMAINS, RESOLVE].iter().any(|key| to.labels.contains_key(*key))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encoding_matches_golden() {
        let deny = Policy::new(PolicyAction::Deny);
        let to_cidr = ["192.0.2.0/24", "::/0"].map(|range| range.parse().unwrap()).into();
        let egress = Policy { from: "web".parse().unwrap(), to_cidr, ..deny.clone() };
        let domains = ["example.com", "*.example.org"].map(|text| text.parse().unwrap());
        for (policy, golden) in [
            (deny.clone(), r#"{"action":"deny"}"#),
            (
                egress,
                r#"{"action":"deny","from":{"name":"web"},"to":{"labels":{"weft=egress":"192.0.2.0/24,::/0"}}}"#,
            ),
            (
                Policy::new(PolicyAction::Allow).with_domains(domains),
                r#"{"action":"allow","to":{"labels":{"weft=domains":"*.example.org,example.com","weft=egress":"0.0.0.0/32"}}}"#,
            ),
            (
                Policy::new(PolicyAction::Allow).with_lookups("*".parse()),
                r#"{"action":"allow","to":{"labels":{"weft=egress":"0.0.0.0/32","weft=resolve":"*"}}}"#,
            ),
            (
                Policy { to: "role=db".parse().unwrap(), audit: true, ..deny },
                r#"{"action":"deny","to":{"labels":{"role":"db","weft=audit":"true"}}}"#,
            ),
        ] {
            assert_eq!(serde_json::to_string(&policy).unwrap(), golden);
            assert_eq!(serde_json::from_str::<Policy>(golden).unwrap(), policy);
        }
    }

    /// Release 0.2.0 parses and prints the range when it stores or republishes a policy.
    #[test]
    fn range_of_domain_policy_is_canonical() {
        assert_eq!(NOWHERE.parse::<crate::Cidr>().unwrap().to_string(), NOWHERE);
    }

    #[test]
    fn undecodable_ranges_never_select_all() {
        let text = r#"{"action":"allow","to":{"labels":{"weft=egress":"::/0,example.com"}}}"#;
        let policy: Policy = serde_json::from_str(text).unwrap();
        assert!(!policy.is_egress() && !policy.to.is_any());
        assert_eq!(serde_json::to_string(&policy).unwrap(), text);
    }
}
