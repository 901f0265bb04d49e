use std::time::Duration;

use tokio::time::Instant;
use weft_model::NodeId;

use super::{link::Link, timing::Timing};

/// The open connections to one member, oldest first.
#[derive(Debug)]
pub(super) struct Links {
    own: NodeId,
    held: Vec<LinkEntry>,
}

#[derive(Debug)]
struct LinkEntry {
    link: Link,
    /// Time at which to dial a replacement connection.
    renew_at: Instant,
    /// Time at which to close the connection, set once another connection is preferred.
    close_at: Option<Instant>,
}

impl Links {
    /// Creates an empty connection set for the local node `own`.
    pub(super) fn new(own: NodeId) -> Self {
        Self { own, held: Vec::new() }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.held.is_empty()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Link> {
        self.held.iter().map(|held| &held.link)
    }

    /// Adds `link` and schedules its replacement at the age `replace_after`.
    pub(super) fn add(&mut self, link: Link, replace_after: Duration, timing: &Timing) {
        let renew_at = link.since + replace_after;
        self.held.push(LinkEntry { link, renew_at, close_at: None });
        self.settle(timing);
    }

    pub(super) fn remove(&mut self, id: usize, timing: &Timing) -> Option<Link> {
        let index = self.held.iter().position(|held| held.link.id() == id)?;
        let held = self.held.remove(index);
        self.settle(timing);
        Some(held.link)
    }

    /// Returns the connection to send on.
    ///
    /// A direct connection wins over a relayed one. Otherwise the newest connection wins, because a
    /// node dials again only to replace a connection or after losing it. If both ends dialled
    /// simultaneously, both keep the connection dialled by the lower node ID.
    pub(super) fn preferred(&self) -> Option<&Link> {
        self.preferred_entry().map(|held| &held.link)
    }

    /// Returns all connections, starting with the preferred connection.
    pub(super) fn by_preference(&self) -> Vec<Link> {
        let Some(first) = self.preferred() else { return Vec::new() };
        let others = self.iter().filter(|link| link.id() != first.id());
        [first].into_iter().chain(others).cloned().collect()
    }

    /// Returns the time at which to replace the preferred connection, or `None` if the peer dialled
    /// that connection.
    pub(super) fn renew_at(&self) -> Option<Instant> {
        self.preferred_entry().filter(|held| held.link.dialled).map(|held| held.renew_at)
    }

    pub(super) fn next_close(&self) -> Option<Instant> {
        self.held.iter().filter_map(|held| held.close_at).min()
    }

    /// Closes superseded connections whose grace period has ended.
    pub(super) fn close_surplus(&mut self, now: Instant) {
        for held in self.held.iter_mut().filter(|held| held.close_at.is_some_and(|at| at <= now)) {
            held.link.close("closed: superseded by another connection");
            // Postpone the deadline, or the timer would fire again at once. The closed connection
            // is removed from this set long before the new deadline.
            held.close_at = Some(now + ACCEPTOR_CLOSE_DELAY);
        }
    }

    fn preferred_entry(&self) -> Option<&LinkEntry> {
        let rank = |held: &LinkEntry| LinkRank::of(&held.link, self.own);
        self.held
            .iter()
            .reduce(|kept, newer| if rank(kept).yields_to(rank(newer)) { newer } else { kept })
    }

    /// Schedules superseded connections to close after a grace period for in-flight data.
    fn settle(&mut self, timing: &Timing) {
        let now = Instant::now();
        let preferred = self.preferred().map(Link::id);
        for held in &mut self.held {
            if Some(held.link.id()) == preferred {
                held.close_at = None;
                continue;
            }
            // Give a very young connection only a short grace period, because the data path cannot
            // have used its keys yet.
            let young = now.duration_since(held.link.since) < SIMULTANEOUS_DIAL_WINDOW;
            let wait = if young { timing.linger } else { timing.overlap };
            // Wait longer on the accepting side, so that the dialling side closes first. Only that
            // side knows when both ends have the replacement.
            let extra_delay = if held.link.dialled { Duration::ZERO } else { ACCEPTOR_CLOSE_DELAY };
            held.close_at.get_or_insert(now + wait + extra_delay);
        }
    }
}

/// The properties that rank two connections to the same peer.
#[derive(Clone, Copy, Debug)]
struct LinkRank {
    dialler: NodeId,
    acceptor: NodeId,
    since: Instant,
    relayed: bool,
}

impl LinkRank {
    fn of(link: &Link, own: NodeId) -> Self {
        let (dialler, acceptor) =
            if link.dialled { (own, link.peer.node) } else { (link.peer.node, own) };
        Self { dialler, acceptor, since: link.since, relayed: link.relayed }
    }

    /// Returns whether `newer` is preferred over this connection.
    fn yields_to(self, newer: Self) -> bool {
        if self.relayed != newer.relayed {
            return self.relayed;
        }
        let is_simultaneous = self.dialler != newer.dialler
            && newer.since.duration_since(self.since) < SIMULTANEOUS_DIAL_WINDOW;
        let is_dialled_by_lower_id = newer.dialler < newer.acceptor;
        !is_simultaneous || is_dialled_by_lower_id
    }
}

/// Two connections established from opposite ends within this window count as a simultaneous dial.
const SIMULTANEOUS_DIAL_WINDOW: Duration = Duration::from_secs(2);
/// Extra time that the accepting side waits before it closes a superseded connection.
const ACCEPTOR_CLOSE_DELAY: Duration = Duration::from_secs(5);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn simultaneous_dial_prefers_lower_node_id() {
        let now = Instant::now();
        let (mine, theirs) =
            (dialled(1, 2, now), dialled(2, 1, now + SIMULTANEOUS_DIAL_WINDOW / 2));
        assert!(!mine.yields_to(theirs));
        let (theirs, mine) =
            (dialled(2, 1, now), dialled(1, 2, now + SIMULTANEOUS_DIAL_WINDOW / 2));
        assert!(theirs.yields_to(mine));
    }

    #[test]
    fn newer_connection_replaces_older() {
        let now = Instant::now();
        for (first, second) in [(1, 2), (2, 1)] {
            let old = dialled(1, 2, now);
            assert!(old.yields_to(dialled(first, second, now + SIMULTANEOUS_DIAL_WINDOW)));
        }
        assert!(
            dialled(2, 1, now).yields_to(dialled(2, 1, now)),
            "a redial by the same node must win"
        );
    }

    #[test]
    fn direct_connection_beats_relayed() {
        let now = Instant::now();
        let direct = dialled(1, 2, now);
        let relayed =
            LinkRank { relayed: true, ..dialled(2, 1, now + 2 * SIMULTANEOUS_DIAL_WINDOW) };
        assert!(!direct.yields_to(relayed));
        assert!(LinkRank { since: now, ..relayed }.yields_to(direct));
    }

    fn dialled(dialler: u8, acceptor: u8, since: Instant) -> LinkRank {
        let [dialler, acceptor] = [dialler, acceptor].map(|n| NodeId::from([n; 16]));
        LinkRank { dialler, acceptor, since, relayed: false }
    }
}
