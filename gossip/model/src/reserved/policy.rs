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
//! So are the source's host as a destination, and the expiry of a learning policy.
//!
//! An allow policy with many ports has its ranges in a label, and only their first ports in `ports`.
//! Older releases allow at most those. No label can make a deny policy match more, so a deny policy
//! lists every port.
//!
//! Other programs build [`Policy`] with a literal, so it cannot gain a field. These settings therefore
//! stay in their labels in memory too.

use std::collections::BTreeSet;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{
    CollectTree as _, Domain, Policy, PolicyAction, PolicyPort, PortRange, Resolvable, Selector,
    policy::domain::matches,
};

const DOMAINS: &str = "weft=domains";
const RESOLVE: &str = "weft=resolve";
const HOST: &str = "weft=host";
const LEARN: &str = "weft=learn";
const PORTS: &str = "weft=ports";
const EGRESS: &str = "weft=egress";
const AUDIT: &str = "weft=audit";
/// The range of an egress policy that has none.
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
        let domains: BTreeSet<String> = domains.into_iter().map(String::from).collect_tree();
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
        let names: BTreeSet<String> = names.into_iter().map(String::from).collect_tree();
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

    /// Returns whether the policy allows egress to the source's own host.
    #[doc(hidden)]
    pub fn is_to_host(&self) -> bool {
        self.action == PolicyAction::Allow && self.to.labels.contains_key(HOST)
    }

    #[doc(hidden)]
    #[must_use]
    pub fn with_host(mut self, is_to_host: bool) -> Self {
        self.to.labels.extend(is_to_host.then(|| (HOST.into(), "true".into())));
        self
    }

    /// Returns whether the policy lifts the default denies for the connections among its sources, and
    /// for their egress.
    #[doc(hidden)]
    pub fn is_learning(&self) -> bool {
        self.action == PolicyAction::Allow && self.to.labels.contains_key(LEARN)
    }

    /// Returns the Unix time at which a learning policy expires.
    #[doc(hidden)]
    pub fn learns_until(&self) -> Option<u64> {
        self.to.labels.get(LEARN)?.parse().ok()
    }

    #[doc(hidden)]
    #[must_use]
    pub fn with_learning(mut self, until: Option<u64>) -> Self {
        self.to.labels.extend(until.map(|until| (LEARN.into(), until.to_string())));
        self
    }

    /// Returns whether the policy has ports that `ports` does not list.
    #[doc(hidden)]
    pub fn has_ranges(&self) -> bool {
        self.to.labels.contains_key(PORTS)
    }

    /// Returns all ports of the policy as sorted, disjoint ranges.
    #[doc(hidden)]
    pub fn port_ranges(&self) -> Vec<PortRange> {
        PortRange::merged(self.ports.iter().copied().map(PortRange::from).chain(self.ranges()))
    }

    /// Adds the ports in `ranges`. The result depends only on the set of all ports.
    #[doc(hidden)]
    #[must_use]
    pub fn with_ranges(mut self, ranges: impl IntoIterator<Item = PortRange>) -> Self {
        let mut ranges = ranges.into_iter().peekable();
        if ranges.peek().is_none() {
            return self;
        }
        let all = PortRange::merged(ranges.chain(self.port_ranges()));
        let ports = || all.iter().flat_map(|range| range.ports());
        if self.action == PolicyAction::Deny || ports().nth(Self::MAX_PORTS).is_none() {
            self.to.labels.remove(PORTS);
            self.ports = ports().collect();
        } else {
            let texts = Vec::from_iter(all.iter().map(ToString::to_string));
            self.to.labels.insert(PORTS.into(), texts.join(","));
            self.ports = all.iter().map(|range| range.ends().0).collect();
        }
        self
    }

    /// Returns the policy without its host, its expiry and its ranges, and those three. A label that
    /// cannot be read stays.
    #[doc(hidden)]
    pub fn split_options(mut self) -> (Self, bool, Option<u64>, Vec<PortRange>) {
        let (until, ranges) = (self.learns_until(), Vec::from_iter(self.ranges()));
        let is_to_host = self.to.labels.remove(HOST).is_some();
        for (key, is_read) in [(LEARN, until.is_some()), (PORTS, !ranges.is_empty())] {
            if is_read {
                self.to.labels.remove(key);
            }
        }
        (self, is_to_host, until, ranges)
    }

    pub(crate) fn ranges(&self) -> impl Iterator<Item = PortRange> {
        let texts = self.to.labels.get(PORTS).into_iter().flat_map(|text| text.split(','));
        texts.filter_map(|text| text.parse().ok())
    }

    fn lookups(&self) -> impl Iterator<Item = &str> {
        self.to.labels.get(RESOLVE).into_iter().flat_map(|text| text.split(','))
    }

    fn patterns(&self) -> impl Iterator<Item = &str> {
        self.to.labels.get(DOMAINS).into_iter().flat_map(|text| text.split(','))
    }
}

impl Selector {
    /// Iterates over the labels that an endpoint must have.
    #[doc(hidden)]
    pub fn conditions(&self) -> impl Iterator<Item = (&String, &String)> {
        self.labels.iter().filter(|(key, _)| *key != PORTS)
    }

    /// Returns whether this stands for a destination outside the network that is not an address range.
    pub(crate) fn is_outside(&self) -> bool {
        self.labels.keys().any(|key| [DOMAINS, RESOLVE, HOST, LEARN].contains(&key.as_str()))
    }

    fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

#[derive(Deserialize, JsonSchema, Serialize)]
pub(crate) struct StoredPolicy {
    action: PolicyAction,
    #[serde(default, skip_serializing_if = "Selector::is_empty")]
    from: Selector,
    #[serde(default, skip_serializing_if = "Selector::is_empty")]
    to: Selector,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    ports: Vec<PolicyPort>,
}

impl From<Policy> for StoredPolicy {
    fn from(Policy { action, from, mut to, ports, to_cidr, audit }: Policy) -> Self {
        if !to_cidr.is_empty() {
            let ranges: Vec<_> = to_cidr.iter().map(ToString::to_string).collect();
            to.labels.insert(EGRESS.into(), ranges.join(","));
        } else if to.is_outside() {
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
        if to.is_outside() && to.labels.get(EGRESS).is_some_and(|it| it == NOWHERE) {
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
                Policy::new(PolicyAction::Allow).with_host(true),
                r#"{"action":"allow","to":{"labels":{"weft=egress":"0.0.0.0/32","weft=host":"true"}}}"#,
            ),
            (
                Policy::new(PolicyAction::Allow).with_learning(Some(1_700_000_000)),
                r#"{"action":"allow","to":{"labels":{"weft=egress":"0.0.0.0/32","weft=learn":"1700000000"}}}"#,
            ),
            (
                Policy::new(PolicyAction::Allow).with_ranges("100-199/udp".parse()),
                r#"{"action":"allow","to":{"labels":{"weft=ports":"100-199/udp"}},"ports":[{"protocol":"udp","port":100}]}"#,
            ),
            (
                Policy::new(PolicyAction::Allow).with_ranges("80-81".parse()),
                r#"{"action":"allow","ports":[{"protocol":"tcp","port":80},{"protocol":"tcp","port":81}]}"#,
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

    #[test]
    fn deny_policy_lists_every_port_for_older_releases() {
        let deny = Policy::new(PolicyAction::Deny).with_ranges("100-199".parse());
        assert_eq!((deny.ports.len(), &deny.to), (100, &Selector::default()));
        assert_eq!(deny.port_ranges(), ["100-199".parse().unwrap()]);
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
