//! Combines the policies that match one source and one destination into a verdict for each port.

use std::collections::BTreeMap;

use weft_desired::Verdict;
use weft_model::{Label, Policy, PolicyAction, PolicyPort};

/// A verdict and the policy that is responsible for it. The lowest of several takes precedence.
pub(super) type Outcome<'a> = (Verdict, &'a Label);

/// The outcome for each port. The key `None` covers all other traffic.
#[derive(Clone, Debug, Default)]
pub(super) struct Table<'a>(BTreeMap<Option<PolicyPort>, Outcome<'a>>);

impl<'a> Table<'a> {
    pub(super) fn of(policies: impl Iterator<Item = (&'a Label, &'a Policy)>) -> Self {
        let mut entries = BTreeMap::new();
        for (name, policy) in policies {
            let outcome = (verdict(policy), name);
            let ports = policy.ports.iter().copied().map(Some);
            for port in ports.chain(policy.ports.is_empty().then_some(None)) {
                let entry = entries.entry(port).or_insert(outcome);
                *entry = outcome.min(*entry);
            }
        }
        if let Some(default) = entries.get(&None).copied() {
            entries.retain(|_, outcome| *outcome <= default);
        }
        Self(entries)
    }

    /// Returns the table that applies `outcome` to `ports`.
    pub(super) fn of_ports(ports: impl Iterator<Item = PolicyPort>, outcome: Outcome<'a>) -> Self {
        Self(ports.map(|port| (Some(port), outcome)).collect())
    }

    /// Returns the outcome for `port`, or `None` if no policy matches it.
    pub(super) fn get(&self, port: Option<PolicyPort>) -> Option<Outcome<'a>> {
        self.0.get(&port).or_else(|| self.0.get(&None)).copied()
    }

    pub(super) fn entries(&self) -> impl Iterator<Item = (Option<PolicyPort>, Outcome<'a>)> {
        self.0.iter().map(|(port, outcome)| (*port, *outcome))
    }

    /// Returns the table that has the stricter of the two outcomes for each port.
    pub(super) fn strictest(self, other: Self) -> Self {
        let ports = self.0.keys().chain(other.0.keys());
        let entries = ports.filter_map(|port| {
            let outcomes = [self.get(*port), other.get(*port)].into_iter().flatten();
            Some((*port, strictest(outcomes)?))
        });
        Self(entries.collect())
    }
}

/// Returns the strictest of `outcomes`.
pub(super) fn strictest<'a>(outcomes: impl Iterator<Item = Outcome<'a>>) -> Option<Outcome<'a>> {
    outcomes.min_by_key(|&(verdict, name)| (verdict == Verdict::Allowed, verdict, name))
}

/// Returns the verdict for the connections that only `policy` matches.
pub(super) fn verdict(policy: &Policy) -> Verdict {
    match policy.action {
        PolicyAction::Allow => Verdict::Allowed,
        PolicyAction::Deny if policy.audit => Verdict::Audited,
        PolicyAction::Deny => Verdict::Denied,
    }
}
