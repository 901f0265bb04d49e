//! Refuses a change after which a deny would visibly not hold.
//!
//! A command is judged by its one new policy. A file is judged by its result: each of its policies
//! is checked against the policies that remain when all [`Planned`] changes have been made.
//!
//! A stored policy always passes, so that a file can still declare it. So do audits, learning
//! policies and the denies that only dismiss a refused name, because they restrict nothing.

#[cfg(test)]
mod tests;
mod dns_names;
mod ipv6;
mod routes;
mod coverage;

use std::cell::OnceCell;

use weft_model::{Label, Network, Policy, PolicyAction, Selector};
use weft_shell::{ShellCommand, command};

use self::{
    coverage::{Deny, Rule, is_enforced_deny, resulting},
    routes::Routes,
};
use crate::{
    cluster::Cluster,
    refusal::{Refusal, refuse},
    request::{Planned, Sandbox},
};

/// Checks the policies that a command or a file adds to one network.
pub struct Judge<'a> {
    cluster: &'a Cluster,
    network: &'a Network,
    planned: &'a Planned,
    stored: Vec<Rule<'a>>,
    /// The network's policies after the planned changes.
    resulting: Vec<Rule<'a>>,
    /// The stored denies among those, which a new allow must not cancel.
    kept_denies: Vec<KeptDeny<'a>>,
    routes: OnceCell<Routes<'a>>,
    dns_index: OnceCell<dns_names::Index>,
}

struct KeptDeny<'a> {
    name: &'a Label,
    deny: Deny<'a>,
    /// The allows to which the deny loses its effect through the planned changes. They are found
    /// once for all planned allows.
    cancelling: OnceCell<Vec<Rule<'a>>>,
}

impl<'a> Judge<'a> {
    /// Prepares to check the policies that `planned` adds to `network`.
    pub fn new(cluster: &'a Cluster, network: &'a Network, planned: &'a Planned) -> Self {
        Self::with_stored(cluster, network, cluster.policies(network.id), planned)
    }

    /// Like [`new`](Self::new), for a caller whose `stored` policies are newer than the cluster's.
    pub(crate) fn with_stored(
        cluster: &'a Cluster,
        network: &'a Network,
        stored: impl IntoIterator<Item = (&'a Label, &'a Policy)>,
        planned: &'a Planned,
    ) -> Self {
        let stored: Vec<_> = stored.into_iter().map(Rule::stored).collect();
        let resulting = resulting(cluster, network, stored.iter().copied(), planned);
        let kept_denies = resulting
            .iter()
            .filter(|rule| is_enforced_deny(rule.policy) && rule.policy.is_readable())
            .filter_map(|rule| {
                let deny = Deny::new(cluster, network, rule.policy);
                Some(KeptDeny { name: rule.name?, deny, cancelling: OnceCell::new() })
            })
            .collect();
        Self {
            cluster,
            network,
            planned,
            stored,
            resulting,
            kept_denies,
            routes: OnceCell::new(),
            dns_index: OnceCell::new(),
        }
    }

    /// Checks one of the planned policies.
    ///
    /// # Errors
    ///
    /// Fails if `policy` is a new deny that would not hold, or an allow that would cancel a deny.
    pub fn check(&self, policy: &Policy) -> Result<(), Refusal> {
        if policy.action == PolicyAction::Allow {
            return self.check_allow(policy);
        }
        if !is_enforced_deny(policy) || self.is_stored(policy) {
            return Ok(());
        }

        let Self { cluster, network, planned, .. } = *self;
        dns_names::check(cluster, network, policy, planned, &self.dns_index)?;
        self.check_overrides(policy)?;

        if policy.is_egress() && !network.internal {
            ipv6::check(policy, network, &self.resulting)?;
            let routes = self.routes.get_or_init(|| Routes::new(cluster, planned));
            routes.check(policy, network, &self.resulting)?;
        }
        Ok(())
    }

    /// Checks what only a command requires. A file is usually applied ahead of its containers.
    ///
    /// # Errors
    ///
    /// Fails if `policy` is a new deny with a selector that [matches nothing](matches_nothing).
    pub fn check_matches(&self, policy: &Policy) -> Result<(), Refusal> {
        if !is_enforced_deny(policy) || self.is_stored(policy) {
            return Ok(());
        }

        for (field, selector) in [("from", Some(&*policy.from)), ("to", policy.to())] {
            if let Some(selector) = selector
                && matches_nothing(self.cluster, self.network, selector)
            {
                let why = format!(
                    "the deny would have no effect, because --{field} {selector} matches no \
                     container on network {}; correct the selector, or pass --force to add the \
                     deny ahead of a deployment",
                    self.network.name
                );
                return refuse(field, why);
            }
        }
        Ok(())
    }

