//! Distinguishes a lost connection from a deliberate `docker network disconnect`.

use std::{collections::BTreeMap, mem, time::Duration};

use weft_container::naming::{ONE_OFF, SERVICE};

use super::listing::Listing;
use crate::{
    api::{ContainerInspect, ContainerSummary, EndpointSettings},
    registry::{Connection, Losses, RegistryState},
};

/// The time in which a container may be connected again without a finding.
pub(super) const GRACE: Duration = Duration::from_secs(3);
/// The maximum time between a disconnection and the replacement of the network that caused it.
const REPLACEMENT_WINDOW: Duration = Duration::from_secs(30);
/// The same time after a stop. It includes a resync, because that disconnection has no event.
const STOP_WINDOW: Duration = Duration::from_secs(60);
/// The time for which a listed network is remembered. It includes a resync, and the delay of an
/// event or a list that arrives after the network's removal.
const NETWORK_MEMORY: Duration = Duration::from_secs(60);

/// The recent connections of Docker's containers, by container ID. All times are uptimes.
#[derive(Default)]
pub(super) struct Connections {
    /// The connections to weft networks, by Docker's name for the network.
    watched: BTreeMap<String, BTreeMap<String, Watched>>,
    /// The recently listed weft networks, by Docker's ID.
    networks: BTreeMap<String, Listed>,
    /// The options of `docker network connect` for each network, as last inspected.
    options: BTreeMap<String, BTreeMap<String, Vec<String>>>,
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

impl Connections {
    pub(super) fn is_empty(&self) -> bool {
        self.watched.is_empty()
    }

    pub(super) fn is_inspected(&self, container: &str) -> bool {
        self.options.contains_key(container)
    }

    /// Returns whether a missing connection is still in its grace period.
    pub(super) fn is_settling(&self, now: Duration) -> bool {
        let all = self.watched.values().flat_map(BTreeMap::values);
        all.filter_map(|it| it.missing_since).any(|since| now < since + GRACE)
    }

    /// Returns the options that connect a container as before, or else as its Compose service.
    pub(super) fn options(&self, container: &ContainerSummary, network: &str) -> Vec<String> {
        let known = self.options.get(&container.id).and_then(|it| it.get(network));
        known.cloned().unwrap_or_else(|| {
            let service = container.label(SERVICE).filter(|_| is_service(container));
            service.into_iter().flat_map(|it| ["--alias".into(), it.into()]).collect()
        })
    }

    pub(super) fn note_stop(&mut self, container: &str, now: Duration) {
        self.stops.insert(container.into(), now);
    }

    /// Watches a connection that has just ended, because it may have appeared in no list.
    pub(super) fn note_disconnection(&mut self, container: &str, network_id: &str) {
        if let Some(Listed { name, connection, .. }) = self.networks.get(network_id).cloned() {
            let own = self.watched.entry(container.into()).or_default();
            own.insert(name, Watched { connection, missing_since: None });
        }
    }

    /// Returns whether the container's options have changed.
    pub(super) fn note_options(&mut self, found: &ContainerInspect, known: &RegistryState) -> bool {
        let (all, mut has_changed) = (self.options.entry(found.id.clone()).or_default(), false);
        for (name, settings) in &found.network_settings.networks {
            let is_weft = known.networks.keys().any(|it| it.as_str() == settings.network_id);
            if is_weft || !all.contains_key(name) {
                let options = connect_options(found, settings, is_weft);
                has_changed |= all.insert(name.clone(), options.clone()) != Some(options);
            }
        }
        has_changed
    }

    /// Compares the connections with Docker's lists, and returns the lost ones.
    pub(super) fn update(&mut self, listing: &Listing<'_>, now: Duration) -> Losses {
        let (mut before, mut lost) = (mem::take(&mut self.watched), Losses::new());
        self.stops.retain(|_, at| now < *at + STOP_WINDOW);
        self.note_networks(listing, now);
        for container in listing.containers {
            let mut own = before.remove(&container.id).unwrap_or_default();
            for (name, connection) in stored(listing, container) {
                let (connection, missing_since) = (connection.clone(), Some(now));
                own.entry(name.clone()).or_insert(Watched { connection, missing_since });
            }
            own.retain(|name, _| container.networks().all(|(key, _)| key != name));
            if own.is_empty() {
                own.extend(self.unwitnessed(listing, container, now));
            }
            own.retain(|name, watched| {
                let since = self.note_missing(container, name, watched, now);
                let is_stored = stored(listing, container).any(|(key, _)| key == name);
                let is_recent = now < since + REPLACEMENT_WINDOW;
                let connection = &mut watched.connection;
                let mut named = listing.networks.iter().filter(|it| it.name == *name);
                connection.is_replaced |=
                    is_recent && named.any(|it| it.id != connection.docker.as_str());
                connection.needs_start &= !container.is_running();
                let is_lost = is_lost(listing, container, connection);
                if is_lost && (is_stored || since + GRACE <= now) {
                    let all = lost.entry(name.clone()).or_default();
                    all.insert(container.id.clone(), connection.clone());
                }
                is_lost || is_recent
            });
            own.extend(container.networks().filter_map(|(name, it)| {
                // Only an outdated list shows a running container on a removed network.
                let recent = self.networks.get(&it.network_id);
                let recent = recent.filter(|it| it.name == *name && container.is_running());
                let connection =
                    listing.connection(name).or_else(|| Some(recent?.connection.clone()))?;
                Some((name.clone(), Watched { connection, missing_since: None }))
            }));
            if !own.is_empty() {
                self.watched.insert(container.id.clone(), own);
            }
        }
        lost
    }

