//! Generates `/etc/resolv.conf` and `/etc/hosts` for `weft run`.

use std::{
    net::{IpAddr, SocketAddr, ToSocketAddrs},
    str::FromStr,
};

use anyhow::Context as _;
use clap::Args;
use weft_api::types::Attached;
use weft_dns::resolv_conf;
use weft_host::{
    container::labels::{DNS_LABEL, server_address},
    sandbox::{
        self,
        private_files::{self, PrivateFile},
    },
};
use weft_model::{DnsName, Label, parse};
use weft_vxlan::Namespace;

/// The DNS flags of `weft run`, modelled on `docker run`.
#[derive(Args, Clone, Debug, Default)]
pub(crate) struct ResolverOptions {
    /// DNS server for external names, queried from inside the container (default: the host's
    /// servers)
    #[arg(long, value_name = "IP[:PORT]", value_parser = server)]
    dns: Vec<SocketAddr>,
    /// DNS search domain, or "." for none (default: the cluster's domain and the host's search
    /// domains)
    #[arg(long, value_name = "DOMAIN", value_parser = search_domain)]
    dns_search: Vec<String>,
    /// Add an entry to /etc/hosts. Use host-gateway as the IP for this host's address
    #[arg(long, value_name = "NAME:IP")]
    add_host: Vec<HostEntry>,
    /// Container hostname (default: the value of --name)
    #[arg(long, value_name = "NAME", value_parser = hostname)]
    hostname: Option<DnsName>,
}

impl ResolverOptions {
    pub(crate) fn hostname(&self, name: &Label) -> String {
        self.hostname.as_ref().map_or_else(|| name.to_string(), ToString::to_string)
    }

    /// Returns the first supplied flag that requires a network.
    pub(crate) fn first_network_flag(&self) -> Option<&'static str> {
        let given = [
            ("--dns", !self.dns.is_empty()),
            ("--dns-search", !self.dns_search.is_empty()),
            ("--add-host", !self.add_host.is_empty()),
        ];
        given.into_iter().find(|(_, is_given)| *is_given).map(|(option, _)| option)
    }

    /// Returns the endpoint label that passes the `--dns` servers to the agent.
    pub(crate) fn label(&self) -> Option<(String, String)> {
        let servers: Vec<String> = self.dns.iter().map(ToString::to_string).collect();
        (!servers.is_empty()).then(|| (DNS_LABEL.to_owned(), servers.join(",")))
    }

    /// Mounts the generated files over the host's, for this process and its children.
    ///
    /// # Errors
    ///
    /// Fails if a mount fails or `host-gateway` cannot be resolved.
    pub(crate) fn apply(&self, host: &HostFiles, attached: &[Attached]) -> anyhow::Result<()> {
        sandbox::hide_name_services()?;
        let text = self.resolv_conf(&host.search, attached);
        let resolv_conf = PrivateFile::create(resolv_conf::PATH, &text)?;

        let gateway = if self.add_host.iter().any(|known| known.address.is_none()) {
            Some(host_address(attached)?)
        } else {
            None
        };
        let hosts = PrivateFile::create(HOSTS, &self.hosts(attached, gateway))?;
        private_files::keep_mounted(&[resolv_conf, hosts], &host.namespace)
            .context("cannot start the watcher of /etc/resolv.conf and /etc/hosts")
    }

    /// Generates `resolv.conf`. With `ndots:0`, short names are resolved in the cluster before the
    /// search domains, where a wildcard record could match them. The search list includes the
    /// cluster's domain for resolvers that never send single-label queries, such as
    /// systemd-resolved. Docker sets `ndots:0` too, and musl then ignores the search domains.
    fn resolv_conf(&self, host_search: &[String], attached: &[Attached]) -> String {
        let mut resolvers: Vec<IpAddr> = Vec::new();
        for resolver in attached.iter().flat_map(|attached| &attached.resolvers) {
            if !resolvers.contains(resolver) {
                resolvers.push(*resolver);
            }
        }

        let cluster_domain = attached.first().map(|attached| attached.domain.to_string());
        let search: Vec<&String> = if self.dns_search.is_empty() {
            cluster_domain.iter().chain(host_search).collect()
        } else {
            self.dns_search.iter().filter(|domain| *domain != ".").collect()
        };

        // libc reads at most three name servers (resolv.conf(5)).
        let servers = resolvers.iter().take(3).map(|resolver| format!("nameserver {resolver}\n"));
        let rest = if search.is_empty() {
            "options attempts:3\n".to_owned()
        } else {
            let search: Vec<&str> = search.into_iter().map(String::as_str).collect();
            format!("search {}\noptions ndots:0 attempts:3\n", search.join(" "))
        };
        servers.chain([rest]).collect()
    }

    /// Generates `/etc/hosts`, with the container's addresses on its first network and the
    /// `--add-host` entries. `gateway` is the address for `host-gateway`.
    fn hosts(&self, attached: &[Attached], gateway: Option<IpAddr>) -> String {
        let mut text =
            "127.0.0.1\tlocalhost\n::1\tlocalhost ip6-localhost ip6-loopback\n".to_owned();
        if let Some(Attached { endpoint, domain, .. }) = attached.first() {
            let full = format!("{}.{}.{domain}", endpoint.name, endpoint.network);
            let mut names = vec![full, endpoint.name.to_string()];
            names.extend(self.hostname.iter().map(ToString::to_string));
            names.dedup();
            for address in &endpoint.addresses {
                text.push_str(&format!("{}\t{}\n", address.addr(), names.join(" ")));
            }
        }

        for HostEntry { name, address } in &self.add_host {
            if let Some(ip) = address.or(gateway) {
                text.push_str(&format!("{ip}\t{name}\n"));
            }
        }
        text
    }
}

