//! The list of upstream servers. The agent publishes it, and the upstream client selects from it
//! for each query.

use std::{collections::BTreeMap, net::SocketAddr};

use weft_model::DnsName;

/// The upstream DNS servers for names outside the cluster.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Resolvers {
    /// The default servers, in order of preference.
    pub servers: Vec<SocketAddr>,
    /// Whether `servers` is libc's default (localhost) rather than configured. An implied server
    /// may not exist.
    pub is_implied: bool,
    /// Whether `servers` are queried only over TCP, as with `options use-vc`.
    pub use_tcp: bool,
    /// Per-domain servers that override `servers`. The longest matching domain wins.
    pub domains: BTreeMap<DnsName, Vec<SocketAddr>>,
}

impl Resolvers {
    /// Returns whether `server` must be queried over TCP.
    pub fn needs_tcp(&self, server: SocketAddr) -> bool {
        self.use_tcp && self.servers.contains(&server)
    }

    /// Returns the servers for `name`, which must be lower case and have no trailing dot.
    pub(crate) fn servers_for(&self, name: &str) -> &[SocketAddr] {
        let is_within = |domain: &str| {
            let rest = name.strip_suffix(domain);
            rest.is_some_and(|rest| rest.is_empty() || rest.ends_with('.'))
        };
        let domains = self.domains.iter().filter(|(domain, _)| is_within(domain.as_str()));
        let longest = domains.max_by_key(|(domain, _)| domain.as_str().len());
        longest.map_or(self.servers.as_slice(), |(_, servers)| servers.as_slice())
    }
}

impl From<Vec<SocketAddr>> for Resolvers {
    fn from(servers: Vec<SocketAddr>) -> Self {
        Self { servers, ..Self::default() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn longest_matching_domain_wins() {
        let at = |last: u8| SocketAddr::from(([192, 0, 2, last], 53));
        let domain = |text: &str, last| (text.parse().unwrap(), vec![at(last)]);
        let mut resolvers = Resolvers::from(vec![at(1)]);
        resolvers.domains.extend([domain("corp.example", 2), domain("lab.corp.example", 3)]);
        for (name, last) in [
            ("example", 1),
            ("notcorp.example", 1),
            ("corp.example", 2),
            ("db.corp.example", 2),
            ("x.lab.corp.example", 3),
            ("", 1),
        ] {
            assert_eq!(resolvers.servers_for(name), [at(last)], "{name}");
        }
    }
}
