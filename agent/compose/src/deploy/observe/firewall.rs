//! Finds the rules of a host's firewall that depend on a bridge which the project leaves.

use std::collections::BTreeMap;

use anyhow::Context as _;
use weft_executor::{
    Connection,
    protocol::{docker::InspectBridge, system::FindBridgeRule},
};

use crate::deploy::{
    facts::host::Host,
    plan::{hazards::bridges, release::Release},
};

pub(super) fn read(
    release: &Release<'_>,
    host: &Host,
    connection: &Connection,
) -> anyhow::Result<BTreeMap<String, Option<String>>> {
    let mut chains = BTreeMap::new();
    for name in bridges::with_ports(release, host) {
        let bridge = connection.call(InspectBridge { name: name.clone() })?;
        let chain =
            connection.call(FindBridgeRule { bridge }).context("cannot read the firewall")?;
        chains.insert(name, chain);
    }
    Ok(chains)
}
