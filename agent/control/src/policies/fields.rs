//! The form of a policy in the API.
//!
//! An omitted field matches everything. An empty one is an error, because it usually comes from a
//! template or a query that found nothing.

use schemars::JsonSchema;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error as _};
use weft_model::{
    Cidr, Domain, Label, Labels, Policy, PolicyAction, PolicyPort, PortRange, Resolvable, Selector,
    reserved::{DecodedPolicy, nowhere},
};

/// A rule that allows or denies connections from the endpoints of a network, either to its other
/// endpoints or to addresses outside it.
///
/// Allow policies override deny policies. Connections that match no policy are allowed.
#[derive(Deserialize, JsonSchema, Serialize)]
#[schemars(rename = "Policy")]
pub struct PolicyFields {
    action: PolicyAction,
    /// The source endpoints. Defaults to all endpoints. Must not be empty.
    #[serde(default, deserialize_with = "selector", skip_serializing_if = "Selector::is_any")]
    from: Selector,
    /// The destination endpoints. Defaults to all endpoints. Must not be empty.
    #[serde(default, deserialize_with = "selector", skip_serializing_if = "Selector::is_any")]
    to: Selector,
    /// The destination ports. Defaults to all protocols and ports. Must not be empty.
    #[serde(default, deserialize_with = "list", skip_serializing_if = "Vec::is_empty")]
    ports: Vec<PolicyPort>,
    /// More destination ports, such as `30000-30099/udp`. A response lists them only for an allow
    /// policy with more than 64 ports, and repeats their first ports in `ports`. Must not be empty.
    #[serde(default, deserialize_with = "list", skip_serializing_if = "Vec::is_empty")]
    port_ranges: Vec<PortRange>,
    /// The destinations outside the network, in place of `to`. Only a policy with these ranges or
    /// with `to_domain` affects egress. Must not be empty. Beside `resolve`, `to_host` or
    /// `learn_until`, a response has the placeholder `0.0.0.0/32`, which a request may repeat.
    #[serde(default, deserialize_with = "list", skip_serializing_if = "Vec::is_empty")]
    to_cidr: Vec<Cidr>,
    /// The domains to which an allow policy permits egress, in place of `to` and `to_cidr`. Must not
    /// be empty.
    #[serde(default, deserialize_with = "list", skip_serializing_if = "Vec::is_empty")]
    to_domain: Vec<Domain>,
    /// The external names that an allow policy lets its sources resolve, without egress to their
    /// addresses. Excludes all destinations and ports. Must not be empty.
    #[serde(default, deserialize_with = "list", skip_serializing_if = "Vec::is_empty")]
    resolve: Vec<Resolvable>,
    /// Whether an allow policy permits egress to the source's own host, in place of any other
    /// destination.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    to_host: bool,
    /// The Unix time until which an allow policy lifts the default denies for the connections among
    /// its sources, and for their egress. Excludes all destinations and ports.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    learn_until: Option<u64>,
    /// Whether a deny policy only records the connections that it would deny.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    audit: bool,
}

/// The functions for `#[serde(with = "PolicyFields")]`.
impl PolicyFields {
    pub fn serialize<S: Serializer>(policy: &Policy, serializer: S) -> Result<S::Ok, S::Error> {
        let DecodedPolicy {
            plain,
            port_ranges,
            domains: to_domain,
            lookups: resolve,
            to_host,
            learn_until,
        } = policy.clone().decode();
        let Policy { action, from, to, ports, mut to_cidr, audit } = plain;

        // If the destination is only in fields that release 0.3.0 does not know, add a placeholder
        // range that matches nothing. Without it, a client of that release would see a policy for
        // all containers, and might create such a policy when it copies this one.
        if to_cidr.is_empty() && (to_host || learn_until.is_some() || !resolve.is_empty()) {
            to_cidr.push(nowhere());
        }

        let fields = Self {
            action,
            from,
            to,
            ports,
            port_ranges,
            to_cidr,
            to_domain,
            resolve,
            to_host,
            learn_until,
            audit,
        };
        Serialize::serialize(&fields, serializer)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Policy, D::Error> {
        let Self {
            action,
            from,
            to,
            ports,
            port_ranges,
            mut to_cidr,
            to_domain,
            resolve,
            to_host,
            learn_until,
            audit,
        } = Deserialize::deserialize(deserializer)?;

        // Remove the placeholder destination that `serialize` adds for older clients.
        if to_cidr == [nowhere()] && (to_host || learn_until.is_some() || !resolve.is_empty()) {
            to_cidr.clear();
        }
        Ok(Policy { action, from, to, ports, to_cidr, audit }
            .with_domains(to_domain)
            .with_lookups(resolve)
            .with_ranges(port_ranges)
            .with_host(to_host)
            .with_learning(learn_until))
    }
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
    use serde_json::json;

    use super::*;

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
    fn domains_have_their_own_field() {
        let request = json!({"action": "allow", "to_domain": ["*.example.com", "example.org"]});
        let policy = PolicyFields::deserialize(request.clone()).unwrap();
        assert!(policy.is_egress() && policy.rule().covers_name("api.example.com"));
        assert_eq!(
            PolicyFields::serialize(&policy, serde_json::value::Serializer).unwrap(),
            request
        );
    }

    #[test]
    fn client_that_drops_a_new_destination_allows_nothing() {
        for (field, value) in
            [("to_host", json!(true)), ("learn_until", json!(1)), ("resolve", json!(["*"]))]
        {
            let policy = PolicyFields::deserialize(json!({"action": "allow", field: value}));
            let policy = policy.unwrap();
            let mut response =
                PolicyFields::serialize(&policy, serde_json::value::Serializer).unwrap();
            assert_eq!(PolicyFields::deserialize(&response).unwrap(), policy);
            response.as_object_mut().unwrap().remove(field);
            let expected = Policy { to_cidr: vec![nowhere()], ..Policy::new(PolicyAction::Allow) };
            assert_eq!(PolicyFields::deserialize(response).unwrap(), expected, "{field}");
        }
    }

    #[test]
    fn serialised_policy_has_no_empty_field() {
        let all = Policy::new(PolicyAction::Deny);
        for policy in [Policy { to: "db".parse().unwrap(), ..all.clone() }, all] {
            let request = PolicyFields::serialize(&policy, serde_json::value::Serializer).unwrap();
            assert_eq!(PolicyFields::deserialize(request).unwrap(), policy);
        }
    }
}
