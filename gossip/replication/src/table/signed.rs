use base64::{Engine, engine::general_purpose::STANDARD_NO_PAD as BASE64};
use serde::Deserialize;

use crate::Signer;

/// Key under which a node publishes its certificate. Internal to replication, so it has no
/// [`Key`](crate::Key) variant.
pub(crate) const CERTIFICATE_KEY: &str = "cert";
/// Key under which a node publishes its last persisted state marker.
pub(crate) const MARK_KEY: &str = "mark";

/// Count and checksum of a node's live records, including its certificate, as of one write. Every
/// value carries a signed total, so a relaying peer cannot omit a record or substitute an old
/// version undetected.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq)]
#[serde(from = "(u64, u64)")]
pub(crate) struct Total {
    records: u64,
    /// Sum of the records' write numbers, modulo 2^64.
    sum: u64,
}

impl Total {
    pub(crate) fn add(&mut self, ver: u64) {
        self.records += 1;
        self.sum = self.sum.wrapping_add(ver);
    }

    pub(crate) fn remove(&mut self, ver: u64) {
        self.records -= 1;
        self.sum = self.sum.wrapping_sub(ver);
    }

    pub(crate) fn of(vers: impl Iterator<Item = u64>) -> Self {
        let mut total = Self::default();
        vers.for_each(|ver| total.add(ver));
        total
    }
}

impl From<(u64, u64)> for Total {
    fn from((records, sum): (u64, u64)) -> Self {
        Self { records, sum }
    }
}

/// The envelope fields that are present in every value format, including future ones.
#[derive(Clone, Copy, Debug, Default, Deserialize)]
pub(crate) struct Header {
    pub(crate) ver: u64,
    #[serde(default)]
    pub(crate) of: Total,
}

impl Header {
    /// Returns whether `value`, from which this header was parsed, is a tombstone with no payload.
    pub(crate) fn is_tombstone(&self, value: &str) -> bool {
        let Some((_, rest)) = value.split_once(&format!(r#""ver":{}"#, self.ver)) else {
            return false;
        };
        // A payload would follow `ver`. A tombstone ends there, or continues with its signed total.
        rest == "}" || rest.starts_with(r#","of":"#)
    }
}

/// Parses only the envelope header. Returns a zeroed header if `value` is not an envelope.
pub(crate) fn peek(value: &str) -> Header {
    serde_json::from_str(value).unwrap_or_default()
}

/// Appends the writer's total and signature to the envelope `value`. The signature also covers
/// `key`.
pub(crate) fn sign(key: &str, value: &str, total: Total, signer: &dyn Signer) -> String {
    let open = value.strip_suffix('}').expect("an envelope is a JSON object");
    let body = format!(r#"{open},"of":[{},{}]"#, total.records, total.sum);
    let signature = BASE64.encode(signer.sign(&message(key, &body)));
    format!(r#"{body}{SIGNATURE}{signature}"}}"#)
}

/// A value split into the signed message and the signature.
#[derive(Debug)]
pub(crate) struct Signed {
    message: Vec<u8>,
    signature: Vec<u8>,
}

impl Signed {
    /// Extracts the signature from the value stored under `key`. Returns `None` if the value is
    /// unsigned.
    pub(crate) fn read(key: &str, value: &str) -> Option<Self> {
        let (body, rest) = value.rsplit_once(SIGNATURE)?;
        let signature = BASE64.decode(rest.strip_suffix("\"}")?).ok()?;
        Some(Self { message: message(key, body), signature })
    }

    /// Returns whether the signature is valid under the key `public`.
    pub(crate) fn is_by(&self, public: &[u8; 32], signer: &dyn Signer) -> bool {
        signer.verify(public, &self.message, &self.signature)
    }
}

/// Encodes a node's certificate with write number `ver`.
pub(crate) fn encode_certificate(der: &[u8], ver: u64) -> String {
    format!(r#"{{"v":1,"ver":{ver},"cert":"{}"}}"#, BASE64.encode(der))
}

/// Encodes a node's persisted state marker with write number `ver`.
pub(crate) fn encode_mark(mark: u64, ver: u64) -> String {
    format!(r#"{{"v":1,"ver":{ver},"mark":{mark}}}"#)
}

/// Decodes the output of [`encode_mark`]. Returns zero for any other value.
pub(crate) fn decode_mark(value: &str) -> u64 {
    #[derive(Default, Deserialize)]
    struct Body {
        #[serde(default)]
        mark: u64,
    }
    serde_json::from_str::<Body>(value).unwrap_or_default().mark
}

/// Decodes the output of [`encode_certificate`].
pub(crate) fn decode_certificate(value: &str) -> Option<Vec<u8>> {
    #[derive(Deserialize)]
    struct Body {
        cert: String,
    }
    BASE64.decode(serde_json::from_str::<Body>(value).ok()?.cert).ok()
}

fn message(key: &str, body: &str) -> Vec<u8> {
    [key, "\n", body].concat().into_bytes()
}

/// Maximum number of bytes that [`sign`] adds to a value.
pub(super) const SIGNED_BYTES: usize = 160;

const SIGNATURE: &str = r#","sig":""#;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Unsigned, table::tombstone};

    #[test]
    fn signature_is_bound_to_key() {
        let total = Total::of([7, u64::MAX].into_iter());
        let value = sign("a", &tombstone(9), total, &Unsigned);
        assert_eq!(value, r#"{"v":1,"ver":9,"of":[2,6],"sig":""}"#);
        let header = peek(&value);
        assert_eq!((header.ver, header.of), (9, total));
        let [a, b] = ["a", "b"].map(|key| Signed::read(key, &value).unwrap().message);
        assert_ne!(a, b);
        assert!(Signed::read("a", &tombstone(9)).is_none());
    }

    #[test]
    fn total_detects_omitted_and_stale_records() {
        let mut total = Total::of([5, 6, 9].into_iter());
        assert_ne!(total, Total::of([5, 9].into_iter()));
        assert_ne!(total, Total::of([5, 6, 8].into_iter()));
        total.remove(6);
        assert_eq!(total, Total::of([9, 5].into_iter()));
    }

    #[test]
    fn certificate_and_marker_round_trip() {
        assert_eq!((decode_mark(&encode_mark(7, 3)), decode_mark(&tombstone(3))), (7, 0));
        let value = encode_certificate(b"der", 3);
        assert_eq!(decode_certificate(&value).unwrap(), b"der");
        assert_eq!(decode_certificate(&tombstone(3)), None);
    }
}
