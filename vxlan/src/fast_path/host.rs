//! The programs that all networks of a host share, and their hooks on the underlay. See `tunnel.h`.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    sync::{Arc, Mutex, MutexGuard, PoisonError, Weak},
};

use aya::programs::{ProgramError, tc::SchedClassifierLink};
use weft_model::{CollectTree as _, NetworkId, VtepAddr};

use super::{
    bpf::{LoadError, Program, Tcx},
    object::{Loaded, OBJECT},
    tables::{Tables, vtep},
    tc::{Hook, Qdisc},
};
use crate::sys::{
    link::Link,
    netlink::{InHost, Netlink, NetlinkError},
};

/// A handle to the eBPF programs that all networks share. They are loaded on first use, and
/// unloaded when no network or interface uses them.
#[derive(Clone, Debug)]
pub(crate) struct SharedPrograms {
    pub(crate) is_enabled: bool,
    /// The ELF object that contains the programs.
    pub(super) object: &'static [u8],
    shared: Arc<Mutex<Shared>>,
    /// The programs that this handle has attached to the underlay.
    attached: Option<Arc<Loaded>>,
    tcx: Attachments,
    /// The indexes of the underlay interfaces. `None` until the filters that a previous agent left
    /// on other interfaces have been removed.
    pub(crate) links: Option<BTreeSet<u32>>,
}

/// The links that keep the programs attached to tcx hooks. They are not pinned, so the
/// programs are detached when the agent exits. That is intended: a program on tcx bypasses the
/// filters of any qdisc that is added later, and only a running agent can correct that.
type Attachments = BTreeMap<Tcx, Arc<SchedClassifierLink>>;

#[derive(Debug, Default)]
struct Shared {
    loaded: Weak<Loaded>,
    checksummed: BTreeSet<VtepAddr>,
    /// The tables of networks whose programs are still attached although their `FastPath` was
    /// dropped, for example by a panic. The network's next `FastPath` takes them over.
    parked: BTreeMap<NetworkId, Tables>,
}

