use std::{
    fmt,
    net::{IpAddr, SocketAddr},
    str::FromStr,
};

use aws_lc_rs::{constant_time, hmac};
use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use weft_model::ClusterId;
use zeroize::Zeroize;

use super::key::PublicKey;

/// A join token: everything that a node needs to join a cluster, encoded as one string that an
/// operator can paste.
///
/// `Display` prints the full token, including the secret. `Debug` redacts the secret.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Token {
    pub cluster: ClusterId,
    /// SHA-256 fingerprint of the cluster CA's SubjectPublicKeyInfo.
    pub authority: [u8; 32],
    pub id: TokenId,
    pub secret: Secret,
    /// Addresses of issuers that can admit the node.
    pub seeds: Vec<SocketAddr>,
}

impl Token {
    /// Maximum number of seed addresses in a token.
    pub const MAX_SEEDS: usize = 16;

    /// Encodes the cluster ID, CA fingerprint, token ID, secret, number of seeds and the seeds.
    /// Each seed is its IP version (4 or 6), its address and its big-endian port.
    fn body(&self) -> Vec<u8> {
        let mut body =
            Vec::with_capacity(HEAD_BYTES + IPV6_SEED_BYTES * self.seeds.len() + CHECKSUM_BYTES);
        body.extend(self.cluster.as_bytes());
        body.extend(self.authority);
        body.extend(self.id.0);
        body.extend(self.secret.0);

        let seeds = &self.seeds[..self.seeds.len().min(Self::MAX_SEEDS)];
        body.push(seeds.len() as u8);
        for seed in seeds {
            match seed.ip() {
                IpAddr::V4(ip) => {
                    body.push(4);
                    body.extend(ip.octets());
                }
                IpAddr::V6(ip) => {
                    body.push(6);
                    body.extend(ip.octets());
                }
            }
            body.extend(seed.port().to_be_bytes());
        }
        body
    }

    fn from_body(mut body: &[u8]) -> Option<Self> {
        let body = &mut body;
        let cluster = ClusterId::from(take::<16>(body)?);
        let authority = take(body)?;
        let id = TokenId(take(body)?);
        let secret = Secret(take(body)?);
        let count = take::<1>(body)?[0];
        let seeds = (0..count).map(|_| take_seed(body)).collect::<Option<Vec<_>>>()?;
        body.is_empty().then_some(Self { cluster, authority, id, secret, seeds })
    }
}

impl fmt::Display for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut body = self.body();
        body.extend(checksum(&body));
        write!(f, "{PREFIX}{}", URL_SAFE_NO_PAD.encode(&body))?;
        body.zeroize();
        Ok(())
    }
}

impl FromStr for Token {
    type Err = InvalidToken;

    /// Parses a token. Whitespace is ignored, so that a token wrapped by a terminal still works.
    fn from_str(text: &str) -> Result<Self, InvalidToken> {
        let text: String = text.chars().filter(|c| !c.is_whitespace()).collect();
        let Some(word) = text.strip_prefix(PREFIX) else {
            return Err(if text.starts_with("weft") {
                InvalidToken::Version(text.chars().take(8).collect())
            } else {
                InvalidToken::Prefix
            });
        };

        let allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_');
        if let Some(bad) = word.chars().find(|&c| !allowed(c)) {
            return Err(InvalidToken::Character(bad));
        }

        // The alphabet was checked above, so a base64 error means an invalid length or trailing
        // bits. Report that as truncation.
        let Ok(bytes) = URL_SAFE_NO_PAD.decode(word) else {
            return Err(InvalidToken::Truncated { length: text.len() });
        };
        let Some((body, sum)) = bytes.split_last_chunk::<CHECKSUM_BYTES>() else {
            return Err(InvalidToken::Truncated { length: text.len() });
        };

        // On a checksum mismatch, use the length to tell a cut-off token from a mistyped one.
        if checksum(body) == *sum {
            Self::from_body(body).ok_or(InvalidToken::Checksum)
        } else if bytes.len() < expected_bytes(&bytes) {
            Err(InvalidToken::Truncated { length: text.len() })
        } else {
            Err(InvalidToken::Checksum)
        }
    }
}

