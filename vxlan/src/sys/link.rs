//! Reads, creates, changes and deletes network interfaces over rtnetlink.

use std::{
    collections::BTreeMap, net::IpAddr, os::fd::AsRawFd, sync::mpsc, thread, time::Duration,
};

use netlink_packet_core::{
    DecodeError, NLM_F_CREATE, NLM_F_EXCL, NetlinkDeserializable, NetlinkHeader, NlasIterator,
    ParseableParametrized as _,
};
use netlink_packet_route::{
    AddressFamily, RouteNetlinkMessage,
    link::{
        AfSpecInet6, AfSpecUnspec, BridgePortState, In6AddrGenMode, InfoBridge, InfoBridgePort,
        InfoData, InfoKind, InfoPortData, InfoPortKind, InfoTun, InfoVeth, InfoVxlan,
        LinkAttribute, LinkExtMask, LinkFlags, LinkHeader, LinkInfo, LinkMessage, MacVlanMode,
    },
};
use nix::errno::Errno;
use rtnetlink::{
    LinkBridge, LinkMacVlan, LinkMessageBuilder, LinkUnspec, LinkVeth, LinkVlan, LinkVxlan,
};
use weft_desired::{PortTraffic, Traffic};
use weft_model::{CollectTree as _, MacvlanMode};

use crate::sys::{
    ipv6::has_ipv6,
    namespace::Namespace,
    netlink::{AnyNetlink, NetlinkError, ignore_missing},
};

/// The attributes of a network interface that the reconcilers use.
#[derive(Clone, Debug, Default)]
pub(crate) struct Link {
    pub(crate) index: u32,
    pub(crate) name: String,
    pub(crate) up: bool,
    pub(crate) mtu: u32,
    /// Transmit queue length in packets.
    pub(crate) queue_length: u32,
    pub(crate) mac: Vec<u8>,
    pub(crate) alias: Option<String>,
    /// The index of the bridge or bond that the link is enslaved to.
    pub(crate) controller: Option<u32>,
    /// The index of the veth peer, in the peer's namespace.
    pub(crate) peer: Option<u32>,
    /// The id of the peer's namespace, if the peer is in another namespace.
    pub(crate) peer_nsid: Option<i32>,
    pub(crate) kind: Option<InfoKind>,
    pub(crate) vxlan: Vec<InfoVxlan>,
    pub(crate) tun: Vec<InfoTun>,
    pub(crate) bridge: Vec<InfoBridge>,
    pub(crate) port: Vec<InfoBridgePort>,
    pub(crate) address_generation: Option<In6AddrGenMode>,
    /// The traffic counters of a veth, from the peer's point of view.
    pub(crate) peer_traffic: PortTraffic,
    /// The number of packets that the device has dropped instead of sending them.
    pub(crate) dropped: u64,
}

impl NetlinkDeserializable for Link {
    fn deserialize(_: &NetlinkHeader, payload: &[u8]) -> Result<Self, DecodeError> {
        let header = LinkHeader::parse(payload)?;
        let up = header.flags.contains(LinkFlags::Up);
        let mut link = Self { index: header.index, up, ..Self::default() };

        for attribute in attributes(payload)? {
            if !DECODED.contains(&attribute.kind_bare()) {
                continue;
            }
            match LinkAttribute::parse_with_param(&attribute, header.interface_family)? {
                LinkAttribute::IfName(name) => link.name = name,
                LinkAttribute::Mtu(mtu) => link.mtu = mtu,
                LinkAttribute::TxQueueLen(length) => link.queue_length = length,
                LinkAttribute::Address(mac) => link.mac = mac,
                LinkAttribute::IfAlias(alias) => link.alias = Some(alias),
                LinkAttribute::Controller(index) => link.controller = Some(index),
                LinkAttribute::Link(index) => link.peer = Some(index),
                LinkAttribute::LinkNetNsId(nsid) => link.peer_nsid = Some(nsid),
                LinkAttribute::Stats64(stats) => {
                    link.dropped = stats.tx_dropped;
                    link.peer_traffic = PortTraffic {
                        received: Traffic { packets: stats.tx_packets, bytes: stats.tx_bytes },
                        sent: Traffic { packets: stats.rx_packets, bytes: stats.rx_bytes },
                    };
                }
                LinkAttribute::LinkInfo(infos) => {
                    infos.into_iter().for_each(|info| link.learn(info))
                }
                LinkAttribute::AfSpecUnspec(families) => {
                    link.address_generation = families.iter().find_map(address_generation);
                }
                _ => {}
            }
        }
        Ok(link)
    }
}

