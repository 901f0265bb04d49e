//! Traces a connection to an external name that has both IPv4 and IPv6 addresses.
//!
//! Clients fall back from one family to the other (RFC 8305), so the trace fails only if neither
//! family works.

use std::{mem, net::IpAddr};

use weft_api::types::{Outcome, Step};
use weft_control::cluster::Cluster;
use weft_host::checks::Steps;

use super::{MAX_FOLLOWED, Port, Trace};

/// Returns whether `addresses` are of both families, and outside all weft networks.
pub(super) fn is_outside_name(cluster: &Cluster, addresses: &[IpAddr]) -> bool {
    let is_inside = |ip: &IpAddr| cluster.networks().any(|network| network.pool_of(*ip).is_some());
    addresses.iter().any(IpAddr::is_ipv4)
        && addresses.iter().any(IpAddr::is_ipv6)
        && !addresses.iter().any(is_inside)
}

impl Trace<'_> {
    pub(super) async fn try_both_families(&mut self, addresses: Vec<IpAddr>, port: Option<Port>) {
        let (ipv4, ipv6) = addresses.into_iter().partition(IpAddr::is_ipv4);
        let ipv4 = self.try_family(ipv4, port).await.into_inner();
        let ipv6 = self.try_family(ipv6, port).await.into_inner();
        self.steps.extend(combine(ipv4, ipv6));
    }

    /// Traces the addresses of one family. Returns their steps separately, leaving `self.steps`
    /// unchanged.
    async fn try_family(&mut self, mut addresses: Vec<IpAddr>, port: Option<Port>) -> Steps {
        let earlier = mem::replace(&mut self.steps, self.diagnosis.steps(self.snapshot));
        addresses.truncate(MAX_FOLLOWED / 2);
        self.try_addresses(addresses, port).await;
        mem::replace(&mut self.steps, earlier)
    }
}

/// Joins the steps of both families. A failure becomes inconclusive if clients can fall back.
fn combine(ipv4: Vec<Step>, ipv6: Vec<Step>) -> Vec<Step> {
    let fallback = match (has_failed(&ipv4), has_failed(&ipv6)) {
        (false, true) => Some("IPv4"),
        // Many sites lack IPv6, so count it as a fallback only if its probe got a reply.
        (true, false) if has_reply(&ipv6) => Some("IPv6"),
        _ => None,
    };

    let mut steps = ipv4;
    steps.extend(ipv6);
    if let Some(fallback) = fallback {
        for step in steps.iter_mut().filter(|step| step.outcome == Outcome::Failed) {
            step.outcome = Outcome::Unknown;
            step.evidence += &format!("; clients fall back to {fallback}");
            step.remedy = None;
        }
    }
    steps
}

fn has_failed(steps: &[Step]) -> bool {
    steps.iter().any(|step| step.outcome == Outcome::Failed)
}

fn has_reply(steps: &[Step]) -> bool {
    steps.iter().any(|step| step.part == "probe" && step.outcome == Outcome::Passed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ipv4_denial_stands_without_an_ipv6_reply() {
        let denied = step("policy", Outcome::Failed);
        let silent = vec![step("policy", Outcome::Passed), step("probe", Outcome::Unknown)];

        let steps = combine(vec![denied], silent);

        assert_eq!(steps[0].outcome, Outcome::Failed);
        assert!(steps[0].remedy.is_some());
    }

    #[test]
    fn ipv6_reply_excuses_an_ipv4_denial() {
        let steps =
            combine(vec![step("policy", Outcome::Failed)], vec![step("probe", Outcome::Passed)]);

        assert_eq!(steps[0].outcome, Outcome::Unknown);
        assert_eq!(steps[0].evidence, "evidence; clients fall back to IPv6");
        assert_eq!(steps[0].remedy, None);
    }

    #[test]
    fn ipv6_failure_counts_only_if_ipv4_fails() {
        for ipv4 in [Outcome::Passed, Outcome::Unknown, Outcome::Failed] {
            let steps = combine(vec![step("probe", ipv4)], vec![step("probe", Outcome::Failed)]);
            assert_eq!(steps[1].outcome == Outcome::Failed, ipv4 == Outcome::Failed);
        }
    }

    fn step(part: &str, outcome: Outcome) -> Step {
        Step {
            part: part.into(),
            node: "h1".parse().unwrap(),
            outcome,
            evidence: "evidence".into(),
            remedy: Some("remedy".into()),
        }
    }
}
