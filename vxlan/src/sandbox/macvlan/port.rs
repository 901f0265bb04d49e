use std::{collections::BTreeMap, fs, io, os::fd::AsRawFd};

use netlink_packet_route::link::{InfoKind, LinkAttribute};
use nix::errno::Errno;
use weft_model::{Chain, EndpointId, MacvlanMode};

use super::ParentLink;
use crate::{
    AttachSpec, Attached, Port, Sandbox,
    sandbox::attach::{self, AttachError, Surface, Wire, holds_in_time, kernel},
    sys::{
        link::{self, Link},
        namespace::Namespace,
        netlink::{Netlink, NetlinkError},
        reconcile::KernelError,
    },
    tables::ports::{self, Label},
};

/// A sandbox that shall be connected, and to what.
pub(crate) struct Attachment<'a> {
    pub(crate) spec: &'a AttachSpec,
    pub(crate) mode: MacvlanMode,
    /// Bytes; the parent's when absent.
    pub(crate) mtu: Option<u16>,
    pub(crate) parent: ParentLink,
    /// The network's.
    pub(crate) namespace: &'a Namespace,
    pub(crate) inside: &'a mut Netlink,
    pub(crate) host: &'a Namespace,
}

/// A port as it is found in its sandbox.
struct MacvlanPort {
    /// The sandbox, as the network's namespace numbers it.
    nsid: i32,
    index: u32,
    name: String,
}

/// Connects a sandbox, whole or not at all. Repeating it is harmless.
pub(crate) fn ensure(mut attachment: Attachment<'_>) -> Result<Attached, AttachError> {
    let spec = attachment.spec;
    if spec.sandbox == Sandbox::Engine {
        return Err(AttachError::Unmovable { endpoint: spec.endpoint });
    }
    let far = attach::open_sandbox(spec, attachment.host)?;
    let failed = |step| kernel(spec.endpoint, step);
    let nsid = attachment.inside.number(&far).map_err(failed("number the sandbox"))?;
    let mut found = read(attachment.inside).map_err(failed("look into the sandboxes"))?;
    let host_ifname = ports::host_name(spec.endpoint);
    let wire = match found.remove(&spec.endpoint) {
        Some(port) if port.nsid == nsid => {
            Wire { far, ifname: port.name, host_ifname, new: false, surface: Surface::Lan }
        }
        other => {
            // The endpoint has another sandbox now.
            if let Some(MacvlanPort { nsid, index, .. }) = other {
                let deleted = attachment.inside.delete_link_in(nsid, index);
                deleted.map_err(failed("replace the port"))?;
            }
            let ifname = create(&mut attachment, &far)?;
            Wire { far, ifname, host_ifname, new: true, surface: Surface::Lan }
        }
    };
    let configured =
        prepare(&attachment, &wire).and_then(|()| wire.configure(spec, attachment.inside));
    if configured.is_err()
        && wire.new
        && let Err(error) = delete(attachment.inside, spec.endpoint)
    {
        tracing::warn!(port = %wire.ifname, error = %Chain(&error), "a port was left behind");
    }
    configured.map(|()| Attached { ifname: wire.ifname, host_ifname: wire.host_ifname })
}

/// Makes the port: in the network's namespace, where a later agent would find it, then labelled, then
/// moved into the sandbox. Returns its name there.
fn create(attachment: &mut Attachment<'_>, far: &Namespace) -> Result<String, AttachError> {
    let Attachment { spec, mode, mtu, parent, namespace, inside, .. } = attachment;
    let failed = |step| kernel(spec.endpoint, step);
    let waiting = ports::host_name(spec.endpoint);
    inside.delete_link(&waiting).map_err(failed("remove what was left of the port"))?;
    let mtu = spec.mtu.or(*mtu).map_or(parent.mtu, u32::from);
    let mut message = link::macvlan(&waiting, parent.index, *mode, namespace);
    message.attributes.push(LinkAttribute::Address(spec.mac.octets().to_vec()));
    message.attributes.push(LinkAttribute::Mtu(mtu));
    // A predecessor that had the parent for itself may be on its way out still.
    let busy = |error: &NetlinkError| {
        *mode == MacvlanMode::Passthru
            && matches!(error.errno(), Some(Errno::EINVAL | Errno::EBUSY))
    };
    retry(busy, || parent.netlink.create_link(message.clone()))
        .map_err(failed("create the port"))?;
    let identity = Port { mac: spec.mac, ips: spec.addresses.iter().map(|p| p.ip).collect() };
    let label = Label { endpoint: spec.endpoint, identity, mtu: spec.mtu }.to_string();
    let moved = inside
        .change_link(&waiting, vec![LinkAttribute::IfAlias(label)])
        .map_err(failed("label the port"))
        .and_then(|()| move_to_sandbox(spec, inside, &waiting, far));
    if moved.is_err() {
        // Under its first name, wherever it got to.
        let _ = inside.delete_link(&waiting);
        let _ = Netlink::open(far).and_then(|mut far| far.delete_link(&waiting));
    }
    moved
}

