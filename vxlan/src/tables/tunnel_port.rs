//! Connects an encrypted network to the tunnel, by passing it the network's TAP queues and
//! forwarding table.

use std::sync::Arc;

use weft_model::NetworkId;
use weft_tunnel::{Forwarding, TapQueues, Tunnel};

use crate::{
    Missing,
    sys::{
        namespace::Namespace,
        netlink::{InNetwork, Netlink},
        reconcile::KernelError,
    },
    tables::vtep::TAP,
};

/// One network's registration with the encryption tunnel.
#[derive(Debug)]
pub(crate) struct TunnelPort {
    network: NetworkId,
    tunnel: Result<Tunnel, Missing>,
    /// Open queues that have not been passed to the tunnel yet, with their TAP's interface index.
    opened: Option<(u32, TapQueues)>,
    /// The interface index of the TAP that the tunnel is serving.
    served: Option<u32>,
    last: Option<Arc<Forwarding>>,
}

impl TunnelPort {
    pub(crate) fn new(network: NetworkId, tunnel: Result<Tunnel, Missing>) -> Self {
        Self { network, tunnel, opened: None, served: None, last: None }
    }

    /// Returns the reason that the tunnel is unavailable, if it is.
    pub(crate) fn missing(&self) -> Option<KernelError> {
        self.tunnel.as_ref().err().cloned().map(KernelError::NoTunnel)
    }

    /// Returns the forwarding table that was last passed to the tunnel.
    pub(crate) fn last(&self) -> Option<&Forwarding> {
        self.last.as_deref()
    }

    /// Returns whether the tunnel is reading from the network's TAP.
    pub(crate) fn is_served(&self) -> bool {
        self.served.is_some() && !self.is_broken()
    }

    /// Returns whether open queues are waiting for the next call of [`forward`](Self::forward).
    pub(crate) fn has_new_queues(&self) -> bool {
        self.opened.is_some()
    }

    /// Opens the queues of the network's TAP, creating the device if needed.
    pub(crate) fn open(
        &mut self,
        namespace: &Namespace,
        inside: &mut Netlink<InNetwork>,
    ) -> Result<(), KernelError> {
        let tunnel =
            self.tunnel.as_ref().map_err(|missing| KernelError::NoTunnel(missing.clone()))?;
        let queues = namespace.run(|| Ok::<_, KernelError>(tunnel.open_tap(TAP)?))?;
        self.opened = Some((inside.index(TAP)?, queues));
        Ok(())
    }

    /// Opens the TAP's queues unless they are already open. This is needed after an agent restart,
    /// and after the tunnel has lost the queues.
    pub(crate) fn prepare(
        &mut self,
        namespace: &Namespace,
        inside: &mut Netlink<InNetwork>,
    ) -> Result<(), KernelError> {
        let index = inside.index(TAP)?;
        let opened = self.opened.as_ref().is_some_and(|(of, _)| *of == index);
        let served = self.served == Some(index) && !self.is_broken();
        if opened || served { Ok(()) } else { self.open(namespace, inside) }
    }

    /// Passes the forwarding table to the tunnel, together with any newly opened queues.
    pub(crate) fn forward(&mut self, forwarding: Forwarding) {
        let Ok(tunnel) = &self.tunnel else { return };
        if let Some((index, queues)) = self.opened.take() {
            let forwarding = Arc::new(forwarding);
            tunnel.carry(queues, Arc::clone(&forwarding));
            self.served = Some(index);
            self.last = Some(forwarding);
        } else if self.served.is_some() && self.last.as_deref() != Some(&forwarding) {
            let forwarding = Arc::new(forwarding);
            // If the tunnel no longer serves the network, make the next pass open the queues again.
            if !tunnel.forward(Arc::clone(&forwarding)) {
                self.served = None;
            }
            self.last = Some(forwarding);
        }
    }

    /// Removes the network from the tunnel, so that its TAP can be deleted.
    pub(crate) fn withdraw(&mut self) {
        self.opened = None;
        self.last = None;
        if let (Some(_), Ok(tunnel)) = (self.served.take(), &self.tunnel) {
            tunnel.drop_network(self.network);
        }
    }

    fn is_broken(&self) -> bool {
        self.tunnel.as_ref().is_ok_and(|tunnel| tunnel.broken().borrow().contains(&self.network))
    }
}
