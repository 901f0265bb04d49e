//! The internet checksum (RFC 1071), computed from partial sums.

use super::headers::{ETHERNET_LEN, L4};

/// Returns whether the checksum of the IP header is correct. IPv6 has none.
#[inline]
pub(super) fn has_valid_header_checksum(frame: &[u8], l4: &L4) -> bool {
    l4.v6 || sum(&frame[ETHERNET_LEN..l4.offset]) == 0xffff
}

/// Returns whether the TCP or UDP checksum is complete and correct.
pub(super) fn has_valid_transport_checksum(frame: &[u8], l4: &L4) -> bool {
    let segment = &frame[l4.offset..];
    let pseudo = pseudo_header(&frame[l4.addresses()], l4.protocol(), segment.len());
    fold(u64::from(pseudo) + u64::from(sum(segment))) == 0xffff
}

/// Returns the folded one's complement sum of `bytes` as 16-bit big-endian words.
///
/// An odd trailing byte is the high half of a word. When sums are combined, only the last part may
/// therefore have an odd length.
pub(super) fn sum(bytes: &[u8]) -> u16 {
    // Sum native-endian words and swap once at the end (RFC 1071 §2 B). Four accumulators let the
    // compiler vectorise the loop.
    let mut sums = [0u64; 4];
    let (blocks, rest) = bytes.as_chunks::<16>();
    for block in blocks {
        for (sum, word) in sums.iter_mut().zip(block.as_chunks().0) {
            *sum += u64::from(u32::from_ne_bytes(*word));
        }
    }

    let mut total = sums.iter().sum::<u64>();
    let (words, rest) = rest.as_chunks();
    for word in words {
        total += u64::from(u16::from_ne_bytes(*word));
    }
    if let [last] = rest {
        total += u64::from(u16::from_ne_bytes([*last, 0]));
    }
    u16::from_be(fold(total))
}

/// Folds a sum to 16 bits with end-around carry.
pub(super) fn fold(mut total: u64) -> u16 {
    while total >> 16 != 0 {
        total = (total & 0xffff) + (total >> 16);
    }
    total as u16
}

/// Subtracts `part` from the one's complement sum `total` (RFC 1624).
pub(super) fn without(total: u16, part: u16) -> u16 {
    fold(u64::from(total) + u64::from(!part))
}

/// Returns the sum of the TCP or UDP pseudo-header for IPv4 (RFC 9293 §3.1) or IPv6 (RFC 8200
/// §8.1).
///
/// `addresses` holds the source and destination addresses in wire order. `length` covers the
/// transport header and its payload.
pub(super) fn pseudo_header(addresses: &[u8], protocol: u8, length: usize) -> u16 {
    let length = length as u64;
    fold(u64::from(sum(addresses)) + u64::from(protocol) + (length >> 16) + (length & 0xffff))
}

/// Converts a sum to the value of the checksum field. Zero is written as the equivalent 0xffff,
/// because zero means "no checksum" in UDP (RFC 768).
pub(super) fn complete(total: u16) -> u16 {
    match !total {
        0 => 0xffff,
        checksum => checksum,
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn sum_matches_naive_implementation(bytes in prop::collection::vec(any::<u8>(), 0..300)) {
            prop_assert_eq!(sum(&bytes), naive(&bytes));
        }

        #[test]
        fn even_length_parts_add_up(bytes in prop::collection::vec(any::<u8>(), 0..300), cut in 0usize..150) {
            let cut = (cut * 2).min(bytes.len() & !1);
            let (head, tail) = bytes.split_at(cut);
            prop_assert_eq!(
                fold(u64::from(sum(head)) + u64::from(sum(tail))) % 0xffff,
                sum(&bytes) % 0xffff
            );
        }

        #[test]
        fn without_subtracts_part(rest: u16, part: u16) {
            let both = fold(u64::from(rest) + u64::from(part));
            prop_assert_eq!(without(both, part) % 0xffff, rest % 0xffff);
        }
    }

    #[test]
    fn sum_of_64_kib_does_not_overflow() {
        assert_eq!(sum(&vec![0xff; 65536]), 0xffff);
    }

    #[test]
    fn sum_matches_rfc_1071_example() {
        assert_eq!(sum(&[0x00, 0x01, 0xf2, 0x03, 0xf4, 0xf5, 0xf6, 0xf7]), 0xddf2);
    }

    fn naive(bytes: &[u8]) -> u16 {
        let mut total = 0u32;
        for pair in bytes.chunks(2) {
            total += u32::from(pair[0]) << 8 | u32::from(pair.get(1).copied().unwrap_or(0));
            total = (total & 0xffff) + (total >> 16);
        }
        total as u16
    }
}
