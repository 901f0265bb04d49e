//! Decides whether the operator's policies on one network mean to deny a connection.
//!
//! An allow is an exception to the denies. However, every deny is meant to have an effect, so one
//! that weft has accepted must hold even if it lies wholly within an allow.

use super::{
    expectation::{Exception, Expectation, Fault},
    model::{Model, Origin, Policy},
    names::{Name, Network, Scope},
    step::{Action, Destination},
};

#[derive(Clone, Copy, Debug)]
pub(super) struct Connection<'a> {
    pub(super) network: Network,
    pub(super) from: Member<'a>,
    pub(super) to: Peer<'a>,
    pub(super) port: u16,
}

/// The owner of an address on a network.
#[derive(Clone, Copy, Debug)]
pub(super) enum Member<'a> {
    Container(&'a Name),
    Host,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Peer<'a> {
    Member(Member<'a>),
    Partner,
    OwnHost,
    /// Any other address outside the network.
    Elsewhere,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Verdict {
    Allowed,
    /// The fault is the likeliest cause if the connection succeeds.
    Denied(Fault),
    Either(Exception),
}

impl Verdict {
    pub(super) fn is_denied(self) -> bool {
        matches!(self, Self::Denied(_))
    }

    /// Blames `fault` for a leak that has no more specific cause.
    pub(super) fn blaming(self, fault: Fault) -> Self {
        if self == Self::Denied(Fault::Leak) { Self::Denied(fault) } else { self }
    }

    /// Turns an allowed connection into an exception if `condition` holds.
    pub(super) fn unless(self, condition: bool, exception: Exception) -> Self {
        if self == Self::Allowed && condition { Self::Either(exception) } else { self }
    }

    pub(super) fn towards(self, server: String) -> Expectation {
        match self {
            Self::Allowed => Expectation::Reaches(vec![server]),
            Self::Denied(fault) => Expectation::Fails(fault),
            Self::Either(exception) => Expectation::Either(exception),
        }
    }
}

impl Connection<'_> {
    pub(super) fn verdict(&self, model: &Model) -> Verdict {
        let denies: Vec<_> = self.policies(model, Action::Deny).collect();
        let allows: Vec<_> = self.policies(model, Action::Allow).collect();
        if denies.is_empty() {
            return Verdict::Allowed;
        }

        let wanted_denies: Vec<_> =
            denies.into_iter().filter(|deny| deny.origin != Origin::DeletedFromFile).collect();
        if wanted_denies.iter().any(|deny| model.has_just_cancelled(deny)) {
            return Verdict::Denied(Fault::DenyWithinAllow);
        }

        if !allows.is_empty() {
            let is_shared = allows.iter().all(|allow| is_shared_by_projects(model, allow));
            return Verdict::Allowed.unless(is_shared, Exception::UnboundName);
        }

        if wanted_denies.is_empty() {
            Verdict::Either(Exception::UnprunedDeny)
        } else if wanted_denies.iter().all(|deny| deny.is_mistyped) {
            Verdict::Denied(Fault::MistypedDeny)
        } else {
            Verdict::Denied(self.likeliest_leak(model))
        }
    }

    /// Returns the applied policies that match the connection.
    pub(super) fn policies<'m>(
        &self,
        model: &'m Model,
        action: Action,
    ) -> impl Iterator<Item = &'m Policy> {
        model.policies.iter().filter(move |policy| {
            policy.rule.action == action && policy.is_in_force() && self.matches(policy)
        })
    }

    fn likeliest_leak(&self, model: &Model) -> Fault {
        for allow in model.policies.iter().filter(|policy| policy.rule.action == Action::Allow) {
            if self.matches(allow) {
                return Fault::DeletedAllowOpen;
            }

            let in_every_project = Policy {
                from: Scope::literal(&allow.rule.from),
                to: allow.rule.to.containers().map(Scope::literal),
                ..allow.clone()
            };
            if self.matches(&in_every_project) {
                return Fault::AllowCaptured;
            }
        }
        Fault::Leak
    }

    fn matches(&self, policy: &Policy) -> bool {
        let has_destination = match self.to {
            Peer::Member(member) => policy.to.as_ref().is_some_and(|scope| member.is_in(scope)),
            Peer::Partner => matches!(policy.rule.to, Destination::Anywhere | Destination::Partner),
            Peer::OwnHost => matches!(policy.rule.to, Destination::Anywhere | Destination::OwnHost),
            Peer::Elsewhere => policy.rule.to == Destination::Anywhere,
        };
        policy.rule.network == self.network
            && self.from.is_in(&policy.from)
            && has_destination
            && policy.rule.port.is_none_or(|port| port == self.port)
    }
}

impl Member<'_> {
    fn is_in(self, scope: &Scope) -> bool {
        match self {
            Self::Container(name) => scope.selects(name),
            Self::Host => scope.is_everything(),
        }
    }
}

/// Returns whether a name of the policy stayed bare, and several projects have it now.
fn is_shared_by_projects(model: &Model, policy: &Policy) -> bool {
    let mut scopes = [Some(&policy.from), policy.to.as_ref()].into_iter().flatten();
    scopes.any(|scope| {
        scope.is_unbound() && model.projects_with(policy.rule.network, &scope.typed).len() > 1
    })
}
