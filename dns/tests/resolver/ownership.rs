//! Property test: cluster names are always answered locally, even when their hosts are unreachable.

use std::{collections::BTreeSet, net::IpAddr, sync::Arc};

use domain::base::Rtype;
use proptest::{collection::vec, prelude::*, sample::select};
use weft_dns::{Attachment, Client, Directory, Entry, NameHistory, NetworkNames, Reply};

use crate::fixture::*;

const NETWORKS: [&str; 4] = ["app", "back", "dev", "corp"];
const NAMES: [&str; 5] = ["db", "web", "api", "nas", "tasks.web"];

/// A container's network, name, last address octet and current state.
#[derive(Clone, Debug)]
struct Container {
    network: usize,
    name: &'static str,
    last: u8,
    state: State,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum State {
    Up,
    /// The container's host is unreachable.
    Unreachable,
    /// The data path to the container is not programmed yet.
    Pending,
}

fn address(container: &Container) -> IpAddr {
    IpAddr::from([10, 40 + container.network as u8, 0, container.last])
}

fn any_container() -> impl Strategy<Value = Container> {
    let state = select(vec![State::Up, State::Up, State::Unreachable, State::Pending]);
    (0..NETWORKS.len(), select(NAMES.to_vec()), 2..250_u8, state)
        .prop_map(|(network, name, last, state)| Container { network, name, last, state })
}

fn directory(containers: &[Container], attached: &[usize]) -> Directory {
    let mut directory = Directory::new(domain());
    for (index, name) in NETWORKS.iter().enumerate() {
        let own = containers.iter().filter(|container| container.network == index);
        let entries = own.map(|container| Entry {
            pending: container.state == State::Pending,
            ..Entry::new(
                vec![container.name.parse().unwrap()],
                [address(container)].into_iter().filter(|_| container.state == State::Up).collect(),
            )
        });
        let names = NetworkNames::new(name.parse().unwrap(), false, Vec::new(), entries);
        directory.networks.insert(network(index as u8), Arc::new(names));
    }
    let attachment = |index: &usize| Attachment {
        network: network(*index as u8),
        addresses: vec![IpAddr::from([10, 40 + *index as u8, 0, 1])],
    };
    let client = Arc::new(Client {
        attachments: attached.iter().map(attachment).collect(),
        ..Client::default()
    });
    for own in &client.attachments {
        directory.clients.insert((own.network, own.addresses[0]), Arc::clone(&client));
    }
    directory
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(1000))]

    /// Upstream servers are untrusted here, so a cluster name must never be forwarded.
    #[test]
    fn cluster_name_resolves_only_to_its_owner(
        moments in vec(vec(any_container(), 0..8), 1..4),
        attached in Just((0..NETWORKS.len()).collect::<Vec<_>>()).prop_shuffle(),
        many in 1..=NETWORKS.len(),
        name in select(NAMES.to_vec()),
        form in 0..4_usize,
        of in 0..NETWORKS.len(),
    ) {
        let attached = &attached[..many];
        let mut history = NameHistory::default();
        let mut now = directory(&[], attached);
        for (at, containers) in moments.iter().enumerate() {
            now = directory(containers, attached);
            history.follow(&mut now, at as u64);
        }
        // A name qualified with a network matches only that network.
        let (asked, wanted) = match form {
            0 => (name.to_owned(), None),
            1 => (format!("{name}.weft.internal"), None),
            2 => (format!("{name}.{}", NETWORKS[of]), Some(of)),
            _ => (format!("{name}.{}.weft.internal", NETWORKS[of]), Some(of)),
        };
        let is_meant = |container: &&Container| {
            container.name == name
                && attached.contains(&container.network)
                && wanted.is_none_or(|of| of == container.network)
        };
        let is_ours = moments.iter().flatten().any(|container| is_meant(&container));
        let from = IpAddr::from([10, 40 + attached[0] as u8, 0, 1]).to_string();
        let reply = ask(&query(&asked, Rtype::A), &now, attached[0] as u8, &from);
        match reply {
            Reply::Forward(_) => prop_assert!(!is_ours, "cluster name {asked} was forwarded"),
            Reply::Answer { message, .. } => {
                let current: Vec<_> = moments[moments.len() - 1].iter().filter(is_meant).collect();
                let answered = records(&message);
                let known: BTreeSet<String> =
                    current.iter().map(|container| address(container).to_string()).collect();
                prop_assert!(answered.iter().all(|ip| known.contains(ip)), "answer {answered:?} is not a subset of {known:?}");
                // All addresses must come from the first network that has the name.
                let first = attached.iter().find(|at| current.iter().any(|c| c.network == **at));
                let prefix = first.map(|at| format!("10.{}.", 40 + at));
                let is_first = |ip: &String| prefix.as_ref().is_some_and(|own| ip.starts_with(own));
                prop_assert!(answered.iter().all(is_first), "answer {answered:?} is outside {prefix:?}");
                let is_up = current.iter().any(|c| Some(&c.network) == first && c.state == State::Up);
                prop_assert_eq!(answered.is_empty(), !is_up);
            }
            Reply::Wait => prop_assert!(is_ours),
            Reply::Drop => prop_assert!(false, "the query was dropped"),
        }
    }
}