/// Moves the port into the sandbox, under a name that is free there.
fn move_to_sandbox(
    spec: &AttachSpec,
    inside: &mut Netlink,
    waiting: &str,
    far: &Namespace,
) -> Result<String, AttachError> {
    let failed = |step| kernel(spec.endpoint, step);
    let index = inside.index(waiting).map_err(failed("find the port"))?;
    let mut there = Netlink::open(far).map_err(failed("open the sandbox's netlink"))?;
    let links = there.links().map_err(failed("list the sandbox's interfaces"))?;
    let ifname = attach::choose_name(spec, &links)?;
    let namespace = LinkAttribute::NetNsFd(far.file().as_raw_fd());
    let named = vec![namespace, LinkAttribute::IfName(ifname.clone())];
    inside.change_link_at(index, named).map_err(failed("move the port into the sandbox"))?;
    Ok(ifname)
}

/// Does what an interface among strangers needs before it may send, and takes it up.
fn prepare(attachment: &Attachment<'_>, wire: &Wire) -> Result<(), AttachError> {
    let Attachment { spec, mode, .. } = attachment;
    let failed = |step| kernel(spec.endpoint, step);
    let with_v6 = spec.addresses.iter().any(|prefix| prefix.ip.is_ipv6());
    // What has no IPv6 address of the network gets none of the link's routers either.
    let disabled = if with_v6 { "0" } else { "1" };
    let settings = [("accept_ra", "0"), ("disable_ipv6", disabled)];
    wire.far
        .run(|| {
            for (key, value) in settings {
                let path = format!("/proc/sys/net/ipv6/conf/{}/{key}", wire.ifname);
                match fs::write(&path, value) {
                    // A kernel without IPv6.
                    Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                    Err(source) => return Err(KernelError::Sysctl { path, source }),
                    Ok(()) => {}
                }
            }
            Ok(())
        })
        .map_err(|source| AttachError::Kernel {
            step: "set up the interface",
            endpoint: spec.endpoint,
            source,
        })?;
    let mut netlink = Netlink::open(&wire.far).map_err(failed("open the sandbox's netlink"))?;
    if *mode == MacvlanMode::Passthru {
        // It was born with its parent's, and the parent takes on what it is given.
        let mac = LinkAttribute::Address(spec.mac.octets().to_vec());
        netlink.change_link(&wire.ifname, vec![mac]).map_err(failed("set the MAC address"))?;
    }
    // An endpoint that had the same MAC may be on its way out still.
    let busy =
        |error: &NetlinkError| matches!(error.errno(), Some(Errno::EADDRINUSE | Errno::EBUSY));
    retry(busy, || netlink.set_up(&wire.ifname)).map_err(|error| match busy(&error) {
        true => AttachError::MacTaken { endpoint: spec.endpoint, mac: spec.mac },
        false => failed("take up the interface")(error),
    })
}

/// Tries again, for a while, what fails for a reason that passes by itself.
pub(super) fn retry(
    passes: impl Fn(&NetlinkError) -> bool,
    mut action: impl FnMut() -> Result<(), NetlinkError>,
) -> Result<(), NetlinkError> {
    let mut last = Ok(());
    holds_in_time(|| {
        last = action();
        !last.as_ref().is_err_and(&passes)
    });
    last
}

/// The endpoints whose ports are there, with the numbers of their sandboxes.
pub(crate) fn endpoints(inside: &mut Netlink) -> Result<BTreeMap<EndpointId, i32>, NetlinkError> {
    Ok(read(inside)?.into_iter().map(|(id, port)| (id, port.nsid)).collect())
}

/// Removes a port. Succeeds if it has gone already.
pub(crate) fn delete(inside: &mut Netlink, endpoint: EndpointId) -> Result<(), NetlinkError> {
    inside.delete_link(&ports::host_name(endpoint))?;
    match read(inside)?.remove(&endpoint) {
        Some(MacvlanPort { nsid, index, .. }) => inside.delete_link_in(nsid, index),
        None => Ok(()),
    }
}

/// Removes all ports.
pub(crate) fn delete_all(inside: &mut Netlink) -> Result<(), NetlinkError> {
    for MacvlanPort { nsid, index, .. } in read(inside)?.into_values() {
        inside.delete_link_in(nsid, index)?;
    }
    Ok(())
}

/// Looks for ports in all sandboxes that the network's namespace has numbered.
fn read(inside: &mut Netlink) -> Result<BTreeMap<EndpointId, MacvlanPort>, NetlinkError> {
    let mut found = BTreeMap::new();
    for nsid in inside.numbers()? {
        let links = match inside.links_in(nsid) {
            Ok(links) => links,
            // It has ended since.
            Err(NetlinkError::Refused { .. }) => continue,
            Err(error) => return Err(error),
        };
        let ports = links.into_values().filter_map(|link| Some((label(&link)?, link)));
        found.extend(ports.map(|(label, Link { index, name, .. })| {
            (label.endpoint, MacvlanPort { nsid, index, name })
        }));
    }
    Ok(found)
}

fn label(link: &Link) -> Option<Label> {
    let macvlan = link.kind == Some(InfoKind::MacVlan);
    Label::parse(link.alias.as_deref()?).filter(|_| macvlan)
}
