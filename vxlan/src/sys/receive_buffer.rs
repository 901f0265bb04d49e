//! A reusable netlink receive buffer.

use std::{
    cell::Cell,
    ops::{Deref, DerefMut},
};

/// A buffer for one netlink datagram. Buffers are cached per thread, because a host with many
/// networks has hundreds of netlink sockets but reads few at a time.
pub(crate) struct ReceiveBuffer(Vec<u8>);

/// Buffer size in bytes, twice the 32 KiB that the kernel puts in a dump datagram at most.
const SIZE: usize = 64 << 10;

thread_local! {
    static FREE: Cell<Vec<u8>> = const { Cell::new(Vec::new()) };
}

impl ReceiveBuffer {
    /// Takes the thread's cached buffer, or allocates one if it is in use. The contents are
    /// unspecified.
    pub(crate) fn take() -> Self {
        let buffer = FREE.take();
        Self(if buffer.is_empty() { vec![0; SIZE] } else { buffer })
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
