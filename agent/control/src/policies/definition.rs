//! Validates the policies that users request.

use weft_model::{Driver, Network, Policy, PolicyAction, PortRange, reserved::DecodedPolicy};

use crate::{
    limits::{MAX_DOMAINS, label_bytes, refuse_bulk, refuse_reserved},
    refusal::{Refusal, refuse},
};

/// The maximum number of ports in the ranges of a deny policy, whose record lists each of them.
const MAX_DENIED_PORTS: usize = 1024;
/// The maximum number of address ranges per policy.
const MAX_RANGES: usize = 64;

/// Fails if the driver of `network` does not support policies.
pub(crate) fn check_driver(network: &Network) -> Result<(), Refusal> {
    match network.driver {
        Driver::Overlay | Driver::Bridge => Ok(()),
        Driver::Macvlan => refuse(
            "network",
            format!(
                "network {} does not support policies: weft cannot filter macvlan traffic; use an \
                 overlay or bridge network",
                network.name
            ),
        ),
    }
}

/// Validates `policy`, and returns it in a canonical form, so that the order of its ranges does not
/// change its name.
pub(crate) fn checked(mut policy: Policy, network: &Network) -> Result<Policy, Refusal> {
    policy.to_cidr.sort();
    policy.to_cidr.dedup();
    // Encode the ports again as ranges if there are too many to list, or if some are ranges
    // already.
    let DecodedPolicy { plain, port_ranges, .. } = policy.clone().decode();
    if plain.ports.len() > Policy::MAX_PORTS || !port_ranges.is_empty() {
        policy =
            policy.with_ranges(plain.ports.into_iter().map(PortRange::from).chain(port_ranges));
    }

    // Decode the fields that are stored as reserved selector labels. A malformed label stays in its
    // selector, where `check_limits` rejects it as reserved.
    let decoded = policy.decode();
    check_limits(&decoded)?;
    check_destinations(decoded, network)
}

/// Checks the selectors of a policy, and the sizes of its lists.
fn check_limits(decoded: &DecodedPolicy) -> Result<(), Refusal> {
    let DecodedPolicy { plain: policy, port_ranges: ranges, domains, lookups: names, .. } = decoded;
    refuse_bulk("resolve", names.iter().map(|name| name.to_string().len()).sum())?;
    refuse_bulk("to_domain", domains.iter().map(|domain| domain.to_string().len()).sum())?;
    for (field, selector) in [("from", &policy.from), ("to", &policy.to)] {
        refuse_bulk(field, label_bytes(&selector.labels))?;
        refuse_reserved(field, &selector.labels)?;
        if selector.labels.contains_key("") {
            return refuse(field, format!("selector `{field}` has a label without a key"));
        }
    }

    // Check the length of each list. `items` names its elements in the error message.
    for (field, items, count, limit) in [
        ("ports", "ports or port ranges", policy.rule().ports.merged().len(), Policy::MAX_PORTS),
        ("to_cidr", "address ranges", policy.to_cidr.len(), MAX_RANGES),
        ("to_domain", "domains", domains.len(), MAX_DOMAINS),
        ("resolve", "names", names.len(), MAX_DOMAINS),
    ] {
        if count > limit {
            return refuse(
                field,
                format!(
                    "policy has too many {items}: {count} (the limit is {limit}); split it into \
                     several policies"
                ),
            );
        }
    }

    // Only a deny policy can reach this limit, because its record lists each port of its ranges.
    if policy.ports.len() > MAX_DENIED_PORTS {
        let why = format!(
            "a deny policy can have only {MAX_DENIED_PORTS} ports; deny all ports, and allow the \
             exceptions"
        );
        return refuse("ports", why);
    }
    if !domains.is_empty() && !ranges.is_empty() {
        let limit = Policy::MAX_PORTS;
        let why = format!("a policy with --to-domain can have only {limit} ports; omit --port");
        return refuse("ports", why);
    }
    Ok(())
}

