//! Helpers for raw DNS messages, shared by the listeners and the upstream client.

use domain::base::{Message, iana::Rcode};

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
