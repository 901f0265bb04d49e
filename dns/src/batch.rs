//! Batched UDP I/O: one `recvmmsg` call receives many queries, and `sendmmsg` sends their answers.

#![expect(unsafe_code, reason = "no safe wrapper for sendmmsg and recvmmsg reuses its arrays")]

use std::{
    io,
    mem::{size_of, zeroed},
    net::SocketAddr,
    os::fd::{AsFd, AsRawFd},
    ptr,
};

use socket2::{SockAddr, SockAddrStorage};

/// Maximum number of queries per `recvmmsg` call.
const SLOTS: usize = 32;

/// Reusable buffers for a batch of queries and their answers.
pub(crate) struct Batch {
    queries: Box<[u8]>,
    received: Box<[libc::mmsghdr; SLOTS]>,
    sent: Box<[libc::mmsghdr; SLOTS]>,
    iovecs: Box<[libc::iovec; SLOTS]>,
    clients: Box<[libc::sockaddr_storage; SLOTS]>,
    /// Queued answers, each with the slot of its query.
    answers: Vec<(usize, Vec<u8>)>,
}

impl Batch {
    pub(crate) fn new() -> Self {
        // SAFETY: `mmsghdr`, `iovec` and `sockaddr_storage` are plain C structs that are valid when
        // zeroed.
        unsafe {
            Self {
                queries: vec![0; SLOTS * MAX_QUERY].into(),
                received: Box::new(zeroed()),
                sent: Box::new(zeroed()),
                iovecs: Box::new(zeroed()),
                clients: Box::new(zeroed()),
                answers: Vec::with_capacity(SLOTS),
            }
        }
    }

    /// Receives up to [`SLOTS`] queries without blocking and returns their number.
    ///
    /// # Errors
    ///
    /// Returns `WouldBlock` if the socket has no pending query.
    pub(crate) fn receive(&mut self, socket: &impl AsFd) -> io::Result<usize> {
        let (buffers, _) = self.queries.as_chunks_mut::<MAX_QUERY>();
        for (slot, buffer) in buffers.iter_mut().enumerate() {
            self.iovecs[slot] =
                libc::iovec { iov_base: buffer.as_mut_ptr().cast(), iov_len: buffer.len() };
            let header = &mut self.received[slot].msg_hdr;
            header.msg_name = (&raw mut self.clients[slot]).cast();
            header.msg_namelen = size_of::<libc::sockaddr_storage>() as libc::socklen_t;
            header.msg_iov = &raw mut self.iovecs[slot];
            header.msg_iovlen = 1;
        }

        // SAFETY: each header points to its own buffers, with the correct lengths. The buffers
        // outlive the call and are not aliased.
        let received = unsafe {
            libc::recvmmsg(
                socket.as_fd().as_raw_fd(),
                self.received.as_mut_ptr(),
                SLOTS as libc::c_uint,
                libc::MSG_DONTWAIT,
                ptr::null_mut(),
            )
        };
        usize::try_from(received).map_err(|_| io::Error::last_os_error())
    }

    /// Returns the query in `slot` and its source address.
    ///
    /// `slot` must be less than the count returned by the last [`receive`](Self::receive).
    pub(crate) fn query(&self, slot: usize) -> Option<(&[u8], SocketAddr)> {
        let header = &self.received[slot];
        let len = (header.msg_len as usize).min(MAX_QUERY);
        let mut storage = SockAddrStorage::zeroed();
        // SAFETY: source and destination are both initialised `sockaddr_storage` values.
        unsafe { *storage.view_as() = self.clients[slot] };
        // SAFETY: the kernel wrote a socket address of `msg_namelen` bytes.
        let from = unsafe { SockAddr::new(storage, header.msg_hdr.msg_namelen) };
        Some((&self.queries[slot * MAX_QUERY..][..len], from.as_socket()?))
    }

    /// Queues the answer to the query in `slot` for the next [`send`](Self::send).
    pub(crate) fn answer(&mut self, slot: usize, message: Vec<u8>) {
        self.answers.push((slot, message));
    }

