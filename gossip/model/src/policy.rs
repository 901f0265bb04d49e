//! Network policy definitions. Gossip replicates them, and each host's controller compiles them
//! into filter rules.

mod target;
mod domain;
mod ports;
mod selector;

use std::{net::IpAddr, sync::Arc};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

pub use self::{
    domain::{Domain, InvalidDomain, Resolvable, is_admissible},
    ports::{PolicyPort, PolicyPorts},
    selector::{InvalidSelector, Selector},
    target::{Egress, PolicyTarget},
};
use crate::{Cidr, Label, Revised};

/// A rule that allows or denies connections from the endpoints of a network, either to its other
/// endpoints or to addresses outside it (egress).
///
/// Allow policies override deny policies. Connections that match no policy are allowed.
///
/// The serde representation is that of gossip records and of the agent's state. The API has its own.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Policy {
    pub action: PolicyAction,
    /// Whether a deny policy only records the connections that it would deny.
    pub audit: bool,
    /// Both selectors are shared, because each change to a member copies all of its policies.
    pub from: Arc<Selector>,
    pub target: PolicyTarget,
    pub ports: PolicyPorts,
    /// Whether this is a deny policy with a part that this release cannot read. To fail closed, the
    /// policy then matches every value of that part.
    pub is_widened: bool,
    /// The form from which the policy was parsed, if the other fields cannot reproduce it. It is
    /// serialised in their place, so that a policy of a newer release is republished unchanged.
    pub(crate) original: Option<Box<StoredForm>>,
}

/// The gossip record of a policy: a revision or a tombstone.
pub type PolicyRecord = Revised<Policy>;

impl Policy {
    /// The maximum length of the owner in a policy's name.
    pub const MAX_OWNER_LEN: usize = 48;

    /// The maximum number of ports or port ranges that a policy lists.
    pub const MAX_PORTS: usize = 64;

    /// Returns the Unix time in a learning policy's name, which has the form `learn-HASH-until-TIME`.
    pub fn expiry(name: &Label) -> Option<u64> {
        let rest = name.as_str().strip_prefix("learn-")?;
        let (_hash, time) = rest.split_once("-until-")?;
        time.parse().ok()
    }

    /// Returns the owner in a policy's name, which has the form `ACTION-HASH[-OWNER]`.
    pub fn owner(name: &Label) -> Option<&str> {
        name.as_str().splitn(3, '-').nth(2)
    }

    /// Creates an enforced policy for all ports.
    pub fn new(action: PolicyAction, from: Selector, target: impl Into<PolicyTarget>) -> Self {
        Self {
            action,
            audit: false,
            from: Arc::new(from),
            target: target.into(),
            ports: PolicyPorts::All,
            is_widened: false,
            original: None,
        }
    }

    /// Creates a policy that matches all connections between endpoints.
    pub fn between_all(action: PolicyAction) -> Self {
        Self::new(action, Selector::default(), Selector::default())
    }

    /// Returns whether the fields capture the whole policy. If not, a newer release wrote it, and
    /// they fail closed. Never derive another policy from such a one.
    pub fn is_readable(&self) -> bool {
        self.original.is_none()
    }

    /// Returns the source selector, with any labels that this release cannot read.
    pub fn written_from(&self) -> &Selector {
        self.original.as_ref().map_or(&self.from, |original| &original.from)
    }

    /// Returns the [`to`](Self::to) selector, with any labels that this release cannot read. An
    /// egress policy has one only if it has such labels.
    pub fn written_to(&self) -> Option<&Selector> {
        match &self.original {
            Some(original) => Some(&original.to),
            None => self.to(),
        }
    }

    /// Returns whether the policy applies to connections that leave the network.
    pub fn is_egress(&self) -> bool {
        match self.target {
            PolicyTarget::Containers(_) => false,
            PolicyTarget::Outside(_) | PolicyTarget::Learning { .. } => true,
        }
    }

    /// Returns the selector of the destination endpoints, unless the policy affects only egress.
    pub fn destination(&self) -> Option<&Selector> {
        match &self.target {
            PolicyTarget::Containers(to) => Some(to),
            PolicyTarget::Outside(_) => None,
            PolicyTarget::Learning { .. } => Some(&self.from),
        }
    }

    /// Returns the `--to` selector, if the target is containers.
    pub fn to(&self) -> Option<&Selector> {
        match &self.target {
            PolicyTarget::Containers(to) => Some(to),
            PolicyTarget::Outside(_) | PolicyTarget::Learning { .. } => None,
        }
    }

    /// Iterates over the `--from` and `--to` selectors.
    pub fn selectors(&self) -> impl Iterator<Item = &Selector> {
        [&*self.from].into_iter().chain(self.to())
    }

    pub fn egress(&self) -> &[Egress] {
        match &self.target {
            PolicyTarget::Outside(kinds) => kinds,
            PolicyTarget::Containers(_) | PolicyTarget::Learning { .. } => &[],
        }
    }

