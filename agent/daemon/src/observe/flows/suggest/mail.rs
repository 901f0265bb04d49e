//! Recognises mail servers, whose recipients no audit can list.

use std::collections::BTreeSet;

use weft_api::types::{Observations, SuggestedPolicy, Suggestion};
use weft_model::{CollectTree as _, Egress, PolicyAction, PolicyPorts, PolicyRule};

use super::site::{Side, Site};
use crate::observe::flows::verdicts::policy_port;

const SMTP_PORT: u16 = 25;

/// Proposes SMTP to all addresses for each service that has looked up an MX record.
pub(super) fn propose(site: &Site<'_>, section: &mut Suggestion, report: &Observations) {
    let lookups = report.lookups.iter().chain(&report.refused_names);
    let of_mail = lookups.filter(|it| it.network_id == site.network.id && it.types.contains("MX"));
    let sources: BTreeSet<_> = of_mail.filter_map(|it| it.source_selector.clone()).collect_tree();
    for from in sources.into_iter().filter_map(|it| site.selector(&Side::Containers(it)).ok()) {
        let ports = PolicyPorts::new(Vec::from_iter(policy_port("tcp", Some(SMTP_PORT))), []);
        let policy = PolicyRule {
            ports,
            ..PolicyRule::new(PolicyAction::Allow, from, Egress::everywhere())
        };
        if site.network.internal || site.existing.values().any(|it| **it == policy) {
            continue;
        }
        section.warnings.push(format!(
            "{} looks up MX records, and its mail to other domains would wait in its queue; enable \
             the policy for port {SMTP_PORT} in the file",
            policy.from
        ));
        let note =
            "Lets a mail server deliver to any address, and resolve any name for SPF and DKIM.";
        section.proposed.push(SuggestedPolicy { notes: vec![note.into()], ..policy.into() });
    }
}
