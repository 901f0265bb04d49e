//! Turns the suggested policies that the agent would refuse into proposals, because one refusal
//! would fail the whole file.

use std::mem;

use weft_api::types::Suggestion;
use weft_control::{cluster::Cluster, policies::effect::Judge, request::Planned};
use weft_model::Network;

/// Edits the `sections` of one file, each of which is for the network beside it.
pub(super) fn comment_out(cluster: &Cluster, sections: &mut [(&Network, Suggestion)]) {
    // Repeat until nothing changes, because a deny can depend on one that is on another network.
    loop {
        let planned = planned(sections);
        let mut has_changed = false;

        for (network, section) in &mut *sections {
            let judge = Judge::new(cluster, network, &planned);
            for mut suggested in mem::take(&mut section.policies) {
                let Err(refusal) = judge.check(&suggested.policy) else {
                    section.policies.push(suggested);
                    continue;
                };
                section.warnings.push(format!(
                    "a policy for network {} is only a comment: {refusal}",
                    network.name
                ));
                suggested.notes.push(format!("weft would refuse this: {refusal}."));
                section.proposed.push(suggested);
                has_changed = true;
            }
        }

        if !has_changed {
            return;
        }
    }
}

fn planned(sections: &[(&Network, Suggestion)]) -> Planned {
    let mut planned = Planned::default();
    for (network, section) in sections {
        let new = section.policies.iter().filter(|suggested| suggested.existing.is_none());
        planned.on(network.id).added.extend(new.map(|suggested| suggested.policy.clone()));
    }
    planned
}
