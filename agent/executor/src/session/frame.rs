//! The messages between a client and an executor.
//!
//! A frame is one byte for its [`Kind`], four for the length of its payload in big-endian order, and
//! the payload. The client sends a request and its input without waiting, and the executor ends its
//! reply with the result:
//!
//! ```text
//! client:    Request  Input…  End
//! executor:           Consumed…  Output…  Progress…  Response
//! ```
//!
//! At most [`WINDOW`] frames of input are unconsumed at any time. The executor can therefore always
//! read on, and sees a cancellation or a renewal even while an operation is slow.

use std::{
    io::{self, Read, Write},
    os::fd::AsFd,
    time::Duration,
};

use nix::{
    errno::Errno,
    poll::{PollFd, PollFlags, PollTimeout, poll},
};

/// The largest payload of input or output.
pub(super) const CHUNK_BYTES: usize = 1 << 16;
/// The window is twice OpenSSH's own, so it does not limit a transfer.
pub(super) const WINDOW: usize = 64;
/// The time of silence after which an executor exits. SSH can take hours to notice a dead client.
pub(super) const LEASE: Duration = Duration::from_secs(90);

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[repr(u8)]
pub(super) enum Kind {
    /// A request, as JSON.
    Request = b'Q',
    Input = b'I',
    /// The input is complete.
    End = b'E',
    /// The input will never be complete.
    Abort = b'A',
    /// Stops the request, if it is cancellable.
    Cancel = b'C',
    /// Renews the [`LEASE`], as every other frame does.
    Renew = b'R',

    /// The operation has taken one frame of input.
    Consumed = b'c',
    Output = b'o',
    /// A line for the user's standard error.
    Progress = b'p',
    /// The response, as JSON.
    Response = b'r',
    /// The text of an error.
    Failure = b'f',
}

pub(super) struct Frame {
    pub(super) kind: Kind,
    pub(super) payload: Vec<u8>,
}

impl Frame {
    pub(super) fn read(reader: &mut impl Read) -> io::Result<Self> {
        let mut header = [0; 5];
        reader.read_exact(&mut header)?;
        let [code, length @ ..] = header;
        let kind = Kind::from_code(code).ok_or(io::ErrorKind::InvalidData)?;
        let length = u64::from(u32::from_be_bytes(length));

        let mut payload = Vec::with_capacity(CHUNK_BYTES.min(length as usize));
        if reader.take(length).read_to_end(&mut payload)? as u64 != length {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        Ok(Self { kind, payload })
    }
}

impl Kind {
    /// Writes a frame of this kind.
    pub(super) fn write(self, payload: &[u8], writer: &mut impl Write) -> io::Result<()> {
        let length = u32::try_from(payload.len()).map_err(io::Error::other)?;
        writer.write_all(&[&[self as u8][..], &length.to_be_bytes(), payload].concat())
    }

    fn from_code(code: u8) -> Option<Self> {
        let kinds = [
            Self::Request,
            Self::Input,
            Self::End,
            Self::Abort,
            Self::Cancel,
            Self::Renew,
            Self::Consumed,
            Self::Output,
            Self::Progress,
            Self::Response,
            Self::Failure,
        ];
        kinds.into_iter().find(|kind| *kind as u8 == code)
    }
}

/// Waits up to `timeout`, and returns whether a read of `stream` would not block.
pub(super) fn is_readable(stream: &impl AsFd, timeout: Duration) -> io::Result<bool> {
    let timeout = PollTimeout::try_from(timeout).map_err(io::Error::other)?;
    loop {
        match poll(&mut [PollFd::new(stream.as_fd(), PollFlags::POLLIN)], timeout) {
            Err(Errno::EINTR) => {}
            result => return Ok(result? > 0),
        }
    }
}
