//! The part of a network's tables that a pass plans.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use weft_model::{CollectTree as _, MacAddr};

use crate::{OverlayNetwork, tables::ports::Ports};

/// The addresses whose kernel entries a pass plans. It leaves all other entries alone.
#[derive(Debug)]
pub(crate) enum Scope {
    All,
    Only { macs: BTreeSet<MacAddr>, ips: BTreeSet<IpAddr> },
}

/// A network and its ports, with only the endpoints in `scope`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Part<'a> {
    pub(crate) scope: &'a Scope,
    pub(crate) network: &'a OverlayNetwork,
    pub(crate) ports: &'a Ports,
}

impl Scope {
    pub(crate) fn has_mac(&self, mac: &MacAddr) -> bool {
        match self {
            Self::All => true,
            Self::Only { macs, .. } => macs.contains(mac),
        }
    }

    pub(crate) fn has_ip(&self, ip: &IpAddr) -> bool {
        match self {
            Self::All => true,
            Self::Only { ips, .. } => ips.contains(ip),
        }
    }

    /// Copies the entries of `table` that are in scope.
    pub(crate) fn by_mac<V: Clone>(&self, table: &BTreeMap<MacAddr, V>) -> BTreeMap<MacAddr, V> {
        match self {
            Self::All => table.clone(),
            Self::Only { macs, .. } => select(table, macs),
        }
    }

    /// Copies the entries of `table` that are in scope.
    pub(crate) fn by_ip<V: Clone>(&self, table: &BTreeMap<IpAddr, V>) -> BTreeMap<IpAddr, V> {
        match self {
            Self::All => table.clone(),
            Self::Only { ips, .. } => select(table, ips),
        }
    }

    /// Replaces the entries of `table` that are in scope with `entries`.
    pub(crate) fn replace<V>(&self, table: &mut BTreeMap<IpAddr, V>, entries: BTreeMap<IpAddr, V>) {
        match self {
            Self::All => *table = entries,
            Self::Only { ips, .. } => {
                for ip in ips {
                    table.remove(ip);
                }
                table.extend(entries);
            }
        }
    }
}

fn select<K: Copy + Ord, V: Clone>(table: &BTreeMap<K, V>, keys: &BTreeSet<K>) -> BTreeMap<K, V> {
    keys.iter().filter_map(|key| Some((*key, table.get(key)?.clone()))).collect_tree()
}
