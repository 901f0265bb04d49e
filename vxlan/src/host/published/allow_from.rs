//! Restricts published ports to the clients in their `--allow-from` ranges.
//!
//! The rules are in the same table as the DNAT maps. One transaction therefore opens a port and
//! restricts it.
//!
//! A container that connects to another host arrives with its own host's address, so it is admitted
//! if that address is listed. A local container gets the same result: it is admitted if it connects
//! to an underlay address of this host that is listed.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Display,
    net::IpAddr,
};

use ipnet::IpNet;
use weft_desired::{HostPort, port_runs};
use weft_model::{Cidr, CollectTree as _, Family, Protocol};

use super::{Ports, TABLE};
use crate::{
    HostRules, NetlinkError,
    host::{nat_addresses::SITE_CLIENT, underlay},
    services::conntrack::Connection,
    sys::{
        netlink::{InHost, Netlink},
        nft::{Chain, family_names},
    },
    tables::uplink::HOST_PREFIX,
};

/// The permitted client ranges of each restricted port.
pub(super) type Restrictions = BTreeMap<HostPort, Vec<Cidr>>;

/// The addresses with which this host's own containers connect to its published ports.
#[derive(Clone, Debug, Default)]
pub(crate) struct Containers {
    /// The NAT ranges. Listing a NAT address in `--allow-from` does not admit its container,
    /// because no other host would see that address.
    pub(super) nat_ranges: Vec<IpNet>,
    /// The ranges of the uplinks and NAT addresses, which contain the target of every published
    /// port.
    pub(super) pools: Vec<IpNet>,
    /// The ranges from which local containers connect: the uplink pools and the subnets of Docker's
    /// gateway bridge.
    sources: Vec<IpNet>,
    /// The host's addresses on the underlay.
    host: BTreeSet<IpAddr>,
}

impl Containers {
    /// Collects the addresses that the desired state provides. `read` adds those that must be read
    /// from the kernel.
    pub(crate) fn new(host: &HostRules) -> Self {
        Self {
            nat_ranges: host.uplink_pools.nat_ranges.clone(),
            pools: host.uplink_pools.all().collect(),
            sources: host.uplink_pools.all().collect(),
            host: host.local.iter().map(|vtep| vtep.ip()).collect_tree(),
        }
    }

    /// Adds the addresses of the underlay interfaces, and the subnets of Docker's gateway bridge.
    pub(crate) fn read(&mut self, netlink: &mut Netlink<InHost>) -> Result<(), NetlinkError> {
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

        let is_listed_client = is_listed(client) && !is_in(&self.nat_ranges);
        let is_local_container = is_in(&self.sources) && self.host.contains(&to);
        is_listed_client || (is_local_container && is_listed(to))
    }

    /// Returns whether `connection` is a forwarded UDP flow whose client is no longer admitted.
    pub(super) fn is_revoked(&self, connection: &Connection, restrictions: &Restrictions) -> bool {
        let Connection { protocol, client, to, .. } = *connection;
        let family = Family::of(to.ip());
        let port = to.port();
        let keys = [Some(to.ip()), None].map(|ip| HostPort { ip, family, protocol, port });

        // `SITE_CLIENT` flags another machine whose address happens to be in the NAT range. Check
        // such a client as if the host had no containers.
        let none = Self::default();
        let local = if connection.mark & SITE_CLIENT == 0 { self } else { &none };
        protocol == Protocol::Udp
            && connection.is_translated()
            && !keys.iter().all(|key| local.admits(restrictions.get(key), client.ip(), to.ip()))
    }
}

/// The chain that drops the first packet of a client that is not admitted. It must run before DNAT.
pub(super) const CHAIN: &str = "allow-from";

