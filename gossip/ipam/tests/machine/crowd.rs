//! Clusters in which the blocks run out before the addresses do. All nodes share one view, so that
//! the tests scale to the largest cluster.

use std::{assert_matches, collections::BTreeMap, net::IpAddr, sync::Arc};

use weft_ipam::{Ask, Ipam, Layout, Refusal, View, accepts, is_starved};
use weft_model::{AddressGrant, EndpointId, Family, Network, NodeId};

use crate::cluster::{TIMING, endpoint_id, network, node_id};

#[test]
#[ignore = "slow: run `make sim`"]
fn default_subnet_takes_a_container_on_500_nodes() {
    let mut crowd = Crowd::new("10.32.0.0/20", 500);
    for batch in 0..50 {
        assert_eq!(crowd.start((10 * batch..10 * (batch + 1)).collect()), []);
    }
    assert_eq!(crowd.running.len(), 500);
}

#[test]
fn nodes_without_a_block_can_use_every_address() {
    let mut crowd = Crowd::new("10.32.0.0/26", 40);
    assert_eq!(crowd.start((0..40).collect()), []);
    assert_eq!(crowd.start(vec![39; 21]), []);
    assert_matches!(crowd.start(vec![39])[..], [Refusal::Exhausted(_)]);
}

#[test]
fn small_cluster_reports_a_node_without_blocks() {
    let mut crowd = Crowd::new("10.32.0.0/26", 2);
    let is_starved = |crowd: &Crowd, place| {
        let view = view(&crowd.machines, &crowd.running);
        is_starved(&crowd.network, Family::V4, id(place), &view)
    };
    assert_eq!(crowd.start(vec![0; 8]), []);
    assert!(!is_starved(&crowd, 1));
    assert_eq!(crowd.start(vec![0; 53]), []);
    let (ip, (_, endpoint, _)) = crowd.running.iter().nth(3).map(|(ip, it)| (*ip, *it)).unwrap();
    crowd.machines[0].release(endpoint, crowd.now);
    crowd.running.remove(&ip);
    assert_matches!(crowd.start(vec![1])[..], [Refusal::Exhausted(_)]);
    assert_eq!([0, 1].map(|place| is_starved(&crowd, place)), [false, true]);
}

type Running = BTreeMap<IpAddr, (NodeId, EndpointId, AddressGrant)>;

struct Crowd {
    network: Arc<Network>,
    machines: Vec<Ipam>,
    running: Running,
    endpoints: u64,
    now: u64,
}

impl Crowd {
    fn new(subnet: &str, nodes: usize) -> Self {
        let network = network(&[subnet], nodes.min(5));
        let machines = (0..nodes).map(|at| Ipam::new(network.clone(), id(at), TIMING)).collect();
        Self { network, machines, running: Running::new(), endpoints: 0, now: 1000 }
    }

    /// Starts a container at each of `places` at once, and returns the refusals that remain.
    fn start(&mut self, places: Vec<usize>) -> Vec<Refusal> {
        let first = self.endpoints;
        self.endpoints += places.len() as u64;
        let mut waiting: Vec<_> = places.into_iter().zip((first..).map(endpoint_id)).collect();
        let mut refusals = Vec::new();
        for _ in 0..ROUNDS {
            let published = self.machines.clone();
            let view = view(&published, &self.running);
            refusals.clear();
            waiting.retain(|&(at, endpoint)| {
                match self.machines[at].allocate(endpoint, Ask::Any(Family::V4), &view, self.now) {
                    Ok(grant) => {
                        let other = self.running.insert(grant.ip, (id(at), endpoint, grant));
                        assert_eq!(other, None, "{} is in use twice", grant.ip);
                        false
                    }
                    Err(refusal) => {
                        refusals.push(refusal);
                        true
                    }
                }
            });
            let wanted = view.wants.values().flat_map(|want| &want.addresses);
            let blocks: Vec<_> =
                wanted.filter_map(|ip| Layout::of(&self.network).block_of(*ip)).collect();
            for (at, machine) in self.machines.iter_mut().enumerate() {
                // Only the owners and the holders of those blocks have work to do.
                let held = &machine.records().holds.held;
                if at < 5 || blocks.iter().any(|block| held.contains_key(block)) {
                    assert_eq!(machine.step(&view, self.now).fenced, []);
                }
                machine.unsaved().into_iter().for_each(|unsaved| machine.saved(unsaved));
            }
            if waiting.is_empty() {
                break;
            }
        }
        let view = view(&self.machines, &self.running);
        for (node, _, grant) in self.running.values() {
            assert!(accepts(&self.network, *node, grant, &view), "peers reject {grant:?}");
        }
        refusals
    }
}

fn view<'a>(machines: &'a [Ipam], running: &Running) -> View<'a> {
    let records = || machines.iter().enumerate().map(|(at, machine)| (id(at), machine.records()));
    View {
        loans: records().map(|(node, it)| (node, it.loans)).collect(),
        holds: records().map(|(node, it)| (node, it.holds)).collect(),
        wants: records().map(|(node, it)| (node, it.wants)).collect(),
        live: records().map(|(node, _)| node).collect(),
        nodes: machines.len(),
        endpoints: running.iter().map(|(ip, (node, id, _))| (*ip, (*node, *id))).collect(),
        ..View::default()
    }
}

fn id(place: usize) -> NodeId {
    let mut bytes = *node_id(place % 250).as_bytes();
    bytes[15] ^= (place / 250) as u8;
    NodeId::from(bytes)
}

/// The gossip rounds within which a request must succeed.
const ROUNDS: usize = 20;
