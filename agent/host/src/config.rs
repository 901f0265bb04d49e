//! The agent's configuration: one TOML file in which every key has a default.
//!
//! The flags of `weft agent` override the file. The daemon reads the result once, at startup.

pub(crate) mod selector;

use std::{
    collections::BTreeMap,
    io,
    net::{Ipv4Addr, SocketAddr},
    num::{NonZeroU32, NonZeroU64},
    path::{Path, PathBuf},
    time::Duration,
};

use ipnet::Ipv4Net;
use serde::{Deserialize, Deserializer, de};
pub use weft_api::{DEFAULT_SOCKET, DEFAULT_STATE_DIR};
use weft_dns::{Resolvers, resolv_conf};
use weft_model::{CollectTree as _, DnsName, Suite, parse};
use weft_tunnel::{Offload, OffloadSwitches};

use self::selector::Selector;
use crate::text_file;

/// The default UDP port for QUIC connections between agents.
pub const AGENT_PORT: u16 = 6790;
/// The default UDP port of the first queue for encrypted traffic.
pub const SEALED_PORT: u16 = 6791;
pub const DEFAULT_CONFIG: &str = "/etc/weft/weft.toml";
const DEFAULT_UPLINK_POOL: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(169, 254, 192, 0), 18);

/// The agent's settings. Every key has a default, and an unknown key is an error.
#[derive(Clone, Debug, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Config {
    /// The directory for the node's identity, join tokens and records.
    pub state_dir: PathBuf,
    /// The path of the API's Unix socket, created with mode 0660.
    pub socket: PathBuf,
    /// The name of the group that owns the API socket.
    pub socket_group: Option<String>,
    /// The directory in which each network's namespace is mounted. `ip netns` reads `/run/netns`.
    pub runtime_dir: PathBuf,
    /// The address and UDP port to bind for connections from other agents.
    pub listen: Option<SocketAddr>,
    /// The address, interface or subnet through which other hosts reach this host.
    pub advertise: Option<Selector>,
    /// The VXLAN UDP port, which must be the same on all hosts. RFC 7348 assigns 4789.
    pub vxlan_port: u16,
    /// The listen address for Prometheus `/metrics`. An empty string disables the listener.
    #[serde(deserialize_with = "optional_address")]
    pub metrics: Option<SocketAddr>,
    /// The DNS domain of all names in the cluster.
    pub domain: DnsName,
    /// The TTL of DNS answers, in seconds.
    pub dns_ttl: u32,
    /// The upstream DNS servers for names outside the cluster. If empty, `/etc/resolv.conf` is
    /// used.
    pub dns_upstream: Vec<DnsServer>,
    /// Per-domain upstream DNS servers, which take precedence over `dns_upstream`.
    pub dns_domains: BTreeMap<DnsName, Vec<DnsServer>>,
    /// The range for the uplinks between the host and its networks. Each network uses a /31. If the
    /// file sets it, its upper half holds the aliases of containers and services.
    pub uplink_pool: Option<Ipv4Net>,
    /// Seconds for which a released address is quarantined before it is allocated automatically
    /// again.
    pub address_rest: u32,
    /// The maximum number of egress connections of each container address. The default depends on
    /// the size of the host's conntrack table.
    pub connection_limit: Option<NonZeroU32>,
    /// Whether tc programs may forward packets past the nftables rules.
    pub fast_path: bool,
    /// Whether this host supports encrypted networks.
    pub encryption: bool,
    /// The UDP port of queue 0 for encrypted traffic. Queue N uses this port plus N.
    pub sealed_port: u16,
    /// The number of queues for encrypted traffic. The default depends on the number of CPU cores.
    #[serde(alias = "sealed_lanes", deserialize_with = "queues")]
    pub sealed_queues: Option<u8>,
    /// The accepted cipher suites, in order of preference. If empty, the order depends on the CPU.
    #[serde(deserialize_with = "distinct")]
    pub sealed_suites: Vec<Suite>,
    /// The number of bytes after which an encryption key is rotated.
    pub sealed_rekey_bytes: NonZeroU64,
    /// The number of seconds after which an encryption key is rotated.
    pub sealed_rekey_seconds: NonZeroU32,
    /// The kernel offloads that encrypted networks may use. The file lists the offloads to disable.
    #[serde(rename = "sealed_offloads_off", deserialize_with = "all_but")]
    pub sealed_offloads: OffloadSwitches,
    /// Whether this host relays encrypted packets between hosts that cannot reach each other
    /// directly.
    pub relay: bool,
    /// Whether this host refuses members whose certificate has expired or is from a retired CA.
    pub strict_expiry: bool,
    /// The directory of executables that `exec` health checks may run on this host.
    pub check_programs: PathBuf,
    /// Whether to serve the `weft` network and IPAM drivers to the local Docker daemon.
    pub docker: bool,
    /// The directory in which Docker discovers plugin sockets.
    pub docker_plugin_dir: PathBuf,
    /// The path of the Docker API socket.
    pub docker_socket: PathBuf,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            state_dir: DEFAULT_STATE_DIR.into(),
            socket: DEFAULT_SOCKET.into(),
            socket_group: None,
            runtime_dir: "/run/netns".into(),
            listen: None,
            advertise: None,
            vxlan_port: 4789,
            metrics: Some(SocketAddr::from((Ipv4Addr::LOCALHOST, 9480))),
            domain: "weft.internal".parse().expect("the default domain is valid"),
            dns_ttl: 5,
            dns_upstream: Vec::new(),
            dns_domains: BTreeMap::new(),
            uplink_pool: None,
            address_rest: 60,
            connection_limit: None,
            fast_path: true,
            encryption: true,
            sealed_port: SEALED_PORT,
            sealed_queues: None,
            sealed_suites: Vec::new(),
            sealed_rekey_bytes: NonZeroU64::new(1 << 36).expect("not zero"),
            sealed_rekey_seconds: NonZeroU32::new(120).expect("not zero"),
            sealed_offloads: OffloadSwitches::ALL_ON,
            relay: true,
            strict_expiry: false,
            check_programs: "/etc/weft/checks".into(),
            docker: true,
            docker_plugin_dir: "/run/docker/plugins".into(),
            docker_socket: "/run/docker.sock".into(),
        }
    }
}

