//! Wire encoding of eager pushes, which carry records directly from their writer to the other
//! members.

use std::sync::Arc;

use crate::sync::is_relayable;

/// Records sent directly by their writer. The receiver attributes them to the sender that the
/// transport authenticated, so a push cannot carry another node's records.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub(crate) struct Push {
    /// Number that the receiver echoes in an ack. Zero requests no ack.
    pub(crate) ack: u64,
    /// The pushed records, as pairs of key and encoded value.
    pub(crate) records: Vec<(String, Arc<str>)>,
}

impl Push {
    /// Packs records into pushes that each fit the size limit. Always returns at least one push.
    pub(crate) fn split(records: impl IntoIterator<Item = (String, Arc<str>)>) -> Vec<Self> {
        let mut pushes = vec![Self::default()];
        let mut length = 0;
        for (key, value) in records {
            length += RECORD_OVERHEAD + key.len() + value.len();
            if length > SPLIT_BYTES {
                length = RECORD_OVERHEAD + key.len() + value.len();
                pushes.push(Self::default());
            }
            let last = pushes.last_mut().expect("the list starts with one push");
            last.records.push((key, value));
        }
        pushes
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut body = vec![FORMAT];
        body.extend(self.ack.to_be_bytes());
        for (key, value) in &self.records {
            body.extend(length_of(key).to_be_bytes());
            body.extend(key.as_bytes());
            body.extend(length_of(value).to_be_bytes());
            body.extend(value.as_bytes());
        }
        body
    }

    /// Decodes the output of [`Push::encode`].
    ///
    /// # Errors
    ///
    /// Fails if the format is unknown, the body is truncated, a key or value is not UTF-8, or
    /// anti-entropy could not relay a record.
    pub(crate) fn decode(body: &[u8]) -> Result<Self, PushError> {
        let mut rest = body;
        match take(&mut rest)? {
            [FORMAT] => {}
            [format] => return Err(PushError::Format(format)),
        }
        let ack = u64::from_be_bytes(take(&mut rest)?);

        let mut records = Vec::new();
        while !rest.is_empty() {
            let key = text(&mut rest)?;
            let value = text(&mut rest)?;
            if !is_relayable(key, value) {
                return Err(PushError::Unrelayable);
            }
            records.push((key.to_owned(), value.into()));
        }
        Ok(Self { ack, records })
    }
}

/// An error decoding a push.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PushError {
    #[error("unknown push format {0}: the sender may run a newer version")]
    Format(u8),
    #[error("truncated push message")]
    Short,
    #[error("pushed record is not valid UTF-8")]
    Text,
    #[error("pushed record has an invalid key or exceeds the size limit")]
    Unrelayable,
}

/// Maximum size of a push body. Large enough for the largest single record.
pub(crate) const MAX_PUSH_BYTES: usize = 512 * 1024;

fn length_of(text: &str) -> u32 {
    u32::try_from(text.len()).expect("keys and values are far shorter than 4 GiB")
}

fn text<'a>(rest: &mut &'a [u8]) -> Result<&'a str, PushError> {
    let length = u32::from_be_bytes(take(rest)?) as usize;
    let (text, after) = rest.split_at_checked(length).ok_or(PushError::Short)?;
    *rest = after;
    str::from_utf8(text).map_err(|_| PushError::Text)
}

fn take<const N: usize>(rest: &mut &[u8]) -> Result<[u8; N], PushError> {
    let (bytes, after) = rest.split_first_chunk().ok_or(PushError::Short)?;
    *rest = after;
    Ok(*bytes)
}

const FORMAT: u8 = 1;
const RECORD_OVERHEAD: usize = 8;
const SPLIT_BYTES: usize = 256 * 1024;

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn push_round_trips(
            ack in any::<u64>(),
            records in prop::collection::vec(("[!-~]{1,256}", ".*"), 0..8),
        ) {
            let records = records.into_iter().map(|(key, value)| (key, value.into())).collect();
            let push = Push { ack, records };
            prop_assert_eq!(Push::decode(&push.encode()).unwrap(), push);
        }

        #[test]
        fn arbitrary_push_decodes_canonically_or_fails(body in prop::collection::vec(any::<u8>(), 0..256)) {
            if let Ok(push) = Push::decode(&body) {
                prop_assert_eq!(push.encode(), body);
            }
        }

        #[test]
        fn corrupt_push_decodes_canonically_or_fails(
            at in any::<prop::sample::Index>(), bit in 0u8..8, cut in any::<prop::sample::Index>(),
        ) {
            let records = vec![("node".to_owned(), "{}".into()), ("a".to_owned(), "bc".into())];
            let mut body = Push { ack: 3, records }.encode();
            let at = at.index(body.len());
            body[at] ^= 1 << bit;
            body.truncate(cut.index(body.len() + 1));
            if let Ok(push) = Push::decode(&body) {
                prop_assert_eq!(push.encode(), body);
            }
        }
    }

    #[test]
    fn split_pushes_fit_size_limit() {
        let value: Arc<str> = "x".repeat(crate::MAX_VALUE_BYTES).into();
        let records = (0..40).map(|n| (format!("key{n}"), value.clone()));
        let pushes = Push::split(records);
        assert!(pushes.len() > 1);
        assert_eq!(pushes.iter().map(|push| push.records.len()).sum::<usize>(), 40);
        for push in pushes {
            assert!(push.encode().len() <= MAX_PUSH_BYTES);
        }
    }
}
