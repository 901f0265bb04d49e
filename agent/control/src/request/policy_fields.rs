//! The form of a policy in the API.
//!
//! An omitted field matches everything. An empty one is an error, because it usually comes from a
//! template or a query that found nothing. The fields of a request may contradict each other, which
//! `policies::definition` checks before the controller accepts it.

use schemars::JsonSchema;
use serde::{Deserialize, Deserializer, Serialize, de::Error as _};
use weft_model::{
    Cidr, Domain, Egress, Label, Labels, Policy, PolicyAction, PolicyPort, PolicyPorts,
    PolicyTarget, PortRange, Resolvable, Selector,
};

/// A rule that allows or denies connections from the endpoints of a network, either to its other
/// endpoints or to addresses outside it.
///
/// Allow policies override deny policies. Connections that match no policy are allowed.
#[derive(Clone, Debug, Deserialize, Eq, JsonSchema, PartialEq, Serialize)]
#[schemars(rename = "Policy")]
pub struct PolicyFields {
    pub action: PolicyAction,
    /// The source endpoints. Defaults to all endpoints. Must not be empty.
    #[serde(default, deserialize_with = "selector", skip_serializing_if = "Selector::is_any")]
    pub from: Selector,
    /// The destination endpoints. Defaults to all endpoints. Must not be empty.
    #[serde(default, deserialize_with = "selector", skip_serializing_if = "Selector::is_any")]
    pub to: Selector,
    /// The destination ports. Defaults to all protocols and ports. Must not be empty.
    #[serde(default, deserialize_with = "list", skip_serializing_if = "Vec::is_empty")]
    pub ports: Vec<PolicyPort>,
    /// More destination ports, such as `30000-30099/udp`. A response lists them only for an allow
    /// policy with more than 64 ports, and repeats their first ports in `ports`. Must not be empty.
    #[serde(default, deserialize_with = "list", skip_serializing_if = "Vec::is_empty")]
    pub port_ranges: Vec<PortRange>,
    /// The destinations outside the network, in place of `to`. Only a policy with these ranges or
    /// with `to_domain` affects egress. Must not be empty. Beside `resolve`, `to_host` or
    /// `learn_until`, a response has the placeholder `0.0.0.0/32`, which a request may repeat.
    #[serde(default, deserialize_with = "list", skip_serializing_if = "Vec::is_empty")]
    pub to_cidr: Vec<Cidr>,
    /// The domains to which an allow policy permits egress, in place of `to` and `to_cidr`. Must not
    /// be empty.
    #[serde(default, deserialize_with = "list", skip_serializing_if = "Vec::is_empty")]
    pub to_domain: Vec<Domain>,
    /// The external names that an allow policy lets its sources resolve, without egress to their
    /// addresses. Excludes all destinations and ports. Must not be empty.
    #[serde(default, deserialize_with = "list", skip_serializing_if = "Vec::is_empty")]
    pub resolve: Vec<Resolvable>,
    /// Whether an allow policy permits egress to the source's own host, in place of any other
    /// destination.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub to_host: bool,
    /// The Unix time until which an allow policy lifts the default denies for the connections among
    /// its sources, and for their egress. Excludes all destinations and ports.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub learn_until: Option<u64>,
    /// Whether a deny policy only records the connections that it would deny.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub audit: bool,
}

impl PolicyFields {
    /// Returns the fields of a policy that matches all connections between endpoints.
    pub fn new(action: PolicyAction) -> Self {
        Self {
            action,
            from: Selector::default(),
            to: Selector::default(),
            ports: Vec::new(),
            port_ranges: Vec::new(),
            to_cidr: Vec::new(),
            to_domain: Vec::new(),
            resolve: Vec::new(),
            to_host: false,
            learn_until: None,
            audit: false,
        }
    }

    /// Builds the policy, without [validating](crate::validate::policy) the fields. Sorts the
    /// destinations, so that their order does not change the policy's name.
    pub fn to_policy(&self) -> Policy {
        let mut policy = Policy::new(self.action, self.from.clone(), self.target());
        policy.ports = PolicyPorts::new(self.ports.clone(), self.port_ranges.iter().copied());
        policy.audit = self.audit;
        policy
    }

    fn target(&self) -> PolicyTarget {
        let destinations = self.egress();
        match self.learn_until {
            Some(until) => PolicyTarget::Learning { until },
            None if destinations.is_empty() => PolicyTarget::from(self.to.clone()),
            None => PolicyTarget::Outside(destinations),
        }
    }

    /// Returns the destinations outside the network.
    pub(crate) fn egress(&self) -> Vec<Egress> {
        let mut destinations = Vec::new();
        if !self.ranges().is_empty() {
            destinations.push(Egress::Ranges(sorted(self.ranges())));
        }
        if !self.to_domain.is_empty() {
            destinations.push(Egress::Domains(sorted(&self.to_domain)));
        }
        if !self.resolve.is_empty() {
            destinations.push(Egress::Lookups(sorted(&self.resolve)));
        }
        if self.to_host {
            destinations.push(Egress::Host);
        }
        destinations
    }

    /// Returns `to_cidr`, or nothing if it is only the placeholder of a response.
    pub(crate) fn ranges(&self) -> &[Cidr] {
        let takes_placeholder =
            self.to_host || self.learn_until.is_some() || !self.resolve.is_empty();
        if takes_placeholder && self.to_cidr == [placeholder()] { &[] } else { &self.to_cidr }
    }
}

