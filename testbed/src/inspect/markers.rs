use std::{fmt, net::IpAddr};

use anyhow::Context as _;

use crate::{Attachment, Recording};

/// A byte sequence from overlay traffic that must not appear on the underlay if the network is
/// encrypted.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Marker {
    what: String,
    bytes: Vec<u8>,
}

impl Marker {
    /// Creates a marker, with `what` as its description in error messages.
    ///
    /// # Panics
    ///
    /// Panics if `bytes` is shorter than four bytes, because it would match at random.
    pub fn new(what: impl Into<String>, bytes: impl Into<Vec<u8>>) -> Self {
        let marker = Self { what: what.into(), bytes: bytes.into() };
        assert!(marker.bytes.len() >= 4, "{marker} is too short to search for");
        marker
    }

    /// Returns the markers for traffic between two containers: their MAC addresses, binary IP
    /// addresses, names and DNS labels.
    ///
    /// # Errors
    ///
    /// Fails if an attachment has an invalid MAC address.
    pub fn between(one: &Attachment, other: &Attachment) -> anyhow::Result<Vec<Self>> {
        let mut markers = Vec::new();
        for (near, far) in [(one, other), (other, one)] {
            let name = &near.name;
            markers.push(Self::new(format!("the MAC address of {name}"), mac(&near.mac)?));
            markers.push(Self::new(format!("the name {name}"), name.as_bytes()));
            let label = [&[u8::try_from(name.len())?], name.as_bytes()].concat();
            markers.push(Self::new(format!("the DNS label {name}"), label));
            for (source, destination) in near.ips().zip(far.ips()) {
                markers.push(Self::new(format!("the address {source}"), octets(source)));
                let both = [octets(source), octets(destination)].concat();
                markers.push(Self::new(format!("the address pair {source}, {destination}"), both));
            }
        }
        Ok(markers)
    }

    /// Returns the number of packets in `recording` that contain the marker.
    pub fn found_in(&self, recording: &Recording) -> usize {
        recording.holding(&self.bytes)
    }

    /// Checks that the marker does not appear in `recording`.
    ///
    /// # Errors
    ///
    /// Fails if more packets contain the marker than random matches can explain.
    pub fn absent_from(&self, recording: &Recording) -> anyhow::Result<()> {
        let (found, chance) = (self.found_in(recording), self.chance(recording));
        anyhow::ensure!(
            found <= chance,
            "{found} packets contain {self}; random matches explain at most {chance}"
        );
        Ok(())
    }

    /// Returns the number of random matches that is exceeded in only one of a million recordings of
    /// this size. In practice it is non-zero only for four-byte markers, which are IPv4 addresses.
    fn chance(&self, recording: &Recording) -> usize {
        let bytes: usize = recording.packets().iter().map(Vec::len).sum();
        let mean = bytes as f64 / 256_f64.powi(i32::try_from(self.bytes.len()).unwrap_or(i32::MAX));
        // Random matches follow a Poisson distribution. Find where its tail falls below 1e-6.
        let (mut count, mut term, mut tail) = (0, (-mean).exp(), 1.0);
        while tail - term > 1e-6 {
            tail -= term;
            count += 1;
            term *= mean / count as f64;
        }
        count
    }
}

impl fmt::Display for Marker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { what, bytes } = self;
        write!(f, "{what} ({:02x?})", bytes.get(..16).unwrap_or(bytes))
    }
}

fn octets(ip: IpAddr) -> Vec<u8> {
    match ip {
        IpAddr::V4(ip) => ip.octets().to_vec(),
        IpAddr::V6(ip) => ip.octets().to_vec(),
    }
}

fn mac(text: &str) -> anyhow::Result<Vec<u8>> {
    text.split(':')
        .map(|pair| u8::from_str_radix(pair, 16))
        .collect::<Result<_, _>>()
        .with_context(|| format!("invalid MAC address {text}"))
}
