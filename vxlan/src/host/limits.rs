//! Reads the usage of the kernel tables that limit a host, and raises the limits that are too low
//! for containers.

use std::{fs, io, net::IpAddr, num::NonZeroU32, path::Path};

use netlink_packet_route::{
    AddressFamily, RouteNetlinkMessage,
    neighbour_table::{NeighbourTableAttribute, NeighbourTableMessage},
};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use weft_model::Family;

use crate::{
    KernelError, Namespace, NetlinkError,
    rules::connection_limit::LIMITED,
    sys::{
        netlink::{AnyNetlink, Netlink},
        nft::{self, Nft},
    },
    tables::bridge::BRIDGE,
};

/// The number of ports of a Linux bridge. Port numbers have 10 bits, and 0 is reserved.
pub const MAX_BRIDGE_PORTS: u64 = 1023;

/// The default limit on the egress connections of a container address: a quarter of the conntrack
/// table of a host with more than 4 GiB of memory.
pub const DEFAULT_CONNECTION_LIMIT: NonZeroU32 = NonZeroU32::new(65_536).expect("not zero");

/// Each neighbour table sysctl, with the kernel's default and the value that replaces it. The
/// kernel allocates entries on demand.
const NEIGHBOUR_LIMITS: [(&str, &str, &str); 2] =
    [("gc_thresh2", "512", "32768"), ("gc_thresh3", "1024", "65536")];

/// The highest soft limit on open files that the agent sets. Some hard limits are about 2^30, and
/// programs that the agent starts may try to close every possible descriptor.
const MAX_OPEN_FILES: u64 = 1 << 20;

/// The current size of a resource, and its limit.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Usage {
    pub used: u64,
    pub limit: u64,
}

/// The state of the ARP or NDP table, which all network namespaces share.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct NeighbourTable {
    /// The number of entries, including permanent ones, which do not count towards the limit.
    pub entries: u64,
    /// The value of `gc_thresh3`.
    pub limit: u64,
    /// The number of garbage collections that exceeding `gc_thresh2` has caused since boot.
    pub forced_collections: u64,
    /// The number of entries that were refused since boot.
    pub overflows: u64,
}

/// Raises this process's soft limit on open files, and the neighbour table limits that still have
/// the kernel's defaults.
///
/// A limit that cannot be raised is not an error, because the agent warns before it is reached.
pub fn raise() {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let wanted = maximum.map_or(MAX_OPEN_FILES, |hard| hard.min(MAX_OPEN_FILES));
    if current.is_some_and(|soft| soft < wanted)
        && let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: Some(wanted), maximum })
    {
        tracing::info!(%error, "cannot raise the limit on open files");
    }
    raise_neighbour_limits(Path::new("/proc/sys/net"));
}

fn raise_neighbour_limits(sysctls: &Path) {
    for family in ["ipv4", "ipv6"] {
        let path = |name: &str| sysctls.join(family).join("neigh/default").join(name);
        // Skip the family if the operator has changed a limit, or if the files are missing. They
        // exist only in the initial network namespace.
        let has_value =
            |name, value| fs::read_to_string(path(name)).is_ok_and(|text| text.trim() == value);
        if !NEIGHBOUR_LIMITS.into_iter().all(|(name, default, _)| has_value(name, default)) {
            continue;
        }

        let write = |(name, _, raised): (&str, &str, &str)| fs::write(path(name), raised);
        match NEIGHBOUR_LIMITS.into_iter().try_for_each(write) {
            Ok(()) => tracing::info!(family, "raised gc_thresh2 and gc_thresh3"),
            Err(error) => tracing::info!(family, %error, "cannot raise the neighbour table limits"),
        }
    }
}

/// Returns this process's open files.
///
/// # Errors
///
/// Fails if `/proc` is not mounted.
pub fn open_files() -> io::Result<Usage> {
    let limit = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    match fs::read_dir("/proc/self/fd") {
        Ok(open) => Ok(Usage { used: open.count() as u64, limit }),
        Err(error) if error.raw_os_error() == Some(libc::EMFILE) => {
            Ok(Usage { used: limit, limit })
        }
        Err(error) => Err(error),
    }
}

