//! Filters out service and policy revisions and floating address claims that are dated too far in
//! the future.

use std::{collections::BTreeMap, sync::Arc};

use weft_model::{ClusterView, Member};

/// The maximum time in seconds by which a revision may be ahead of the local clock.
///
/// Revisions are timestamps and the highest wins, so without a moving limit a forged `u64::MAX`
/// could never be superseded. The limit is generous so that a wrong clock does not hide valid
/// records.
const MAX_AHEAD_SECONDS: u64 = 366 * 86_400;

/// Returns `view` without the revisions that are too far ahead of `now`, or `None` if there are no
/// such revisions.
pub(super) fn without_future(view: &Arc<ClusterView>, now: u64) -> Option<Arc<ClusterView>> {
    let limit = now.saturating_add(MAX_AHEAD_SECONDS);

    let mut accepted = None;
    for (id, member) in &view.members {
        if revisions(member).any(|revision| revision > limit) {
            let view = accepted.get_or_insert_with(|| ClusterView::clone(view));
            view.members.insert(*id, Arc::new(up_to(member, limit)));
        }
    }
    accepted.map(Arc::new)
}

/// Returns the revisions of a member's services, policies and floating address claims.
fn revisions(member: &Member) -> impl Iterator<Item = u64> {
    let services = member.services.values().flat_map(BTreeMap::values);
    let policies = member.policies.values().flat_map(BTreeMap::values);
    let endpoints = member.endpoints.values().flat_map(BTreeMap::values);

    services
        .map(|record| record.revision)
        .chain(policies.map(|record| record.revision))
        .chain(endpoints.flat_map(|endpoint| endpoint.floating.values().copied()))
}

/// Returns `member` without the revisions above `limit`.
fn up_to(member: &Member, limit: u64) -> Member {
    let mut member = member.clone();
    for services in member.services.values_mut() {
        services.retain(|_, record| record.revision <= limit);
    }
    for policies in member.policies.values_mut() {
        policies.retain(|_, record| record.revision <= limit);
    }
    for endpoint in member.endpoints.values_mut().flat_map(BTreeMap::values_mut) {
        Arc::make_mut(endpoint).floating.retain(|_, claim| *claim <= limit);
    }
    member
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        fixture::{Builder, network},
        records::merge::next_revision,
    };

    #[test]
    fn any_accepted_revision_can_be_superseded() {
        let (app, now) = (network(1, "app"), 1_800_000_000);
        let name = "web".parse().unwrap();
        let removed = weft_model::ServiceState::Removed;
        let view_with = |revision| {
            let view = Builder::default().node(1).node(2).network(1, &app);
            view.service_record(2, app.id, &name, revision, removed.clone()).view()
        };
        for forged in [u64::MAX, 1 << 48, now + MAX_AHEAD_SECONDS + 1] {
            let view = without_future(&view_with(forged), now).unwrap();
            assert!(
                view.members
                    .values()
                    .all(|member| member.services.values().all(BTreeMap::is_empty))
            );
        }
        // The successor of the highest acceptable revision becomes acceptable one second later.
        let highest = now + MAX_AHEAD_SECONDS;
        assert!(without_future(&view_with(highest), now).is_none());
        assert!(without_future(&view_with(next_revision(Some(highest), now)), now + 1).is_none());
    }
}