/// The host's resolver settings that containers inherit.
#[derive(Clone, Debug)]
pub(crate) struct HostFiles {
    search: Vec<String>,
    /// The host's network namespace.
    namespace: Namespace,
}

impl HostFiles {
    /// Reads the host's `resolv.conf`. Must run before this process leaves the host's namespaces.
    pub(crate) fn read() -> anyhow::Result<Self> {
        Ok(Self { search: resolv_conf::of_host().search, namespace: Namespace::current()? })
    }
}

/// A value of `--add-host`: `NAME:IP`, `NAME=IP` or `NAME:host-gateway`.
#[derive(Clone, Debug, Eq, PartialEq)]
struct HostEntry {
    name: DnsName,
    /// The address, or `None` for `host-gateway`.
    address: Option<IpAddr>,
}

impl FromStr for HostEntry {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (name, address) = text.split_once([':', '=']).ok_or("expected NAME:IP")?;
        let name = dns_name(name)?;
        let address = parse::trim(address);
        let ip = address.trim_start_matches('[').trim_end_matches(']');
        let address = match address {
            "host-gateway" => None,
            _ => Some(parse::address(ip)?),
        };
        Ok(Self { name, address })
    }
}

fn dns_name(text: &str) -> Result<DnsName, String> {
    parse::trim(text).parse::<DnsName>().map_err(|error| error.to_string())
}

/// Parses a search domain. Rejects spaces and special characters, because `resolv.conf` has no
/// quoting.
fn search_domain(text: &str) -> Result<String, String> {
    let domain = parse::trim(text);
    let is_valid = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
    if domain.is_empty() || !domain.chars().all(is_valid) {
        return Err("expected one domain, such as corp.example, or \".\" for none".into());
    }
    Ok(domain.into())
}

fn hostname(text: &str) -> Result<DnsName, String> {
    let name = dns_name(text)?;
    if name.as_str().len() > HOST_NAME_MAX {
        return Err(format!("Linux limits a hostname to {HOST_NAME_MAX} characters"));
    }
    Ok(name)
}

fn server(text: &str) -> Result<SocketAddr, String> {
    server_address(parse::trim(text))
        .ok_or_else(|| format!("invalid DNS server {text:?}: expected IP or IP:PORT"))
}

/// Resolves the host's address through the agent's DNS server. The generated `resolv.conf` must
/// already be mounted.
fn host_address(attached: &[Attached]) -> anyhow::Result<IpAddr> {
    let domain = attached.first().map(|attached| &attached.domain);
    let name = format!("host.{}", domain.context("host-gateway requires a network")?);
    let mut found = (name.as_str(), 0)
        .to_socket_addrs()
        .with_context(|| format!("cannot resolve {name} for host-gateway"))?;
    Ok(found.next().with_context(|| format!("{name} has no address"))?.ip())
}

const HOST_NAME_MAX: usize = 64;
const HOSTS: &str = "/etc/hosts";

#[cfg(test)]
mod tests {
    use super::*;

    fn attached() -> Attached {
        serde_json::from_value(serde_json::json!({
            "id": "11111111111111111111111111111111", "name": "shop", "aliases": [],
            "network": "app", "network_id": "22222222222222222222222222222222", "node": "h1",
            "node_id": "33333333333333333333333333333333", "mac": "02:00:00:00:00:01",
            "addresses": ["10.1.0.8/24", "fd00::8/64"], "reachable": true,
            "gateways": ["10.1.0.1"], "resolvers": ["127.0.0.11"], "mtu": 1450,
            "domain": "weft.internal", "default_route": true, "sandbox": "7",
        }))
        .unwrap()
    }

    #[test]
    fn hosts_file_lists_own_and_added_names() {
        let known = ["files:10.0.0.9", "six=[fd00::9]", "host:host-gateway"];
        let options = ResolverOptions {
            add_host: known.iter().map(|text| text.parse().unwrap()).collect(),
            hostname: "box.example".parse().ok(),
            ..ResolverOptions::default()
        };
        assert_eq!(
            options.hosts(&[attached()], "192.0.2.1".parse().ok()),
            "127.0.0.1\tlocalhost\n\
             ::1\tlocalhost ip6-localhost ip6-loopback\n\
             10.1.0.8\tshop.app.weft.internal shop box.example\n\
             fd00::8\tshop.app.weft.internal shop box.example\n\
             10.0.0.9\tfiles\nfd00::9\tsix\n192.0.2.1\thost\n"
        );
        for wrong in ["files", "files:10.0.0", "no name:10.0.0.9"] {
            assert!(wrong.parse::<HostEntry>().is_err(), "{wrong}");
        }
    }

    #[test]
    fn cluster_domain_is_searched_first() {
        let text = |search: &[&str], given: &[&str]| {
            let own = |list: &[&str]| list.iter().map(ToString::to_string).collect::<Vec<_>>();
            let options = ResolverOptions { dns_search: own(given), ..ResolverOptions::default() };
            options.resolv_conf(&own(search), &[attached(), attached()])
        };
        let searched = |domains: &str| {
            format!("nameserver 127.0.0.11\nsearch {domains}\noptions ndots:0 attempts:3\n")
        };
        assert_eq!(text(&[], &[]), searched("weft.internal"));
        assert_eq!(text(&["corp.example"], &[]), searched("weft.internal corp.example"));
        assert_eq!(text(&["x.example"], &["corp.example"]), searched("corp.example"));
        assert_eq!(text(&["x.example"], &["."]), "nameserver 127.0.0.11\noptions attempts:3\n");
    }
}
