//! Decides when the stored names are resolved.
//!
//! A search starts when a member becomes unreachable, and ends when all are back. It resolves every
//! name in each round, because a name can lead to any member and that member knows the others. The
//! delay between rounds doubles up to a limit.

use std::{collections::BTreeSet, net::SocketAddr, sync::Arc, time::Duration};

use futures::{StreamExt as _, stream::FuturesUnordered};
use tokio::{
    sync::watch,
    time::{Instant, sleep_until},
};
use weft_host::peer_name::PeerName;
use weft_model::{Chain, ClusterView, NodeId};

use super::{file::Contents, lookup::LookupError};

const FIRST_DELAY: Duration = Duration::from_secs(2);
/// The longest delay between rounds, and so between a DNS record's change and the next dial.
const MAX_DELAY: Duration = Duration::from_secs(30);

/// The IO that a search needs.
pub(super) trait Resolver {
    fn stored_names(&self) -> impl Future<Output = Contents> + Send;

    /// Resolves `name`, starts to dial its addresses, and returns them.
    fn contact(
        &self,
        name: &PeerName,
    ) -> impl Future<Output = Result<Vec<SocketAddr>, LookupError>> + Send;
}

/// The state of one search.
struct Search {
    next_round: Instant,
    delay: Duration,
    /// The names and the fault of the file that were logged, so that rounds do not repeat a warning.
    failing: BTreeSet<PeerName>,
    file_fault: Option<String>,
}

enum Wake {
    ViewChanged,
    Round,
    Resolved(PeerName, Result<Vec<SocketAddr>, LookupError>),
}

/// Searches whenever the node `me` misses a member. Runs until `views` closes.
pub(super) async fn run(
    me: NodeId,
    mut views: watch::Receiver<Arc<ClusterView>>,
    resolver: &impl Resolver,
) {
    let mut search = Search::new();
    let mut was_searching = false;
    // Each name has at most one lookup in progress. One that hangs therefore holds a single thread,
    // and delays no other name.
    let mut lookups = FuturesUnordered::new();
    let mut resolving = BTreeSet::new();

    loop {
        let is_searching = misses_member(&views.borrow_and_update(), me);
        if is_searching && !was_searching {
            search = Search::new();
        }
        was_searching = is_searching;

        let wake = tokio::select! {
            changed = views.changed() => match changed {
                Ok(()) => Wake::ViewChanged,
                Err(_) => return,
            },
            () = sleep_until(search.next_round), if is_searching => Wake::Round,
            Some((name, result)) = lookups.next() => Wake::Resolved(name, result),
        };

        match wake {
            Wake::ViewChanged => {}
            Wake::Round => {
                for name in search.start_round(resolver.stored_names().await) {
                    if resolving.insert(name.clone()) {
                        lookups.push(async move {
                            let result = resolver.contact(&name).await;
                            (name, result)
                        });
                    }
                }
            }
            Wake::Resolved(name, result) => {
                resolving.remove(&name);
                search.log_lookup(name, result);
            }
        }
    }
}

impl Search {
    fn new() -> Self {
        Self {
            next_round: Instant::now(),
            delay: FIRST_DELAY,
            failing: BTreeSet::new(),
            file_fault: None,
        }
    }

    /// Schedules the round after this one, and returns the names to resolve now.
    fn start_round(&mut self, stored: Contents) -> Vec<PeerName> {
        self.next_round = Instant::now() + self.delay;
        self.delay = MAX_DELAY.min(2 * self.delay);

        let fault = stored.fault.map(|fault| Chain(&fault).to_string());
        if let Some(error) = &fault
            && fault != self.file_fault
        {
            tracing::warn!(%error, "ignoring stored peer names");
        }
        self.file_fault = fault;

        stored.names
    }

    fn log_lookup(&mut self, name: PeerName, result: Result<Vec<SocketAddr>, LookupError>) {
        match result {
            Ok(addresses) => {
                tracing::debug!(%name, ?addresses, "contacting a peer by name");
                self.failing.remove(&name);
            }
            Err(error) => {
                if self.failing.insert(name.clone()) {
                    let error = Chain(&error);
                    tracing::warn!(%name, %error, "failed to resolve a peer's name; will retry");
                }
            }
        }
    }
}

/// Returns whether the agent of another member is unreachable. A member that has shut down counts,
/// because it may return at another address.
///
/// A node that knows no other member also searches, because it may have lost its member list.
fn misses_member(view: &ClusterView, me: NodeId) -> bool {
    let is_peer =
        |node: &NodeId| *node != me && !view.removed.contains(node) && !view.blocked.contains(node);
    let members = view.members.keys().chain(view.listed.iter()).copied();
    let mut peers = members.filter(is_peer).peekable();

    peers.peek().is_none() || peers.any(|peer| !view.agent(peer).is_running())
}

#[cfg(test)]
mod tests {
    use std::{future::pending, io, sync::Mutex};

