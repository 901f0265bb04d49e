//! Sends large requests through services, whose servers echo them.

use std::{
    io::{self, ErrorKind, Read as _, Write as _},
    time::Duration,
};

use rand::{rngs::StdRng, seq::IteratorRandom as _};

use super::probes::Probe;
use crate::{
    harness::in_parallel,
    soak::{
        declarations::keyword,
        outcome::Violation,
        sockets::{Dial, exchange},
    },
};

/// The sampled connections that have yet to carry a large request and its response.
pub(super) struct LargeRequests<'a>(Vec<&'a Probe>);

impl<'a> LargeRequests<'a> {
    pub(super) fn sample(probes: &'a [Probe], rng: &mut StdRng) -> Self {
        Self(probes.iter().filter(|probe| probe.is_served()).sample(rng, SAMPLE))
    }

    pub(super) fn count(&self) -> usize {
        self.0.len()
    }

    pub(super) fn attempt(&mut self) -> Vec<Violation> {
        // Numbering the lines exposes lost, repeated and reordered segments.
        let request: String = (0..1000).map(|line| format!("{line:099}\n")).collect();
        let probes = std::mem::take(&mut self.0);
        let results =
            in_parallel(&probes, SAMPLE, |probe| echo(&probe.path.dial, request.as_bytes()));

        let mut differences = Vec::new();
        for (probe, result) in probes.into_iter().zip(results) {
            if let Err(error) = result {
                let kind = format!("{}-large-request", keyword(probe.path.route));
                differences
                    .push(Violation::new(kind, format!("{}: {error}", probe.path.description)));
                self.0.push(probe);
            }
        }
        differences
    }
}

fn echo(dial: &Dial, request: &[u8]) -> io::Result<()> {
    let (_, mut socket) = exchange([dial], TIMEOUT).remove(0)?;
    socket.set_nonblocking(false)?;
    socket.set_read_timeout(Some(TIMEOUT))?;
    socket.set_write_timeout(Some(TIMEOUT))?;
    socket.write_all(request)?;

    // Compare only the end, because the server also echoes a PROXY header.
    let mut response = Vec::new();
    let mut buffer = vec![0; request.len()];
    while !response.ends_with(request) {
        match socket.read(&mut buffer)? {
            0 => return Err(ErrorKind::UnexpectedEof.into()),
            length => response.extend_from_slice(&buffer[..length]),
        }
    }
    Ok(())
}

const SAMPLE: usize = 12;
const TIMEOUT: Duration = Duration::from_secs(20);