    pub fn ranges(&self) -> &[Cidr] {
        for egress in self.egress() {
            if let Egress::Ranges(ranges) = egress {
                return ranges;
            }
        }
        &[]
    }

    pub fn domains(&self) -> &[Domain] {
        for egress in self.egress() {
            if let Egress::Domains(domains) = egress {
                return domains;
            }
        }
        &[]
    }

    pub fn lookups(&self) -> &[Resolvable] {
        for egress in self.egress() {
            if let Egress::Lookups(names) = egress {
                return names;
            }
        }
        &[]
    }

    /// Returns whether this is a domain policy, even if none of its domains can be read.
    pub fn has_domains(&self) -> bool {
        self.egress().iter().any(|egress| matches!(egress, Egress::Domains(_)))
    }

    /// Returns whether the policy allows lookups without egress.
    pub fn is_lookup(&self) -> bool {
        self.action == PolicyAction::Allow && self.has_lookups()
    }

    /// Returns whether this is a deny policy for DNS lookups. Such a policy only records that refusing
    /// those names is intended, and denies no connection.
    pub fn is_dismissal(&self) -> bool {
        self.action == PolicyAction::Deny && self.has_lookups()
    }

    fn has_lookups(&self) -> bool {
        self.egress().iter().any(|egress| matches!(egress, Egress::Lookups(_)))
    }

    pub fn is_to_host(&self) -> bool {
        self.egress().contains(&Egress::Host)
    }

    pub fn is_learning(&self) -> bool {
        matches!(self.target, PolicyTarget::Learning { .. })
    }

    /// Returns whether the policy denies all connections between endpoints, or all egress of an address
    /// family. Any other deny policy is *explicit*.
    pub fn is_default_deny(&self) -> bool {
        let is_enforced_deny = self.action == PolicyAction::Deny && !self.audit;
        if !is_enforced_deny || self.is_widened || self.is_dismissal() {
            return false;
        }

        let covers_all_endpoints = self.selectors().all(Selector::is_any);
        let covers_whole_families = self.ranges().iter().all(|range| range.net().prefix_len() == 0);
        self.ports == PolicyPorts::All && covers_all_endpoints && covers_whole_families
    }

    /// Returns whether adding the policy can make DNS start to refuse a container's queries for names
    /// that no policy lists. That can happen with a domain policy or an enforced egress deny.
    pub fn may_start_refusal(&self) -> bool {
        let denies_egress =
            self.action == PolicyAction::Deny && !self.audit && !self.ranges().is_empty();
        self.has_domains() || denies_egress
    }

    /// Returns whether the policy allows egress in a way that can keep DNS from refusing the names
    /// that no policy lists, so that removing the policy can start such refusals. A learning policy
    /// does not count, because its end only restores the earlier behaviour.
    pub fn may_prevent_refusal(&self) -> bool {
        self.action == PolicyAction::Allow && !self.egress().is_empty() && !self.has_domains()
    }

    /// Returns whether one of the policy's ranges contains `ip`.
    pub fn covers_address(&self, ip: IpAddr) -> bool {
        self.ranges().iter().any(|range| range.contains(ip))
    }

    /// Returns whether the policy allows egress to the addresses of `name`, which is in lower case and
    /// has no trailing dot.
    pub fn covers_name(&self, name: &str) -> bool {
        self.domains().iter().any(|domain| domain.matches(name))
    }

    /// Returns whether the policy allows DNS queries for `name`, even if it allows no connection there.
    pub fn resolves(&self, name: &str) -> bool {
        self.action == PolicyAction::Allow && self.lists(name)
    }

    /// Returns whether this is a deny policy for DNS lookups of `name`, which records that refusing
    /// them is intended.
    pub fn dismisses(&self, name: &str) -> bool {
        self.is_dismissal() && self.lists(name)
    }

    /// Returns whether `name` matches one of the policy's domains or lookup names.
    fn lists(&self, name: &str) -> bool {
        self.egress().iter().any(|egress| match egress {
            Egress::Domains(domains) => domains.iter().any(|domain| domain.matches(name)),
            Egress::Lookups(names) => names.iter().any(|pattern| pattern.matches(name)),
            Egress::Ranges(_) | Egress::Host => false,
        })
    }
}

#[derive(
    Clone, Copy, Debug, Deserialize, Eq, JsonSchema, Ord, PartialEq, PartialOrd, Serialize,
)]
#[serde(rename_all = "lowercase")]
pub enum PolicyAction {
    Allow,
    Deny,
}

impl PolicyAction {
    /// Returns the name of the action in commands and policy names.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Allow => "allow",
            Self::Deny => "deny",
        }
    }
}

/// The JSON object of a stored policy. Its other settings are reserved labels of `to`.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) struct StoredForm {
    pub(crate) action: PolicyAction,
    #[serde(default, skip_serializing_if = "Selector::is_any")]
    pub(crate) from: Selector,
    #[serde(default, skip_serializing_if = "Selector::is_any")]
    pub(crate) to: Selector,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) ports: Vec<PolicyPort>,
}
