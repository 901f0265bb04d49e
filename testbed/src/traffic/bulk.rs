use std::{
    io::{Read as _, Write as _},
    net::IpAddr,
    thread,
    time::{Duration, Instant},
};

use anyhow::Context as _;
use aws_lc_rs::digest::{Context as Hash, SHA256};

use crate::{
    Container,
    traffic::{flow::connect, ping::joined},
};

/// The result of a bulk transfer over one TCP connection.
#[derive(Clone, Copy, Debug)]
pub struct Bulk {
    pub took: Duration,
    /// The number of segments that the sender retransmitted.
    pub retransmits: u64,
}

impl Bulk {
    pub fn gigabits_per_second(&self, bytes: u64) -> f64 {
        bytes as f64 * 8.0 / 1e9 / self.took.as_secs_f64()
    }
}

/// Sends `bytes` of non-repeating data over one TCP connection and compares the SHA-256 hashes at
/// both ends.
///
/// # Errors
///
/// Fails if the connection cannot be opened, breaks or stalls for 30 s, or if the data is
/// corrupted.
pub fn bulk(from: &Container, to: &Container, address: IpAddr, bytes: u64) -> anyhow::Result<Bulk> {
    let before = retransmits(from)?;
    let (mut client, mut server) = connect(from, to, address)?;
    let start = Instant::now();
    let sender = thread::spawn(move || -> anyhow::Result<_> {
        let (mut hash, mut block) = (Hash::new(&SHA256), pattern());
        let mut left = bytes;
        while left > 0 {
            // Stamp each kilobyte with its position, so that repeated or reordered data changes the
            // hash.
            for (at, piece) in block.as_chunks_mut::<1024>().0.iter_mut().enumerate() {
                piece[..8].copy_from_slice(&(left.wrapping_mul(1024) + at as u64).to_be_bytes());
            }
            let length = block.len().min(usize::try_from(left).unwrap_or(usize::MAX));
            hash.update(&block[..length]);
            client.write_all(&block[..length]).context("failed to write to the TCP connection")?;
            left -= length as u64;
        }
        Ok(hash.finish())
    });
    let (mut hash, mut received, mut buffer) = (Hash::new(&SHA256), 0_u64, vec![0; BLOCK_BYTES]);
    loop {
        match server.read(&mut buffer).context("failed to read from the TCP connection")? {
            0 => break,
            length => {
                hash.update(&buffer[..length]);
                received += length as u64;
            }
        }
    }
    let (took, sent) = (start.elapsed(), joined(sender)?);
    anyhow::ensure!(received == bytes, "{received} of {bytes} bytes arrived");
    let arrived = hash.finish();
    anyhow::ensure!(
        arrived.as_ref() == sent.as_ref(),
        "the received data differs from the sent data"
    );
    Ok(Bulk { took, retransmits: retransmits(from)?.saturating_sub(before) })
}

/// Returns the number of TCP segments retransmitted in the container's network namespace (RFC 4022,
/// tcpRetransSegs).
fn retransmits(container: &Container) -> anyhow::Result<u64> {
    let text = container.host().sh(&format!("cat /proc/{}/net/snmp", container.pid()))?;
    let mut lines = text.lines().filter_map(|line| line.strip_prefix("Tcp: "));
    let (names, values) = (lines.next().unwrap_or_default(), lines.next().unwrap_or_default());
    let mut pairs = names.split(' ').zip(values.split(' '));
    let value = pairs.find(|(name, _)| *name == "RetransSegs").map(|(_, value)| value);
    value
        .with_context(|| format!("no RetransSegs in {text}"))?
        .parse()
        .context("invalid RetransSegs value")
}

fn pattern() -> Vec<u8> {
    let mut state = 0x9e37_79b9_7f4a_7c15_u64;
    let next = || {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        state.to_le_bytes()
    };
    std::iter::repeat_with(next).take(BLOCK_BYTES / 8).flatten().collect()
}

const BLOCK_BYTES: usize = 1 << 20;
