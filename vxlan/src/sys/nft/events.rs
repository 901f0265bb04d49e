//! Notifications of nftables changes made by other programs.

#![expect(
    unsafe_code,
    reason = "registering an AsyncFd requires the descriptor to stay open, and no dependency wraps \
     SO_ATTACH_FILTER"
)]

use std::{
    io,
    os::fd::{AsRawFd as _, OwnedFd},
};

use nix::{
    errno::Errno,
    sys::socket::{MsgFlags, SockFlag, recv},
};
use tokio::io::unix::AsyncFd;

use super::{
    Netfilter,
    attributes::{attribute, text},
    socket::{self, FAMILY_HEADER, NetfilterError, messages},
};
use crate::{
    services::SERVICES_TABLE,
    sys::{namespace::Namespace, receive_buffer::ReceiveBuffer},
};

/// A subscription to the nftables notifications of one namespace.
#[derive(Debug)]
pub(crate) struct RuleEvents {
    socket: AsyncFd<OwnedFd>,
}

/// The tables affected by an external nftables change.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) enum RuleChange {
    /// Any table other than the service tables.
    Rules,
    /// The service tables, or unknown tables because notifications were lost.
    Services,
}

impl RuleEvents {
    /// Subscribes to notifications, except for changes made through `own`. Must be called inside a
    /// tokio runtime.
    pub(crate) fn open(namespace: &Namespace, own: &Netfilter) -> Result<Self, NetfilterError> {
        let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
        let socket = socket::open(namespace, flags, 1 << (NFNLGRP_NFTABLES - 1))?;
        ignore(&socket, own.port()?)?;
        // SAFETY: the `AsyncFd` owns the descriptor, so the descriptor stays open for its lifetime.
        let socket = unsafe { AsyncFd::register(socket) }.map_err(io::Error::from)?;
        Ok(Self { socket })
    }

    /// Waits for a table change and drains all pending notifications. Cancel-safe: only irrelevant
    /// notifications are ever consumed without being reported.
    pub(crate) async fn changed(&mut self) -> RuleChange {
        loop {
            let Ok(mut ready) = self.socket.readable().await else { return RuleChange::Services };
            let (mut found, mut buffer) = (None, ReceiveBuffer::take());
            loop {
                let socket = ready.get_inner().as_raw_fd();
                match recv(socket, &mut buffer, MsgFlags::MSG_DONTWAIT) {
                    Ok(length) => found = found.max(change(&buffer[..length])),
                    Err(Errno::EAGAIN) => break,
                    Err(Errno::EINTR) => {}
                    // Notifications were lost, so assume that anything may have changed.
                    Err(_) => found = Some(RuleChange::Services),
                }
            }
            ready.clear_ready();
            if let Some(change) = found {
                return change;
            }
        }
    }
}

/// Attaches a socket filter that drops notifications caused by netlink port `port`. weft's own
/// large transactions would otherwise overflow the queue.
///
/// Each datagram belongs to one transaction, so checking its first message is enough.
fn ignore(socket: &OwnedFd, port: u32) -> io::Result<()> {
    let operation = |code: u32, jt, jf, k| libc::sock_filter { code: code as u16, jt, jf, k };
    let mut program = [
        // Load `nlmsg_pid`. Classic BPF reads it as big-endian.
        operation(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, 0, 0, 12),
        operation(libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K, 0, 1, port.to_be()),
        operation(libc::BPF_RET | libc::BPF_K, 0, 0, 0),
        operation(libc::BPF_RET | libc::BPF_K, 0, 0, u32::MAX),
    ];
    let filter = libc::sock_fprog { len: program.len() as u16, filter: program.as_mut_ptr() };
    // SAFETY: `program` outlives the call and has `filter.len` instructions, which the kernel
    // copies.
    let returned = unsafe {
        libc::setsockopt(
            socket.as_raw_fd(),
            libc::SOL_SOCKET,
            libc::SO_ATTACH_FILTER,
            (&raw const filter).cast(),
            size_of::<libc::sock_fprog>() as libc::socklen_t,
        )
    };
    if returned == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Classifies a notification datagram. Returns `None` if it changes no table.
fn change(datagram: &[u8]) -> Option<RuleChange> {
    let changes = messages(datagram).filter_map(|(header, body)| {
        if header.kind == NEW_GENERATION {
            return None;
        }
        let table = attribute(body.get(FAMILY_HEADER..).unwrap_or_default(), 1).map(text);
        match table.as_deref() {
            Some(SERVICES_TABLE) => Some(RuleChange::Services),
            _ => Some(RuleChange::Rules),
        }
    });
    changes.max()
}

const NFNLGRP_NFTABLES: u32 = 7;
/// `NFT_MSG_NEWGEN` in `NFNL_SUBSYS_NFTABLES`.
const NEW_GENERATION: u16 = 10 << 8 | 15;

#[cfg(test)]
mod tests {
    use super::*;

    fn notification(kind: u16, table: &[u8]) -> Vec<u8> {
        let length = 16 + FAMILY_HEADER + 4 + table.len();
        let mut bytes = Vec::from((length as u32).to_ne_bytes());
        bytes.extend(kind.to_ne_bytes());
        bytes.resize(16 + FAMILY_HEADER, 0);
        bytes.extend((4 + table.len() as u16).to_ne_bytes());
        bytes.extend(1u16.to_ne_bytes());
        bytes.extend(table);
        bytes.resize(bytes.len().next_multiple_of(4), 0);
        bytes
    }

    #[test]
    fn service_change_outranks_rule_change() {
        let (new_rule, counted) = (10 << 8 | 6, notification(NEW_GENERATION, b"weft\0"));
        let [services, ours, user] = ["weft-services\0", "weft\0", "weft-user\0"]
            .map(|table| notification(new_rule, table.as_bytes()));
        assert_eq!(change(&counted), None);
        assert_eq!(change(&[counted.clone(), user.clone()].concat()), Some(RuleChange::Rules));
        assert_eq!(change(&[user, ours.clone()].concat()), Some(RuleChange::Rules));
        assert_eq!(change(&[services, ours, counted].concat()), Some(RuleChange::Services));
    }
}
