//! The programs in the host's namespace, which exchange tunnel packets with the underlay. See
//! `tunnel.h`.

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex, PoisonError, Weak},
};

use super::{
    bpf::{LoadError, Map, Program},
    object::{OBJECT, Object},
    tc::Hook,
};
use crate::sys::netlink::{Netlink, NetlinkError};

/// The part of the fast path that all networks of a host share. It is loaded while in use.
#[derive(Clone, Debug)]
pub(crate) struct SharedPrograms {
    pub(crate) is_enabled: bool,
    loaded: Arc<Mutex<Weak<Loaded>>>,
    /// The programs that this handle has attached to the underlay.
    attached: Option<Arc<Loaded>>,
}

/// A restarted agent creates new maps. The previous agent's leases expire by themselves.
#[derive(Debug)]
pub(super) struct Loaded {
    pub(super) leases: Map,
    pub(super) sockets: Map,
    pub(super) transit: Program,
    received: Program,
    sent: Program,
}

/// A failure to attach the programs to the underlay.
#[derive(Debug, thiserror::Error)]
pub(crate) enum UnderlayError {
    #[error("failed to load the eBPF programs")]
    Load(#[source] std::io::Error),
    #[error("interface {name} has an ingress qdisc instead of clsact")]
    IngressQdisc { name: String },
    #[error("interface {name} has another program's tc filter with priority 50000")]
    Taken { name: String },
    #[error("failed to attach the eBPF programs")]
    Attach(#[from] NetlinkError),
}

impl SharedPrograms {
    pub(crate) fn new(is_enabled: bool) -> Self {
        Self { is_enabled, loaded: Arc::default(), attached: None }
    }

    pub(super) fn load(&self) -> Result<Arc<Loaded>, LoadError> {
        let mut loaded = self.loaded.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(loaded) = loaded.upgrade() {
            return Ok(loaded);
        }
        let object = Object::parse(OBJECT)?;
        let (leases, sockets) = (object.create("leases")?, object.create("sockets")?);
        let names = ["weft_transit", "weft_received", "weft_sent"];
        let [transit, received, sent] = object.load(&[&leases, &sockets], names)?;
        let new = Arc::new(Loaded { leases, sockets, transit, received, sent });
        *loaded = Arc::downgrade(&new);
        Ok(new)
    }

    /// Attaches the programs to the Ethernet interfaces among `names`, and detaches them from all
    /// others. Without them, no lease is renewed.
    pub(crate) fn attach(
        &mut self,
        netlink: &mut Netlink,
        names: &BTreeSet<String>,
    ) -> Result<(), UnderlayError> {
        let mut wanted = Vec::new();
        for name in names {
            wanted.extend(netlink.find_link(name)?.filter(|link| link.mac.len() == 6));
        }
        let qdiscs = netlink.ingress_qdiscs()?;
        for index in qdiscs.keys().filter(|index| !wanted.iter().any(|link| link.index == **index))
        {
            let hooks = [Hook::Ingress(*index), Hook::Egress(*index)];
            if netlink.filter(hooks[1])?.is_some_and(|filter| filter.is_ours) {
                hooks.into_iter().try_for_each(|hook| netlink.remove_filter(hook))?;
                // Adding or deleting the qdisc pauses the interface, so it stays for the next attach.
                if !self.is_enabled {
                    netlink.remove_unused_qdisc(*index)?;
                }
            }
        }
        self.attached.take_if(|_| wanted.is_empty());
        for link in wanted {
            let loaded = self.load().map_err(|error| UnderlayError::Load(error.source))?;
            self.attached = Some(Arc::clone(&loaded));
            match qdiscs.get(&link.index) {
                Some(qdisc) if qdisc.is_clsact => {}
                Some(_) => return Err(UnderlayError::IngressQdisc { name: link.name }),
                None => netlink.add_qdisc(link.index, &[])?,
            }
            // The egress filter comes first, because it identifies the interface for a removal.
            let (egress, ingress) = (Hook::Egress(link.index), Hook::Ingress(link.index));
            for (hook, program) in [(egress, &loaded.sent), (ingress, &loaded.received)] {
                if netlink.filter(hook)?.is_some_and(|filter| !filter.is_ours) {
                    return Err(UnderlayError::Taken { name: link.name });
                }
                netlink.set_filter(hook, program)?;
            }
        }
        Ok(())
    }
}
