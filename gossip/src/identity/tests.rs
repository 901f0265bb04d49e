use std::{assert_matches, os::unix::fs::PermissionsExt};

use proptest::prelude::*;
use time::macros::datetime;

use super::*;

const NOW: OffsetDateTime = datetime!(2026-01-01 12:00 UTC);

fn init(state_dir: &Path) -> Result<Identity, IdentityError> {
    Identity::init(state_dir, "alpha".parse().unwrap(), NODE_VALIDITY, NOW)
}

#[test]
fn new_identity_round_trips() {
    let dir = tempfile::tempdir().unwrap();
    let state_dir = dir.path().join("state");
    let made = init(&state_dir).unwrap();
    let loaded = Identity::load(&state_dir).unwrap();

    assert_eq!(loaded.cluster(), made.cluster());
    assert_eq!(loaded.node(), made.node());
    assert_eq!(loaded.name().as_str(), "alpha");
    assert_eq!(loaded.certificate(), made.certificate());
    assert_eq!(loaded.certificate().name(), Some("alpha"));
    let subject = Subject::Node { cluster: made.cluster(), node: made.node() };
    assert_eq!(*loaded.certificate().subject(), subject);
    assert_eq!(*loaded.ca().subject(), Subject::Authority);
    assert_eq!(loaded.certificate().validity(), Validity::starting(NOW, NODE_VALIDITY));
    assert!(loaded.issuer().is_some());
}

#[test]
fn identity_files_are_owner_only() {
    let dir = tempfile::tempdir().unwrap();
    let state_dir = dir.path().join("state");
    init(&state_dir).unwrap();

    let mode = |path: &Path| path.metadata().unwrap().permissions().mode() & 0o777;
    assert_eq!(mode(&state_dir), 0o700);
    let identity = directory_in(&state_dir);
    assert_eq!(mode(&identity), 0o700);
    for entry in std::fs::read_dir(&identity).unwrap() {
        let path = entry.unwrap().path();
        assert_eq!(mode(&path), 0o600, "{}", path.display());
    }
}

#[test]
fn second_init_fails_and_names_existing_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let first = init(dir.path()).unwrap();
    let error = init(dir.path()).unwrap_err().to_string();

    assert!(error.contains(&first.cluster().to_string()), "{error}");
    assert!(error.contains("node alpha") && error.contains("remove"), "{error}");
    assert_eq!(Identity::load(dir.path()).unwrap().node(), first.node());
}

#[test]
fn interrupted_init_is_ignored_and_cleaned_up() {
    let dir = tempfile::tempdir().unwrap();
    let unfinished = dir.path().join(".identity-0123");
    std::fs::create_dir(&unfinished).unwrap();
    std::fs::write(unfinished.join(NODE_KEY), "half a k").unwrap();

    let error = Identity::load(dir.path()).unwrap_err();
    assert!(matches!(error, IdentityError::NotInitialised { .. }), "{error}");
    init(dir.path()).unwrap();
    assert!(!unfinished.exists());
}

#[test]
fn load_error_names_missing_or_corrupt_file() {
    for name in [METADATA, NODE_KEY, NODE_CERTIFICATE, CA_CERTIFICATE, CA_KEY] {
        let dir = tempfile::tempdir().unwrap();
        init(dir.path()).unwrap();
        let path = directory_in(dir.path()).join(name);
        std::fs::write(&path, "garbage").unwrap();
        let error = Identity::load(dir.path()).unwrap_err().to_string();
        assert!(error.contains(name) && error.contains("is invalid"), "{error}");

        std::fs::remove_file(&path).unwrap();
        match Identity::load(dir.path()) {
            Ok(identity) => assert!(name == CA_KEY && identity.issuer().is_none(), "{name}"),
            Err(error) => assert!(error.to_string().contains(&format!("{name} is missing"))),
        }
    }
}

#[test]
fn mismatched_key_is_rejected() {
    let (one, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    init(one.path()).unwrap();
    init(other.path()).unwrap();
    for name in [NODE_KEY, CA_KEY] {
        let from = directory_in(other.path()).join(name);
        let to = directory_in(one.path()).join(name);
        let own = std::fs::read(&to).unwrap();
        std::fs::copy(from, &to).unwrap();
        let error = Identity::load(one.path()).unwrap_err();
        assert!(matches!(error, IdentityError::Mismatch { .. }), "{error}");
        std::fs::write(&to, own).unwrap();
    }
}

#[test]
fn generation_increases_when_clock_goes_back() {
    let dir = tempfile::tempdir().unwrap();
    let identity = init(dir.path()).unwrap();
    let first = identity.next_generation(NOW).unwrap();
    assert_eq!(first, 1_767_268_800);
    let back = NOW - Duration::from_hours(24);
    assert_eq!(Identity::load(dir.path()).unwrap().next_generation(back).unwrap(), first + 1);
    assert_eq!(identity.next_generation(back).unwrap(), first + 2);
}

#[test]
fn renewal_requires_same_key() {
    let dir = tempfile::tempdir().unwrap();
    let identity = init(dir.path()).unwrap();
    let authority = &identity.issuer().unwrap().authority;
    let validity = Validity::starting(NOW + Duration::from_hours(24), NODE_VALIDITY);
    let newer = authority.issue(&identity.key().public_key(), identity.name(), validity);
    identity.renewed(newer.clone()).unwrap();
    assert_eq!(*Identity::load(dir.path()).unwrap().certificate(), newer);

    let unknown = PrivateKey::generate().public_key();
    let foreign = authority.issue(&unknown, identity.name(), validity);
    assert_matches!(identity.renewed(foreign), Err(IdentityError::Mismatch { .. }));
}

#[test]
fn interrupted_join_reuses_pending_key() {
    let dir = tempfile::tempdir().unwrap();
    let token = TokenId::from([1; 8]);
    let key = PendingKey::obtain(dir.path(), token).unwrap().key.public_key();
    let again = PendingKey::obtain(dir.path(), token).unwrap();
    assert_eq!(again.key.public_key(), key);
    again.discard().unwrap();
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
}

#[test]
fn renewal_is_due_after_two_thirds() {
    let validity = Validity::starting(NOW, 30 * Duration::from_hours(24) - BACKDATING);
    assert_eq!(validity.renew_at(), NOW - BACKDATING + Duration::from_hours(20 * 24));
    assert_eq!(validity.length() + BACKDATING, Duration::from_hours(30 * 24));
}

proptest! {
    #[test]
    fn corrupt_certificate_does_not_panic(
        at in 0usize..400, with: u8, garbage in proptest::collection::vec(any::<u8>(), 0..300)
    ) {
        let authority = Authority::generate(ClusterId::from([1; 16]), NOW);
        let mut der = authority.root().der().to_vec();
        let at = at.min(der.len() - 1);
        der[at] = with;
        let _ = Certificate::from_der(&der);
        let _ = Certificate::from_der(&der[..at]);
        let _ = Certificate::from_der(&garbage);
        let _ = Certificate::from_pem(&garbage);
    }
}