/// An error parsing a join token.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
pub enum InvalidToken {
    #[error(
        "not a join token: expected the prefix {PREFIX:?}; copy the whole line that `weft \
         token create` prints"
    )]
    Prefix,
    #[error(
        "unsupported join token version: the token starts with {0:?}, but this version of \
         weft expects {PREFIX:?}"
    )]
    Version(String),
    #[error("join token contains the invalid character {0:?}: copy the token again")]
    Character(char),
    #[error("join token is truncated after {length} characters: copy the whole line")]
    Truncated { length: usize },
    #[error("join token has an invalid checksum: copy the token again")]
    Checksum,
}

/// The public identifier of a join token. The ID reveals nothing about the secret.
#[derive(Clone, Copy, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
#[serde(try_from = "String", into = "String")]
pub struct TokenId([u8; 8]);

impl From<[u8; 8]> for TokenId {
    fn from(bytes: [u8; 8]) -> Self {
        Self(bytes)
    }
}

impl FromStr for TokenId {
    type Err = InvalidTokenId;

    fn from_str(text: &str) -> Result<Self, InvalidTokenId> {
        let mut bytes = [0; 8];
        hex::decode_to_slice(text, &mut bytes).map_err(|_| InvalidTokenId(text.to_owned()))?;
        Ok(Self(bytes))
    }
}

weft_model::string_conversions!(TokenId, InvalidTokenId);

impl fmt::Display for TokenId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&hex::encode(self.0))
    }
}

impl fmt::Debug for TokenId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "TokenId({self})")
    }
}

#[derive(Debug, thiserror::Error)]
#[error("invalid token ID {0:?}: expected 16 hexadecimal digits, as shown by `weft token ls`")]
pub struct InvalidTokenId(String);

/// The secret part of a join token.
#[derive(Clone, Eq, PartialEq)]
pub struct Secret([u8; 32]);

impl Secret {
    /// Returns the hash of the secret, which the issuer stores in place of the secret.
    pub fn key(&self) -> SecretKey {
        SecretKey(Sha256::digest(self.0).into())
    }
}

impl From<[u8; 32]> for Secret {
    fn from(bytes: [u8; 32]) -> Self {
        Self(bytes)
    }
}

impl Drop for Secret {
    fn drop(&mut self) {
        self.0.zeroize();
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret")
    }
}

/// SHA-256 of a token's secret, used as the HMAC key for join proofs.
///
/// The issuer stores this hash instead of the secret. The hash is enough to compute a valid proof,
/// so the token store must stay confidential.
#[derive(Clone, Copy, Deserialize, Eq, PartialEq, Serialize)]
#[serde(try_from = "String", into = "String")]
pub struct SecretKey([u8; 32]);

impl SecretKey {
    /// Computes the join proof for the key `joiner`. The proof is an HMAC-SHA-256 of the key's
    /// SubjectPublicKeyInfo, so it cannot be replayed with another key.
    pub fn prove(&self, joiner: &PublicKey) -> [u8; 32] {
        let key = hmac::Key::new(hmac::HMAC_SHA256, &self.0);
        let tag = hmac::sign(&key, &joiner.spki());
        tag.as_ref().try_into().expect("HMAC-SHA-256 has 32 bytes")
    }

    /// Verifies the join proof for the key `joiner` in constant time.
    pub fn accepts(&self, joiner: &PublicKey, proof: &[u8; 32]) -> bool {
        constant_time::verify_slices_are_equal(&self.prove(joiner), proof).is_ok()
    }
}

impl TryFrom<String> for SecretKey {
    type Error = hex::FromHexError;

    fn try_from(text: String) -> Result<Self, hex::FromHexError> {
        let mut bytes = [0; 32];
        hex::decode_to_slice(text, &mut bytes)?;
        Ok(Self(bytes))
    }
}

impl From<SecretKey> for String {
    fn from(key: SecretKey) -> Self {
        hex::encode(key.0)
    }
}

impl fmt::Debug for SecretKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SecretKey")
    }
}