/// Returns the neighbour table of `family`, or `None` if the kernel lacks that family.
///
/// # Errors
///
/// Fails if the netlink request fails.
pub fn neighbour_table(family: Family) -> Result<Option<NeighbourTable>, NetlinkError> {
    let mut request = NeighbourTableMessage::default();
    request.header.family = match family {
        Family::V4 => AddressFamily::Inet,
        Family::V6 => AddressFamily::Inet6,
    };
    let messages = AnyNetlink::here()?.dump(&RouteNetlinkMessage::GetNeighbourTable(request))?;
    // The first message describes the table, and the others describe interfaces.
    let Some(RouteNetlinkMessage::NewNeighbourTable(message)) = messages.first() else {
        return Ok(None);
    };

    let mut table = NeighbourTable::default();
    for attribute in &message.attributes {
        match attribute {
            NeighbourTableAttribute::Threshold3(limit) => table.limit = (*limit).into(),
            NeighbourTableAttribute::Config(config) => table.entries = config.entries.into(),
            NeighbourTableAttribute::Stats(stats) => {
                table.forced_collections = stats.forced_gc_runs;
                table.overflows = stats.table_fulls;
            }
            _ => {}
        }
    }
    Ok(Some(table).filter(|table| table.limit > 0))
}

/// Returns the conntrack entries of the calling thread's network namespace, or `None` if conntrack
/// is not loaded or has no limit. The limit is global, but applies to each namespace separately.
pub fn conntrack() -> Option<Usage> {
    let read = |name: &str| -> Option<u64> {
        let path = format!("/proc/sys/net/netfilter/nf_conntrack_{name}");
        fs::read_to_string(path).ok()?.trim().parse().ok()
    };
    Some(Usage { used: read("count")?, limit: read("max").filter(|limit| *limit > 0)? })
}

/// Returns [`DEFAULT_CONNECTION_LIMIT`], or half of the host's conntrack table if that is less.
pub fn default_connection_limit() -> NonZeroU32 {
    let half = conntrack().and_then(|table| NonZeroU32::new(u32::try_from(table.limit / 2).ok()?));
    half.map_or(DEFAULT_CONNECTION_LIMIT, |half| half.min(DEFAULT_CONNECTION_LIMIT))
}

/// Returns the addresses in a network's namespace that have reached the connection limit in the
/// last five minutes.
///
/// # Errors
///
/// Fails if the nftables sets cannot be read.
pub fn limited_sources(network: &Namespace) -> Result<Vec<IpAddr>, KernelError> {
    let mut nft = Nft::open(network)?;
    let keys = [nft.keys(LIMITED[0])?, nft.keys(LIMITED[1])?].concat();
    Ok(keys.iter().filter_map(|key| nft::address_of(key)).collect())
}

/// Returns the ports of the bridge in a network's namespace, or `None` if it has no bridge.
///
/// # Errors
///
/// Fails if the links cannot be listed.
pub fn bridge_ports(network: &Namespace) -> Result<Option<Usage>, NetlinkError> {
    let links = Netlink::in_network(network)?.links()?;
    Ok(links.get(BRIDGE).map(|bridge| {
        let ports = links.values().filter(|link| link.controller == Some(bridge.index));
        Usage { used: ports.count() as u64, limit: MAX_BRIDGE_PORTS }
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_default_neighbour_limits_are_raised() {
        let dir = tempfile::tempdir().unwrap();
        raise_neighbour_limits(dir.path());
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);

        let files = ["ipv4", "ipv6"].map(|family| dir.path().join(family).join("neigh/default"));
        let files = files.map(|dir| ["gc_thresh2", "gc_thresh3"].map(|name| dir.join(name)));
        for (path, value) in files.as_flattened().iter().zip([512, 1024, 512, 4096]) {
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, format!("{value}\n")).unwrap();
        }
        raise_neighbour_limits(dir.path());
        let values = files.map(|paths| paths.map(|path| fs::read_to_string(path).unwrap()));
        assert_eq!(values, [["32768", "65536"], ["512\n", "4096\n"]]);
    }
}
