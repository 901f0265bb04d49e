//! Builds the note that warns about unencrypted networks whose traffic passes between public
//! addresses.

use std::collections::BTreeSet;

use weft_api::{addresses::spans_public, types::Note};
use weft_control::cluster::Cluster;
use weft_model::{Network, command};

pub(super) fn note(cluster: &Cluster) -> Option<Note> {
    let readable = cluster.networks().filter(|network| is_readable(cluster, network));
    let mut names: Vec<_> = readable.map(|network| network.name.as_str()).collect();
    names.sort_unstable();
    let update = command!("weft network update {} --encrypted", names.first()?);
    let (subject, others) = match names.as_slice() {
        [name] => (format!("network {name} sends"), ""),
        _ => (format!("networks {} send", names.join(", ")), ", and the same for the others"),
    };
    Some(Note {
        text: format!("{subject} clear text between public addresses"),
        remedy: format!("run `{update}`{others}"),
        nodes: BTreeSet::new(),
    })
}

/// Returns whether `network` sends unencrypted traffic between hosts over public addresses.
fn is_readable(cluster: &Cluster, network: &Network) -> bool {
    let hosts = cluster.carriers(network.id).into_iter().filter_map(|id| cluster.node(id));
    !network.encrypted
        && !network.driver.is_local()
        && spans_public(&Vec::from_iter(hosts.map(|node| node.vtep.ip())))
}
