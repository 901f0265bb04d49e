//! Refuses a join that would make plain networks cross the Internet.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
};

use weft_control::cluster::Cluster;
use weft_findings::lists::first_few;
use weft_model::{ClusterView, is_public};
use weft_shell::command;

/// The number of networks that the refusal names.
const MAX_NAMES: usize = 5;

/// Fails if one of a joining node's `addresses` is public, while a plain network has no choice of
/// clear text.
pub(super) fn check(view: Arc<ClusterView>, addresses: &[IpAddr]) -> Result<(), String> {
    let Some(address) = addresses.iter().find(|address| is_public(**address)) else {
        return Ok(());
    };

    let cluster = Cluster::resolve(view, &BTreeMap::new(), &BTreeSet::new());
    let undecided = cluster.networks().filter(|network| network.lacks_encryption_choice());
    let mut names: Vec<_> = undecided.map(|network| network.name.to_string()).collect();
    names.sort_unstable();

    let (subject, name) = match names.as_slice() {
        [] => return Ok(()),
        [name] => (format!("network {name} is"), name.as_str()),
        _ => (format!("networks {} are", first_few(&names, MAX_NAMES)), "NAME"),
    };
    Err(format!(
        "{subject} not encrypted, and {} is a public address; on a member, \
         run `{}`, or `{}` to accept clear text, and then join again; or pass --advertise if \
         the members reach this host at a private address",
        address.to_canonical(),
        command!("weft network update {} --encrypted", name),
        command!("weft network update {} --encrypted=false", name)
    ))
}

#[cfg(test)]
mod tests {
    use weft_control::fixture::{Builder, network};
    use weft_model::Network;

    use super::*;

    const PRIVATE: [u8; 4] = [10, 0, 0, 1];
    const PUBLIC: [u8; 4] = [203, 0, 113, 1];

    fn join(member: [u8; 4], network: &Network, joiner: &[[u8; 4]]) -> Result<(), String> {
        let cluster = Builder::default().node(1).network(1, network);
        let cluster = cluster.change_node(1, |node| node.vtep = IpAddr::from(member).into());
        let addresses: Vec<_> = joiner.iter().copied().map(IpAddr::from).collect();
        check(cluster.view(), &addresses)
    }

    #[test]
    fn public_member_needs_a_choice_for_each_plain_network() {
        let plain = network(1, "app");

        let refusal = join(PRIVATE, &plain, &[PRIVATE, PUBLIC]).unwrap_err();

        assert!(refusal.contains("`weft network update app --encrypted`"), "{refusal}");
        assert!(refusal.contains("`weft network update app --encrypted=false`"), "{refusal}");
        assert!(refusal.contains("--advertise"), "{refusal}");
        join(PRIVATE, &Network { clear_text: true, ..plain.clone() }, &[PUBLIC]).unwrap();
        join(PRIVATE, &Network { encrypted: true, ..plain }, &[PUBLIC]).unwrap();
    }

    #[test]
    fn check_depends_only_on_the_joining_host() {
        for member in [PRIVATE, PUBLIC] {
            join(member, &network(1, "app"), &[PRIVATE]).unwrap();
            join(member, &network(1, "app"), &[PUBLIC]).unwrap_err();
        }
    }
}
