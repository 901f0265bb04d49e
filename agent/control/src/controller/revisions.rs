//! Revisions of services and policies, and times at which addresses were taken, that nobody can have
//! written yet.

use std::{collections::BTreeMap, sync::Arc};

use weft_model::{ClusterView, Member};

/// How far a revision may be ahead of the clock, in seconds. A revision is the time, or one more than
/// the one before, and the highest one holds: without a limit that grows, whoever claims the highest
/// number would have the last word for good. Wide, so that a clock that is wrong hides nothing.
const AHEAD_SECONDS: u64 = 366 * 86_400;

/// `view` without the revisions that are too far ahead of `now`, if there are any.
pub(super) fn without_future(view: &Arc<ClusterView>, now: u64) -> Option<Arc<ClusterView>> {
    let last = now.saturating_add(AHEAD_SECONDS);
    let is_early = |member: &Member| {
        let services = member.services.values().flat_map(BTreeMap::values);
        let policies = member.policies.values().flat_map(BTreeMap::values);
        let endpoints = member.endpoints.values().flat_map(BTreeMap::values);
        let taken = endpoints.flat_map(|endpoint| endpoint.floating.values().copied());
        let revisions = services.map(|one| one.revision).chain(policies.map(|one| one.revision));
        revisions.chain(taken).any(|revision| revision > last)
    };
    let mut believed = None;
    for (id, member) in view.members.iter().filter(|(_, member)| is_early(member)) {
        let mut member = Member::clone(member);
        member.services.values_mut().for_each(|all| all.retain(|_, one| one.revision <= last));
        member.policies.values_mut().for_each(|all| all.retain(|_, one| one.revision <= last));
        for endpoint in member.endpoints.values_mut().flat_map(BTreeMap::values_mut) {
            Arc::make_mut(endpoint).floating.retain(|_, taken| *taken <= last);
        }
        let view = believed.get_or_insert_with(|| ClusterView::clone(view));
        view.members.insert(*id, Arc::new(member));
    }
    believed.map(Arc::new)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        controller::replicated::next_revision,
        fixture::{Builder, network},
    };

    #[test]
    fn no_revision_has_the_last_word() {
        let (app, now) = (network(1, "app"), 1_800_000_000);
        let name = "web".parse().unwrap();
        let removed = weft_model::ServiceState::Removed;
        let heard = |revision| {
            let view = Builder::default().node(1).node(2).network(1, &app);
            view.service_record(2, app.id, &name, revision, removed.clone()).view()
        };
        for forged in [u64::MAX, 1 << 48, now + AHEAD_SECONDS + 1] {
            let view = without_future(&heard(forged), now).unwrap();
            assert!(
                view.members
                    .values()
                    .all(|member| member.services.values().all(BTreeMap::is_empty))
            );
        }
        // The highest one that is believed has a successor that is believed a second later.
        let highest = now + AHEAD_SECONDS;
        assert!(without_future(&heard(highest), now).is_none());
        assert!(without_future(&heard(next_revision(Some(highest), now)), now + 1).is_none());
    }
}
