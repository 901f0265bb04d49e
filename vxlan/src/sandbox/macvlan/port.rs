use std::{collections::BTreeMap, os::fd::AsRawFd};

use netlink_packet_route::link::{InfoKind, LinkAttribute};
use nix::errno::Errno;
use weft_model::{Chain, CollectTree as _, EndpointId, MacvlanMode};

use super::ParentLink;
use crate::{
    AttachError, AttachSpec, Attached, Sandbox,
    sandbox::attach::{self, SandboxLink, SegmentKind, kernel, retry},
    sys::{
        link::{self, Link},
        namespace::Namespace,
        netlink::{InNetwork, Netlink, NetlinkError},
    },
    tables::ports::{self, Label},
};

/// The inputs for attaching a sandbox to a macvlan network.
pub(crate) struct Attachment<'a> {
    pub(crate) spec: &'a AttachSpec,
    pub(crate) mode: MacvlanMode,
    /// MTU in bytes. Defaults to the parent's MTU.
    pub(crate) mtu: Option<u16>,
    pub(crate) parent: ParentLink,
    /// The network's namespace.
    pub(crate) namespace: &'a Namespace,
    pub(crate) inside: &'a mut Netlink<InNetwork>,
    pub(crate) host: &'a Namespace,
}

/// A macvlan interface found in a sandbox.
struct MacvlanPort {
    /// The sandbox's namespace id, as assigned by the network's namespace.
    nsid: i32,
    index: u32,
    name: String,
}

/// Attaches a sandbox with a macvlan interface. Idempotent, and rolled back on failure.
pub(crate) fn ensure(mut attachment: Attachment<'_>) -> Result<Attached, AttachError> {
    let spec = attachment.spec;
    if spec.sandbox == Sandbox::Engine {
        return Err(AttachError::Unmovable { endpoint: spec.endpoint });
    }
    let sandbox_ns = attach::open_sandbox(spec, attachment.host)?;
    let failed = |step| kernel(spec.endpoint, step);
    let nsid = attachment
        .inside
        .assign_nsid(&sandbox_ns)
        .map_err(failed("assign a namespace id to the sandbox"))?;

    // Reuse the endpoint's macvlan if it is in this sandbox. Otherwise create one.
    let mut existing = read(attachment.inside).map_err(failed("list existing macvlan ports"))?;
    let host_ifname = ports::host_name(spec.endpoint);
    let (ifname, new) = match existing.remove(&spec.endpoint) {
        Some(port) if port.nsid == nsid => (port.name, false),
        other => {
            // The endpoint has moved to another sandbox, so the old macvlan is stale.
            if let Some(MacvlanPort { nsid, index, .. }) = other {
                let deleted = attachment.inside.delete_link_in(nsid, index);
                deleted.map_err(failed("replace the port"))?;
            }
            (create(&mut attachment, &sandbox_ns)?, true)
        }
    };

    // Configure the interface. If that fails, delete it again unless it existed before.
    let sandbox_link =
        SandboxLink { sandbox_ns, ifname, host_ifname, new, segment: SegmentKind::Lan };
    let configured = prepare(&attachment, &sandbox_link)
        .and_then(|()| sandbox_link.configure(spec, attachment.inside));
    if configured.is_err()
        && sandbox_link.new
        && let Err(error) = delete(attachment.inside, spec.endpoint)
    {
        tracing::warn!(port = %sandbox_link.ifname, error = %Chain(&error), "failed to delete macvlan port after a failed attach");
    }
    configured
        .map(|()| Attached { ifname: sandbox_link.ifname, host_ifname: sandbox_link.host_ifname })
}

/// Creates the macvlan, labels it, moves it into the sandbox and returns its name there.
///
/// The link starts in the network's namespace, so that the next agent can find it after a crash.
fn create(attachment: &mut Attachment<'_>, sandbox_ns: &Namespace) -> Result<String, AttachError> {
    let Attachment { spec, mode, mtu, parent, namespace, inside, .. } = attachment;
    let failed = |step| kernel(spec.endpoint, step);
    let temporary_name = ports::host_name(spec.endpoint);
    inside.delete_link(&temporary_name).map_err(failed("delete the stale port"))?;

    let mtu = spec.mtu.or(*mtu).map_or(parent.mtu, u32::from);
    let mut message = link::macvlan(&temporary_name, parent.index, *mode, namespace);
    message.attributes.push(LinkAttribute::Address(spec.mac.octets().to_vec()));
    message.attributes.push(LinkAttribute::Mtu(mtu));
    // Retry in passthru mode, because a previous macvlan that is still being deleted may hold the
    // parent.
    let busy = |error: &NetlinkError| {
        *mode == MacvlanMode::Passthru
            && matches!(error.errno(), Some(Errno::EINVAL | Errno::EBUSY))
    };
    retry(busy, || parent.netlink.create_link(message.clone()))
        .map_err(failed("create the port"))?;

    let label = Label::of(spec).to_string();
    let moved = inside
        .change_link(&temporary_name, vec![LinkAttribute::IfAlias(label)])
        .map_err(failed("label the port"))
        .and_then(|()| move_to_sandbox(spec, inside, &temporary_name, sandbox_ns));
    if moved.is_err() {
        // Delete the link from both namespaces, because the failed move may have left it in either,
        // under its temporary name.
        let _ = inside.delete_link(&temporary_name);
        let _ = Netlink::in_sandbox(sandbox_ns)
            .and_then(|mut netlink| netlink.delete_link(&temporary_name));
    }
    moved
}

