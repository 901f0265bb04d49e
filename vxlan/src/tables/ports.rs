use std::{collections::BTreeMap, fmt, net::IpAddr, sync::Arc};

use netlink_packet_route::link::{InfoBridgePort, LinkAttribute};
use weft_model::{CollectTree as _, EndpointId, MacAddr};

use crate::{
    AttachSpec, Port, Table,
    sys::{
        link::{self, Link},
        netlink::{InNetwork, Netlink, NetlinkError},
        reconcile::{KernelError, KernelTable},
    },
    tables::bridge::BRIDGE,
};

/// The bridge ends of a network's ports, by endpoint.
pub(crate) type Ports = BTreeMap<EndpointId, PortLink>;

/// The bridge end of an endpoint's veth.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct PortLink {
    pub(crate) name: String,
    pub(crate) index: u32,
    /// The sandbox's namespace id, as assigned by the network's namespace.
    pub(crate) nsid: Option<i32>,
    /// The source addresses that the sandbox may use. Stored in the link alias, so that they
    /// survive an agent restart.
    pub(crate) identity: Port,
    /// The port's own MTU setting, which overrides the network's.
    mtu: Option<u16>,
    bridged: bool,
    /// Whether the bridge learns MAC addresses on this port. It should not, because the FDB
    /// reconciler manages the port's entry.
    learning: bool,
    up: bool,
}

#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) enum PortOp {
    Label { name: String, alias: String },
    Bridge { name: String },
    Up { name: String },
}

#[cfg(test)]
impl PortLink {
    /// Returns a correctly configured port.
    pub(crate) fn labelled(name: &str, label: &Label) -> Self {
        Self {
            name: name.to_owned(),
            index: 5,
            nsid: Some(0),
            identity: label.identity.clone(),
            mtu: label.mtu,
            bridged: true,
            learning: false,
            up: true,
        }
    }
}

/// Returns the operations that repair the existing ports. `desired` only updates their permitted
/// addresses; ports are never created or deleted here.
pub(crate) fn plan(desired: &BTreeMap<EndpointId, Port>, actual: &Ports) -> Vec<PortOp> {
    let mut ops = Vec::new();
    for (endpoint, port) in actual {
        let name = &port.name;
        if let Some(wanted) = desired.get(endpoint).filter(|wanted| **wanted != port.identity) {
            ops.push(PortOp::Label {
                name: name.clone(),
                alias: Label { endpoint: *endpoint, identity: wanted.clone(), mtu: port.mtu }
                    .to_string(),
            });
        }
        if !port.bridged || port.learning {
            ops.push(PortOp::Bridge { name: name.clone() });
        }
        if !port.up {
            ops.push(PortOp::Up { name: name.clone() });
        }
    }
    ops
}

/// Returns the name of the bridge end of `endpoint`'s veth.
pub(crate) fn host_name(endpoint: EndpointId) -> String {
    format!("{NAME_PREFIX}{}", endpoint.short())
}

/// Returns whether `name` has the form that [`host_name`] returns.
pub(crate) fn is_host_name(name: &str) -> bool {
    name.strip_prefix(NAME_PREFIX).is_some_and(|id| id.bytes().all(|byte| byte.is_ascii_hexdigit()))
}

/// A port's endpoint id, addresses and MTU setting, stored in the link alias.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct Label {
    pub(crate) endpoint: EndpointId,
    pub(crate) identity: Port,
    /// `None` if the port uses the network's MTU.
    pub(crate) mtu: Option<u16>,
}

impl Label {
    pub(crate) fn of(spec: &AttachSpec) -> Self {
        let identity =
            Port { mac: spec.mac, ips: spec.addresses.iter().map(|at| at.ip).collect_tree() };
        Self { endpoint: spec.endpoint, identity, mtu: spec.mtu }
    }

    /// Parses `weft port ENDPOINT MAC [IP,…] [MTU]`. Returns `None` for any other alias.
    pub(crate) fn parse(alias: &str) -> Option<Self> {
        let mut fields = alias.strip_prefix(MARK)?.split(' ');
        let endpoint = fields.next()?.parse().ok()?;
        let mac: MacAddr = fields.next()?.parse().ok()?;
        let ips = fields.next().unwrap_or_default().split(',').filter(|text| !text.is_empty());
        let ips = ips.map(str::parse::<IpAddr>).collect::<Result<_, _>>().ok()?;
        let mtu = fields.next().map(str::parse).transpose().ok()?;
        Some(Self { endpoint, identity: Port { mac, ips }, mtu })
    }
}

impl fmt::Display for Label {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { endpoint, identity: Port { mac, ips }, mtu } = self;
        let ips: Vec<_> = ips.iter().map(ToString::to_string).collect();
        write!(f, "{MARK}{endpoint} {mac} {}", ips.join(","))?;
        mtu.map(|mtu| write!(f, " {mtu}")).transpose().map(drop)
    }
}

/// The [`KernelTable`] for the ports in a network's namespace.
pub(crate) struct KernelPorts<'a> {
    pub(crate) netlink: &'a mut Netlink<InNetwork>,
    /// The cached ports, or `None` if they must be read from the kernel.
    pub(crate) known: &'a mut Option<Arc<Ports>>,
}