    fn is_stored(&self, policy: &Policy) -> bool {
        self.stored.iter().any(|rule| is_same_rule(policy, rule.policy))
    }

    /// Fails if allows override the new `deny` for all of its connections.
    fn check_overrides(&self, deny: &Policy) -> Result<(), Refusal> {
        let allows = Deny::new(self.cluster, self.network, deny).overriding(&self.resulting);
        if allows.is_empty() {
            return Ok(());
        }

        let names: Option<Vec<&Label>> = allows.iter().map(|allow| allow.name).collect();
        let remedy = match names {
            Some(names) => format!(
                "allow only the connections that are needed, run `{}`, and add the deny again",
                command!("weft policy rm {} {}", self.network.name, names)
            ),
            None => "narrow the allow, or delete the deny".to_owned(),
        };
        let allows: Vec<_> = allows.iter().map(ToString::to_string).collect();
        let why = format!(
            "the deny would have no effect, because it lies wholly within {}, and an allow always \
             wins; {remedy}",
            allows.join(" and ")
        );
        refuse("action", why)
    }

    fn check_allow(&self, allow: &Policy) -> Result<(), Refusal> {
        let denies = self.cancelled_by(allow);
        let Some(first) = denies.first() else { return Ok(()) };
        let why = format!(
            "the allow would cancel policy {first}, because that deny lies wholly within it, and an \
             allow always wins; narrow the allow, or first run `{}`",
            command!("weft policy rm {} {}", self.network.name, denies)
        );
        refuse("action", why)
    }

    /// Returns the stored denies that have an effect now, and would lose it to the planned `allow`.
    fn cancelled_by(&self, allow: &Policy) -> Vec<&'a Label> {
        let mut cancelled = Vec::new();
        for KeptDeny { name, deny, cancelling } in &self.kept_denies {
            if !deny.has_ends_within(allow) {
                continue;
            }
            let cancelling = cancelling.get_or_init(|| self.allows_cancelling(deny));
            if cancelling.iter().any(|rule| rule.policy == allow) {
                cancelled.push(*name);
            }
        }
        cancelled
    }

    /// Returns the allows that override `deny` after the planned changes, unless it is overridden
    /// already.
    fn allows_cancelling(&self, deny: &Deny<'a>) -> Vec<Rule<'a>> {
        let has_effect = deny.overriding(&self.stored).is_empty();
        if has_effect { deny.overriding(&self.resulting) } else { Vec::new() }
    }
}

/// Returns whether `network` has containers, and `selector` cannot match any of its endpoints.
pub fn matches_nothing(cluster: &Cluster, network: &Network, selector: &Selector) -> bool {
    let endpoints = || cluster.endpoints(network.id).map(|placed| placed.endpoint);
    endpoints().any(|endpoint| endpoint.sandbox != Sandbox::HOST_ID)
        && !endpoints().any(|endpoint| selector.matches(cluster.identity(endpoint)).is_possible())
}

/// Returns the command that must precede the addition of `allow`, because it removes the denies
/// that `allow` would cancel. Returns `None` if there are none.
pub fn removal_before(
    cluster: &Cluster,
    network: &Network,
    allow: &Policy,
) -> Option<ShellCommand> {
    let mut planned = Planned::default();
    planned.on(network.id).added.push(allow.clone());
    let denies = Judge::new(cluster, network, &planned).cancelled_by(allow);
    (!denies.is_empty()).then(|| command!("weft policy rm {} {}", network.name, denies))
}

/// Returns whether `policy` is a deny that the allows among `policies` override for all of its
/// connections, whichever containers `network` has.
pub fn is_overridden(policy: &Policy, network: &Network, policies: &[Policy]) -> bool {
    let rules: Vec<_> = policies.iter().map(Rule::planned).collect();
    is_enforced_deny(policy)
        && !Deny::new(&Cluster::default(), network, policy).overriding(&rules).is_empty()
}

/// Returns whether two policies differ at most in the order of their ports.
fn is_same_rule(one: &Policy, other: &Policy) -> bool {
    (one.action, one.audit, &one.from, &one.target)
        == (other.action, other.audit, &other.from, &other.target)
        && one.ports.merged() == other.ports.merged()
}
