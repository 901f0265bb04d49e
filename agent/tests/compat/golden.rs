//! Values that hosts derive independently. Changing one splits a cluster of mixed versions.

use std::{
    collections::BTreeMap,
    fmt::Display,
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use serde_json::{from_value, json};
use tokio::sync::watch;
use weft_control::{
    fixture::{Builder, network_id, node_id},
    networks::definition::{define, unique_local},
};
use weft_gossip::{
    Roster,
    identity::{Identity, PublicKey, Secret, Token},
    membership::Rules,
};
use weft_host::config::{AGENT_PORT, Config};
use weft_ipam::Layout;
use weft_model::{Bucket, EndpointId, Key, Label, MacAddr, Network, NetworkId, Unit, Vni};

use crate::snapshot::{self, Lines};

#[test]
fn derived_values_are_kept() -> anyhow::Result<()> {
    let mut golden = Golden::default();
    // With many inputs, a change to a single masked bit alters at least one result.
    (1..=16).for_each(|n| golden.identifiers(n));
    golden.networks()?;
    golden.maglev_tables();
    golden.record_keys()?;
    golden.credentials()?;
    golden.constants();
    snapshot::check("golden", &golden.0)
}

#[derive(Default)]
struct Golden(Lines);

impl Golden {
    fn add(&mut self, input: impl Display, output: impl Display) {
        self.0.insert(format!("{input} = {output}"));
    }

    fn identifiers(&mut self, n: u8) {
        let id = NetworkId::from(bytes(n));
        let node = bytes(n + 100).into();
        let ips: [IpAddr; 2] = [[10, 0, 0, n].into(), [0xfd00, 0, 0, 0, 0, 0, 0, n.into()].into()];
        let router = MacAddr::for_router(id, node);
        let [v4, v6] = ips.map(|ip| MacAddr::for_address(id, ip));
        self.add(format!("mac endpoint {n:02}"), format!("{v4} {v6}"));
        self.add(format!("mac gateway {n:02}"), MacAddr::for_gateway(id));
        self.add(format!("mac router {n:02}"), format!("{router} {}", router.masking()));
        self.add(format!("conntrack mark {n:02}"), format!("{:#x}", router.router_mark()));
        self.add(format!("vni {n:02}"), format!("{} {}", Vni::derive(id, 0), Vni::derive(id, 1)));
        if n > 2 {
            return;
        }
        self.add(format!("ipv6 subnet {n}"), unique_local(id));
        self.add(format!("namespace {n}"), weft_vxlan::namespace_name(id));
        self.add(format!("host interface {n}"), weft_desired::exposed_name(id));
        self.add(format!("probe address {n}"), weft_desired::probe_address(node));
        self.add(format!("probe mac {n}"), weft_desired::probe_mac(node));
        self.add(format!("endpoint bucket {n}"), Bucket::of(bytes(n).into()));
        let key = PublicKey::from([n; 32]);
        self.add(format!("node id {n}"), key.node_id());
        let token_key = Secret::from([n; 32]).key();
        self.add(format!("token key {n}"), String::from(token_key));
        self.add(format!("join proof {n}"), hex(&token_key.prove(&key)));
    }

    /// Covers network ids, default subnets, the choice of block owners and the block layout.
    fn networks(&mut self) -> anyhow::Result<()> {
        let nodes = || (1..=9).fold(Builder::default(), Builder::node);
        let request = from_value(json!({"name": "app"}))?;
        let large = define(&request, network_id(0), node_id(1), &nodes().build(), 0)?;
        self.add("upgraded network app", format!("{} {}", large.id, large.pools[0].subnet));

        // Take half of the first pool, so that the automatic subnets are small.
        let request = from_value(json!({"name": "half", "subnets": ["10.40.0.0/13"]}))?;
        let half = define(&request, network_id(0), node_id(1), &nodes().build(), 0)?;
        let cluster = nodes().network(1, &half).build();
        for request in [
            json!({"name": "app"}),
            json!({"name": "secret", "encrypted": true, "ipv6": true, "labels": {"a": "b"}}),
            json!({"name": "large", "subnets": ["10.64.0.0/16"], "ip_ranges": ["10.64.0.0/18"]}),
        ] {
            let network = define(&from_value(request)?, network_id(0), node_id(1), &cluster, 0)?;
            let Network { name, id, vni, pools, lenders, .. } = &network;
            self.add(format!("network {name}"), format!("{id} {vni} {lenders:?}"));
            let layout = Layout::of(&network);
            self.add(
                format!("request order {name}"),
                format!("{:?}", layout.lenders_for(node_id(20))),
            );
            for pool in pools {
                let family = pool.subnet.family();
                self.add(
                    format!("pool {name} {family}"),
                    format!("{} {}", pool.subnet, pool.gateway),
                );
                for index in [0, 1, 7, 30] {
                    let first = layout.usable_in(family, index).next();
                    let size = layout.usable_in(family, index).count();
                    let owner = layout.lender(Unit::Block(family, index));
                    let block = format!("{first:?} {size} {owner:?}");
                    self.add(format!("block {name} {family} {index}"), block);
                }
            }
            if name.as_str() == "large" {
                // Outside the dynamic range, a hash of the address selects its owner.
                for ip in (1..=8).map(|n| IpAddr::from([10, 64, 200, n])) {
                    self.add(
                        format!("owner {ip}"),
                        format!("{:?}", layout.lender(Unit::Address(ip))),
                    );
                }
            }
        }
        Ok(())
    }

    fn maglev_tables(&mut self) {
        for count in [1_u8, 2, 4, 5, 12, 13, 40, 41] {
            for max_weight in [1, 3] {
                let backend = |n: u8| (EndpointId::from(bytes(n)), u16::from(1 + n % max_weight));
                let weights: BTreeMap<_, _> = (0..count).map(backend).collect();
                let backends = weights.iter().map(|(id, weight)| (*id, *weight, *id));
                let table = weft_vxlan::maglev_table(backends, 0x5eed);
                let slots: Vec<u8> = table.iter().flat_map(|id| *id.as_bytes()).collect();
                let digest = hex(&network_id(0).digest(&slots)[..8]);
                self.add(
                    format!("maglev {count:02} {max_weight}"),
                    format!("{} {digest}", table.len()),
                );
            }
        }
    }

    fn record_keys(&mut self) -> anyhow::Result<()> {
        let (id, bucket) = (network_id(1), Bucket::named(&"web".parse()?));
        let keys = [Key::Network, Key::Loan, Key::Hold, Key::Want, Key::Drained, Key::Policies];
        let bucketed = [Key::Endpoints, Key::Services, Key::Conditions].map(|key| key(id, bucket));
        let all = [Key::Node].into_iter().chain(keys.map(|key| key(id))).chain(bucketed);
        for (index, key) in all.enumerate() {
            self.add(format!("record key {index}"), key);
        }
        for text in ["Shop.Example.com", "a b", &"x".repeat(70)] {
            self.add(format!("label {text}"), Label::standing_for(text));
        }
        Ok(())
    }

    fn credentials(&mut self) -> anyhow::Result<()> {
        let token = Token {
            cluster: bytes(1).into(),
            authority: [2; 32],
            id: "0303030303030303".parse()?,
            secret: Secret::from([4; 32]),
            seeds: vec!["192.0.2.1:6790".parse()?, "[2001:db8::1]:6790".parse()?],
        };
        self.add("join token", token);
        // Ed25519 signatures are deterministic.
        let identity = Identity::load(&snapshot::recorded_states().join("0.1.0-first/h1"))?;
        let (identity, dismissed) = (watch::channel(identity).1, watch::channel(<_>::default()).1);
        let roster = Roster::new(Rules::default(), Duration::ZERO);
        let signer = weft_gossip::config(identity, 1, dismissed, roster).signer;
        self.add("record signature", hex(&signer.sign(b"record")));
        Ok(())
    }

    fn constants(&mut self) {
        let config = Config::default();
        self.add("port agent", AGENT_PORT);
        self.add("port encrypted", config.sealed_port);
        self.add("port vxlan", config.vxlan_port);
        self.add("port metrics", config.metrics.as_ref().map_or(0, SocketAddr::port));
        self.add("domain", &config.domain);
        self.add("load balancer seed", weft_vxlan::Config::default().seed);
        self.add("uplink pool", config.uplink_pool());
        self.add("mac of any router", MacAddr::PLACE_OF_ROUTERS);
        self.add("probe network", weft_desired::PROBE_NETWORK);
        self.add("probe vni", weft_desired::probe_vni());
        self.0.extend(
            weft_tunnel::DropReason::ALL.map(|one| format!("drop reason {}", one.as_str())),
        );
    }
}

/// Returns a fixed id whose bytes all differ, so that reading the wrong byte changes a result.
fn bytes(n: u8) -> [u8; 16] {
    std::array::from_fn(|index| n.wrapping_add(17 * index as u8))
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}