impl From<&Policy> for PolicyFields {
    /// The selectors keep the labels that this release cannot read. A copy of such a policy is then
    /// refused, instead of being added with another meaning.
    fn from(policy: &Policy) -> Self {
        let mut fields = Self {
            from: policy.written_from().clone(),
            to: policy.written_to().cloned().unwrap_or_default(),
            to_cidr: policy.ranges().to_vec(),
            to_domain: sorted(policy.domains()),
            resolve: sorted(policy.lookups()),
            to_host: policy.is_to_host(),
            audit: policy.audit,
            ..Self::new(policy.action)
        };
        if let PolicyTarget::Learning { until } = policy.target {
            fields.learn_until = Some(until);
        }

        // Give every egress policy `to_cidr` or `to_domain`. A client that knows only those fields
        // would otherwise see a policy for all containers, and might create one when it copies this.
        if policy.is_egress() && fields.to_cidr.is_empty() && fields.to_domain.is_empty() {
            fields.to_cidr.push(placeholder());
        }

        match (&policy.ports, policy.action) {
            (PolicyPorts::All, _) => {}
            (PolicyPorts::Listed(ports), _) => fields.ports.clone_from(ports),
            (PolicyPorts::Ranges(ranges), PolicyAction::Deny) => {
                fields.ports = ranges.iter().copied().flat_map(PortRange::ports).collect();
            }
            (PolicyPorts::Ranges(ranges), PolicyAction::Allow) => {
                fields.ports = ranges.iter().map(|range| range.ends().0).collect();
                fields.port_ranges.clone_from(ranges);
            }
        }
        fields
    }
}

/// Returns a range that matches no routable address.
fn placeholder() -> Cidr {
    "0.0.0.0/32".parse().expect("a valid range")
}

fn sorted<T: Clone + Ord>(items: &[T]) -> Vec<T> {
    let mut items = items.to_vec();
    items.sort();
    items.dedup();
    items
}

fn selector<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Selector, D::Error> {
    #[derive(Deserialize)]
    #[serde(deny_unknown_fields, expecting = "a selector with a name or labels")]
    struct Conditions {
        #[serde(default)]
        name: Option<Label>,
        #[serde(default)]
        labels: Labels,
    }

    let Conditions { name, labels } = Conditions::deserialize(deserializer)?;
    let error = "the selector is empty; specify a name or labels, or omit the field to match all \
                 containers";
    let selector = Selector { name, labels };
    if selector.is_any() { Err(D::Error::custom(error)) } else { Ok(selector) }
}

fn list<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    deserializer: D,
) -> Result<Vec<T>, D::Error> {
    let error = "the list is empty; add an item, or leave out a policy that should match nothing";
    let items = Vec::deserialize(deserializer)?;
    if items.is_empty() { Err(D::Error::custom(error)) } else { Ok(items) }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::{
        fixture::{network, policy},
        validate,
    };

    #[test]
    fn empty_field_is_refused() {
        let selectors = [json!([]), json!({}), json!({"labels": {}}), json!({"name": null})];
        let selectors = selectors.iter().flat_map(|it| [("from", it.clone()), ("to", it.clone())]);
        let lists = ["ports", "port_ranges", "to_cidr", "to_domain", "resolve"]
            .map(|field| (field, json!([])));
        for (field, value) in selectors.chain(lists) {
            let error = PolicyFields::deserialize(json!({"action": "allow", field: value}));
            assert!(error.unwrap_err().to_string().contains("is empty"), "{field}: {value}");
        }
    }

    #[test]
    fn response_repeats_the_request() {
        let tcp = |port: u16| json!({"protocol": "tcp", "port": port});
        for request in [
            json!({"action": "deny"}),
            json!({"action": "deny", "to": {"name": "db"}, "audit": true}),
            json!({"action": "deny", "ports": (100..200).map(tcp).collect::<Vec<_>>()}),
            json!({"action": "allow", "ports": [tcp(443), tcp(80)], "to_cidr": ["::/0"]}),
            json!({"action": "allow", "ports": [tcp(100)], "port_ranges": ["100-199"]}),
            json!({"action": "allow", "to_domain": ["*.example.com", "example.org"]}),
        ] {
            assert_eq!(response(&policy(request.clone())), request);
        }
    }

    #[test]
    fn client_that_drops_an_unknown_destination_allows_nothing() {
        let allows_nothing = policy(json!({"action": "allow", "to_cidr": ["0.0.0.0/32"]}));
        for (field, value) in
            [("to_host", json!(true)), ("learn_until", json!(1)), ("resolve", json!(["*"]))]
        {
            let added = policy(json!({"action": "allow", field: value}));
            let mut copy = response(&added);
            assert_eq!(policy(copy.clone()), added);

            copy.as_object_mut().unwrap().remove(field);
            assert_eq!(policy(copy), allows_nothing, "{field}");
        }
    }

    #[test]
    fn copy_of_an_unreadable_policy_is_refused() {
        let future = json!({"labels": {"weft=future": "1"}});
        let future_egress = json!({"labels": {"weft=egress": "::/0", "weft=future": "1"}});
        for stored in [
            json!({"action": "deny", "from": future}),
            json!({"action": "deny", "to": future}),
            json!({"action": "allow", "to": future}),
            json!({"action": "allow", "to": future_egress}),
        ] {
            let copy = PolicyFields::from(&Policy::deserialize(&stored).unwrap());
            let refusal = validate::policy(&copy, &network(1, "app")).unwrap_err();
            assert!(refusal.message.contains("is reserved"), "{stored}: {refusal}");
        }
    }

    fn response(policy: &Policy) -> Value {
        json!(PolicyFields::from(policy))
    }
}
