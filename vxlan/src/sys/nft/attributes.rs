//! Encodes and parses nfnetlink attributes (`include/uapi/linux/netfilter/nfnetlink.h`).

use netlink_packet_core::{NLA_F_NESTED, NLA_HEADER_SIZE, NLA_TYPE_MASK};

/// A buffer of encoded netlink attributes.
#[derive(Clone, Debug, Default, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) struct Writer(pub(crate) Vec<u8>);

impl Writer {
    pub(crate) fn bytes(&mut self, kind: u16, value: &[u8]) {
        let length = (NLA_HEADER_SIZE + value.len()) as u16;
        self.0.extend(length.to_ne_bytes());
        self.0.extend(kind.to_ne_bytes());
        self.0.extend(value);
        self.0.resize(self.0.len().next_multiple_of(4), 0);
    }

    /// Appends a `u32` in network byte order, which netfilter uses for all integers.
    pub(crate) fn number(&mut self, kind: u16, value: u32) {
        self.bytes(kind, &value.to_be_bytes());
    }

    pub(crate) fn text(&mut self, kind: u16, value: &str) {
        let mut bytes = Vec::with_capacity(value.len() + 1);
        bytes.extend(value.as_bytes());
        bytes.push(0);
        self.bytes(kind, &bytes);
    }

    pub(crate) fn nest(&mut self, kind: u16, write: impl FnOnce(&mut Self)) {
        let start = self.0.len();
        self.0.extend([0; NLA_HEADER_SIZE]);
        write(self);
        let length = (self.0.len() - start) as u16;
        self.0[start..start + 2].copy_from_slice(&length.to_ne_bytes());
        self.0[start + 2..start + 4].copy_from_slice(&(kind | NLA_F_NESTED).to_ne_bytes());
    }
}

/// Iterates over the attributes in `bytes`, stopping at a truncated attribute.
pub(crate) fn attributes(mut bytes: &[u8]) -> impl Iterator<Item = (u16, &[u8])> {
    std::iter::from_fn(move || {
        let [a, b, c, d] = *bytes.first_chunk()?;
        let length = usize::from(u16::from_ne_bytes([a, b]));
        let value = bytes.get(NLA_HEADER_SIZE..length)?;
        bytes = bytes.get(length.next_multiple_of(4)..).unwrap_or_default();
        Some((u16::from_ne_bytes([c, d]) & NLA_TYPE_MASK, value))
    })
}

/// Returns the first attribute of type `kind`.
pub(crate) fn attribute(bytes: &[u8], kind: u16) -> Option<&[u8]> {
    attributes(bytes).find(|(found, _)| *found == kind).map(|(_, value)| value)
}

/// Returns the attribute reached by following `path` through nested attributes.
pub(crate) fn nested<'a>(bytes: &'a [u8], path: &[u16]) -> Option<&'a [u8]> {
    path.iter().try_fold(bytes, |bytes, kind| attribute(bytes, *kind))
}

pub(crate) fn text(value: &[u8]) -> String {
    String::from_utf8_lossy(value.trim_suffix(&[0])).into_owned()
}

pub(crate) fn number(value: &[u8]) -> Option<u32> {
    Some(u32::from_be_bytes(value.try_into().ok()?))
}

pub(crate) fn long(value: &[u8]) -> Option<u64> {
    Some(u64::from_be_bytes(value.try_into().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attributes_round_trip_and_reject_truncation() {
        let mut writer = Writer::default();
        writer.text(1, "weft");
        writer.nest(2, |writer| {
            writer.number(1, 7);
            writer.bytes(9, &[1, 2, 3]);
        });
        writer.number(3, 8);
        let Writer(bytes) = writer;
        assert_eq!(text(attribute(&bytes, 1).unwrap()), "weft");
        assert_eq!(number(nested(&bytes, &[2, 1]).unwrap()), Some(7));
        assert_eq!(nested(&bytes, &[2, 9]), Some(&[1, 2, 3][..]));
        assert_eq!(attribute(&bytes, 3).and_then(number), Some(8));
        assert_eq!(nested(&bytes, &[3, 1]), None);
        for cut in 0..bytes.len() {
            assert_eq!(attribute(&bytes[..cut], 3), None);
        }
    }
}