/// The address of a DNS server: `10.0.0.53`, `127.0.0.1:8600`, `[fd00::53]:5353` or `fe80::1%eth0`.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq)]
#[serde(try_from = "String")]
pub struct DnsServer(pub SocketAddr);

impl TryFrom<String> for DnsServer {
    type Error = InvalidDnsServer;

    fn try_from(text: String) -> Result<Self, InvalidDnsServer> {
        let index_of = |name: &str| nix::net::if_::if_nametoindex(name).ok();
        let word = parse::trim(&text);
        // Reject text with several words, because the `resolv.conf` parser would silently drop all
        // but the first.
        if word.contains(is_separator) {
            return Err(InvalidDnsServer(text));
        }
        let written = format!("nameserver {word}");
        let server = resolv_conf::parse(&written, index_of).servers.first().copied();
        server.or_else(|| word.parse().ok()).map(Self).ok_or(InvalidDnsServer(text))
    }
}

#[derive(Debug, thiserror::Error)]
#[error("invalid DNS server {:?}: {}", .0, self.reason())]
pub struct InvalidDnsServer(String);

impl InvalidDnsServer {
    fn reason(&self) -> &'static str {
        if self.lacks_interface() {
            "its interface does not exist"
        } else {
            "expected IP, IP:PORT, or IP%INTERFACE for a link-local address"
        }
    }

    /// Distinguishes a missing interface from a syntax error, by parsing the text again as if every
    /// interface existed.
    fn lacks_interface(&self) -> bool {
        let word = parse::trim(&self.0);
        !word.contains(is_separator)
            && !resolv_conf::parse(&format!("nameserver {word}"), |_| Some(1)).servers.is_empty()
    }
}

/// Returns whether the configuration in `text` has a DNS server on an interface that is missing.
fn names_missing_interface(text: &str) -> bool {
    #[derive(Deserialize)]
    struct Servers {
        dns_upstream: Vec<String>,
    }

    let Ok(Servers { dns_upstream }) = toml::from_str(text) else { return false };
    let mut servers = dns_upstream.into_iter().map(DnsServer::try_from);
    servers.any(|server| server.is_err_and(|error| error.lacks_interface()))
}