/// Moves the macvlan into the sandbox and gives it an unused interface name.
fn move_to_sandbox(
    spec: &AttachSpec,
    inside: &mut Netlink<InNetwork>,
    temporary_name: &str,
    sandbox_ns: &Namespace,
) -> Result<String, AttachError> {
    let failed = |step| kernel(spec.endpoint, step);
    let index = inside.index(temporary_name).map_err(failed("find the port"))?;
    let mut sandbox_netlink =
        Netlink::in_sandbox(sandbox_ns).map_err(failed("open a netlink socket in the sandbox"))?;
    let links = sandbox_netlink.links().map_err(failed("list the sandbox's interfaces"))?;
    let ifname = attach::choose_name(spec, &links)?;

    let namespace = LinkAttribute::NetNsFd(sandbox_ns.file().as_raw_fd());
    let named = vec![namespace, LinkAttribute::IfName(ifname.clone())];
    inside.change_link_at(index, named).map_err(failed("move the port into the sandbox"))?;
    Ok(ifname)
}

/// Sets the IPv6 sysctls and MAC address that the macvlan needs on a shared LAN, then brings it up.
fn prepare(attachment: &Attachment<'_>, sandbox_link: &SandboxLink) -> Result<(), AttachError> {
    let Attachment { spec, mode, .. } = attachment;
    let failed = |step| kernel(spec.endpoint, step);
    let with_v6 = spec.addresses.iter().any(|prefix| prefix.ip.is_ipv6());

    // An endpoint without an IPv6 address must not autoconfigure one from the LAN's routers.
    let disabled = if with_v6 { "0" } else { "1" };
    let settings = [("accept_ra", "0"), ("disable_ipv6", disabled)];
    let settings =
        settings.map(|(key, value)| (format!("ipv6/conf/{}/{key}", sandbox_link.ifname), value));
    sandbox_link.set(spec, "configure the interface", &settings)?;

    let mut netlink = Netlink::in_sandbox(&sandbox_link.sandbox_ns)
        .map_err(failed("open a netlink socket in the sandbox"))?;
    if *mode == MacvlanMode::Passthru {
        // Set the MAC address again, because a passthru macvlan is created with its parent's. This
        // also changes the parent's address.
        let mac = LinkAttribute::Address(spec.mac.octets().to_vec());
        netlink
            .change_link(&sandbox_link.ifname, vec![mac])
            .map_err(failed("set the MAC address"))?;
    }

    // Retry while the kernel is still deleting a previous endpoint with the same MAC address.
    let busy =
        |error: &NetlinkError| matches!(error.errno(), Some(Errno::EADDRINUSE | Errno::EBUSY));
    retry(busy, || netlink.set_up(&sandbox_link.ifname)).map_err(|error| {
        if busy(&error) {
            AttachError::MacTaken { endpoint: spec.endpoint, mac: spec.mac }
        } else {
            failed("bring up the interface")(error)
        }
    })
}

/// Returns the endpoints that have a macvlan, with the namespace ids of their sandboxes.
pub(crate) fn endpoints(
    inside: &mut Netlink<InNetwork>,
) -> Result<BTreeMap<EndpointId, i32>, NetlinkError> {
    Ok(read(inside)?.into_iter().map(|(id, port)| (id, port.nsid)).collect_tree())
}

/// Deletes an endpoint's macvlan. Succeeds if the link does not exist.
pub(crate) fn delete(
    inside: &mut Netlink<InNetwork>,
    endpoint: EndpointId,
) -> Result<(), NetlinkError> {
    inside.delete_link(&ports::host_name(endpoint))?;
    match read(inside)?.remove(&endpoint) {
        Some(MacvlanPort { nsid, index, .. }) => inside.delete_link_in(nsid, index),
        None => Ok(()),
    }
}

/// Deletes the macvlans of all endpoints on the network.
pub(crate) fn delete_all(inside: &mut Netlink<InNetwork>) -> Result<(), NetlinkError> {
    for MacvlanPort { nsid, index, .. } in read(inside)?.into_values() {
        inside.delete_link_in(nsid, index)?;
    }
    Ok(())
}

/// Finds weft's macvlans in every sandbox that has an id in the network's namespace.
fn read(
    inside: &mut Netlink<InNetwork>,
) -> Result<BTreeMap<EndpointId, MacvlanPort>, NetlinkError> {
    let mut macvlans = BTreeMap::new();
    for nsid in inside.nsids()? {
        let links = match inside.links_in(nsid) {
            Ok(links) => links,
            // The sandbox was destroyed after the ids were listed.
            Err(NetlinkError::Refused { .. }) => continue,
            Err(error) => return Err(error),
        };
        let ports = links.into_values().filter_map(|link| Some((label(&link)?, link)));
        macvlans.extend(ports.map(|(label, Link { index, name, .. })| {
            (label.endpoint, MacvlanPort { nsid, index, name })
        }));
    }
    Ok(macvlans)
}

fn label(link: &Link) -> Option<Label> {
    if link.kind != Some(InfoKind::MacVlan) {
        return None;
    }
    Label::parse(link.alias.as_deref()?)
}
