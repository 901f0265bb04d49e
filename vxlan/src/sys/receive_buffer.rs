//! Room for what the kernel tells by netlink.

use std::{
    cell::Cell,
    ops::{Deref, DerefMut},
};

/// Room for one datagram. Each thread keeps one: a host with many networks has hundreds of netlink
/// sockets, and reads few at a time.
pub(crate) struct ReceiveBuffer(Vec<u8>);

/// In bytes. The kernel fills at most 32 KiB of a datagram when it dumps.
const SIZE: usize = 64 << 10;

thread_local! {
    static FREE: Cell<Vec<u8>> = const { Cell::new(Vec::new()) };
}

impl ReceiveBuffer {
    /// The thread's, or another one while that is in use. What is in it is of no meaning.
    pub(crate) fn take() -> Self {
        let mut room = FREE.take();
        room.resize(SIZE, 0);
        Self(room)
    }
}

impl Drop for ReceiveBuffer {
    fn drop(&mut self) {
        FREE.set(std::mem::take(&mut self.0));
    }
}

impl Deref for ReceiveBuffer {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.0
    }
}

impl DerefMut for ReceiveBuffer {
    fn deref_mut(&mut self) -> &mut [u8] {
        &mut self.0
    }
}
