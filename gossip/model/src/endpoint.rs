//! The endpoint record, which a host publishes for each container attachment. Peers derive
//! forwarding entries and DNS names from it.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use serde::{Deserialize, Serialize};

use crate::{
    AddressGrant, CollectTree as _, DnsName, EndpointId, Family, Label, Labels, MacAddr, Network,
    NetworkId,
};

/// Identifies a sandbox (a container's network namespace) on its host. Endpoints on one node with
/// the same id share a namespace. Opaque to other nodes.
pub type SandboxId = String;

/// An attachment of a sandbox to a network, as published by its host.
#[derive(Clone, Debug, Eq, PartialEq, Serialize)]
pub struct Endpoint {
    pub id: EndpointId,
    pub network: NetworkId,
    pub name: Label,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub aliases: Vec<DnsName>,
    pub mac: MacAddr,
    /// The endpoint's addresses: at least one, at most one per IP family, IPv4 first.
    pub addresses: Vec<AddressGrant>,
    pub sandbox: SandboxId,
    /// The endpoint's position in the order of attachment. It is the Unix time of the attach in
    /// seconds, raised if needed to exceed the `seq` of every endpoint that the host knew then. If
    /// endpoints compete for a port published by a label, or for the active role of a standby
    /// service, the lowest value wins. Version 0.1 agents write 0.
    #[serde(default)]
    pub seq: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub service: Option<Label>,
    #[serde(default, skip_serializing_if = "Labels::is_empty")]
    pub labels: Labels,
    /// Whether this endpoint provides the sandbox's default route, so that replies to external
    /// clients pass through the network's gateway.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub default_route: bool,
    /// The floating addresses that this endpoint has claimed, with the time of each claim. The
    /// latest claim in the network owns the address. Times are Unix seconds, raised if needed to
    /// exceed the previous claim.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub floating: BTreeMap<IpAddr, u64>,
    /// Whether the container gets no connections until it passes the check in its labels. False if
    /// the container has run since a release up to 0.8.0, which could ignore that check.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub must_pass_check: bool,
}

impl Endpoint {
    /// Validates the endpoint's addresses.
    ///
    /// # Errors
    ///
    /// Fails if the endpoint has no address, or two addresses of one IP family.
    pub fn checked(self) -> Result<Self, InvalidEndpoint> {
        let families: BTreeSet<_> = self.ips().map(Family::of).collect_tree();
        let why = if self.addresses.is_empty() {
            "it has no IP address"
        } else if families.len() < self.addresses.len() {
            "it has two addresses of the same IP family"
        } else {
            return Ok(self);
        };
        Err(InvalidEndpoint { name: self.name, why })
    }

    pub fn ips(&self) -> impl Iterator<Item = IpAddr> {
        self.addresses.iter().map(|grant| grant.ip)
    }

    /// Returns whether the endpoint has the label `weft.forward=true`, which lets it route traffic
    /// with source addresses outside the network.
    pub fn forwards(&self) -> bool {
        self.labels.get(FORWARD_LABEL).is_some_and(|value| value == "true")
    }

    /// Returns the floating addresses that the endpoint may claim: those in its `weft.floating`
    /// label that are auxiliary addresses of `network`.
    pub fn may_take<'a>(&'a self, network: &'a Network) -> impl Iterator<Item = IpAddr> + 'a {
        let is_auxiliary = |ip: &IpAddr| network.pools.iter().any(|pool| pool.is_auxiliary(*ip));
        floating_addresses(&self.labels).filter(is_auxiliary)
    }
}

/// Parses the `weft.floating` label, skipping invalid entries. The addresses are not checked
/// against any network.
pub fn floating_addresses(labels: &Labels) -> impl Iterator<Item = IpAddr> {
    let texts = labels.get(FLOATING_LABEL).into_iter().flat_map(|text| text.split(','));
    texts.filter_map(|text| text.trim().parse().ok())
}

/// The label that allows a container to act as a router.
const FORWARD_LABEL: &str = "weft.forward";
/// The label that lists a container's floating addresses, separated by commas.
const FLOATING_LABEL: &str = "weft.floating";

#[derive(Debug, thiserror::Error)]
#[error("invalid endpoint {name}: {why}")]
pub struct InvalidEndpoint {
    name: Label,
    why: &'static str,
}

/// Unvalidated mirror of [`Endpoint`], which serde reads before validation.
mod unchecked {
    use super::*;

    #[derive(Deserialize)]
    #[serde(remote = "super::Endpoint")]
    struct Endpoint {
        id: EndpointId,
        network: NetworkId,
        name: Label,
        #[serde(default)]
        aliases: Vec<DnsName>,
        mac: MacAddr,
        addresses: Vec<AddressGrant>,
        sandbox: SandboxId,
        #[serde(default)]
        seq: u64,
        #[serde(default)]
        service: Option<Label>,
        #[serde(default)]
        labels: Labels,
        #[serde(default)]
        default_route: bool,
        #[serde(default)]
        floating: BTreeMap<IpAddr, u64>,
        #[serde(default)]
        must_pass_check: bool,
    }

    impl<'de> Deserialize<'de> for super::Endpoint {
        fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
            Endpoint::deserialize(deserializer)?.checked().map_err(serde::de::Error::custom)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Unit;

    #[test]
    fn deserialise_rejects_invalid_addresses() {
        let grant = |ip: &str| AddressGrant {
            ip: ip.parse().unwrap(),
            unit: Unit::Address(ip.parse().unwrap()),
            seq: 1,
        };
        let good = Endpoint {
            id: EndpointId::from([1; 16]),
            network: NetworkId::from([2; 16]),
            name: "web".parse().unwrap(),
            aliases: vec!["www".parse().unwrap()],
            mac: "02:00:00:00:00:01".parse().unwrap(),
            addresses: vec![grant("10.1.0.8"), grant("fd00::8")],
            sandbox: "7".into(),
            seq: 3,
            service: Some("web".parse().unwrap()),
            labels: Labels::from([("a".into(), "b".into())]),
            default_route: true,
            floating: BTreeMap::new(),
            must_pass_check: true,
        };
        let read = |endpoint: &Endpoint| {
            serde_json::from_value::<Endpoint>(serde_json::to_value(endpoint).unwrap())
        };
        assert_eq!(read(&good).unwrap(), good);
        for addresses in [vec![], vec![grant("10.1.0.8"), grant("10.1.0.9")]] {
            let bad = Endpoint { addresses, ..good.clone() };
            assert!(read(&bad).is_err(), "{bad:?}");
        }
    }
}
