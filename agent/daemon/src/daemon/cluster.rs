//! Starts the QUIC transport, gossip, and the tasks that maintain this node's membership.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::Arc,
};

use anyhow::Context as _;
use time::OffsetDateTime;
use tokio::sync::watch;
use weft_control::{Controller, records::peer_cache::PeerCache};
use weft_gossip::{Gossip, Statement, Statements, quic::QuicCarrier};
use weft_host::state_files;
use weft_model::{CollectTree as _, Label, Node, NodeId};

use super::Environment;
use crate::{
    control::Snapshots,
    encryption::Encryption,
    membership::{
        decisions::{self, Decisions, Follower},
        former_node,
        local_rules::{self, LocalRules},
        node_record, peer_cache,
        peer_names::PeerNames,
        renewal, seeds, stale_state,
        tokens::Tokens,
        transport,
    },
};

/// A channel with the membership statements, such as node removals, that have been written to disk.
type PersistedStatements = watch::Receiver<Arc<Statements>>;

/// The cluster as the state directory records it.
pub(super) struct StoredCluster {
    pub(super) seeds: Vec<SocketAddr>,
    /// The peers' last records, without those of removed or blocked nodes.
    pub(super) peers: PeerCache,
    statements: Vec<Statement>,
    removed: BTreeSet<NodeId>,
    blocked: BTreeMap<NodeId, Label>,
}

impl StoredCluster {
    /// Loads the seeds, the membership statements and the peer cache from the state directory.
    pub(super) fn load(env: &Environment) -> anyhow::Result<Self> {
        let state_dir = &env.config.state_dir;
        former_node::set_aside(state_dir, &env.identity)?;
        let seeds = seeds::seeds(&env.identity, state_dir, env.advertise);
        let mut statements = state_files::load_decisions(state_dir)?;
        let removed = decisions::removed(&statements);

        let mut peers = peer_cache::load(state_dir);
        peers.forget_removed(&removed);
        let blocked = local_rules::load_blocked(state_dir)?;
        peers.forget_removed(&blocked.keys().copied().collect_tree());

        // The member list consists of statements too. If none is stored yet, an issuer builds the
        // first list from its cached peers.
        let entries = decisions::load_entries(state_dir);
        if entries.is_empty() {
            statements.extend(decisions::first_entries(&env.identity, &peers));
        }
        statements.extend(entries);
        Ok(Self { seeds, peers, statements, removed, blocked })
    }
}

/// Handles to the running membership tasks.
pub(super) struct Cluster {
    pub(super) gossip: Gossip,
    pub(super) carrier: Arc<QuicCarrier>,
    /// The nodes that an issuer has removed.
    pub(super) revoked: watch::Receiver<BTreeSet<NodeId>>,
    pub(super) tokens: Arc<Tokens>,
    pub(super) peer_names: Arc<PeerNames>,
    pub(super) decisions_kept: PersistedStatements,
    pub(super) local: Arc<LocalRules>,
}