    pub(super) fn remove(&mut self, container: &str) {
        self.options.remove(container);
        self.watched.remove(container);
    }

    fn note_networks(&mut self, listing: &Listing<'_>, now: Duration) {
        self.networks.retain(|_, it| {
            now < it.at + NETWORK_MEMORY && !listing.has_ended(it.connection.network)
        });
        self.networks.extend(listing.networks.iter().filter_map(|network| {
            let (name, connection) = (network.name.clone(), listing.connection(&network.name)?);
            Some((connection.docker.as_str().into(), Listed { name, connection, at: now }))
        }));
    }

    /// Returns the time since which a connection is missing.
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

    /// Returns the first network of a container that lost all of them before the agent started.
    fn unwitnessed(
        &self,
        listing: &Listing<'_>,
        container: &ContainerSummary,
        now: Duration,
    ) -> Option<(String, Watched)> {
        let name = Some(&container.host_config.network_mode).filter(|_| is_isolated(container))?;
        let mut connection = listing.connection(name)?;
        connection.options = self.options(container, name);
        connection.needs_start = is_composed(container, &connection);
        is_lost(listing, container, &connection)
            .then(|| (name.clone(), Watched { connection, missing_since: Some(now) }))
    }
}

/// Returns whether a missing connection is a fault.
fn is_lost(listing: &Listing<'_>, container: &ContainerSummary, connection: &Connection) -> bool {
    let is_cut_off = is_isolated(container) && container.is_running();
    if listing.has_ended(connection.network) {
        // The loss itself ends a transient network that no other host uses.
        return is_cut_off && connection.is_transient && connection.project.is_none();
    }
    // Compose would start a stopped container without its network.
    let is_broken = is_isolated(container) && is_composed(container, connection);
    container.networks().all(|(name, _)| name != "none")
        && (is_cut_off || is_broken || connection.is_replaced || connection.needs_start)
}

fn stored<'a>(
    listing: &Listing<'a>,
    container: &'a ContainerSummary,
) -> impl Iterator<Item = (&'a String, &'a Connection)> + use<'a> {
    listing.registry.lost.iter().filter_map(|(name, all)| Some((name, all.get(&container.id)?)))
}

fn is_isolated(container: &ContainerSummary) -> bool {
    container.networks().next().is_none()
}

/// Returns whether Compose manages both the container and the network.
fn is_composed(container: &ContainerSummary, connection: &Connection) -> bool {
    connection.project.is_some() && is_service(container)
}

pub(super) fn is_service(container: &ContainerSummary) -> bool {
    container.label(ONE_OFF) == Some("False")
}

/// The addresses and driver options of another driver's network do not apply to weft's.
fn connect_options(
    container: &ContainerInspect,
    settings: &EndpointSettings,
    is_weft: bool,
) -> Vec<String> {
    let implied = [container.id.get(..12), container.name.strip_prefix('/')];
    let aliases = settings.aliases.iter().flatten().filter(|it| !implied.contains(&Some(it)));
    let mut all = Vec::from_iter(aliases.map(|it| ("--alias", it.clone())));
    all.extend(settings.links.iter().flatten().map(|it| ("--link", it.clone())));
    if settings.gw_priority != 0 {
        all.push(("--gw-priority", settings.gw_priority.to_string()));
    }
    if is_weft {
        all.extend([("--ip", settings.fixed.v4.clone()), ("--ip6", settings.fixed.v6.clone())]);
        // The CLI reads this value as CSV.
        let options = settings.driver_opts.iter().map(|(key, value)| format!("{key}={value}"));
        all.extend(options.map(|it| ("--driver-opt", format!("\"{}\"", it.replace('"', "\"\"")))));
    }
    all.retain(|(_, value)| !value.is_empty());
    all.into_iter().flat_map(|(option, value)| [option.into(), value]).collect()
}
