//! Delays the queries for containers that are about to start on this host.
//!
//! A proxy often resolves its backends only once. If it starts just before its local backend, it
//! would otherwise learn only the replicas on other hosts.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use tokio::{sync::watch, time};
use weft_model::NetworkId;
use weft_zone::{Asker, Client, Directory};

use crate::message::name_of;

/// The longest delay of one query, well below the 4 s after which Docker's DNS server gives up.
const MAX_DELAY: Duration = Duration::from_secs(2);

/// The names, aliases and services of the expected containers, in lower case.
pub type ExpectedNames = BTreeMap<NetworkId, BTreeSet<String>>;

/// A handle to the names of the containers that are about to start, whose queries the server
/// delays. Clones share the same names.
#[derive(Clone, Debug, Default)]
pub struct Expected {
    names: watch::Sender<ExpectedNames>,
    /// Whether `names` has entries. While it has none, queries do not need to lock it.
    has_names: Arc<AtomicBool>,
}

impl Expected {
    pub fn set(&self, names: ExpectedNames) {
        self.has_names.store(!names.is_empty(), Ordering::Relaxed);
        self.names.send_replace(names);
    }

    /// Returns whether `query` must wait, because it names a container that is about to start.
    pub(crate) fn delays(&self, query: &[u8], asker: &Asker, directory: &Directory) -> bool {
        self.has_names.load(Ordering::Relaxed)
            && contains(&self.names.borrow(), &name_of(query), asker, directory)
    }

    /// Waits while `query` names a container that is about to start, for at most `MAX_DELAY`.
    pub(crate) async fn wait(&self, query: &[u8], asker: &Asker, directory: &Directory) {
        let name = name_of(query);
        let mut names = self.names.subscribe();
        let arrived = names.wait_for(|names| !contains(names, &name, asker, directory));
        let _ = time::timeout(MAX_DELAY, arrived).await;
    }
}

/// Returns whether `name` refers to a container that is expected on one of the client's networks.
/// The name may end in the network's name and the cluster's domain.
fn contains(expected: &ExpectedNames, name: &str, asker: &Asker, directory: &Directory) -> bool {
    let name = without_suffix(name, directory.domain().as_str());
    let client = directory.client(asker.network, asker.address).map(|client| &**client);
    let attachments = client.into_iter().flat_map(|client| &client.attachments);
    let attached = attachments.map(|attachment| attachment.network);

    attached.chain([asker.network]).any(|id| {
        let Some(names) = expected.get(&id) else { return false };
        let Some(network) = directory.networks.get(&id) else { return false };

        let unqualified = without_suffix(name, network.name().as_str());
        refers_to_any(name, names, client) || refers_to_any(unqualified, names, client)
    })
}

/// Returns whether `name` refers to one of `names`: directly, as `tasks.NAME`, or as an alias that
/// the client has defined with `--link`.
fn refers_to_any(name: &str, names: &BTreeSet<String>, client: Option<&Client>) -> bool {
    let link = client.and_then(|client| client.links.get(&name.parse::<weft_model::Label>().ok()?));
    names.contains(name)
        || name.strip_prefix("tasks.").is_some_and(|service| names.contains(service))
        || link.is_some_and(|target| names.contains(target.as_str()))
}

fn without_suffix<'a>(name: &'a str, suffix: &str) -> &'a str {
    name.strip_suffix(suffix).and_then(|rest| rest.strip_suffix('.')).unwrap_or(name)
}
