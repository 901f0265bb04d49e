//! Restricts published ports to the clients in their `--allow-from` ranges.
//!
//! The rules are in the same table as the DNAT maps. One transaction therefore opens a port and
//! restricts it, and an older agent that replaces the table removes both.
//!
//! Other hosts see a container under its host's address, and check that address. For the same
//! result on its own host, a container is admitted if the underlay address that it connects to is
//! listed.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Display,
    net::IpAddr,
};

use ipnet::IpNet;
use weft_desired::{HostPort, UplinkPools, port_runs};
use weft_model::{Cidr, CollectTree as _, Family, Protocol};

use super::{Ports, TABLE};
use crate::{
    HostRules, NetlinkError,
    host::{aliases::SITE_CLIENT, underlay},
    services::conntrack::Connection,
    sys::{
        netlink::Netlink,
        nft::{Chain, family_names},
    },
    tables::uplink::HOST_PREFIX,
};

/// The permitted client ranges of each restricted port.
pub(super) type Restrictions = BTreeMap<HostPort, Vec<Cidr>>;

/// The addresses with which this host's own containers connect to its published ports.
#[derive(Clone, Debug, Default)]
pub(crate) struct Containers {
    /// The alias ranges. Listing an alias in `--allow-from` does not admit its container, because
    /// no other host would see that address.
    pub(super) aliases: Vec<IpNet>,
    /// The ranges of the uplinks and aliases, which contain the target of every published port.
    pub(super) pools: Vec<IpNet>,
    /// The ranges of all source addresses.
    sources: Vec<IpNet>,
    /// The host's addresses on the underlay.
    host: BTreeSet<IpAddr>,
}

impl Containers {
    /// Collects the addresses that the desired state provides. `read` adds those that must be read
    /// from the kernel.
    pub(crate) fn new(host: &HostRules) -> Self {
        Self {
            aliases: UplinkPools(&host.uplink_pools).aliases(),
            pools: host.uplink_pools.clone(),
            sources: host.uplink_pools.clone(),
            host: host.local.iter().map(|vtep| vtep.ip()).collect_tree(),
        }
    }

    /// Adds the addresses of the underlay interfaces, and the subnets of Docker's gateway bridge.
    pub(crate) fn read(&mut self, netlink: &mut Netlink) -> Result<(), NetlinkError> {
        let underlay = underlay::links(netlink)?;
        let bridge = netlink.find_link(DOCKER_GATEWAY)?.map(|link| link.index);
        for (link, prefix) in netlink.all_addresses()? {
            if underlay.contains(&link) {
                self.host.insert(prefix.ip);
            } else if Some(link) == bridge {
                self.sources.extend(IpNet::new(prefix.ip, prefix.len).ok());
            }
        }
        Ok(())
    }

    /// Returns whether a port with these ranges admits `client` on the host address `to`. `None`
    /// means an unrestricted port.
    pub(super) fn admits(&self, ranges: Option<&Vec<Cidr>>, client: IpAddr, to: IpAddr) -> bool {
        let Some(ranges) = ranges else { return true };
        let is_listed = |ip| ranges.iter().any(|range| range.contains(ip));
        let is_in = |nets: &[IpNet]| nets.iter().any(|net| net.contains(&client));

        let is_listed_client = is_listed(client) && !is_in(&self.aliases);
        let is_local_container = is_in(&self.sources) && self.host.contains(&to);
        is_listed_client || (is_local_container && is_listed(to))
    }

    /// Returns whether `connection` is a forwarded UDP flow whose client is no longer admitted.
    pub(super) fn is_revoked(&self, connection: &Connection, restrictions: &Restrictions) -> bool {
        let Connection { protocol, client, to, .. } = *connection;
        let family = Family::of(to.ip());
        let port = to.port();
        let keys = [Some(to.ip()), None].map(|ip| HostPort { ip, family, protocol, port });

        // A client of the site is no container, even if its address is in the alias range.
        let none = Self::default();
        let local = if connection.mark & SITE_CLIENT == 0 { self } else { &none };
        protocol == Protocol::Udp
            && connection.is_translated()
            && !keys.iter().all(|key| local.admits(restrictions.get(key), client.ip(), to.ip()))
    }
}

/// The chain that drops the first packet of a client that is not admitted. It must run before DNAT.
pub(super) const CHAIN: &str = "allow-from";

