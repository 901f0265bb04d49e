//! Message framing: a kind byte followed by one zstd frame. Every replication message passes
//! through this layer on its way to and from the transport.

use bytes::Bytes;
use zstd::zstd_safe;

/// Message kind, encoded in the first byte of a frame.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) enum Kind {
    /// A compressed anti-entropy message in chitchat's encoding.
    Gossip,
    /// Compressed records sent directly by their writer.
    Push,
    /// The ack for a push.
    PushAck,
    /// Signed statements of the cluster CA and issuers.
    Statements,
}

impl Kind {
    pub(crate) const ALL: [Self; 4] = [Self::Gossip, Self::Push, Self::PushAck, Self::Statements];

    fn code(self) -> u8 {
        match self {
            Self::Gossip => 1,
            Self::Push => 2,
            Self::PushAck => 3,
            Self::Statements => 4,
        }
    }
}

/// Builds a frame from the kind byte and the compressed `body`.
pub(crate) fn build_frame(kind: Kind, body: &[u8]) -> Bytes {
    let packed = compress(body);
    let mut message = Vec::with_capacity(1 + packed.len());
    message.push(kind.code());
    message.extend_from_slice(&packed);
    message.into()
}

/// Splits a frame into its kind and its compressed body.
///
/// # Errors
///
/// Fails if the frame is empty or the kind is unknown.
pub(crate) fn kind_of(message: &Bytes) -> Result<(Kind, Bytes), FrameError> {
    let code = message.first().copied().ok_or(FrameError::Empty)?;
    let kind = Kind::ALL.into_iter().find(|kind| kind.code() == code);
    Ok((kind.ok_or(FrameError::Kind(code))?, message.slice(1..)))
}

/// Encodes `body` as one zstd frame (RFC 8878) with a content size. Short bodies, the common case,
/// go into a raw block, which is much cheaper than running the compressor.
pub(crate) fn compress(body: &[u8]) -> Vec<u8> {
    if body.len() < COMPRESS_FROM_BYTES {
        return store(body);
    }
    zstd::bulk::compress(body, LEVEL).expect("in-memory zstd compression cannot fail")
}

/// Decompresses one zstd frame to at most `limit` bytes. The declared content size is checked
/// before allocating and is enforced during decompression.
///
/// # Errors
///
/// Fails if the frame is corrupt, has no content size, or declares more than `limit` bytes.
pub(crate) fn decompress(packed: &[u8], limit: usize) -> Result<Vec<u8>, FrameError> {
    if let Some(body) = stored(packed).filter(|body| body.len() <= limit) {
        return Ok(body.to_vec());
    }
    let stated = zstd_safe::get_frame_content_size(packed)
        .map_err(|_| FrameError::Corrupt)?
        .ok_or(FrameError::Corrupt)?;
    let length = usize::try_from(stated).unwrap_or(usize::MAX);
    if length > limit {
        return Err(FrameError::TooLong { stated, limit });
    }
    zstd::bulk::decompress(packed, length).map_err(|_| FrameError::Corrupt)
}

/// Builds a single-segment zstd frame with one raw (uncompressed) block.
fn store(body: &[u8]) -> Vec<u8> {
    let length = body.len() as u32;
    let mut frame = Vec::with_capacity(STORED_HEAD_BYTES + body.len());
    frame.extend(STORED);
    frame.extend(length.to_le_bytes());
    // The block header has the length, two zero bits for a raw block, and the last-block flag.
    frame.extend(&(length << 3 | 1).to_le_bytes()[..3]);
    frame.extend_from_slice(body);
    frame
}

/// Returns the body of a frame built by [`store`], or `None` for any other frame.
fn stored(frame: &[u8]) -> Option<&[u8]> {
    let (length, rest) = frame.strip_prefix(&STORED)?.split_first_chunk::<4>()?;
    let (block, body) = rest.split_first_chunk::<3>()?;
    let length = u32::from_le_bytes(*length);
    let block = u32::from_le_bytes([block[0], block[1], block[2], 0]);
    let is_sole_raw_block = block == (length << 3 | 1);
    (is_sole_raw_block && body.len() == length as usize).then_some(body)
}

/// An error decoding a frame.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FrameError {
    #[error("empty message")]
    Empty,
    #[error("unknown message kind {0}: the sender may run a newer version")]
    Kind(u8),
    #[error("message body is not a valid zstd frame with a content size")]
    Corrupt,
    #[error("message body decompresses to {stated} bytes, which exceeds the limit of {limit}")]
    TooLong { stated: u64, limit: usize },
}

/// Fastest regular zstd level, because messages are small and frequent.
const LEVEL: i32 = 1;
const COMPRESS_FROM_BYTES: usize = 1024;
/// zstd magic number, followed by a frame header descriptor for a single segment with a four-byte
/// content size.
const STORED: [u8; 5] = [0x28, 0xb5, 0x2f, 0xfd, 0b1010_0000];
const STORED_HEAD_BYTES: usize = 12;

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn frame_round_trips(body in prop::collection::vec(any::<u8>(), 0..4096)) {
            for kind in Kind::ALL {
                let (read, packed) = kind_of(&build_frame(kind, &body)).unwrap();
                prop_assert_eq!(read, kind);
                prop_assert_eq!(&decompress(&packed, 4096).unwrap(), &body);
            }
        }

        #[test]
        fn arbitrary_frame_respects_size_limit(message in prop::collection::vec(any::<u8>(), 0..512)) {
            if let Ok((_, packed)) = kind_of(&message.into())
                && let Ok(body) = decompress(&packed, 1 << 16)
            {
                prop_assert!(body.len() <= 1 << 16);
            }
        }

        #[test]
        fn corrupt_frame_respects_size_limit(
            at in 0usize..40, bit in 0u8..8, length in 0usize..9000,
        ) {
            let mut packed = compress(&vec![7; length]);
            let at = at % packed.len();
            packed[at] ^= 1 << bit;
            if let Ok(body) = decompress(&packed, 10_000) {
                prop_assert!(body.len() <= 10_000);
            }
        }
    }

    #[test]
    fn raw_block_frame_is_valid_zstd() {
        for length in [0, 1, 255, 256, 1023] {
            let body = vec![7; length];
            let frame = compress(&body);
            assert_eq!(frame.len(), length + STORED_HEAD_BYTES);
            assert_eq!(zstd::bulk::decompress(&frame, length).unwrap(), body);
            assert_eq!(zstd_safe::get_frame_content_size(&frame).unwrap(), Some(length as u64));
        }
    }

    #[test]
    fn decompression_bomb_is_rejected() {
        let bomb = compress(&vec![0; 64 << 20]);
        assert!(bomb.len() < 16 << 10, "{}", bomb.len());
        let refused = decompress(&bomb, 1 << 20);
        assert_matches!(refused, Err(FrameError::TooLong { stated: 0x400_0000, .. }));
    }

    #[test]
    fn frame_without_content_size_is_rejected() {
        let mut stream = zstd::stream::Encoder::new(Vec::new(), 1).unwrap();
        std::io::Write::write_all(&mut stream, &[0; 4096]).unwrap();
        let packed = stream.finish().unwrap();
        assert_matches!(decompress(&packed, 1 << 20), Err(FrameError::Corrupt));
    }
}