fn is_separator(c: char) -> bool {
    c.is_whitespace() || matches!(c, '#' | ';')
}

impl Config {
    /// Returns the configured upstream DNS servers.
    pub fn resolvers(&self) -> Resolvers {
        let addresses = |servers: &[DnsServer]| servers.iter().map(|server| server.0).collect();
        let domains = self.dns_domains.iter();
        Resolvers {
            domains: domains.map(|(name, own)| (name.clone(), addresses(own))).collect_tree(),
            ..Resolvers::from(addresses(&self.dns_upstream))
        }
    }

    /// Reads the configuration from `path`, or from the default file if `path` is `None`.
    ///
    /// # Errors
    ///
    /// Fails if the file is unreadable or invalid. A missing default file is not an error.
    pub fn load(path: Option<&Path>) -> Result<Self, ConfigError> {
        let file = path.unwrap_or_else(|| Path::new(DEFAULT_CONFIG));
        match text_file::read(file) {
            Ok(text) => {
                Self::parse(&text).map_err(|source| ConfigError::invalid(file, &text, source))
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound && path.is_none() => {
                Ok(Self::default())
            }
            Err(source) => Err(ConfigError::Unreadable { path: file.into(), source }),
        }
    }

    fn parse(text: &str) -> Result<Self, toml::de::Error> {
        toml::from_str(text)
    }

    /// Returns the configured or default range for the uplinks.
    pub fn uplink_pool(&self) -> Ipv4Net {
        self.uplink_pool.unwrap_or(DEFAULT_UPLINK_POOL)
    }

    /// Checks that the VXLAN port, the encryption ports and the agent's port `agent` are all
    /// different.
    ///
    /// # Errors
    ///
    /// Fails if two ports collide, or if the encryption ports do not fit in the valid port range.
    /// The error names both configuration keys.
    pub fn refuse_port_clash(&self, agent: u16) -> Result<(), PortClash> {
        let vxlan = self.vxlan_port;
        if agent == vxlan {
            return Err(PortClash::Agent { port: agent });
        }
        if !self.encryption {
            return Ok(());
        }

        let first = self.sealed_port;
        let queues = self.queues();
        let last = match first.checked_add(u16::from(queues) - 1) {
            Some(last) if first != 0 => last,
            _ => return Err(PortClash::Range { first, queues }),
        };

        let other_ports = [(agent, "listen"), (vxlan, "vxlan_port")];
        match other_ports.into_iter().find(|(port, _)| (first..=last).contains(port)) {
            None => Ok(()),
            Some((port, key)) => Err(PortClash::Sealed { first, last, port, key }),
        }
    }

    /// Returns the number of queues for encrypted traffic on this host.
    pub fn queues(&self) -> u8 {
        self.sealed_queues.unwrap_or_else(|| {
            let cores = std::thread::available_parallelism().map_or(1, usize::from);
            // Each queue has two threads, so use one queue for every two cores.
            u8::try_from((cores / 2).clamp(2, 4).min(cores)).expect("at most 4")
        })
    }

    /// Returns the configured or default limit on the egress connections of a container address.
    pub fn connection_limit(&self) -> NonZeroU32 {
        self.connection_limit.unwrap_or_else(weft_vxlan::limits::default_connection_limit)
    }

    pub fn quarantine(&self) -> Duration {
        Duration::from_secs(self.address_rest.into())
    }
}

fn optional_address<'de, D: Deserializer<'de>>(text: D) -> Result<Option<SocketAddr>, D::Error> {
    listen_address(&String::deserialize(text)?).map_err(de::Error::custom)
}

/// Parses the address of an optional listener. `none` and an empty string disable it.
pub fn listen_address(text: &str) -> Result<Option<SocketAddr>, String> {
    match parse::trim(text) {
        off if off.is_empty() || off.eq_ignore_ascii_case("none") => Ok(None),
        address => address.parse().map(Some).map_err(|_| {
            format!(
                "invalid address {text:?}: expected ADDRESS:PORT, such as 127.0.0.1:9480, or \
                 \"none\" to disable the listener"
            )
        }),
    }
}

fn queues<'de, D: Deserializer<'de>>(queues: D) -> Result<Option<u8>, D::Error> {
    match i64::deserialize(queues)? {
        queues @ 1..=8 => Ok(u8::try_from(queues).ok()),
        other => Err(de::Error::custom(format!("invalid queue count {other}: expected 1 to 8"))),
    }
}

fn distinct<'de, D: Deserializer<'de>>(suites: D) -> Result<Vec<Suite>, D::Error> {
    let suites = Vec::<Suite>::deserialize(suites)?;
    let twice = suites.iter().enumerate().find(|(at, suite)| suites[..*at].contains(suite));
    match twice {
        None => Ok(suites),
        Some((_, suite)) => {
            Err(de::Error::custom(format!("cipher suite {} is listed twice", suite.as_str())))
        }
    }
}

/// Deserialises a list of offloads to disable. All others stay enabled.
fn all_but<'de, D: Deserializer<'de>>(names: D) -> Result<OffloadSwitches, D::Error> {
    let mut switches = OffloadSwitches::ALL_ON;
    for name in Vec::<String>::deserialize(names)? {
        let offload = Offload::ALL.into_iter().find(|offload| offload.as_str() == name);
        let switch = match offload {
            Some(Offload::TapTso) => &mut switches.tap_tso,
            Some(Offload::TapUso) => &mut switches.tap_uso,
            Some(Offload::UdpSegment) => &mut switches.udp_segment,
            Some(Offload::UdpGro) => &mut switches.udp_gro,
            None => {
                let known = Offload::ALL.map(Offload::as_str).join(", ");
                return Err(de::Error::custom(format!(
                    "unknown offload {name:?}: expected one of {known}"
                )));
            }
        };
        *switch = false;
    }
    Ok(switches)
}

/// A conflict between the UDP ports in the configuration.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
pub enum PortClash {
    #[error("listen and vxlan_port both use UDP port {port}; change one of them")]
    Agent { port: u16 },
    #[error(
        "sealed_port {first} is out of range for sealed_queues {queues}: expected 1 to {}",
        u16::MAX - u16::from(*queues) + 1
    )]
    Range { first: u16, queues: u8 },
    #[error(
        "{key} {port} overlaps UDP ports {first} to {last}, which sealed_port and \
         sealed_queues reserve; change one of them"
    )]
    Sealed { first: u16, last: u16, port: u16, key: &'static str },
}