    use tokio::time::sleep;
    use weft_control::fixture::{Builder, node_id};
    use weft_model::Liveness;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn names_are_resolved_with_backoff_only_during_an_outage() {
        let resolver = FakeResolver::new(&["hub", "unknown"]);

        let timeline = [
            (Liveness::Alive, 1000),
            // Other changes of the view do not start the backoff again.
            (Liveness::Suspect, 20),
            (Liveness::Suspect, 80),
            (Liveness::Alive, 900),
            (Liveness::Left, 5),
        ];
        resolver.follow(&timeline).await;

        let expected = [1000, 1002, 1006, 1014, 1030, 1060, 1090, 2000, 2002];
        assert_eq!(resolver.lookups_of("hub"), expected);
        assert_eq!(resolver.lookups_of("unknown"), expected);
    }

    #[tokio::test(start_paused = true)]
    async fn hanging_lookup_is_not_repeated_and_delays_no_other() {
        let resolver = FakeResolver::new(&["hanging", "hub"]);

        let timeline = [(Liveness::Suspect, 10), (Liveness::Alive, 10), (Liveness::Suspect, 1)];
        resolver.follow(&timeline).await;

        assert_eq!(resolver.lookups_of("hanging"), [0]);
        assert_eq!(resolver.lookups_of("hub"), [0, 2, 6, 20]);
    }

    #[tokio::test(start_paused = true)]
    async fn deleted_name_is_not_resolved_again() {
        let resolver = FakeResolver::new(&["hub"]);

        let delete = async {
            sleep(Duration::from_secs(10)).await;
            resolver.names.lock().unwrap().clear();
        };
        tokio::join!(resolver.follow(&[(Liveness::Suspect, 100)]), delete);

        assert_eq!(resolver.lookups_of("hub"), [0, 2, 6]);
    }

    #[test]
    fn absent_member_is_missed_unless_it_is_excluded() {
        let me = node_id(1);
        let third = Arc::new(BTreeSet::from([node_id(3)]));
        let complete = ClusterView::clone(&view(Liveness::Alive));
        let absent = ClusterView { listed: Arc::clone(&third), ..complete.clone() };

        assert!(!misses_member(&complete, me));
        assert!(misses_member(&absent, me));
        assert!(!misses_member(&ClusterView { blocked: Arc::clone(&third), ..absent.clone() }, me));
        assert!(!misses_member(&ClusterView { removed: third, ..absent }, me));
    }

    #[test]
    fn stopped_agent_and_empty_view_start_a_search() {
        let stopped = Arc::new(BTreeSet::from([node_id(2)]));
        let stopped = ClusterView { stopped, ..ClusterView::clone(&view(Liveness::Alive)) };

        assert!(misses_member(&stopped, node_id(1)));
        assert!(misses_member(&Builder::default().node(1).view(), node_id(1)));
    }

    /// Records the second of each lookup. The name `unknown` fails, and `hanging` never resolves.
    struct FakeResolver {
        names: Mutex<Vec<PeerName>>,
        started: Instant,
        lookups: Mutex<Vec<(String, u64)>>,
    }

    impl FakeResolver {
        fn new(names: &[&str]) -> Self {
            let names = names.iter().map(|name| name.parse().unwrap()).collect();
            Self { names: Mutex::new(names), started: Instant::now(), lookups: Mutex::default() }
        }

        /// Runs node 1's search while node 2 has each state of `timeline` for its number of seconds.
        async fn follow(&self, timeline: &[(Liveness, u64)]) {
            let (sender, views) = watch::channel(view(timeline[0].0));
            let publish = async move {
                for &(liveness, seconds) in timeline {
                    sender.send_replace(view(liveness));
                    sleep(Duration::from_secs(seconds)).await;
                }
            };
            tokio::join!(publish, run(node_id(1), views, self));
        }

        fn lookups_of(&self, wanted: &str) -> Vec<u64> {
            let lookups = self.lookups.lock().unwrap();
            lookups.iter().filter(|(name, _)| name == wanted).map(|(_, second)| *second).collect()
        }
    }

    impl Resolver for FakeResolver {
        async fn stored_names(&self) -> Contents {
            Contents { names: self.names.lock().unwrap().clone(), fault: None }
        }

        async fn contact(&self, name: &PeerName) -> Result<Vec<SocketAddr>, LookupError> {
            self.lookups.lock().unwrap().push((name.to_string(), self.started.elapsed().as_secs()));
            match name.name().as_str() {
                "hanging" => pending().await,
                "unknown" => Err(io::Error::other("no such name").into()),
                _ => Ok(vec![([192, 0, 2, 2], 6790).into()]),
            }
        }
    }

    fn view(liveness: Liveness) -> Arc<ClusterView> {
        Builder::default().node(1).node(2).change(2, |member| member.liveness = liveness).view()
    }
}