impl Cluster {
    /// Binds the agent port and starts to publish the records of `core`.
    pub(super) fn start(
        env: &Environment,
        stored: StoredCluster,
        core: &Controller,
        encryption: &Encryption,
    ) -> anyhow::Result<Self> {
        let Environment { config, identity, advertise, tracker, stop, .. } = env;

        // Start the QUIC transport. It consults gossip about peers, but gossip needs the transport
        // to start, so the transport gets two empty cells that are filled in below.
        let view_cell: transport::ViewCell = Arc::default();
        let (revoked_sender, revoked) = watch::channel(stored.removed);
        let (dismissed_sender, dismissed) =
            watch::channel(decisions::dismissed(&stored.statements));
        let local = Arc::new(LocalRules::new(config, identity, stored.blocked));
        let options = transport::CarrierOptions {
            advertise: *advertise,
            revoked: revoked.clone(),
            roster: local.roster.clone(),
            relay: encryption.relay_path(),
        };
        let mut quic = transport::quic_config(config, identity, options, &view_cell);
        let gossip_cell = Arc::default();
        transport::check_all_names(&mut quic, Arc::clone(&gossip_cell), Arc::clone(&local));
        let carrier = Arc::new(transport::start(quic)?);

        // Start gossip, with the stored statements and the core's records.
        let previous_generation = identity.last_generation()?;
        let generation = identity.next_generation(OffsetDateTime::now_utc()).context(
            "cannot record the agent's start (free disk space or make the state directory writable)",
        )?;
        let roster = local.roster.clone();
        let mut gossip_config =
            weft_gossip::config(carrier.identities(), generation, dismissed, roster);
        gossip_config.seeds = stored.seeds;
        gossip_config.statements = stored.statements;
        gossip_config.previous_generation = previous_generation;
        gossip_config.mark = identity.last_mark()?;
        gossip_config.records =
            core.records().iter().map(|(key, record)| (*key, record.clone())).collect();
        let gossip =
            Gossip::start(gossip_config, Arc::clone(&carrier), tracker, stop.child_token());

        // Give the transport its handles to gossip. The roster, which decides which peers the
        // transport accepts, gets one too.
        let _ = view_cell.set(gossip.view());
        let _ = gossip_cell.set(gossip.clone());
        let roster = local.roster.clone();
        let attached = gossip.clone();
        tracker.spawn(async move { roster.attach(attached).await });

        // The follower persists new statements, and sends the removed nodes and dismissed issuers
        // to the channels that the transport and the record verifier read.
        let (kept, decisions_kept) = watch::channel(Arc::default());
        let follower = Follower {
            state_dir: config.state_dir.clone(),
            me: identity.node(),
            carrier: Arc::clone(&carrier),
            statements: gossip.statements(),
            revoked: revoked_sender,
            dismissed: dismissed_sender,
            kept,
        };
        let (addresses, known_addresses) = watch::channel(vec![*advertise]);
        spawn_membership_tasks(env, &carrier, &gossip, follower, stored.peers, addresses);

        let peer_names =
            Arc::new(PeerNames::new(&config.state_dir, Arc::clone(&carrier), gossip.clone()));
        env.spawn(|stop| stop.run_until_cancelled_owned(Arc::clone(&peer_names).search()));

        let tokens = Arc::new(Tokens::new(Arc::clone(&carrier), known_addresses));
        Ok(Self { gossip, carrier, revoked, tokens, peer_names, decisions_kept, local })
    }
}

/// Spawns the tasks that persist what gossip learns about the cluster, and that keep this node's
/// public addresses and certificate current. The addresses for join tokens are sent to `addresses`.
fn spawn_membership_tasks(
    env: &Environment,
    carrier: &Arc<QuicCarrier>,
    gossip: &Gossip,
    follower: Follower,
    peers: PeerCache,
    addresses: watch::Sender<Vec<SocketAddr>>,
) {
    let me = env.identity.node();
    let state_dir = &env.config.state_dir;

    env.spawn(|stop| {
        let findings = env.findings.reporter();
        stale_state::keep_marks(env.identity.clone(), gossip.clone(), findings, stop)
    });
    env.spawn(|stop| transport::follow_public_addresses(Arc::clone(carrier), gossip.view(), stop));
    env.spawn(|stop| follower.run(env.findings.reporter(), stop));
    env.spawn(|stop| seeds::follow(me, state_dir.clone(), gossip.view(), addresses, stop));
    env.spawn(|stop| seeds::remember(me, state_dir.clone(), gossip.clone(), stop));
    env.spawn(|stop| {
        let findings = env.findings.reporter();
        peer_cache::keep(peers, me, state_dir.clone(), gossip.view(), findings, stop)
    });
    env.spawn(|stop| renewal::keep_valid(Arc::clone(carrier), gossip.clone(), stop));
}

/// Returns a channel that forwards each node record from `observed`, after filling in this node's
/// current name and issuer role.
pub(super) fn complete_node_records(
    env: &Environment,
    carrier: &QuicCarrier,
    gossip: &Gossip,
    observed: watch::Receiver<Node>,
) -> watch::Receiver<Node> {
    let (complete, records) = watch::channel(observed.borrow().clone());
    let identities = carrier.identities();
    let gossip = gossip.clone();
    let published = env.identity.certificate().clone();
    env.spawn(|stop| node_record::follow(observed, identities, complete, gossip, published, stop));
    records
}

/// Returns the handle for issuer operations, and starts the tasks that retire replaced CAs and
/// maintain the member list.
pub(super) fn start_decisions(
    env: &Environment,
    carrier: &Arc<QuicCarrier>,
    gossip: &Gossip,
    snapshots: &Snapshots,
    kept: PersistedStatements,
    local: &Arc<LocalRules>,
) -> Arc<Decisions> {
    let decisions = Arc::new(Decisions {
        me: env.identity.node(),
        carrier: Arc::clone(carrier),
        gossip: gossip.clone(),
        snapshots: snapshots.clone(),
        kept,
        local: Arc::clone(local),
    });
    env.spawn(|stop| Arc::clone(&decisions).keep_member_list(stop));
    env.spawn(|stop| Arc::clone(&decisions).retire_authorities(stop));
    decisions
}
