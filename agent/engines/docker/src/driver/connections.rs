//! Distinguishes a lost connection from a deliberate `docker network disconnect`.
//!
//! Docker reports both in the same way, so the driver watches every connection to a weft network. A
//! connection that disappears counts as lost if the container is left without a network, if Compose
//! stopped the container in order to disconnect it, or if another network takes the same name soon
//! after. Any other disconnection is taken as deliberate, and is forgotten.

use std::{collections::BTreeMap, mem, time::Duration};

use weft_container::{
    engine::{ContainerInspect, ContainerSummary, EndpointSettings},
    naming::SERVICE,
};

use super::listing::Listing;
use crate::registry::{Connection, Losses, RegistryState};

/// The time for which a connection may be missing before it is reported as lost.
pub(super) const GRACE: Duration = Duration::from_secs(3);
/// The maximum time between a disconnection and the replacement of the network that caused it.
const REPLACEMENT_WINDOW: Duration = Duration::from_secs(30);
/// The time for which a container's stop is remembered, to link it to a later disconnection. It
/// allows for one resync, because Docker sends no event when it disconnects a stopped container.
const STOP_WINDOW: Duration = Duration::from_mins(1);
/// The time for which a network is remembered after Docker last listed it. It allows for one
/// resync, and for an event or a container list that arrives after the network's removal.
const NETWORK_MEMORY: Duration = Duration::from_mins(1);

/// The recent connections of Docker's containers, by container ID. All times are uptimes.
#[derive(Default)]
pub(super) struct Connections {
    /// The connections to weft networks, by Docker's name for the network.
    watched: BTreeMap<String, BTreeMap<String, Watched>>,
    /// The recently listed weft networks, by Docker's ID.
    networks: BTreeMap<String, Listed>,
    /// The options of `docker network connect` for each network, as last inspected.
    options: BTreeMap<String, BTreeMap<String, Vec<String>>>,
    /// The time at which each recently stopped container was stopped.
    stops: BTreeMap<String, Duration>,
}

struct Watched {
    connection: Connection,
    missing_since: Option<Duration>,
}

#[derive(Clone)]
struct Listed {
    name: String,
    connection: Connection,
    at: Duration,
}

/// The assessment of a connection that Docker no longer lists.
struct Absence {
    /// Whether the connection was lost by accident, and not removed on purpose.
    is_lost: bool,
    /// Whether the connection has been missing for long enough to be reported.
    is_past_grace: bool,
    /// Whether the connection went missing within `REPLACEMENT_WINDOW`.
    is_recent: bool,
}

impl Connections {
    pub(super) fn is_empty(&self) -> bool {
        self.watched.is_empty()
    }

    pub(super) fn is_inspected(&self, container: &str) -> bool {
        self.options.contains_key(container)
    }

    /// Returns whether a missing connection is still in its grace period.
    pub(super) fn is_settling(&self, now: Duration) -> bool {
        let connections = self.watched.values().flat_map(BTreeMap::values);
        connections.filter_map(|watched| watched.missing_since).any(|since| now < since + GRACE)
    }

    /// Returns the `docker network connect` options that restore a container's connection. If they
    /// were never inspected, a Compose replica gets its service's name as an alias.
    pub(super) fn options(&self, container: &ContainerSummary, network: &str) -> Vec<String> {
        if let Some(by_network) = self.options.get(&container.id)
            && let Some(options) = by_network.get(network)
        {
            return options.clone();
        }

        match container.label(SERVICE) {
            Some(service) if container.is_compose_replica() => {
                vec!["--alias".into(), service.into()]
            }
            _ => Vec::new(),
        }
    }

    pub(super) fn note_stop(&mut self, container: &str, now: Duration) {
        self.stops.insert(container.into(), now);
    }

    /// Starts to watch a connection that has just ended. It may have been too brief to appear in
    /// any container list.
    pub(super) fn note_disconnection(&mut self, container: &str, network_id: &str) {
        if let Some(Listed { name, connection, .. }) = self.networks.get(network_id).cloned() {
            let by_network = self.watched.entry(container.into()).or_default();
            by_network.insert(name, Watched { connection, missing_since: None });
        }
    }

    /// Records the options of each of the container's connections. Returns whether any have
    /// changed.
    pub(super) fn note_options(
        &mut self,
        container: &ContainerInspect,
        known: &RegistryState,
    ) -> bool {
        let by_network = self.options.entry(container.id.clone()).or_default();
        let mut has_changed = false;

        for (name, settings) in &container.network_settings.networks {
            // Never let another driver's network overwrite the recorded options. If such a network
            // has taken a weft network's name, the old options are needed to restore the
            // connection.
            let is_weft = known.has_network(&settings.network_id);
            if is_weft || !by_network.contains_key(name) {
                let options = connect_options(container, settings, is_weft);
                has_changed |= by_network.get(name) != Some(&options);
                by_network.insert(name.clone(), options);
            }
        }
        has_changed
    }

