//! Helpers for raw DNS messages, shared by the listeners and the upstream client.

use domain::base::{Message, MessageBuilder, Name, Rtype, iana::Rcode};

/// Prefixes a DNS message with its two-byte length (RFC 1035 §4.2.2).
pub(crate) fn frame(message: &[u8]) -> Vec<u8> {
    let len = u16::try_from(message.len()).expect("DNS messages are shorter than 64 KiB");
    [len.to_be_bytes().as_slice(), message].concat()
}

/// Returns whether `reply` is SERVFAIL, REFUSED or NOTIMP.
pub(crate) fn is_failure(reply: &[u8]) -> bool {
    Message::from_slice(reply).is_ok_and(|message| {
        matches!(message.header().rcode(), Rcode::SERVFAIL | Rcode::REFUSED | Rcode::NOTIMP)
    })
}

/// Returns the queried name in lower case, without a trailing dot.
pub(crate) fn name_of(query: &[u8]) -> String {
    let question = Message::from_slice(query).ok().and_then(|query| query.sole_question().ok());
    let name = question.map(|question| question.qname().to_string().to_ascii_lowercase());
    name.unwrap_or_default().trim_end_matches('.').to_owned()
}

/// Returns the mnemonic of the queried record type.
pub(crate) fn type_of(query: &[u8]) -> String {
    let question = Message::from_slice(query).ok().and_then(|query| query.sole_question().ok());
    question.map_or_default(|question| question.qtype().to_string())
}

/// Returns whether `reply` shows that its name exists, with or without records of the queried type.
pub(crate) fn is_success(reply: &[u8]) -> bool {
    Message::from_slice(reply).is_ok_and(|message| message.header().rcode() == Rcode::NOERROR)
}

/// Returns a query without its id and with its name in lower case. Queries that are equal in this
/// form can share one upstream reply.
pub(crate) fn normalised(query: &[u8]) -> Vec<u8> {
    let mut bytes = query.to_vec();
    // Lower-case only the name. Other fields may have bytes that look like capital letters, such as
    // record type 65 (HTTPS).
    let name = bytes.iter_mut().skip(HEADER_BYTES).take_while(|byte| **byte != 0);
    name.for_each(u8::make_ascii_lowercase);
    bytes.split_off(ID_BYTES)
}

/// Returns a query for a random name. No cache has it, so a stub resolver whose own upstream server
/// is down cannot answer it.
pub(crate) fn probe_query() -> Vec<u8> {
    let name = format!("weft-probe-{:016x}.com", rand::random::<u64>());
    let name = Name::<Vec<u8>>::vec_from_str(&name).expect("the name is valid");
    let mut query = MessageBuilder::new_vec();
    query.header_mut().set_rd(true);
    let mut query = query.question();
    query.push((name, Rtype::A)).expect("one question fits in a message");
    query.finish()
}

const ID_BYTES: usize = 2;
const HEADER_BYTES: usize = 12;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn normalising_ignores_only_id_and_name_case() {
        let query = |id: u8, name: &[u8], kind: u8| {
            normalised(&[&[0, id, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0], name, &[0, kind, 0, 1]].concat())
        };
        assert_eq!(query(1, b"\x03Web\0", 65), query(2, b"\x03wEB\0", 65));
        assert_ne!(query(1, b"\x03web\0", 65), query(1, b"\x03web\0", 97));
    }
}