/// The attributes decoded into a [`Link`]. The rest of the roughly forty that the kernel sends are
/// skipped, to save time.
const DECODED: [u16; 11] = [
    libc::IFLA_IFNAME,
    libc::IFLA_MTU,
    libc::IFLA_TXQLEN,
    libc::IFLA_ADDRESS,
    libc::IFLA_IFALIAS,
    libc::IFLA_MASTER,
    libc::IFLA_LINK,
    libc::IFLA_LINK_NETNSID,
    libc::IFLA_STATS64,
    libc::IFLA_LINKINFO,
    libc::IFLA_AF_SPEC,
];

/// A link message decoded only as far as its interface index.
struct Index(u32);

impl NetlinkDeserializable for Index {
    fn deserialize(_: &NetlinkHeader, payload: &[u8]) -> Result<Self, DecodeError> {
        Ok(Self(LinkHeader::parse(payload)?.index))
    }
}

impl Link {
    /// Returns whether the link is a bridge port in the forwarding state.
    pub(crate) fn forwards(&self) -> bool {
        let forwarding = InfoBridgePort::State(BridgePortState::Forwarding);
        self.controller.is_some() && self.port.contains(&forwarding)
    }

    /// Returns whether the kernel generates an IPv6 link-local address for the link.
    pub(crate) fn generates_addresses(&self) -> bool {
        // The mode is absent if the link has no IPv6.
        self.address_generation.is_some_and(|mode| mode != In6AddrGenMode::None)
    }

    fn learn(&mut self, info: LinkInfo) {
        match info {
            LinkInfo::Kind(kind) => self.kind = Some(kind),
            LinkInfo::Data(InfoData::Vxlan(data)) => self.vxlan = data,
            LinkInfo::Data(InfoData::Tun(data)) => self.tun = data,
            LinkInfo::Data(InfoData::Bridge(data)) => self.bridge = data,
            LinkInfo::PortData(InfoPortData::BridgePort(data)) => self.port = data,
            _ => {}
        }
    }
}

/// Returns the undecoded attributes in the `payload` of a link message.
fn attributes(payload: &[u8]) -> Result<NlasIterator<'_>, DecodeError> {
    /// The size of `struct ifinfomsg`.
    const HEADER_LEN: usize = 16;
    NlasIterator::new(payload.get(HEADER_LEN..).ok_or("truncated link message")?)
}

/// Returns whether the `payload` of a link notification reports only changed offload features.
pub(crate) fn is_offload_change(payload: &[u8]) -> bool {
    const IFLA_EVENT_FEATURES: u32 = 2;
    attributes(payload).into_iter().flatten().any(|attribute| {
        attribute.kind_bare() == libc::IFLA_EVENT
            && attribute.value() == IFLA_EVENT_FEATURES.to_ne_bytes()
    })
}

/// Builds a link message that selects the link by name. The index stays zero.
pub(crate) fn named(name: &str) -> LinkMessage {
    LinkUnspec::new_with_name(name).build()
}

/// Builds a link message that selects the link with `index`, or all links for zero.
pub(crate) fn at(index: u32, attributes: impl IntoIterator<Item = LinkAttribute>) -> LinkMessage {
    let mut message = LinkMessage::default();
    message.header.index = index;
    message.attributes.extend(attributes);
    message
}

/// Builds a message that brings a link up.
pub(crate) fn up(name: &str) -> LinkMessage {
    LinkUnspec::new_with_name(name).up().build()
}

/// Builds a message that creates a bridge.
pub(crate) fn bridge(name: &str, data: Vec<InfoBridge>) -> LinkMessage {
    LinkBridge::new(name).set_info_data(InfoData::Bridge(data)).build()
}

/// Builds a message that creates a VXLAN device in `namespace`. The device's UDP socket stays in
/// the namespace where the message is sent.
pub(crate) fn vxlan(name: &str, namespace: &Namespace, data: Vec<InfoVxlan>) -> LinkMessage {
    let vxlan = LinkMessageBuilder::<LinkVxlan>::new(name).set_info_data(InfoData::Vxlan(data));
    vxlan.setns_by_fd(namespace.file().as_raw_fd()).build()
}

