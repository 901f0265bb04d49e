//! Writes the addresses that DNS answers admit into a network's nftables maps.
//!
//! A DNS answer is held back until its addresses are in the maps. They are therefore written
//! directly, and not by the network's reconciler task, which can be blocked on other kernel locks.
//! That task only adopts, repairs and revokes admissions. An address that is already admitted needs
//! no system call, and does not wait for other writes.

mod maps;
mod ledger;

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError, Weak},
    time::Instant,
};

use tokio::{sync::watch, task};
use weft_desired::{Admission, UplinkPools};
use weft_model::{EndpointId, NetworkId};

use self::ledger::{Ledger, Permissions};
use crate::{
    OverlayNetwork,
    rules::admitted,
    sys::{
        namespace::Namespace,
        netlink::{InHost, Netlink},
        nft::Nft,
        reconcile::KernelError,
    },
};

/// The admissions of every network that has domain policies. Clones share the same entries.
#[derive(Clone, Debug, Default)]
pub(crate) struct Registry {
    networks: Arc<Mutex<BTreeMap<NetworkId, Weak<Admissions>>>>,
    /// Signals that a network has new [`Admissions`], which may lack the addresses admitted so far.
    pub(crate) renewed: watch::Sender<()>,
}

impl Registry {
    pub(crate) fn set(&self, network: NetworkId, admissions: &Arc<Admissions>) {
        let mut networks = lock(&self.networks);
        networks.retain(|_, other| other.strong_count() > 0);
        let before = networks.insert(network, Arc::downgrade(admissions));
        if before.is_none_or(|before| before.as_ptr() != Arc::as_ptr(admissions)) {
            self.renewed.send_replace(());
        }
    }

    pub(crate) fn get(&self, network: NetworkId) -> Option<Arc<Admissions>> {
        lock(&self.networks).get(&network)?.upgrade()
    }
}

/// The admissions of one network.
#[derive(Debug)]
pub(crate) struct Admissions {
    /// The record of admitted addresses. Its lock is never held during a system call, so lookups do
    /// not wait for the kernel. Only the holder of `writer` adds or removes entries.
    ledger: Mutex<Ledger>,
    writer: Arc<tokio::sync::Mutex<Writer>>,
    /// The port id of the writer's nftables socket.
    pub(crate) port: u32,
}

#[derive(Debug)]
struct Writer {
    nft: Nft,
    host: Netlink<InHost>,
    is_adopted: bool,
    /// The count of other programs' nftables transactions when the maps last matched the ledger.
    /// While that count stays the same, the maps need not be read again.
    matched: Option<u32>,
}

impl Admissions {
    /// Opens the sockets. `nft` is the connection of the network's task.
    pub(crate) fn open(nft: &Nft, host: &Namespace) -> Result<Self, KernelError> {
        let nft = nft.sibling()?;
        let host = Netlink::in_host(host)?;
        let port = nft.socket.port();
        let writer = Writer { nft, host, is_adopted: false, matched: None };
        Ok(Self { ledger: Mutex::default(), writer: Arc::new(writer.into()), port })
    }

    /// Revokes the admissions that `network` no longer permits, and restores missing ones. Blocks.
    pub(crate) fn reconcile(
        &self,
        network: &OverlayNetwork,
        pools: &UplinkPools,
        is_reloaded: bool,
    ) -> Result<(), KernelError> {
        let permissions = Permissions::of(network, pools);
        // Call `try_lock` first, because the preflight check runs on an async thread, where
        // `blocking_lock` would panic.
        let mut writer = self.writer.try_lock().unwrap_or_else(|_| self.writer.blocking_lock());

        let matched = writer.matched.take();
        let foreign = writer.nft.foreign_transactions()?;
        // Read the maps only if a reload, a failure or another program may have changed them.
        let is_current = matched == Some(foreign) && !is_reloaded;
        let installed = if is_current { None } else { Some(maps::read(&mut writer.nft)?) };
        if !writer.is_adopted
            && let Some(installed) = &installed
        {
            lock(&self.ledger).adopt(installed, Instant::now());
            writer.is_adopted = true;
        }

        let change = lock(&self.ledger).restrict(permissions, installed);
        maps::apply(&mut writer.nft, &change)?;
        writer.matched = Some(foreign);
        Ok(())
    }

    /// Returns once the kernel has `admissions`, except those of reserved addresses. Cancel-safe.
    pub(crate) async fn admit(
        self: Arc<Self>,
        endpoint: EndpointId,
        admissions: Vec<Admission>,
    ) -> Result<(), AdmitError> {
        let sender = admitted::sender(endpoint);
        let missing = self.missing(sender, admissions)?;
        if missing.is_empty() {
            return Ok(());
        }
        // Take the lock before spawning, so that queries do not each occupy a blocking thread while
        // the kernel is slow.
        let mut writer = Arc::clone(&self.writer).lock_owned().await;
        let written = task::spawn_blocking(move || self.write(&mut writer, sender, missing));
        written.await.unwrap_or(Err(AdmitError::NotApplied))
    }

    fn missing(
        &self,
        sender: u32,
        admissions: Vec<Admission>,
    ) -> Result<Vec<Admission>, AdmitError> {
        lock(&self.ledger).refresh(sender, admissions, Instant::now()).ok_or(AdmitError::NotApplied)
    }

    /// Writes `admissions` to the kernel and the ledger, evicting addresses if necessary. Blocks.
    fn write(
        &self,
        writer: &mut Writer,
        sender: u32,
        admissions: Vec<Admission>,
    ) -> Result<(), AdmitError> {
        // Check the ledger again, because the previous lock holder may have admitted the addresses
        // or revoked the policy.
        let mut missing = self.missing(sender, admissions)?;
        // Never admit this host's own addresses. Read them from the kernel, because the desired
        // state does not list them all.
        let host_addresses = writer.host.all_addresses().map_err(KernelError::from)?;
        missing.retain(|admission| {
            host_addresses.iter().all(|(_, prefix)| prefix.ip != admission.address)
        });

        // If addresses must be evicted, read their last use from the kernel to keep the active
        // ones.
        let lacks_room = lock(&self.ledger).lacks_room(sender, missing.len());
        let uses = if lacks_room { maps::uses(&mut writer.nft, sender)? } else { BTreeMap::new() };
        let (change, additions) = {
            let mut ledger = lock(&self.ledger);
            uses.iter().for_each(|(address, time)| ledger.note_use(sender, *address, *time));
            ledger.plan(sender, &missing, Instant::now())
        };

        // If the write fails, the kernel keeps addresses that the ledger has evicted. Leave
        // `matched` unset in that case, so that the next pass reads the maps and removes them.
        let matched = writer.matched.take();
        maps::apply(&mut writer.nft, &change)?;
        writer.matched = matched;
        lock(&self.ledger).confirm(sender, additions);

        // The ledger now has the times of last use. Delete them from the kernel's set, which all
        // senders share, so that this sender cannot fill it.
        Ok(maps::clear_uses(&mut writer.nft, sender, uses.into_keys())?)
    }
}

/// An error admitting the addresses of a DNS answer.
#[derive(Debug, thiserror::Error)]
pub enum AdmitError {
    /// The caller can retry after the data plane's next status.
    #[error("the network's rules do not have the policy yet")]
    NotApplied,
    #[error(transparent)]
    Kernel(#[from] KernelError),
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