/// Builds [`CHAIN`] and its counterpart for local containers.
pub(super) fn chains(restrictions: &Restrictions, containers: &Containers) -> [Chain; 2] {
    let links = [format!("{HOST_PREFIX}*"), DOCKER_GATEWAY.to_owned()];
    let mut client_rules =
        Vec::from(links.map(|link| format!("iifname \"{link}\" goto allow-containers")));
    let mut container_rules = Vec::new();

    for (host_port, port, ranges) in port_runs(restrictions) {
        let Some(allowed) = merged(ranges) else { continue };
        let (ip, nfproto) = family_names(host_port.family);
        let host = match host_port.ip {
            Some(host) => format!("{ip} daddr {host}"),
            None => format!("meta nfproto {nfproto}"),
        };
        let protocol = host_port.protocol;
        let drop_rule = |clients: String| {
            format!("{host} {protocol} dport {port} {clients}fib daddr type local counter drop")
        };
        let from_unlisted = except(ip, "saddr", &allowed);

        // A container passes if it connects to a listed address of the host, but never by its alias.
        let listed_host_ips = containers
            .host
            .iter()
            .filter(|address| allowed.iter().any(|net| net.contains(*address)));
        let to_unlisted = except(ip, "daddr", &listed_host_ips.collect::<Vec<_>>());
        let overlaps =
            |range: &&IpNet| allowed.iter().any(|net| net.contains(*range) || range.contains(net));
        let aliases = containers.aliases.iter().filter(overlaps);
        container_rules
            .extend(aliases.map(|range| drop_rule(format!("{to_unlisted}{ip} saddr {range} "))));
        container_rules.push(drop_rule(format!("{to_unlisted}{from_unlisted}")));
        client_rules.push(drop_rule(from_unlisted));
    }
    [Chain::new(TABLE, "allow-containers", container_rules), Chain::new(TABLE, CHAIN, client_rules)]
}

/// Builds the SNAT rules that keep a backend from reopening a revoked UDP flow.
///
/// Its next reply starts a new connection on the host. Masquerading would keep the source port, and
/// conntrack would then admit the client's packets to the published port as replies.
pub(super) fn reply_rules(restrictions: &Restrictions, ports: &Ports) -> Vec<String> {
    let udp = restrictions.iter().filter(|(at, _)| at.protocol == Protocol::Udp);
    // Only a backend that listens on the published port number can reopen the flow.
    let same_port = udp.filter_map(|(at, ranges)| {
        let backend = ports.get(at)?;
        (backend.port() == at.port).then_some((at, (ranges, backend.ip())))
    });

    let rules = port_runs(same_port).into_iter().filter_map(|(at, port, (ranges, backend))| {
        let (ip, _) = family_names(at.family);
        let nets = merged(ranges)?;
        Some(format!(
            "udp sport {port} {ip} saddr {backend} {}oifname != \"{HOST_PREFIX}*\" masquerade random",
            except(ip, "daddr", &nets)
        ))
    });
    rules.collect()
}

/// Returns the permitted ranges of a port, or `None` if they include every client.
fn merged(ranges: &[Cidr]) -> Option<Vec<IpNet>> {
    // Merge the ranges, because `nft` refuses overlapping intervals.
    let nets = IpNet::aggregate(&ranges.iter().map(|range| range.net()).collect());
    nets.iter().all(|net| net.prefix_len() > 0).then_some(nets)
}

/// Returns a match for the addresses outside `values`, with a trailing space.
fn except(ip: &str, side: &str, values: &[impl Display]) -> String {
    let values: Vec<_> = values.iter().map(ToString::to_string).collect();
    if values.is_empty() {
        return String::new();
    }
    format!("{ip} {side} != {{ {} }} ", values.join(", "))
}

/// The bridge that carries the egress of Docker containers unless their network has `weft.gateway`.
const DOCKER_GATEWAY: &str = "docker_gwbridge";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rule_covers_all_other_clients() {
        let rule = |ip: Option<&str>, family, ranges: &[&str]| {
            let ip = ip.map(|ip| ip.parse().unwrap());
            let at = HostPort { ip, family, protocol: Protocol::Tcp, port: 22 };
            let ranges = ranges.iter().map(|range| range.parse().unwrap()).collect();
            let [_, all] = chains(&[(at, ranges)].into(), &Containers::default());
            all.rules[2..].concat()
        };
        assert_eq!(
            rule(Some("192.0.2.1"), Family::V4, &["10.0.0.0/8", "10.1.0.0/16", "192.0.2.7"]),
            "ip daddr 192.0.2.1 tcp dport 22 ip saddr != { 10.0.0.0/8, 192.0.2.7/32 } fib daddr \
             type local counter drop"
        );
        assert_eq!(
            rule(None, Family::V6, &[]),
            "meta nfproto ipv6 tcp dport 22 fib daddr type local counter drop"
        );
        assert_eq!(rule(None, Family::V4, &["0.0.0.0/1", "128.0.0.0/1"]), "");
    }

    #[test]
    fn local_container_counts_as_its_host() {
        let containers = Containers::new(&HostRules {
            local: ["192.0.2.1".parse().unwrap()].into(),
            uplink_pools: ["10.119.0.0/16", "169.254.192.0/18"]
                .map(|it| it.parse().unwrap())
                .into(),
            ..HostRules::default()
        });
        let admits = |range: &str, client: &str, to: &str| {
            let ranges = vec![range.parse().unwrap()];
            containers.admits(Some(&ranges), client.parse().unwrap(), to.parse().unwrap())
        };
        assert!(admits("192.0.2.0/24", "10.119.0.2", "192.0.2.1"));
        assert!(admits("169.254.192.0/18", "169.254.192.1", "192.0.2.1"));
        assert!(!admits("192.0.2.0/24", "203.0.113.7", "192.0.2.1"));
        assert!(!admits("10.0.0.0/8", "10.119.0.2", "192.0.2.1"));
        assert!(!admits("172.17.0.0/16", "10.119.0.2", "172.17.0.1"));
    }
}