    /// Sends all queued answers without blocking and returns the number that the socket rejected.
    ///
    /// Answers are dropped if the send buffer is full, like any other lost UDP packet.
    pub(crate) fn send(&mut self, socket: &impl AsFd) -> usize {
        // Build one header for each answer. `slot` is the index of its query, which has the
        // client's address.
        for (at, (slot, message)) in self.answers.iter().enumerate() {
            self.iovecs[at] = libc::iovec {
                iov_base: message.as_ptr().cast_mut().cast(),
                iov_len: message.len(),
            };
            let header = &mut self.sent[at].msg_hdr;
            header.msg_name = (&raw mut self.clients[*slot]).cast();
            header.msg_namelen = self.received[*slot].msg_hdr.msg_namelen;
            header.msg_iov = &raw mut self.iovecs[at];
            header.msg_iovlen = 1;
        }

        let mut next = 0;
        let mut lost = 0;
        while next < self.answers.len() {
            let rest = &mut self.sent[next..self.answers.len()];
            // SAFETY: the headers were initialised above. The answers, addresses and iovecs that
            // they point to outlive the call, and the kernel writes only each header's `msg_len`.
            let sent = unsafe {
                libc::sendmmsg(
                    socket.as_fd().as_raw_fd(),
                    rest.as_mut_ptr(),
                    rest.len() as libc::c_uint,
                    libc::MSG_DONTWAIT,
                )
            };

            // A `sendmmsg` error applies to the first message only. Skip that message and send the
            // rest.
            match usize::try_from(sent) {
                Ok(0) | Err(_) => {
                    lost += 1;
                    next += 1;
                }
                Ok(count) => next += count,
            }
        }

        self.answers.clear();
        lost
    }
}

/// Maximum query size in bytes, ample for one name and EDNS options. Longer queries are truncated
/// and then fail to parse.
const MAX_QUERY: usize = 2048;

#[cfg(test)]
mod tests {
    use std::net::UdpSocket;

    use super::*;

    #[test]
    fn batch_is_reusable_across_address_families() {
        let mut batch = Batch::new();
        for any in ["127.0.0.1:0", "[::1]:0", "127.0.0.1:0"] {
            let server = UdpSocket::bind(any).unwrap();
            let clients = [(); 3].map(|()| UdpSocket::bind(any).unwrap());
            for (client, text) in clients.iter().zip(["a", "", "c"]) {
                client.send_to(text.as_bytes(), server.local_addr().unwrap()).unwrap();
            }
            assert_eq!(batch.receive(&server).unwrap(), 3);
            for (slot, client) in clients.iter().enumerate() {
                let (query, from) = batch.query(slot).unwrap();
                assert_eq!(from, client.local_addr().unwrap());
                let answer = [query, b"!"].concat();
                // The second client gets no answer.
                if slot != 1 {
                    batch.answer(slot, answer);
                }
            }
            assert_eq!(batch.send(&server), 0);
            for (client, text) in [(&clients[0], b"a!"), (&clients[2], b"c!")] {
                let mut buffer = [0; 9];
                let (len, from) = client.recv_from(&mut buffer).unwrap();
                assert_eq!((&buffer[..len], from), (&text[..], server.local_addr().unwrap()));
            }
            let nothing = batch.receive(&server).unwrap_err();
            assert_eq!(nothing.kind(), io::ErrorKind::WouldBlock);
        }
    }

    #[test]
    fn rejected_answer_does_not_block_others() {
        let (mut batch, server) = (Batch::new(), UdpSocket::bind("127.0.0.1:0").unwrap());
        let client = UdpSocket::bind("127.0.0.1:0").unwrap();
        for _ in 0..3 {
            client.send_to(b"a", server.local_addr().unwrap()).unwrap();
        }
        assert_eq!(batch.receive(&server).unwrap(), 3);
        // 70,000 bytes exceed the maximum UDP payload.
        for (slot, len) in [(0, 70_000), (1, 2), (2, 70_000)] {
            batch.answer(slot, vec![7; len]);
        }
        assert_eq!(batch.send(&server), 2);
        assert_eq!(client.recv(&mut [0; 9]).unwrap(), 2);
    }
}