/// Rejects invalid combinations of destinations, and returns the encoded policy. The kinds of
/// destination are added one at a time, so each check sees those that were added before it.
fn check_destinations(decoded: DecodedPolicy, network: &Network) -> Result<Policy, Refusal> {
    let DecodedPolicy { plain: policy, port_ranges, domains, lookups, to_host, learn_until } =
        decoded;
    if policy.audit && policy.action == PolicyAction::Allow {
        return refuse("audit", "only a deny policy can be an audit policy".to_owned());
    }
    if policy.is_egress() {
        check_egress(&policy, network)?;
    }

    if !domains.is_empty() {
        check_domains(&policy, network)?;
    }
    let policy = policy.with_domains(domains);

    if !lookups.is_empty() {
        check_lookups(&policy, network)?;
    }
    let policy = policy.with_lookups(lookups);

    if to_host {
        check_host(&policy, network)?;
    }
    let policy = policy.with_host(to_host).with_ranges(port_ranges);

    if learn_until.is_some() {
        check_learning(&policy)?;
    }
    Ok(policy.with_learning(learn_until))
}

/// Checks that `policy` can be combined with `--to-host`.
fn check_host(policy: &Policy, network: &Network) -> Result<(), Refusal> {
    let why = if policy.action == PolicyAction::Deny {
        "a deny policy cannot have --to-host; deny the hosts' addresses with --to-cidr".to_owned()
    } else if !policy.to.is_any() || policy.is_egress() {
        "a policy with --to-host cannot have another destination; add one policy for each"
            .to_owned()
    } else if network.internal {
        format!("network {} is internal, so no policy can allow egress from it", network.name)
    } else {
        return Ok(());
    };
    refuse("to_host", why)
}

/// Checks that a learning policy is an allow policy with a source selector and no other fields.
fn check_learning(policy: &Policy) -> Result<(), Refusal> {
    let source_only = Policy { from: policy.from.clone(), ..Policy::new(PolicyAction::Allow) };
    let why = if *policy != source_only {
        "a learning policy is an allow policy without a destination or a port"
    } else if policy.from.is_any() {
        "learning would open the whole network; select a service or a project"
    } else {
        return Ok(());
    };
    refuse("learn_until", why.to_owned())
}

/// Checks that `policy` can be combined with `--resolve`.
fn check_lookups(policy: &Policy, network: &Network) -> Result<(), Refusal> {
    let source_only = Policy { from: policy.from.clone(), ..Policy::new(policy.action) };
    let why = if policy.audit {
        "an audit policy cannot have --resolve".to_owned()
    } else if *policy != source_only {
        "a policy with --resolve covers no connections, so it cannot have a destination or a port; \
         add another policy for those"
            .to_owned()
    } else if network.internal {
        format!("network {} is internal, so its containers resolve no external names", network.name)
    } else {
        return Ok(());
    };
    refuse("resolve", why)
}

/// Checks that `policy` can be combined with `--to-domain`.
fn check_domains(policy: &Policy, network: &Network) -> Result<(), Refusal> {
    let why = if policy.action == PolicyAction::Deny {
        "a deny policy cannot have --to-domain, because a container could connect to the address \
         without a DNS query; deny --to-cidr 0.0.0.0/0,::/0 and allow the domains that are needed"
            .to_owned()
    } else if !policy.to.is_any() || !policy.to_cidr.is_empty() {
        "a policy with --to-domain cannot have --to or --to-cidr; add one policy for each"
            .to_owned()
    } else if network.internal {
        format!("network {} is internal, so no policy can allow egress from it", network.name)
    } else {
        return Ok(());
    };
    refuse("to_domain", why)
}