/// A failure to attach the programs to the underlay.
#[derive(Debug, thiserror::Error)]
pub(crate) enum UnderlayError {
    #[error("failed to load the eBPF programs")]
    Load(#[source] io::Error),
    #[error("interface {name} has an ingress qdisc instead of clsact")]
    IngressQdisc { name: String },
    #[error("interface {name} has another program's tc filter with priority 50000")]
    Taken { name: String },
    #[error("failed to attach the eBPF programs")]
    Attach(#[from] NetlinkError),
    #[error("failed to attach the eBPF programs with tcx")]
    Tcx(#[from] ProgramError),
    #[error(transparent)]
    Namespace(#[from] crate::NamespaceError),
}

impl SharedPrograms {
    pub(crate) fn new(is_enabled: bool) -> Self {
        Self {
            is_enabled,
            object: OBJECT,
            shared: Arc::default(),
            attached: None,
            tcx: Attachments::new(),
            links: None,
        }
    }

    pub(super) fn load(&self) -> Result<Arc<Loaded>, LoadError> {
        let mut shared = self.lock();
        if let Some(loaded) = shared.loaded.upgrade() {
            return Ok(loaded);
        }
        let new = Arc::new(Loaded::load(self.object)?);
        for peer in &shared.checksummed {
            new.checksummed.put(&vtep(peer.ip()), &0)?;
        }
        shared.loaded = Arc::downgrade(&new);
        Ok(new)
    }

    /// Keeps a network's tables for [`unpark`](Self::unpark).
    pub(super) fn park(&self, network: NetworkId, tables: Tables) {
        self.lock().parked.insert(network, tables);
    }

    pub(super) fn unpark(&self, network: NetworkId) -> Option<Tables> {
        self.lock().parked.remove(&network)
    }

    /// Sets the peers that need a UDP checksum. The programs leave packets for these peers to the
    /// VXLAN device, which computes it.
    pub(crate) fn require_checksums(&self, peers: &BTreeSet<VtepAddr>) -> io::Result<()> {
        let mut shared = self.lock();
        if let Some(loaded) = shared.loaded.upgrade() {
            for peer in shared.checksummed.symmetric_difference(peers) {
                if peers.contains(peer) {
                    loaded.checksummed.put(&vtep(peer.ip()), &0)?;
                } else {
                    loaded.checksummed.remove(&vtep(peer.ip()))?;
                }
            }
        }
        shared.checksummed.clone_from(peers);
        Ok(())
    }

    /// Attaches the programs to the Ethernet interfaces among `names`, and detaches them from all
    /// other interfaces. VXLAN packets on those other interfaces then pass through the host's IP
    /// stack again. Must run in the namespace of `netlink`.
    pub(crate) fn attach(
        &mut self,
        netlink: &mut Netlink<InHost>,
        names: &BTreeSet<String>,
    ) -> Result<(), UnderlayError> {
        let mut ethernet_links = Vec::new();
        for name in names {
            ethernet_links.extend(netlink.find_link(name)?.filter(|link| link.mac.len() == 6));
        }
        let indexes: BTreeSet<_> = ethernet_links.iter().map(|link| link.index).collect_tree();

        // Detach from all other interfaces. Without a list from the last call, check every
        // interface, because a previous agent may have left filters.
        self.tcx.retain(|hook, _| indexes.contains(&hook.link));
        let possibly_attached = match self.links.take() {
            Some(links) => links,
            None => netlink.links()?.values().map(|link| link.index).collect_tree(),
        };
        let qdiscs = netlink.ingress_qdiscs()?;
        for &index in possibly_attached.difference(&indexes) {
            if qdiscs.contains_key(&index) {
                self.remove_filters(netlink, index)?;
            }
        }
        self.links = Some(indexes);

        if ethernet_links.is_empty() {
            self.attached = None;
        }
        for link in ethernet_links {
            let loaded = self.load().map_err(|error| UnderlayError::Load(error.source))?;
            self.attached = Some(Arc::clone(&loaded));
            attach_to(netlink, &mut self.tcx, &loaded, &link, qdiscs.get(&link.index).copied())?;
        }
        Ok(())
    }

    /// Removes weft's tc filters from an interface that has a qdisc.
    fn remove_filters(
        &self,
        netlink: &mut Netlink<InHost>,
        index: u32,
    ) -> Result<(), NetlinkError> {
        if has_filter(netlink, Hook::Ingress(index), "weft_received")? {
            netlink.remove_filter(Hook::Ingress(index))?;
        }
        if has_filter(netlink, Hook::Egress(index), "weft_sent")? {
            netlink.remove_filter(Hook::Egress(index))?;
            // Adding or deleting a qdisc briefly stops the interface's traffic. Keep the qdisc for
            // the next attach, unless the fast path is disabled.
            if !self.is_enabled {
                netlink.remove_unused_qdisc(index)?;
            }
        }
        Ok(())
    }

    fn lock(&self) -> MutexGuard<'_, Shared> {
        self.shared.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Attaches the receiving and sending programs to one underlay interface.
///
/// Uses tcx where possible, because creating a `clsact` qdisc would stop the operator from adding
/// an `ingress` qdisc.
fn attach_to(
    netlink: &mut Netlink<InHost>,
    tcx: &mut Attachments,
    loaded: &Loaded,
    Link { index, name, .. }: &Link,
    qdisc: Option<Qdisc>,
) -> Result<(), UnderlayError> {
    let [tcx_ingress, tcx_egress] = Tcx::both(*index);
    let tc_ingress = Hook::Ingress(*index);
    let tc_egress = Hook::Egress(*index);

    // Without tcx, both programs are tc filters, which needs a `clsact` qdisc.
    if !tcx_egress.is_supported() {
        match qdisc {
            Some(qdisc) if qdisc.is_clsact => {}
            Some(_) => return Err(UnderlayError::IngressQdisc { name: name.clone() }),
            None => netlink.add_qdisc(*index, &[])?,
        }
        attach_filter(netlink, tc_egress, &loaded.sent, name)?;
        return attach_filter(netlink, tc_ingress, &loaded.received, name);
    }

    // Without a qdisc, there are no tc filters to bypass, so both programs can use tcx.
    if qdisc.is_none() {
        attach_last(tcx, tcx_ingress, &loaded.received)?;
        attach_last(tcx, tcx_egress, &loaded.sent)?;
        return Ok(());
    }

    // Release 0.3.0 attached the sending program as a tc filter, so remove any such filter. Keep
    // the qdisc, because deleting a qdisc loses packets.
    if has_filter(netlink, tc_egress, "weft_sent")? {
        netlink.remove_filter(tc_egress)?;
    }

    // On tcx, the receiving program would take packets before the qdisc's filters see them. Attach
    // it as the qdisc's last filter instead.
    tcx.remove(&tcx_ingress);
    attach_last(tcx, tcx_egress, &loaded.sent)?;
    attach_filter(netlink, tc_ingress, &loaded.received, name)
}

/// Installs `program` as a tc filter. Fails if another program's filter has weft's priority.
fn attach_filter(
    netlink: &mut Netlink<InHost>,
    hook: Hook,
    program: &Program,
    ifname: &str,
) -> Result<(), UnderlayError> {
    if netlink.filter(hook)?.is_some_and(|filter| filter.name.is_none()) {
        return Err(UnderlayError::Taken { name: ifname.to_owned() });
    }
    Ok(netlink.set_filter(hook, program, 0)?)
}

/// Makes `program` the last one on `hook`.
fn attach_last(tcx: &mut Attachments, hook: Tcx, program: &Program) -> Result<(), ProgramError> {
    if !hook.ends_with(program) {
        tcx.remove(&hook);
        tcx.insert(hook, Arc::new(hook.attach(program)?));
    }
    Ok(())
}

/// Returns whether the program `name` is a filter on `hook`. The name matters because an `ingress`
/// qdisc also lists its filters when asked for the egress side.
fn has_filter(netlink: &mut Netlink<InHost>, hook: Hook, name: &str) -> Result<bool, NetlinkError> {
    Ok(netlink.filter(hook)?.is_some_and(|filter| filter.name.as_deref() == Some(name)))
}
