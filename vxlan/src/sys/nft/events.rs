//! Notices of what others do to nftables.

#![expect(
    unsafe_code,
    reason = "AsyncFd leaves it to its caller that the descriptor stays open, and no library that \
              we have attaches a filter"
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

/// The notifications of nftables in one namespace.
#[derive(Debug)]
pub(crate) struct RuleEvents {
    socket: AsyncFd<OwnedFd>,
}

/// Whose rules somebody has changed.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) enum RuleChange {
    /// Any but those of services.
    Rules,
    /// Those of services, or some that are not known.
    Services,
}

impl RuleEvents {
    /// Must be called inside a tokio runtime. What `own` changes is not told.
    pub(crate) fn open(namespace: &Namespace, own: &Netfilter) -> Result<Self, NetfilterError> {
        let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
        let socket = socket::open(namespace, flags, 1 << (NFNLGRP_NFTABLES - 1))?;
        ignore(&socket, own.port()?)?;
        // SAFETY: the descriptor is the `AsyncFd`'s own and stays open as long as it lives.
        let socket = unsafe { AsyncFd::register(socket) }.map_err(io::Error::from)?;
        Ok(Self { socket })
    }

    /// Waits until somebody changes a table, and reads all that has been told. Cancel-safe: what was
    /// read and not reported is nothing of interest.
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
                    // Some were lost, and may have been of interest.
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

/// Has the kernel keep to itself what the socket with that `port` has caused: a large change would
/// overrun the queue, and be read for nothing.
///
/// One datagram is of one transaction, so its first message tells whose it is.
fn ignore(socket: &OwnedFd, port: u32) -> io::Result<()> {
    let operation = |code: u32, jt, jf, k| libc::sock_filter { code: code as u16, jt, jf, k };
    let mut program = [
        // `nlmsg_pid`, which the filter takes for big-endian.
        operation(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, 0, 0, 12),
        operation(libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K, 0, 1, port.to_be()),
        operation(libc::BPF_RET | libc::BPF_K, 0, 0, 0),
        operation(libc::BPF_RET | libc::BPF_K, 0, 0, u32::MAX),
    ];
    let filter = libc::sock_fprog { len: program.len() as u16, filter: program.as_mut_ptr() };
    // SAFETY: the kernel copies the program, which lives until the call returns, by the length
    // given.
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

/// What a datagram tells of; nothing if it is of no interest.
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
/// `NFT_MSG_NEWGEN` of `NFNL_SUBSYS_NFTABLES`.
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
    fn the_greatest_change_is_told() {
        let (new_rule, counted) = (10 << 8 | 6, notification(NEW_GENERATION, b"weft\0"));
        let [services, ours, user] = ["weft-services\0", "weft\0", "weft-user\0"]
            .map(|table| notification(new_rule, table.as_bytes()));
        assert_eq!(change(&counted), None);
        assert_eq!(change(&[counted.clone(), user.clone()].concat()), Some(RuleChange::Rules));
        assert_eq!(change(&[user, ours.clone()].concat()), Some(RuleChange::Rules));
        assert_eq!(change(&[services, ours, counted].concat()), Some(RuleChange::Services));
    }
}
