//! Decides whether tunnel packets may bypass the host's IP stack, and attaches the programs for
//! that.

use std::{collections::BTreeSet, future::pending};

use libc::NETLINK_ROUTE;
use weft_model::{Chain, CollectTree as _};

use crate::{
    Desired,
    fast_path::{SharedPrograms, has_tunnel_shortcut},
    host::firewall::Firewalls,
    rules::HostState,
    sys::{
        namespace::Namespace,
        netlink::{InHost, Message, Netlink, Subscription},
        xfrm,
    },
};

pub(crate) struct TunnelShortcut {
    programs: SharedPrograms,
    /// Whether the host has IPsec policies, or the error from reading them. `None` makes the next
    /// pass read them again.
    has_ipsec: Option<Result<bool, String>>,
    /// The interfaces of the last attach, and its error.
    attached: Option<(BTreeSet<String>, Option<String>)>,
    /// The reason that the shortcut is off, if any network could use it.
    pub(crate) off: Option<String>,
}

/// Subscriptions to changes of the host's IPsec policies and qdiscs. `policies` is `None` on a
/// kernel without IPsec.
pub(crate) struct ShortcutChanges {
    policies: Option<Subscription>,
    qdiscs: Option<Subscription>,
}

impl ShortcutChanges {
    /// Subscribes to the notifications of `host`. Must be called inside a tokio runtime.
    pub(crate) fn open(host: &Namespace) -> Self {
        let qdiscs = Subscription::open(host, NETLINK_ROUTE, &[libc::RTNLGRP_TC]).ok();
        Self { policies: xfrm::subscribe(host).ok(), qdiscs }
    }

    /// Waits for a change to a policy, or to a qdisc of one of `links`. Cancel-safe.
    pub(crate) async fn changed(&self, links: BTreeSet<u32>) {
        let is_relevant = |message: Message<'_>| {
            // Bytes 4 to 7 of `struct tcmsg` are the interface index.
            let link = u32::from_ne_bytes(*message.payload().get(4..)?.first_chunk()?);
            let is_qdisc =
                matches!(message.message_type(), libc::RTM_NEWQDISC | libc::RTM_DELQDISC);
            (is_qdisc && links.contains(&link)).then_some(())
        };
        tokio::select! {
            () = next(self.policies.as_ref(), |_| Some(())) => {}
            () = next(self.qdiscs.as_ref(), is_relevant) => {}
        }
    }
}

async fn next(source: Option<&Subscription>, is_relevant: impl FnMut(Message<'_>) -> Option<()>) {
    match source {
        Some(subscription) => subscription.next((), is_relevant).await,
        None => pending().await,
    }
}

impl TunnelShortcut {
    pub(crate) fn new(programs: SharedPrograms) -> Self {
        Self { programs, has_ipsec: None, attached: None, off: None }
    }

    /// Returns the indexes of the interfaces that have the programs.
    pub(crate) fn links(&self) -> BTreeSet<u32> {
        self.programs.links.clone().unwrap_or_default()
    }

    /// Makes the next pass read the host's IPsec policies and tc filters.
    pub(crate) fn forget(&mut self) {
        self.has_ipsec = None;
        self.attached = None;
    }

    /// Attaches the programs to the interfaces that lead to peers if a network can use the shortcut
    /// and nothing on the host forbids it. Otherwise detaches them. `firewalls` is `None` if they
    /// could not be read.
    pub(crate) fn reconcile(
        &mut self,
        host: &Namespace,
        netlink: &mut Netlink<InHost>,
        desired: &Desired,
        state: &HostState,
        firewalls: Option<&Firewalls>,
    ) {
        let is_used = desired.networks.values().any(|network| has_tunnel_shortcut(network));
        let is_wanted = is_used && self.programs.is_enabled;
        let obstacle =
            if is_wanted { self.obstacle(host, desired, state, firewalls) } else { None };

        // Attaching to no interfaces detaches the programs. Skip the call if the last one had the
        // same interfaces.
        let links = if is_wanted && obstacle.is_none() {
            state.towards.values().cloned().collect_tree()
        } else {
            BTreeSet::new()
        };
        let is_current = self.attached.as_ref().is_some_and(|(attached, _)| *attached == links);
        if !is_current {
            let error = host.run(|| self.programs.attach(netlink, &links)).err();
            self.attached = Some((links, error.map(|error| Chain(&error).to_string())));
        }

        // Record why the shortcut is off, and log each change of that reason.
        let attach_error = self.attached.as_ref().and_then(|(_, error)| error.clone());
        let off = obstacle.or(attach_error);
        if std::mem::replace(&mut self.off, off.clone()) != off {
            match off {
                Some(reason) => tracing::info!(reason, "tunnel shortcut disabled"),
                None => tracing::info!("tunnel shortcut enabled again"),
            }
        }
    }

    /// Returns the reason that the host must see every tunnel packet.
    fn obstacle(
        &mut self,
        host: &Namespace,
        desired: &Desired,
        state: &HostState,
        firewalls: Option<&Firewalls>,
    ) -> Option<String> {
        let read = || xfrm::has_policies(host).map_err(|error| Chain(&error).to_string());
        match (self.has_ipsec.get_or_insert_with(read), firewalls) {
            (Ok(true), _) => Some("the host has an IPsec policy".into()),
            (Err(error), _) => Some(format!("failed to read the host's IPsec policies: {error}")),
            (_, None) => Some("failed to read the host's firewall".into()),
            _ if state.tracks_tunnels => {
                Some("the host's firewall tracks VXLAN connections".into())
            }
            (Ok(false), Some(firewalls)) => {
                let chain = firewalls.fine_rule(&desired.host, &state.towards)?;
                Some(format!("a rule in {chain} limits, marks or inspects VXLAN packets"))
            }
        }
    }
}