const PREFIX: &str = "weft1-";
const CHECKSUM_BYTES: usize = 4;
/// The size of the cluster ID, CA fingerprint, token ID, secret and seed count.
const HEAD_BYTES: usize = 16 + 32 + 8 + 32 + 1;
/// The size of a seed: its IP version, address and port.
const IPV4_SEED_BYTES: usize = 1 + 4 + 2;
const IPV6_SEED_BYTES: usize = 1 + 16 + 2;

fn checksum(body: &[u8]) -> [u8; CHECKSUM_BYTES] {
    let digest = Sha256::new().chain_update(PREFIX).chain_update(body).finalize();
    digest[..CHECKSUM_BYTES].try_into().expect("SHA-256 has more than 4 bytes")
}

/// Returns the expected length of a token that starts with `bytes`, or a lower bound if the seed
/// list is truncated.
fn expected_bytes(bytes: &[u8]) -> usize {
    let Some(&count) = bytes.get(HEAD_BYTES - 1) else { return HEAD_BYTES + CHECKSUM_BYTES };
    let mut end = HEAD_BYTES;
    for _ in 0..count {
        end += match bytes.get(end) {
            Some(6) => IPV6_SEED_BYTES,
            Some(_) | None => IPV4_SEED_BYTES,
        };
    }
    end + CHECKSUM_BYTES
}

fn take<const N: usize>(body: &mut &[u8]) -> Option<[u8; N]> {
    let (head, rest) = body.split_first_chunk::<N>()?;
    *body = rest;
    Some(*head)
}

fn take_seed(body: &mut &[u8]) -> Option<SocketAddr> {
    let ip: IpAddr = match take::<1>(body)? {
        [4] => take::<4>(body)?.into(),
        [6] => take::<16>(body)?.into(),
        [_] => return None,
    };
    Some(SocketAddr::new(ip, u16::from_be_bytes(take(body)?)))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn token() -> Token {
        Token {
            cluster: ClusterId::from([1; 16]),
            authority: [2; 32],
            id: TokenId([3; 8]),
            secret: Secret([4; 32]),
            seeds: vec!["192.0.2.1:6790".parse().unwrap(), "[2001:db8::1]:6790".parse().unwrap()],
        }
    }

    #[test]
    fn token_round_trips_despite_line_wrapping() {
        let text = token().to_string();
        assert_eq!(text.parse::<Token>().unwrap(), token());
        let wrapped = format!("  {}\n{}\n", &text[..70], &text[70..]);
        assert_eq!(wrapped.parse::<Token>().unwrap(), token());
    }

    #[test]
    fn truncation_is_reported_at_every_length() {
        let text = token().to_string();
        for end in 6..text.len() {
            let error = text[..end].parse::<Token>().unwrap_err();
            assert_eq!(error, InvalidToken::Truncated { length: end }, "{end}");
        }
    }

    #[test]
    fn parse_distinguishes_prefix_version_and_character() {
        assert_eq!("SWMTKN-1-abc".parse::<Token>(), Err(InvalidToken::Prefix));
        assert_eq!("weft2-abc".parse::<Token>(), Err(InvalidToken::Version("weft2-ab".into())));
        assert_eq!("weft1-ab$c".parse::<Token>(), Err(InvalidToken::Character('$')));
    }

    #[test]
    fn debug_output_redacts_secret() {
        let shown = format!("{:?}", token());
        assert!(!shown.contains("4, 4") && !shown.contains("0404"), "{shown}");
    }

    #[test]
    fn proof_is_bound_to_joiner_key() {
        let key = Secret([4; 32]).key();
        let proof = key.prove(&PublicKey::from([7; 32]));
        assert!(key.accepts(&PublicKey::from([7; 32]), &proof));
        assert!(!key.accepts(&PublicKey::from([8; 32]), &proof));
    }

    proptest! {
        #[test]
        fn changed_character_is_detected(at in 6usize..160, with in "[A-Za-z0-9_-]") {
            let text = token().to_string();
            let at = at.min(text.len() - 1);
            let mut changed = text.clone();
            changed.replace_range(at..=at, &with);
            prop_assume!(changed != text);
            prop_assert!(changed.parse::<Token>().is_err());
        }

        #[test]
        fn arbitrary_text_does_not_panic(text in "(weft1-)?[ -~]{0,200}") {
            let _ = text.parse::<Token>();
        }
    }
}
