//! Detects negative answers from upstream servers and caps their cache lifetime.

use std::time::Duration;

use domain::base::{Message, Rtype, iana::Rcode};

/// Returns whether `reply` is a negative answer (NXDOMAIN or NODATA).
pub fn is_denial(reply: &[u8]) -> bool {
    Message::from_slice(reply).is_ok_and(|message| {
        let header = message.header();
        let is_empty = message.header_counts().ancount() == 0;
        header.rcode() == Rcode::NXDOMAIN
            || (header.rcode() == Rcode::NOERROR && is_empty && !header.tc())
    })
}

/// Turns NXDOMAIN into NODATA, for a name that exists in the cluster (RFC 8020 §2).
pub fn soften_denial(reply: &mut [u8]) {
    // Leave an answer with records alone, because its NXDOMAIN refers to the target of a CNAME.
    if let Ok(mut message) = Message::from_octets(reply)
        && message.header().rcode() == Rcode::NXDOMAIN
        && message.header_counts().ancount() == 0
    {
        message.header_mut().set_rcode(Rcode::NOERROR);
    }
}

/// Caps the cache lifetime of a negative answer at `max_ttl`.
///
/// Lowers the TTL of each authority record and the MINIMUM field of the SOA record (RFC 2308 §5).
pub fn shorten_denial(reply: &mut [u8], max_ttl: Duration) {
    let max_ttl = u32::try_from(max_ttl.as_secs()).unwrap_or(u32::MAX);
    for at in ttl_offsets(reply).unwrap_or_default() {
        if let Some(field) = reply.get_mut(at..at + TTL_LEN)
            && let Ok(bytes) = <[u8; 4]>::try_from(&*field)
        {
            field.copy_from_slice(&u32::from_be_bytes(bytes).min(max_ttl).to_be_bytes());
        }
    }
}

/// Returns the byte offsets of the TTL and SOA MINIMUM fields in the authority section.
fn ttl_offsets(reply: &[u8]) -> Option<Vec<usize>> {
    let message = Message::from_slice(reply).ok()?;
    let mut authority = message.authority().ok()?;
    let mut offsets = Vec::new();
    while let Some(record) = authority.next() {
        let record = record.ok()?;
        let end = authority.pos();
        // RDATA is preceded by the TTL (4 bytes) and RDLENGTH (2 bytes).
        offsets.push(end.checked_sub(usize::from(record.rdlen()) + 6)?);
        if record.rtype() == Rtype::SOA {
            offsets.push(end.checked_sub(4)?);
        }
    }
    Some(offsets)
}

const TTL_LEN: usize = 4;

#[cfg(test)]
mod tests {
    use domain::{
        base::{MessageBuilder, Name, Serial, Ttl, iana::Class},
        rdata::Soa,
    };

    use super::*;

    #[test]
    fn negative_ttl_is_capped() {
        let name = |text: &str| Name::vec_from_str(text).unwrap();
        let mut question = MessageBuilder::new_vec().question();
        question.push((name("db"), Rtype::A)).unwrap();
        let mut authority = question.authority();
        authority.header_mut().set_rcode(Rcode::NXDOMAIN);
        let day = Ttl::from_hours(24);
        let soa = Soa::new(name("a.root"), name("nobody"), Serial(7), day, day, day, day);
        authority.push((name("."), Class::IN, day, soa)).unwrap();
        let mut reply = authority.finish();
        assert!(is_denial(&reply));

        shorten_denial(&mut reply, Duration::from_secs(5));
        let message = Message::from_slice(&reply).unwrap();
        let record = message.authority().unwrap().next().unwrap().unwrap();
        assert_eq!(record.ttl().as_secs(), 5);
        let soa = record.to_record::<Soa<_>>().unwrap().unwrap();
        assert_eq!((soa.data().minimum().as_secs(), soa.data().refresh()), (5, day));
        soften_denial(&mut reply);
        assert_eq!(Message::from_slice(&reply).unwrap().header().rcode(), Rcode::NOERROR);
        // A malformed message is left unchanged.
        let mut cut = reply[..40].to_vec();
        shorten_denial(&mut cut, Duration::ZERO);
        assert_eq!(cut, reply[..40]);
    }
}
