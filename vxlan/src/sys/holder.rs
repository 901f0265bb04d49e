//! Holds a socket that is slow to close on a thread of its own.
//!
//! Closing a socket that owns an nftables table blocks for about 15 ms. The kernel closes the files
//! of a killed process one after another, so 200 such sockets would delay its exit by 3 s. Threads
//! with separate file descriptor tables close theirs concurrently.

#![expect(unsafe_code, reason = "no dependency wraps close_range(2)")]

use std::{
    sync::mpsc,
    thread::{self, JoinHandle},
};

use super::{namespace::Namespace, netlink::NetlinkError, receive_buffer::ReceiveBuffer};

/// A thread that holds a resource until this value is dropped.
#[derive(Debug)]
pub(crate) struct Holder {
    /// Dropping the sender wakes the thread.
    release: mpsc::Sender<()>,
    thread: JoinHandle<()>,
}

impl Holder {
    /// Runs `open` on a new thread in `namespace`, and keeps its result there.
    ///
    /// The thread shares only the standard streams with the process. `open` and the destructor of
    /// its result must not use other existing file descriptors, which rules out logging.
    pub(crate) fn spawn<T>(
        namespace: &Namespace,
        open: impl FnOnce() -> Result<T, NetlinkError> + Send + 'static,
    ) -> Result<Self, NetlinkError> {
        let ((release, released), (report, outcome)) = (mpsc::channel(), mpsc::channel());
        let namespace = namespace.clone();
        let hold = move || {
            let entered = namespace.enter();
            drop(namespace);
            // SAFETY: this closes descriptors only in the thread's private copy of the table, and
            // the thread no longer uses any of them. If the call fails, the table stays shared.
            unsafe {
                libc::syscall(libc::SYS_close_range, 3, u32::MAX, libc::CLOSE_RANGE_UNSHARE);
            }
            match entered.map_err(NetlinkError::from).and_then(|()| open()) {
                Ok(_held) => {
                    ReceiveBuffer::release();
                    let _ = report.send(Ok(()));
                    let _ = released.recv();
                }
                Err(error) => drop(report.send(Err(error))),
            }
        };
        let thread = thread::Builder::new().name("holder".into()).stack_size(STACK_BYTES);
        let thread = thread.spawn(hold)?;
        outcome.recv().expect("the thread reports its outcome unless it panics")?;
        Ok(Self { release, thread })
    }

    /// Drops the resource and waits for its destructor.
    pub(crate) fn release(self) {
        drop(self.release);
        // The panic hook has already reported any panic.
        let _ = self.thread.join();
    }
}

const STACK_BYTES: usize = 256 << 10;

#[cfg(test)]
mod tests {
    use std::{fs, net::UdpSocket};

    use super::*;

    #[test]
    fn socket_is_private_to_thread_and_closed_on_release() {
        let namespace = Namespace::temporary().unwrap();
        let bind = || Ok::<_, NetlinkError>(UdpSocket::bind("0.0.0.0:53")?);
        let open = move || {
            let socket = bind()?;
            // The standard streams, the socket and the directory that is being read.
            assert_eq!(fs::read_dir("/proc/thread-self/fd")?.count(), 5);
            Ok(socket)
        };
        let holder = Holder::spawn(&namespace, open).unwrap();
        assert!(Holder::spawn(&namespace, bind).is_err());
        holder.release();
        namespace.run(bind).unwrap();
    }
}