    /// Compares the connections with Docker's lists, and returns the lost ones.
    pub(super) fn update(&mut self, listing: &Listing<'_>, now: Duration) -> Losses {
        self.stops.retain(|_, at| now < *at + STOP_WINDOW);
        self.note_networks(listing, now);

        let mut previously_watched = mem::take(&mut self.watched);
        let mut losses = Losses::new();
        for container in listing.containers {
            let previous = previously_watched.remove(&container.id).unwrap_or_default();
            let mut to_watch = self.listed_connections(listing, container);

            for (name, mut watched) in self.missing_connections(previous, listing, container, now) {
                let absence = self.assess_missing(listing, container, &name, &mut watched, now);
                if absence.is_lost && absence.is_past_grace {
                    let by_container = losses.entry(name.clone()).or_default();
                    by_container.insert(container.id.clone(), watched.connection.clone());
                }

                // Keep watching a disconnection that looks deliberate while it is recent, because
                // its network may yet be replaced.
                if absence.is_lost || absence.is_recent {
                    to_watch.insert(name, watched);
                }
            }

            if !to_watch.is_empty() {
                self.watched.insert(container.id.clone(), to_watch);
            }
        }
        losses
    }

    /// Updates a connection that Docker no longer lists, and decides whether it counts as lost.
    fn assess_missing(
        &self,
        listing: &Listing<'_>,
        container: &ContainerSummary,
        network: &str,
        watched: &mut Watched,
        now: Duration,
    ) -> Absence {
        let missing_since = self.note_missing(container, network, watched, now);
        let is_recent = now < missing_since + REPLACEMENT_WINDOW;

        let connection = &mut watched.connection;
        if is_recent && has_successor(listing, network, connection) {
            connection.is_replaced = true;
        }
        if container.is_running() {
            connection.needs_start = false;
        }

        let is_lost = is_lost(listing, container, connection);
        // A loss that is already in the registry has passed its grace period before.
        let is_stored = stored(listing, container).any(|(name, _)| name == network);
        let is_past_grace = is_stored || missing_since + GRACE <= now;
        Absence { is_lost, is_past_grace, is_recent }
    }

    /// Returns the container's listed connections to weft networks.
    fn listed_connections(
        &self,
        listing: &Listing<'_>,
        container: &ContainerSummary,
    ) -> BTreeMap<String, Watched> {
        let mut present = BTreeMap::new();
        for (name, settings) in container.networks() {
            // An outdated list can show a running container on a removed network. Watch that
            // connection too, because the next list will show its loss.
            let connection = listing.connection(name).or_else(|| {
                let recent = self.networks.get(&settings.network_id)?;
                (recent.name == *name && container.is_running()).then(|| recent.connection.clone())
            });
            if let Some(connection) = connection {
                present.insert(name.clone(), Watched { connection, missing_since: None });
            }
        }
        present
    }

    /// Returns the container's `watched` and stored connections that Docker does not list.
    fn missing_connections(
        &self,
        mut watched: BTreeMap<String, Watched>,
        listing: &Listing<'_>,
        container: &ContainerSummary,
        now: Duration,
    ) -> BTreeMap<String, Watched> {
        for (name, connection) in stored(listing, container) {
            let stored = Watched { connection: connection.clone(), missing_since: Some(now) };
            watched.entry(name.clone()).or_insert(stored);
        }

        watched.retain(|name, _| container.networks().all(|(listed, _)| listed != name));
        if watched.is_empty() {
            watched.extend(self.lost_before_start(listing, container, now));
        }
        watched
    }

    pub(super) fn remove(&mut self, container: &str) {
        self.options.remove(container);
        self.watched.remove(container);
    }

    /// Remembers the listed weft networks, and forgets those that have expired or been deleted.
    fn note_networks(&mut self, listing: &Listing<'_>, now: Duration) {
        self.networks.retain(|_, listed| {
            now < listed.at + NETWORK_MEMORY && !listing.has_ended(listed.connection.network)
        });

        for network in listing.networks {
            let Some(connection) = listing.connection(&network.name) else { continue };
            let id = connection.docker.as_str().to_owned();
            self.networks.insert(id, Listed { name: network.name.clone(), connection, at: now });
        }
    }

