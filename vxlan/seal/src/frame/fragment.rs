use super::{
    checksum::{complete, sum},
    headers::{
        DONT_FRAGMENT, ETHERNET_LEN, Headers, IPV4_CHECKSUM_AT, IPV4_FRAGMENT_AT, IPV4_LEN,
        IPV4_TOTAL_LEN_AT, MORE_FRAGMENTS, Malformed, Network, OFFSET_MASK,
    },
    split::{put, word},
};

/// The fragments of a non-GSO IPv4 frame (RFC 791 §3.2).
///
/// Like a router, the tunnel fragments a packet that exceeds the path MTU and has DF clear.
///
/// ```
/// use weft_seal::frame::{Fragments, Headers, Malformed};
///
/// # fn seal(frame: &mut [u8], partial: bool, mtu: usize, room: &mut [u8]) -> Result<(), Malformed> {
/// let fragments = Fragments::new(frame, &Headers::parse(frame)?, partial, mtu)?;
/// for index in 0..fragments.count() {
///     let len = fragments.write(index, room);
///     // room[..len] is the frame to seal, with `Part::default()`.
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
pub struct Fragments<'a> {
    frame: &'a [u8],
    /// The offset of the IP payload.
    payload: usize,
    end: usize,
    /// The payload length of every fragment except the last. Always a multiple of eight.
    size: usize,
    /// The original packet's flags and fragment offset field.
    position: u16,
}

impl<'a> Fragments<'a> {
    /// Prepares to split `frame` into IP packets of at most `mtu` bytes. `headers` must have been
    /// parsed from `frame`.
    ///
    /// A `partial` transport checksum is first completed in place, because no single fragment holds
    /// all the bytes that it covers.
    ///
    /// # Errors
    /// Fails unless the frame is untagged IPv4 with DF clear and `mtu` fits eight bytes of payload.
    pub fn new(
        frame: &'a mut [u8],
        headers: &Headers,
        partial: bool,
        mtu: usize,
    ) -> Result<Self, Malformed> {
        debug_assert_eq!(frame.len(), headers.len, "the headers belong to a different frame");
        let ip = match headers.network {
            Network::Ip(ip) if ip.source.is_ipv4() && headers.tags == 0 => ip,
            _ => return Err(Malformed::Unusual),
        };
        // This word of the IPv4 header holds the flags and the fragment offset.
        let position = word(frame, ip.offset + IPV4_FRAGMENT_AT);
        // Round the payload of a fragment down, because offsets count in units of eight bytes.
        let size = mtu.saturating_sub(ip.payload - ip.offset) & !7;
        if position & DONT_FRAGMENT != 0 || size == 0 {
            return Err(Malformed::Unusual);
        }
        if partial {
            let l4 = headers.l4().ok_or(Malformed::Unusual)?;
            let checksum = complete(sum(&frame[l4.offset..]));
            put(frame, l4.offset + l4.checksum_offset(), checksum);
        }
        Ok(Self { frame, payload: ip.payload, end: ip.end, size, position })
    }

    /// Returns the number of fragments, which is at least one.
    pub fn count(&self) -> usize {
        (self.end - self.payload).div_ceil(self.size).max(1)
    }

    /// Returns the frame length in bytes of fragment `index`.
    ///
    /// # Panics
    /// Panics if `index` is out of range.
    pub fn len(&self, index: usize) -> usize {
        assert!(index < self.count(), "fragment {index} of {}", self.count());
        let start = self.payload + index * self.size;
        self.payload + self.size.min(self.end - start)
    }

    /// Returns `false`, because there is always at least one fragment.
    pub fn is_empty(&self) -> bool {
        false
    }

    /// Writes fragment `index` to the start of `buf` and returns its length.
    ///
    /// # Panics
    /// Panics if `index` is out of range or `buf` is shorter than [`Self::len`].
    pub fn write(&self, index: usize, buf: &mut [u8]) -> usize {
        let len = self.len(index);
        let start = self.payload + index * self.size;
        let (headers, payload) = buf[..len].split_at_mut(self.payload);
        headers.copy_from_slice(&self.frame[..self.payload]);
        payload.copy_from_slice(&self.frame[start..start + payload.len()]);

        if index > 0 {
            clear_uncopied_options(&mut headers[ETHERNET_LEN + IPV4_LEN..]);
        }

        // The original packet may itself be a fragment. Its offset is therefore added to every
        // offset, and the last new fragment inherits its "more fragments" flag.
        let offset = (self.position & OFFSET_MASK) + (index * self.size / 8) as u16;
        let more =
            if index + 1 < self.count() { MORE_FRAGMENTS } else { self.position & MORE_FRAGMENTS };

        // Rewrite the total length, the flags and fragment offset, and the header checksum.
        put(headers, ETHERNET_LEN + IPV4_TOTAL_LEN_AT, (len - ETHERNET_LEN) as u16);
        put(headers, ETHERNET_LEN + IPV4_FRAGMENT_AT, more | (offset & OFFSET_MASK));
        put(headers, ETHERNET_LEN + IPV4_CHECKSUM_AT, 0);
        let checksum = !sum(&headers[ETHERNET_LEN..]);
        put(headers, ETHERNET_LEN + IPV4_CHECKSUM_AT, checksum);
        len
    }
}

