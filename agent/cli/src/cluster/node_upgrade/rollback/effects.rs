//! States the effect of losing each capability. Every new capability needs an entry.

use weft_model::{Capability, command};

use super::{
    Impact, Release, Rollback, V0_4, V0_5, V0_6, V0_7, V0_8, policies, selectors, services,
};

type Check = fn(&Rollback<'_>) -> Vec<Impact>;

/// The capabilities since 0.3.0, each with its release and the check that finds the affected objects.
const CAPABILITIES: &[(Capability, Release, Check)] = &[
    (Capability::Projects, V0_4, services::of_projects),
    (Capability::PolicyRanges, V0_4, policies::with_ranges),
    (Capability::HostPolicies, V0_4, policies::to_host),
    (Capability::LookupPolicies, V0_4, policies::with_lookups),
    (Capability::Learning, V0_4, policies::learning),
    (Capability::PortHandover, V0_4, services::handed_over),
    // These affect only how later commands run, so no existing object changes.
    (Capability::RemoteDrain, V0_4, |_| Vec::new()),
    (Capability::SpreadSubnets, V0_4, |_| Vec::new()),
    (Capability::DrainFallback, V0_5, services::on_drained_hosts),
    // This needs no check here, because `selectors::changed` runs for every rollback.
    (Capability::ExactSelectors, V0_5, |_| Vec::new()),
    // This needs no check here. It matters only in a rollback to 0.3.0, which
    // `services::label_ports` covers.
    (Capability::OverriddenPorts, V0_5, |_| Vec::new()),
    // This needs no check, because the placement file stays on the host and Compose keeps following
    // it.
    (Capability::ComposePlacement, V0_6, |_| Vec::new()),
    (Capability::LastingDrain, V0_6, services::withdrawn),
    // This depends on the paths between hosts, which `hosts::narrow_paths` checks.
    (Capability::FramePieces, V0_7, |_| Vec::new()),
    (Capability::EncryptedFailover, V0_7, services::behind_stopped_agents),
    (Capability::NetworkMetrics, V0_7, network_metrics),
    (Capability::JointFailover, V0_8, services::awaiting_stopped_agents),
    // This affects only the subnets of later networks.
    (Capability::NamedPools, V0_8, |_| Vec::new()),
];

/// The checks for features that have no capability because hosts need not agree on them. Each is
/// paired with the release that added the feature.
const OTHERS: &[(Release, Check)] = &[
    (V0_4, policies::over_limit),
    (V0_4, services::label_ports),
    (V0_4, services::stopped),
    (V0_4, services::under_podman),
    (V0_5, services::replica_names),
    (V0_5, services::named_like_network),
    (V0_5, policies::dismissals),
];

/// Compares the selectors, and runs the check of each feature that the rollback removes.
pub(super) fn of(rollback: &Rollback<'_>) -> Vec<Impact> {
    let capabilities = CAPABILITIES.iter().map(|&(_, release, check)| (release, check));

    let mut impacts = selectors::changed(rollback);
    for (release, check) in capabilities.chain(OTHERS.iter().copied()) {
        if rollback.undoes(release) {
            impacts.extend(check(rollback));
        }
    }
    impacts
}

fn network_metrics(Rollback { network, .. }: &Rollback<'_>) -> Vec<Impact> {
    if !network.metrics {
        return Vec::new();
    }

    let impact = Impact::stops(
        "option --metrics".into(),
        "its containers could no longer scrape the agents or discover targets",
        "scrape from a host's own listener, without relay=true, and turn the option off",
    );
    vec![impact.with([command!("weft network update {} --no-metrics", network.name)])]
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The capabilities of the oldest release that the command installs. Never extend this list.
    const IN_0_3_0: &str = "policies egress-policies audit-policies allow-from membership \
        service-options backend-preference label-services docker-api forwarding partial-identity \
        durable-records docker-gateway participant-mtu split-datagrams relaxed-names \
        transient-networks docker-binding port-ranges shared-identity large-subnets docker-setting \
        peer-metrics domain-policies";

    #[test]
    fn every_capability_has_a_stated_effect() {
        for capability in Capability::ALL {
            let is_old = IN_0_3_0.split(' ').any(|name| name == capability.as_str());
            let entries = CAPABILITIES.iter().filter(|it| it.0 == *capability).count();
            assert_eq!(entries, usize::from(!is_old), "state the effect of losing {capability}");
        }
    }
}