impl KernelTable for KernelPorts<'_> {
    const TABLE: Table = Table::Ports;
    type State = Arc<Ports>;
    type Op = PortOp;

    fn read(&mut self) -> Result<Arc<Ports>, KernelError> {
        if let Some(known) = &*self.known {
            return Ok(Arc::clone(known));
        }
        Ok(Arc::clone(self.known.insert(Arc::new(read(self.netlink)?))))
    }

    fn apply(&mut self, ops: &[PortOp]) -> Vec<Result<(), KernelError>> {
        if !ops.is_empty() {
            *self.known = None;
        }
        ops.iter().map(|op| self.apply_one(op).map_err(KernelError::from)).collect()
    }
}

impl KernelPorts<'_> {
    fn apply_one(&mut self, op: &PortOp) -> Result<(), NetlinkError> {
        match op {
            PortOp::Label { name, alias } => {
                self.netlink.change_link(name, vec![LinkAttribute::IfAlias(alias.clone())])
            }
            PortOp::Bridge { name } => {
                let bridge = self.netlink.index(BRIDGE)?;
                self.netlink.change_link(name, vec![LinkAttribute::Controller(bridge)])?;
                let quiet = link::port_settings(vec![InfoBridgePort::Learning(false)]);
                self.netlink.change_link(name, vec![quiet])
            }
            PortOp::Up { name } => self.netlink.set_up(name),
        }
    }
}

/// Reads the ports of a network's namespace.
pub(crate) fn read(netlink: &mut Netlink<InNetwork>) -> Result<Ports, NetlinkError> {
    let links = netlink.links()?;
    let bridge = links.get(BRIDGE).map(|link| link.index);
    Ok(links.values().filter_map(|link| port(link, bridge)).collect_tree())
}

/// Rereads the port called `name` into the cache `known`, if the cache is populated.
pub(crate) fn learn(
    known: &mut Option<Arc<Ports>>,
    name: &str,
    netlink: &mut Netlink<InNetwork>,
) -> Result<(), NetlinkError> {
    if let Some(ports) = known.as_mut().map(Arc::make_mut) {
        let bridge = netlink.index(BRIDGE)?;
        let link = netlink.find_link(name)?;
        ports.retain(|_, port| port.name != name);
        ports.extend(link.and_then(|link| port(&link, Some(bridge))));
    }
    Ok(())
}

/// Parses `link` as a port. Returns `None` if it has no port label.
pub(crate) fn port(link: &Link, bridge: Option<u32>) -> Option<(EndpointId, PortLink)> {
    let Label { endpoint, identity, mtu } = Label::parse(link.alias.as_deref()?)?;
    let learning = link.port.iter().any(|s| matches!(s, InfoBridgePort::Learning(true)));
    let port = PortLink {
        name: link.name.clone(),
        index: link.index,
        nsid: link.peer_nsid,
        identity,
        mtu,
        bridged: bridge.is_some() && link.controller == bridge,
        learning,
        up: link.up,
    };
    Some((endpoint, port))
}

impl fmt::Display for PortOp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Label { name, alias } => write!(f, "set {name} alias `{alias}`"),
            Self::Bridge { name } => write!(f, "set {name} master {BRIDGE} learning off"),
            Self::Up { name } => write!(f, "set {name} up"),
        }
    }
}

const NAME_PREFIX: &str = "v";
const MARK: &str = "weft port ";

#[cfg(test)]
mod tests {
    use super::*;

    fn identity(ips: &[&str]) -> Port {
        Port {
            mac: "02:00:00:00:00:07".parse().unwrap(),
            ips: ips.iter().map(|ip| ip.parse().unwrap()).collect(),
        }
    }

    #[test]
    fn label_round_trips() {
        let endpoint = EndpointId::from([0xab; 16]);
        for identity in [identity(&[]), identity(&["10.0.0.7", "fd00::7"])] {
            for mtu in [None, Some(1400)] {
                let label = Label { endpoint, identity: identity.clone(), mtu };
                let text = label.to_string();
                assert_eq!(Label::parse(&text), Some(label), "{text}");
            }
        }
        assert_eq!(Label::parse("weft port nonsense"), None);
        assert_eq!(Label::parse("someone else's"), None);
    }

    #[test]
    fn unbridged_port_is_repaired() {
        let endpoint = EndpointId::from([1; 16]);
        let label = Label { endpoint, identity: identity(&["10.0.0.7"]), mtu: None };
        let fine = PortLink::labelled("v01", &label);
        let plan = |port: PortLink| {
            let desired = [(endpoint, identity(&["10.0.0.7"]))].into();
            plan(&desired, &[(endpoint, port)].into())
        };
        assert_eq!(plan(fine.clone()), []);
        assert_eq!(
            plan(PortLink { bridged: false, up: false, ..fine }),
            [PortOp::Bridge { name: "v01".into() }, PortOp::Up { name: "v01".into() }]
        );
    }
}