/// Checks the `--to-cidr` ranges of `policy` against its other fields and the network.
fn check_egress(policy: &Policy, network: &Network) -> Result<(), Refusal> {
    let name = &network.name;
    let inside = policy
        .to_cidr
        .iter()
        .find(|range| network.pools.iter().any(|pool| pool.subnet.net().contains(&range.net())));

    let why = if !policy.to.is_any() {
        "a policy cannot have both --to and --to-cidr; add one policy for each".to_owned()
    } else if let Some(range) = inside {
        format!(
            "{range} is inside network {name}, and --to-cidr matches only addresses outside it; \
             select containers with --to"
        )
    } else if network.internal && policy.action == PolicyAction::Allow {
        format!("network {name} is internal, so no policy can allow egress from it")
    } else {
        return Ok(());
    };
    refuse("to_cidr", why)
}

#[cfg(test)]
mod tests {
    use weft_model::{Labels, Selector};

    use super::*;
    use crate::fixture::network;

    fn egress(ranges: &[&str]) -> Policy {
        let to_cidr = ranges.iter().map(|range| range.parse().unwrap()).collect();
        Policy { to_cidr, ..Policy::new(PolicyAction::Allow) }
    }

    fn named(policy: Policy, count: usize) -> Policy {
        policy.with_domains((0..count).map(|n| format!("api{n}.example.com").parse().unwrap()))
    }

    #[test]
    fn order_of_ranges_does_not_matter() {
        let policy = checked(egress(&["::/0", "10.0.0.0/8", "::/0"]), &network(1, "app"));
        assert_eq!(policy, Ok(egress(&["10.0.0.0/8", "::/0"])));
    }

    #[test]
    fn policy_without_clear_effect_is_refused() {
        let app = network(1, "app");
        let internal = Network { internal: true, ..app.clone() };
        let labelled = |key: &str| {
            let labels = Labels::from([(key.to_owned(), "true".to_owned())]);
            Policy { to: Selector { name: None, labels }, ..egress(&[]) }
        };
        for (policy, network, field) in [
            (Policy { to: "db".parse().unwrap(), ..egress(&["::/0"]) }, &app, "to_cidr"),
            (egress(&["::/0", "10.1.0.8"]), &app, "to_cidr"),
            (egress(&["::/0"]), &internal, "to_cidr"),
            (Policy { audit: true, ..egress(&[]) }, &app, "audit"),
            (labelled("weft=audit"), &app, "to"),
            (labelled(""), &app, "to"),
            (named(Policy::new(PolicyAction::Deny), 1), &app, "to_domain"),
            (named(egress(&["::/0"]), 1), &app, "to_domain"),
            (named(labelled("role"), 1), &app, "to_domain"),
            (named(egress(&[]), 1), &internal, "to_domain"),
            (named(egress(&[]), MAX_DOMAINS + 1), &app, "to_domain"),
            (
                Policy { audit: true, ..Policy::new(PolicyAction::Deny) }.with_lookups("*".parse()),
                &app,
                "resolve",
            ),
            (named(egress(&[]), 1).with_lookups("*".parse()), &app, "resolve"),
            (egress(&["::/0"]).with_lookups("*".parse()), &app, "resolve"),
            (egress(&[]).with_lookups("*".parse()), &internal, "resolve"),
            (Policy::new(PolicyAction::Deny).with_ranges("1-1025".parse()), &app, "ports"),
            (named(egress(&[]), 1).with_ranges("1-65".parse()), &app, "ports"),
            (labelled("weft=ports"), &app, "to"),
            (Policy::new(PolicyAction::Deny).with_host(true), &app, "to_host"),
            (egress(&["::/0"]).with_host(true), &app, "to_host"),
            (egress(&[]).with_host(true), &internal, "to_host"),
            (egress(&[]).with_learning(Some(1)), &app, "learn_until"),
            (egress(&["::/0"]).with_learning(Some(1)), &app, "learn_until"),
        ] {
            assert_eq!(checked(policy, network).unwrap_err().field, Some(field));
        }
    }
}