    /// Returns the time since which a connection is missing. The first call records how to restore it.
    fn note_missing(
        &self,
        container: &ContainerSummary,
        network: &str,
        Watched { connection, missing_since }: &mut Watched,
        now: Duration,
    ) -> Duration {
        *missing_since.get_or_insert_with(|| {
            connection.options = self.options(container, network);
            connection.needs_start =
                is_composed(container, connection) && self.stops.contains_key(&container.id);
            now
        })
    }

    /// Detects a loss that happened before the agent started. A container that has no networks left
    /// still names its first one in its network mode. Returns that connection if it counts as lost.
    fn lost_before_start(
        &self,
        listing: &Listing<'_>,
        container: &ContainerSummary,
        now: Duration,
    ) -> Option<(String, Watched)> {
        if !is_isolated(container) {
            return None;
        }

        let name = &container.host_config.network_mode;
        let mut connection = listing.connection(name)?;
        connection.options = self.options(container, name);
        connection.needs_start = is_composed(container, &connection);

        if !is_lost(listing, container, &connection) {
            return None;
        }
        Some((name.clone(), Watched { connection, missing_since: Some(now) }))
    }
}

/// Returns whether a missing connection was lost by accident, as opposed to removed on purpose.
fn is_lost(listing: &Listing<'_>, container: &ContainerSummary, connection: &Connection) -> bool {
    let is_cut_off = is_isolated(container) && container.is_running();
    if listing.has_ended(connection.network) {
        // The weft network is gone. Usually a user has removed it, and then nothing is reported.
        // But weft itself deletes a transient network once its last container has lost its
        // connection, so report a running container that is left without any network in that way.
        return is_cut_off && connection.is_transient && connection.project.is_none();
    }

    // Report no loss if the user has connected the container to `none`, which isolates it on
    // purpose.
    if container.networks().any(|(name, _)| name == "none") {
        return false;
    }

    // A stopped container without networks also counts if Compose manages it, because Compose would
    // start it again without reconnecting it.
    let would_start_isolated = is_isolated(container) && is_composed(container, connection);
    is_cut_off || would_start_isolated || connection.is_replaced || connection.needs_start
}

/// Returns whether `name` now belongs to a different Docker network than the one in `connection`.
fn has_successor(listing: &Listing<'_>, name: &str, connection: &Connection) -> bool {
    let mut networks = listing.networks.iter();
    networks.any(|network| network.name == name && network.id != connection.docker.as_str())
}

/// Iterates over the container's persisted losses, by network name.
fn stored<'a>(
    listing: &Listing<'a>,
    container: &'a ContainerSummary,
) -> impl Iterator<Item = (&'a String, &'a Connection)> + use<'a> {
    let losses = listing.registry.lost.iter();
    losses.filter_map(|(name, by_container)| Some((name, by_container.get(&container.id)?)))
}

fn is_isolated(container: &ContainerSummary) -> bool {
    container.networks().next().is_none()
}

/// Returns whether Compose manages both the container and the network.
fn is_composed(container: &ContainerSummary, connection: &Connection) -> bool {
    connection.project.is_some() && container.is_compose_replica()
}

/// Returns the options of `docker network connect` that repeat `settings` on a weft network.
fn connect_options(
    container: &ContainerInspect,
    settings: &EndpointSettings,
    is_weft: bool,
) -> Vec<String> {
    let mut arguments = Vec::new();
    let mut add = |option: &str, value: &str| {
        if !value.is_empty() {
            arguments.extend([option.to_owned(), value.to_owned()]);
        }
    };

    // Skip the aliases that Docker adds by itself: the short ID and the name.
    let implied = [container.id.get(..12), container.name.strip_prefix('/')];
    for alias in settings.aliases.iter().flatten() {
        if !implied.contains(&Some(alias)) {
            add("--alias", alias);
        }
    }
    for link in settings.links.iter().flatten() {
        add("--link", link);
    }
    if settings.gw_priority != 0 {
        add("--gw-priority", &settings.gw_priority.to_string());
    }

    // Copy the addresses and driver options only from a weft network, because those of another
    // driver would not be valid.
    if is_weft {
        add("--ip", &settings.fixed.v4);
        add("--ip6", &settings.fixed.v6);
        for (key, value) in &settings.driver_opts {
            // Quote the option, because Docker's CLI reads it as CSV.
            let escaped = format!("{key}={value}").replace('"', "\"\"");
            add("--driver-opt", &format!("\"{escaped}\""));
        }
    }
    arguments
}