/// Builds a message that creates a veth pair with the given `peer`.
pub(crate) fn veth(name: &str, peer: LinkMessage) -> LinkMessage {
    let veth = LinkMessageBuilder::<LinkVeth>::new_with_info_kind(InfoKind::Veth).name(name);
    veth.set_info_data(InfoData::Veth(vec![InfoVeth::Peer(peer)])).build()
}

/// Builds a message that creates a macvlan in `namespace`. `parent` is an interface index in the
/// namespace where the message is sent.
pub(crate) fn macvlan(
    name: &str,
    parent: u32,
    mode: MacvlanMode,
    namespace: &Namespace,
) -> LinkMessage {
    let mode = match mode {
        MacvlanMode::Bridge => MacVlanMode::Bridge,
        MacvlanMode::Private => MacVlanMode::Private,
        MacvlanMode::Vepa => MacVlanMode::Vepa,
        MacvlanMode::Passthru => MacVlanMode::Passthrough,
    };
    LinkMacVlan::new(name, parent, mode).setns_by_fd(namespace.file().as_raw_fd()).build()
}

/// Builds a message that creates a VLAN on the link with index `lower`, like `ip link add link eth0
/// name eth0.50 type vlan id 50`. The kernel defaults to 802.1Q (`vlan_newlink()`).
pub(crate) fn vlan(name: &str, lower: u32, id: u16) -> LinkMessage {
    LinkVlan::new(name, lower, id).build()
}

/// Returns the attribute that disables automatic IPv6 link-local addresses, or `None` if the kernel
/// has no IPv6.
pub(crate) fn no_address_generation() -> Option<LinkAttribute> {
    let mode = AfSpecInet6::AddrGenMode(In6AddrGenMode::None);
    has_ipv6().then(|| LinkAttribute::AfSpecUnspec(vec![AfSpecUnspec::Inet6(vec![mode])]))
}

/// The minimum IPv6 MTU in bytes (RFC 8200 §5). The kernel disables IPv6 on links with a smaller
/// MTU.
pub(crate) const MIN_MTU_V6: u16 = 1280;

/// Wraps bridge port settings in a link attribute.
pub(crate) fn port_settings(data: Vec<InfoBridgePort>) -> LinkAttribute {
    LinkAttribute::LinkInfo(vec![
        LinkInfo::PortKind(InfoPortKind::Bridge),
        LinkInfo::PortData(InfoPortData::BridgePort(data)),
    ])
}

impl Namespace {
    /// Brings up the loopback interface, which is down in a new namespace.
    ///
    /// # Errors
    ///
    /// Fails if the namespace cannot be entered or the caller lacks `CAP_NET_ADMIN`.
    pub fn take_up_loopback(&self) -> Result<(), NetlinkError> {
        AnyNetlink::open(self)?.set_up("lo")
    }
}

impl AnyNetlink {
    /// Returns all links by name, without statistics, which would double the size of the dump. The
    /// kernel then also omits the IPv6 address generation mode.
    pub(crate) fn links(&mut self) -> Result<BTreeMap<String, Link>, NetlinkError> {
        self.links_of(at(0, [LinkAttribute::ExtMask(LinkExtMask::SkipStats)]))
    }

    /// Returns all links by name, including their traffic counters.
    pub(crate) fn links_with_traffic(&mut self) -> Result<BTreeMap<String, Link>, NetlinkError> {
        self.links_of(LinkMessage::default())
    }

    pub(crate) fn links_of(
        &mut self,
        request: LinkMessage,
    ) -> Result<BTreeMap<String, Link>, NetlinkError> {
        let links: Vec<Link> = self.dump(&RouteNetlinkMessage::GetLink(request))?;
        Ok(links.into_iter().map(|link| (link.name.clone(), link)).collect_tree())
    }

    /// Returns the link called `name`.
    pub(crate) fn link(&mut self, name: &str) -> Result<Link, NetlinkError> {
        self.link_as(name)
    }

    fn link_as<T: NetlinkDeserializable>(&mut self, name: &str) -> Result<T, NetlinkError> {
        self.get(RouteNetlinkMessage::GetLink(named(name))).map_err(|error| match error.errno() {
            Some(Errno::ENODEV) => NetlinkError::NoInterface { name: name.to_owned() },
            _ => error,
        })
    }

    /// Returns the link called `name`, or `None` if it does not exist.
    pub(crate) fn find_link(&mut self, name: &str) -> Result<Option<Link>, NetlinkError> {
        match self.link(name) {
            Ok(link) => Ok(Some(link)),
            Err(NetlinkError::NoInterface { .. }) => Ok(None),
            Err(error) => Err(error),
        }
    }