/// Builds the two chains that drop connections to restricted ports. [`CHAIN`] checks the source of
/// external clients, and hands packets from local containers to `allow-containers`.
pub(super) fn chains(restrictions: &Restrictions, containers: &Containers) -> [Chain; 2] {
    let links = [format!("{HOST_PREFIX}*"), DOCKER_GATEWAY.to_owned()];
    let mut client_rules =
        Vec::from(links.map(|link| format!("iifname \"{link}\" goto allow-containers")));
    let mut container_rules = Vec::new();

    for run in port_runs(restrictions) {
        let Some(allowed) = merged(run.value) else { continue };
        let ports = RestrictedPorts { first: run.first, numbers: run.numbers(), allowed };
        container_rules.extend(ports.container_rules(containers));
        client_rules.push(ports.client_rule());
    }
    [Chain::new(TABLE, "allow-containers", container_rules), Chain::new(TABLE, CHAIN, client_rules)]
}

/// Consecutive published ports that admit the same clients.
struct RestrictedPorts {
    first: HostPort,
    /// The port numbers, as `FIRST[-LAST]`.
    numbers: String,
    allowed: Vec<IpNet>,
}

impl RestrictedPorts {
    /// Returns the rule that drops external clients outside the allowed ranges.
    fn client_rule(&self) -> String {
        let (ip, _) = family_names(self.first.family);
        self.drop_rule(&except(ip, "saddr", &self.allowed))
    }

    /// Returns the rules for local containers. A container passes if it connects to an allowed
    /// address of the host, or if its source address is allowed and is not a NAT address.
    fn container_rules(&self, containers: &Containers) -> Vec<String> {
        let (ip, _) = family_names(self.first.family);
        let is_allowed = |address: &&IpAddr| self.allowed.iter().any(|net| net.contains(*address));
        let allowed_host_ips: Vec<_> = containers.host.iter().filter(is_allowed).collect();
        let to_unlisted = except(ip, "daddr", &allowed_host_ips);
        let from_unlisted = except(ip, "saddr", &self.allowed);

        let mut rules = Vec::new();
        // Drop NAT addresses explicitly where an allowed range would otherwise admit them.
        for nat_range in &containers.nat_ranges {
            if self.allowed.iter().any(|net| net.contains(nat_range) || nat_range.contains(net)) {
                rules.push(self.drop_rule(&format!("{to_unlisted}{ip} saddr {nat_range} ")));
            }
        }
        rules.push(self.drop_rule(&format!("{to_unlisted}{from_unlisted}")));
        rules
    }

    /// Returns a rule that drops the packets to these ports that match `clients`, which is empty or
    /// ends with a space.
    fn drop_rule(&self, clients: &str) -> String {
        let Self { first, numbers, .. } = self;
        let (ip, nfproto) = family_names(first.family);
        let host = match first.ip {
            Some(host) => format!("{ip} daddr {host}"),
            None => format!("meta nfproto {nfproto}"),
        };
        let protocol = first.protocol;
        format!("{host} {protocol} dport {numbers} {clients}fib daddr type local counter drop")
    }
}

/// Builds the SNAT rules that keep a backend from reopening a revoked UDP flow.
///
/// After the flow's conntrack entry is deleted, the backend's next reply starts a new connection on
/// the host. Plain masquerading would keep the source port, and conntrack would then admit the
/// client's packets to the published port as replies. These rules choose a random port instead.
pub(super) fn reply_rules(restrictions: &Restrictions, ports: &Ports) -> Vec<String> {
    let udp = restrictions.iter().filter(|(at, _)| at.protocol == Protocol::Udp);
    // Only a backend that listens on the published port number can reopen the flow.
    let same_port = udp.filter_map(|(at, ranges)| {
        let backend = ports.get(at)?;
        (backend.port() == at.port).then_some((at, (ranges, backend.ip())))
    });

    let rules = port_runs(same_port).into_iter().filter_map(|run| {
        let port = run.numbers();
        let (ranges, backend) = run.value;
        let (ip, _) = family_names(run.first.family);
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
    use weft_desired::UplinkPools;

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
            uplink_pools: UplinkPools {
                nat_ranges: vec!["10.119.0.0/16".parse().unwrap()],
                links: vec!["169.254.192.0/18".parse().unwrap()],
            },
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
