//! Captures the IPv4 packets that reach the provider's router, which are all that cross the Internet.
//!
//! A site sends about 100,000 packets, and tcpdump loses some of them on a busy machine. The wiretap
//! instead leaves them in a packet socket's buffer until the end. That buffer only fills, so it has
//! lost no packet if it holds the last one.

use std::{
    io::{ErrorKind, Read as _},
    time::Duration,
};

use anyhow::ensure;
use memchr::memmem;
use nix::{
    libc::ETH_P_IP,
    sys::socket::{setsockopt, sockopt::RcvBufForce},
};
use socket2::{Domain, Protocol, Socket, Type};
use weft_testbed::{Lab, eventually, in_network_namespace};

/// The start of each text that the wiretap looks for.
pub(super) const PREFIX: &str = "<clear text: ";
/// The text of the last packet, which proves that the wiretap works and is complete.
pub(super) const LAST: &str = "<clear text: the end>";
/// The limit of the socket's buffer, which takes memory only for the packets in it.
const BUFFER_BYTES: usize = 512 << 20;

#[derive(Debug)]
pub(super) struct Wiretap(Socket);

/// The captured packets that contain [`PREFIX`].
#[derive(Debug, Default)]
pub(super) struct ClearText(Vec<Vec<u8>>);

impl Wiretap {
    pub(super) fn start(lab: &Lab) -> anyhow::Result<Self> {
        // A packet socket takes its protocol in network byte order (packet(7)).
        let protocol = Protocol::from(i32::from(u16::try_from(ETH_P_IP)?.to_be()));
        let open = || Ok(Socket::new(Domain::PACKET, Type::DGRAM, Some(protocol))?);
        let socket = in_network_namespace(&lab.underlay_namespace(), open)?;

        setsockopt(&socket, RcvBufForce, &BUFFER_BYTES)?;
        socket.set_nonblocking(true)?;
        Ok(Self(socket))
    }

    /// Reads the capture. The caller must have sent [`LAST`] across a public link.
    pub(super) fn finish(self) -> anyhow::Result<ClearText> {
        let mut clear_text = ClearText::default();
        eventually(Duration::from_mins(1), "the capture is complete", || {
            self.read_into(&mut clear_text)?;
            ensure!(clear_text.contains(LAST), "it lacks the last packet");
            Ok(())
        })?;
        Ok(clear_text)
    }

    fn read_into(&self, clear_text: &mut ClearText) -> anyhow::Result<()> {
        let prefix = memmem::Finder::new(PREFIX);
        let mut buffer = vec![0; 1 << 16];
        loop {
            let packet = match (&self.0).read(&mut buffer) {
                Ok(length) => &buffer[..length],
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(()),
                Err(error) => return Err(error.into()),
            };
            if prefix.find(packet).is_some() {
                clear_text.0.push(packet.to_vec());
            }
        }
    }
}

impl ClearText {
    pub(super) fn contains(&self, text: &str) -> bool {
        let finder = memmem::Finder::new(text);
        self.0.iter().any(|packet| finder.find(packet).is_some())
    }
}