    pub(crate) fn index(&mut self, name: &str) -> Result<u32, NetlinkError> {
        self.link_as(name).map(|Index(index)| index)
    }

    /// Creates a link. Fails if the name is taken, because the caller's plan assumed that it was
    /// free.
    pub(crate) fn create_link(&mut self, message: LinkMessage) -> Result<(), NetlinkError> {
        self.request(RouteNetlinkMessage::NewLink(message), NLM_F_CREATE | NLM_F_EXCL)
    }

    /// Sets attributes of the link called `name`.
    pub(crate) fn change_link(
        &mut self,
        name: &str,
        attributes: Vec<LinkAttribute>,
    ) -> Result<(), NetlinkError> {
        let mut message = named(name);
        message.attributes.extend(attributes);
        self.request(RouteNetlinkMessage::NewLink(message), 0)
    }

    /// Sets attributes of the link with `index`.
    pub(crate) fn change_link_at(
        &mut self,
        index: u32,
        attributes: Vec<LinkAttribute>,
    ) -> Result<(), NetlinkError> {
        self.request(RouteNetlinkMessage::NewLink(at(index, attributes)), 0)
    }

    /// Sets a link's MTU in bytes and disables its automatic IPv6 link-local address.
    pub(crate) fn set_mtu(&mut self, name: &str, mtu: u32) -> Result<(), NetlinkError> {
        self.change_link(name, vec![LinkAttribute::Mtu(mtu)])?;
        // Use a second request, because the kernel has no IPv6 settings for a link while its MTU is
        // below 1280.
        if mtu >= MIN_MTU_V6.into()
            && let Some(attribute) = no_address_generation()
        {
            self.change_link(name, vec![attribute])?;
        }
        Ok(())
    }

    pub(crate) fn set_up(&mut self, name: &str) -> Result<(), NetlinkError> {
        self.request(RouteNetlinkMessage::NewLink(up(name)), 0)
    }

    /// Deletes the link called `name`. Succeeds if the link does not exist.
    pub(crate) fn delete_link(&mut self, name: &str) -> Result<(), NetlinkError> {
        ignore_missing(self.request(RouteNetlinkMessage::DelLink(named(name)), 0))
    }

    /// Deletes the link called `name` and returns as soon as it is no longer visible. Succeeds if
    /// the link does not exist.
    ///
    /// The kernel acknowledges a deletion only after 10 to 25 ms, when no CPU can still be using
    /// the link. A background thread waits for that acknowledgement.
    pub(crate) fn delete_link_quickly(
        &mut self,
        namespace: &Namespace,
        name: &str,
    ) -> Result<(), NetlinkError> {
        let namespace = namespace.clone();
        let doomed = name.to_owned();
        let (result, response) = mpsc::channel();
        thread::spawn(move || {
            let enter = || Ok(namespace.enter()?);
            let deleted = enter().and_then(|()| Self::here()?.delete_link(&doomed));
            // The receiver is gone if the caller has already seen the link disappear.
            let _ = result.send(deleted);
        });

        // Return when the link disappears or the thread finishes, whichever comes first.
        loop {
            match self.index(name) {
                Err(NetlinkError::NoInterface { .. }) => return Ok(()),
                Err(error) => return Err(error),
                Ok(_) => {}
            }
            match response.recv_timeout(DELETE_POLL_INTERVAL) {
                Ok(deleted) => return deleted,
                Err(mpsc::RecvTimeoutError::Timeout) => {}
                Err(mpsc::RecvTimeoutError::Disconnected) => return self.delete_link(name),
            }
        }
    }
}

pub(crate) fn family(ip: IpAddr) -> AddressFamily {
    match ip {
        IpAddr::V4(_) => AddressFamily::Inet,
        IpAddr::V6(_) => AddressFamily::Inet6,
    }
}

fn address_generation(family: &AfSpecUnspec) -> Option<In6AddrGenMode> {
    let AfSpecUnspec::Inet6(settings) = family else { return None };
    settings.iter().find_map(|setting| match setting {
        AfSpecInet6::AddrGenMode(mode) => Some(*mode),
        _ => None,
    })
}

/// Interval between checks for a link that is being deleted.
const DELETE_POLL_INTERVAL: Duration = Duration::from_micros(100);