#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    #[error("cannot read configuration file {} (use --config to select another file)", path.display())]
    Unreadable { path: PathBuf, source: io::Error },
    #[error("invalid configuration file {}", path.display())]
    Invalid { path: PathBuf, source: toml::de::Error, lacks_interface: bool },
}

impl ConfigError {
    fn invalid(path: &Path, text: &str, source: toml::de::Error) -> Self {
        Self::Invalid { path: path.into(), source, lacks_interface: names_missing_interface(text) }
    }

    /// Returns whether only an edit of the file can cure the error. A missing file or interface is
    /// not permanent, because it may still appear.
    pub fn is_permanent(&self) -> bool {
        use io::ErrorKind::{FileTooLarge, InvalidData, IsADirectory};
        match self {
            Self::Unreadable { source, .. } => {
                matches!(source.kind(), FileTooLarge | InvalidData | IsADirectory)
            }
            Self::Invalid { lacks_interface, .. } => !lacks_interface,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_interface_is_not_a_permanent_error() {
        let is_permanent = |text| {
            let source = Config::parse(text).unwrap_err();
            ConfigError::invalid(Path::new(""), text, source).is_permanent()
        };
        assert!(
            ["metrics = [", "typo = 1", "dns_upstream = ['x%lo']"].into_iter().all(is_permanent)
        );
        assert!(!is_permanent("dns_upstream = ['fe80::1%absent0']"));
    }

    #[test]
    fn empty_file_gives_defaults() {
        assert_eq!(Config::parse("").unwrap().vxlan_port, 4789);
    }

    #[test]
    fn error_names_invalid_key_or_value() {
        for (text, word) in [
            ("vxlan_prot = 1", "vxlan_prot"),
            ("vxlan_port = 70000", "70000"),
            ("metrics = \"nine\"", "nine"),
            ("dns_upstream = [\"192.0.2.1 192.0.2.2\"]", "invalid DNS server"),
            ("domain = \"-\"", "\"-\""),
            ("uplink_pool = \"10.0.0.0\"", "uplink_pool"),
            ("sealed_queues = 9", "invalid queue count 9"),
            ("sealed_queues = 0", "invalid queue count 0"),
            ("sealed_suites = [\"rot13\"]", "rot13"),
            ("sealed_suites = [\"aes128-gcm\", \"aes128-gcm\"]", "twice"),
            ("sealed_rekey_bytes = 0", "zero"),
            ("sealed_rekey_seconds = 0", "zero"),
            ("sealed_offloads_off = [\"lro\"]", "tap-tso, tap-uso, udp-segment, udp-gro"),
        ] {
            let error = Config::parse(text).unwrap_err().to_string();
            assert!(error.contains(word), "{error}");
        }
    }

    #[test]
    fn fast_path_is_read_and_checked() {
        let of = |text| Config::parse(text).map(|config| config.fast_path);
        assert_eq!(of("relay = false"), Ok(true));
        assert_eq!(of("relay = false\n  'fast_path' = false # off\ndns_ttl = 1"), Ok(false));
        for (text, place) in
            [("fast_path = 0", "line 1"), ("fast_path = true\nrelay = 1", "line 2")]
        {
            assert!(of(text).unwrap_err().to_string().contains(place), "{text}");
        }
    }

    #[test]
    fn default_pool_in_the_file_counts_as_set() {
        let of = |text| Config::parse(text).unwrap().uplink_pool;
        assert_eq!(of(""), None);
        assert_eq!(of("uplink_pool = '169.254.192.0/18'"), Some(DEFAULT_UPLINK_POOL));
    }

    #[test]
    fn only_listed_offloads_are_disabled() {
        let config = Config::parse("sealed_offloads_off = [\"tap-uso\"]").unwrap();
        let expected = OffloadSwitches { tap_uso: false, ..OffloadSwitches::ALL_ON };
        assert_eq!(config.sealed_offloads, expected);
    }

    #[test]
    fn port_clash_names_both_keys() {
        let clash = |text: &str, agent: u16| {
            let refused = Config::parse(text).unwrap().refuse_port_clash(agent);
            refused.err().map(|clash| clash.to_string())
        };
        assert_eq!(clash("sealed_queues = 4", AGENT_PORT), None);
        for (text, agent, words) in [
            ("", 4789, ["listen", "vxlan_port"]),
            ("sealed_queues = 4\nsealed_port = 6787", 6790, ["listen", "sealed_port"]),
            ("sealed_port = 4789", 6790, ["vxlan_port", "sealed_port"]),
            ("sealed_port = 65535\nsealed_queues = 2", 6790, ["65535", "sealed_queues"]),
            ("sealed_port = 0", 6790, ["sealed_port 0", "sealed_queues"]),
        ] {
            let message = clash(text, agent).unwrap();
            assert!(words.iter().all(|word| message.contains(word)), "{message}");
        }
        assert_eq!(clash("encryption = false\nsealed_port = 6790", 6790), None);
    }

    #[test]
    fn sample_file_matches_defaults() {
        let sample = include_str!("../../../deploy/weft.toml");
        let uncommented: String = sample
            .lines()
            .filter_map(|line| {
                line.strip_prefix('#').filter(|rest| rest.contains(" = ")).or(Some(line))
            })
            .filter(|line| !line.starts_with('#'))
            .collect::<Vec<_>>()
            .join("\n");
        let config = Config::parse(&uncommented).unwrap();
        let default = Config::default();
        assert_eq!(config.sealed_rekey_bytes, default.sealed_rekey_bytes);
        assert_eq!(config.sealed_port, default.sealed_port);
    }
}
