//! Ports, which connect sandboxes to networks: the core's attach requests, and the data plane's
//! results and events.

use std::{fmt, net::IpAddr, path::PathBuf};

use weft_model::{EndpointId, MacAddr, NetworkId};

/// An IP address and the prefix length of its subnet. The host bits are significant.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub struct Prefix {
    pub ip: IpAddr,
    /// The prefix length in bits: up to 32 for IPv4 and 128 for IPv6.
    pub len: u8,
}

impl Prefix {
    /// Returns the host prefix (/32 or /128) for `ip`.
    pub fn of_host(ip: IpAddr) -> Self {
        Self { ip, len: if ip.is_ipv4() { 32 } else { 128 } }
    }

    /// Returns whether the prefix is a /32 or /128 host prefix.
    pub fn is_host(self) -> bool {
        self == Self::of_host(self.ip)
    }
}

/// The network namespace that a port connects to.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Sandbox {
    /// The network namespace of the process with this PID.
    Pid(u32),
    /// A bind-mounted network namespace, such as `/run/netns/web` or
    /// `/var/run/docker/netns/8940ce25c163`.
    Path(PathBuf),
    /// No namespace yet. The container end of the port stays in the host's namespace, down and
    /// without addresses, until the container engine moves it. Docker's remote drivers work this
    /// way.
    Engine,
    /// The host's namespace. Host processes can then reach the network, but no traffic is
    /// forwarded.
    Host,
}

/// A request to attach a sandbox to a network.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct AttachSpec {
    pub network: NetworkId,
    pub endpoint: EndpointId,
    pub sandbox: Sandbox,
    /// The interface name in the sandbox, at most 15 bytes. Defaults to the first free `ethN`.
    ///
    /// With [`Sandbox::Engine`], this is the temporary name in the host's namespace. With
    /// [`Sandbox::Host`], the name is always [`exposed_name`].
    pub ifname: Option<String>,
    pub mac: MacAddr,
    /// The interface's addresses. With [`Sandbox::Engine`], the container engine configures them.
    pub addresses: Vec<Prefix>,
    /// The gateways for default routes, at most one per family. Empty if the sandbox already has a
    /// default route through its first network.
    pub gateways: Vec<IpAddr>,
    /// The MTU in bytes. Defaults to the network's MTU.
    pub mtu: Option<u16>,
}

/// The interface names of a newly created or adopted port.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Attached {
    /// The interface's name in the sandbox.
    pub ifname: String,
    /// The bridge port's name in the network's namespace.
    pub host_ifname: String,
}

/// A port found in the kernel, regardless of which process created it.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct FoundPort {
    pub network: NetworkId,
    pub endpoint: EndpointId,
    /// The sandbox's allowed source MAC address, or `None` on a macvlan network.
    pub mac: Option<MacAddr>,
    pub ips: Vec<IpAddr>,
    /// A path to the sandbox's network namespace, if the agent can find one.
    pub sandbox: Option<PathBuf>,
}

/// A port that vanished without being detached.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct PortLost {
    pub network: NetworkId,
    pub endpoint: EndpointId,
    pub sandbox: SandboxState,
}

/// The state of a lost port's sandbox.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum SandboxState {
    /// The network namespace no longer exists, so the endpoint is gone too.
    Ended,
    /// The network namespace exists but has lost the interface, so the endpoint should be attached
    /// again. If that attach finds no sandbox, the namespace has been deleted in the meantime.
    Running,
}

/// Returns the name of the interface that connects the host itself to `network`.
pub fn exposed_name(network: NetworkId) -> String {
    format!("{EXPOSED_PREFIX}{}", network.short())
}

/// The name prefix of the interfaces that connect the host itself to a network.
pub const EXPOSED_PREFIX: &str = "wfx";

impl fmt::Display for Prefix {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.ip, self.len)
    }
}

impl fmt::Display for Sandbox {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Pid(pid) => write!(f, "process {pid}"),
            Self::Path(path) => path.display().fmt(f),
            Self::Engine => f.write_str("the engine's namespace"),
            Self::Host => f.write_str("the host's namespace"),
        }
    }
}
