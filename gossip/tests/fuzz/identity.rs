//! Fuzzes the parsers for certificates, keys and join tokens.

use time::OffsetDateTime;
use weft_gossip::identity::{Certificate, Identity, NODE_VALIDITY, PrivateKey, Token};

fn identity() -> (tempfile::TempDir, Identity) {
    let directory = tempfile::tempdir().unwrap();
    let (name, now) = ("alpha".parse().unwrap(), OffsetDateTime::now_utc());
    let identity = Identity::init(directory.path(), name, NODE_VALIDITY, now).unwrap();
    (directory, identity)
}

#[test]
fn fuzz_der_certificate_parser() {
    let (_directory, identity) = identity();
    let own = identity.certificate();
    let twice = [own.chain(), identity.ca().chain()].concat();
    weft_fuzz::fuzz(&[own.chain(), identity.ca().chain(), twice], |der| {
        if let Ok(certificate) = Certificate::from_chain(der) {
            let again = Certificate::from_chain(&certificate.chain()).unwrap();
            assert_eq!(again, certificate);
        }
    });
}

#[test]
fn fuzz_pem_and_token_parsers() {
    let (_directory, identity) = identity();
    let key = PrivateKey::generate().to_pem().as_bytes().to_vec();
    let token = format!("weft1-{}", "ab".repeat(40)).into_bytes();
    weft_fuzz::fuzz(&[identity.certificate().to_pem().into_bytes(), key, token], |text| {
        let _ = (Certificate::from_pem(text), PrivateKey::from_pem(text));
        if let Ok(token) = String::from_utf8_lossy(text).parse::<Token>() {
            assert_eq!(token.to_string().parse::<Token>().unwrap().to_string(), token.to_string());
        }
    });
}