/// Replaces IPv4 options that belong only in the first fragment with NOPs (RFC 791 §3.1).
fn clear_uncopied_options(mut options: &mut [u8]) {
    while let [kind, rest @ ..] = options {
        let len = match (*kind, rest.first()) {
            (END, _) => return,
            (NO_OPERATION, _) => 1,
            (_, Some(&len)) if len >= 2 && usize::from(len) <= rest.len() + 1 => usize::from(len),
            // Leave a malformed option for the receiver to reject.
            _ => return,
        };
        let (option, after) = options.split_at_mut(len);
        if option[0] & COPIED == 0 {
            option.fill(NO_OPERATION);
        }
        options = after;
    }
}

const END: u8 = 0;
const NO_OPERATION: u8 = 1;
const COPIED: u8 = 0x80;

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::{
        super::reference::{Flow, ones},
        *,
    };

    proptest! {
        #[test]
        fn fragments_reassemble_to_original(
            len in 1usize..4000, mtu in 68usize..1500, options in 0usize..3, tcp: bool, partial: bool,
        ) {
            let flow = Flow { tcp, options: vec![1; options * 4], dont_fragment: false, ..Flow::udp4() };
            let payload: Vec<u8> = (0..len).map(|at| at as u8).collect();
            let fragments = cut(&mut flow.packet(&payload, partial), partial, mtu).unwrap();
            for fragment in &fragments {
                prop_assert!(fragment.len() <= 14 + mtu);
                prop_assert_eq!(ones(&fragment[14..34 + options * 4]), 0xffff);
            }
            prop_assert_eq!(assemble(&fragments), flow.packet(&payload, false)[34 + options * 4..].to_vec());
        }
    }

    #[test]
    fn refragmenting_keeps_offsets() {
        let mut middle = Flow { dont_fragment: false, ..Flow::udp4() }.packet(&[1; 100], false);
        put(&mut middle, 20, MORE_FRAGMENTS | 50);
        let positions: Vec<_> = cut(&mut middle, false, 68)
            .unwrap()
            .iter()
            .map(|fragment| word(fragment, 20))
            .collect();
        assert_eq!(positions, [0x2000 | 50, 0x2000 | 56, 0x2000 | 62]);
    }

    #[test]
    fn later_fragments_omit_uncopied_options() {
        let options = vec![7, 3, 4, 0x83, 3, 4, 1, 0];
        let flow = Flow { dont_fragment: false, options: options.clone(), ..Flow::udp4() };
        let fragments = cut(&mut flow.packet(&[1; 100], true), true, 68).unwrap();
        assert_eq!(fragments[0][34..42], options);
        for fragment in &fragments[1..] {
            assert_eq!(fragment[34..42], [1, 1, 1, 0x83, 3, 4, 1, 0]);
        }
    }

    #[test]
    fn unfragmentable_frames_are_rejected() {
        let fixed = Flow::udp4();
        let tagged = Flow { tags: vec![[0x81, 0, 0, 1]], dont_fragment: false, ..Flow::udp4() };
        let v6 = Flow { v6: true, ..Flow::udp4() };
        for flow in [fixed, tagged, v6] {
            let refused = cut(&mut flow.packet(&[1; 100], true), true, 68);
            assert_eq!(refused, Err(Malformed::Unusual));
        }
        let free = Flow { dont_fragment: false, ..Flow::udp4() };
        assert_eq!(cut(&mut free.packet(&[1], false), false, 27), Err(Malformed::Unusual));
    }

    fn cut(frame: &mut [u8], partial: bool, mtu: usize) -> Result<Vec<Vec<u8>>, Malformed> {
        let headers = Headers::parse(frame).unwrap();
        let fragments = Fragments::new(frame, &headers, partial, mtu)?;
        let write = |index| {
            let mut buf = vec![0; fragments.len(index)];
            assert_eq!(fragments.write(index, &mut buf), buf.len());
            buf
        };
        Ok((0..fragments.count()).map(write).collect())
    }

    /// Reassembles the payload and checks each fragment's offset, flags and length.
    fn assemble(fragments: &[Vec<u8>]) -> Vec<u8> {
        let mut whole = Vec::new();
        for (index, fragment) in fragments.iter().enumerate() {
            let header_len = usize::from(fragment[14] & 15) * 4;
            let position = word(fragment, 20);
            assert_eq!(usize::from(position & OFFSET_MASK) * 8, whole.len());
            assert_eq!(position & MORE_FRAGMENTS != 0, index + 1 < fragments.len());
            assert_eq!(usize::from(word(fragment, 16)), fragment.len() - 14);
            whole.extend(&fragment[14 + header_len..]);
        }
        whole
    }
}
