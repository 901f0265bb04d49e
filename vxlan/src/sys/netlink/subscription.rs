//! Netlink multicast notifications.

use std::{
    future::poll_fn,
    io,
    task::{Poll, ready},
};

use netlink_sys::{AsyncSocket as _, TokioSocket};
use socket2::{SockFilter, SockRef};
use tokio::runtime::Handle;

use super::{
    NetlinkError,
    socket::{Message, enlarge_receive_buffer, messages},
};
use crate::sys::{namespace::Namespace, receive_buffer::ReceiveBuffer};

/// A subscription to multicast groups in one network namespace.
pub(crate) struct Subscription(TokioSocket);

impl Subscription {
    /// Subscribes to `groups` in `namespace`. Must be called inside a tokio runtime.
    pub(crate) fn open(
        namespace: &Namespace,
        protocol: i32,
        groups: &[u32],
    ) -> Result<Self, NetlinkError> {
        let runtime = Handle::current();
        namespace.run(|| {
            let _context = runtime.enter();
            let socket = TokioSocket::new(protocol)?;
            subscribe(socket.socket_ref(), groups)?;
            enlarge_receive_buffer(socket.socket_ref(), protocol);
            Ok(Self(socket))
        })
    }

    /// Makes the kernel drop the notifications that the netlink sockets with these port ids cause.
    /// The notifications of a large nftables transaction would otherwise overflow the queue.
    ///
    /// The filter checks only the first message, because a datagram belongs to one transaction.
    pub(crate) fn ignore_ports(&self, ports: [u32; 2]) -> Result<(), NetlinkError> {
        ignore_ports(self.0.socket_ref(), ports)
    }

    /// Waits for a relevant notification, then reads all queued notifications.
    ///
    /// `classify` maps a notification to a value that ranks its importance, or to `None` if it is
    /// irrelevant. The greatest such value is returned. If the kernel has dropped notifications,
    /// they count as the value `lost`.
    ///
    /// Cancel-safe: cancelling discards only notifications that `classify` rejected.
    pub(crate) async fn next<T: Copy + Ord>(
        &self,
        lost: T,
        mut classify: impl FnMut(Message<'_>) -> Option<T>,
    ) -> T {
        loop {
            let first = self.next_datagram(lost, &mut classify).await;
            if let Some(class) = first.max(drain(self.0.socket_ref(), lost, &mut classify)) {
                return class;
            }
        }
    }

    /// Waits for one datagram and returns the greatest value that `classify` gives its messages.
    /// Returns `lost` after a receive error, which is how the kernel reports dropped notifications.
    async fn next_datagram<T: Copy + Ord>(
        &self,
        lost: T,
        mut classify: impl FnMut(Message<'_>) -> Option<T>,
    ) -> Option<T> {
        poll_fn(|context| {
            let mut buffer = ReceiveBuffer::take();
            let Ok(length) = ready!(self.0.poll_recv(context, &mut buffer)) else {
                return Poll::Ready(Some(lost));
            };
            Poll::Ready(messages(&buffer[..length]).filter_map(&mut classify).max())
        })
        .await
    }
}

/// See [`Subscription::ignore_ports`].
pub(crate) fn ignore_ports(
    socket: &netlink_sys::Socket,
    [one, other]: [u32; 2],
) -> Result<(), NetlinkError> {
    // This classic BPF program loads the sender's port id. It returns 0, which drops the datagram,
    // if the id is `one` or `other`. `jt` and `jf` are the numbers of instructions that a
    // comparison skips when it is true and when it is false. Classic BPF loads words as big-endian,
    // so the ids are converted too.
    let instruction = |code: u32, jt, jf, k| SockFilter::new(code as u16, jt, jf, k);
    let program = [
        instruction(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, 0, 0, NLMSG_PID_OFFSET),
        instruction(libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K, 1, 0, one.to_be()),
        instruction(libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K, 0, 1, other.to_be()),
        instruction(libc::BPF_RET | libc::BPF_K, 0, 0, 0),
        instruction(libc::BPF_RET | libc::BPF_K, 0, 0, u32::MAX),
    ];
    Ok(SockRef::from(socket).attach_filter(&program)?)
}

/// Binds `socket` and joins the multicast `groups`.
pub(crate) fn subscribe(socket: &netlink_sys::Socket, groups: &[u32]) -> io::Result<()> {
    socket.bind_auto()?;
    groups.iter().try_for_each(|group| socket.add_membership(*group))
}

/// Empties the queue without blocking. See [`Subscription::next`] for the arguments.
pub(crate) fn drain<T: Copy + Ord>(
    socket: &netlink_sys::Socket,
    lost: T,
    mut classify: impl FnMut(Message<'_>) -> Option<T>,
) -> Option<T> {
    let mut greatest = None;
    let mut buffer = ReceiveBuffer::take();
    loop {
        match socket.recv(&mut buffer, libc::MSG_DONTWAIT) {
            Ok(length) => {
                greatest = messages(&buffer[..length]).filter_map(&mut classify).max().max(greatest)
            }
            Err(error) => match error.raw_os_error() {
                Some(libc::EAGAIN) => return greatest,
                Some(libc::ENOBUFS) => greatest = greatest.max(Some(lost)),
                _ => return greatest.max(Some(lost)),
            },
        }
    }
}

const NLMSG_PID_OFFSET: u32 = std::mem::offset_of!(libc::nlmsghdr, nlmsg_pid) as u32;
