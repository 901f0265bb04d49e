use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use serde::{Deserialize, Serialize};
use time::OffsetDateTime;
use tokio::sync::watch;
use weft_model::{CollectTree as _, NodeId};
use weft_storage::{FileError, LoadError, StateFile};

use super::{
    authority::Authority,
    key::PublicKey,
    random,
    token::{Secret, SecretKey, Token, TokenId},
};

/// Persistent store of the join tokens that this node has created. Stores hashes instead of
/// secrets.
///
/// Every change blocks until it is durable.
#[derive(Debug)]
pub struct TokenStore {
    /// Locked during a change, so that two joining nodes cannot consume the same use of a token.
    file: Mutex<StateFile<Tokens>>,
    published: watch::Sender<Arc<Tokens>>,
}

impl TokenStore {
    /// Opens the store at `path`. A missing file is treated as an empty store.
    pub(super) fn open(path: PathBuf) -> Result<Self, TokenStoreError> {
        let file = StateFile::new(path).indented();
        let tokens = file.load().map_err(|error| match error {
            LoadError::Unreadable(error) => error.into(),
            LoadError::Corrupt { path, source } => TokenStoreError::Content { path, source },
            LoadError::Version { .. } => unreachable!("the token store has no format version"),
        })?;
        let published = watch::Sender::new(Arc::new(tokens.unwrap_or_default()));
        Ok(Self { file: Mutex::new(file), published })
    }

    /// Creates a token that admits `grant.uses` nodes until `now + grant.ttl`.
    pub fn create(
        &self,
        authority: &Authority,
        seeds: &[SocketAddr],
        grant: Grant,
        now: OffsetDateTime,
    ) -> Result<Token, TokenStoreError> {
        if seeds.is_empty() {
            return Err(TokenStoreError::NoSeed);
        }
        if grant.uses == 0 || grant.ttl.is_zero() {
            return Err(TokenStoreError::Useless);
        }

        let token = Token {
            cluster: authority.cluster(),
            authority: authority.root().public_key().fingerprint(),
            id: TokenId::from(random()),
            secret: Secret::from(random()),
            seeds: seeds.iter().copied().take(Token::MAX_SEEDS).collect(),
        };
        let record = TokenRecord {
            key: token.secret.key(),
            expires: now + grant.ttl,
            uses_left: grant.uses,
            admitted: BTreeSet::new(),
        };

        self.change(now, |tokens| tokens.0.insert(token.id, record))?;
        Ok(token)
    }

    /// Returns the tokens that are neither expired nor used up at `now`.
    pub fn list(&self, now: OffsetDateTime) -> BTreeMap<TokenId, TokenRecord> {
        let tokens = self.tokens();
        let live = tokens.0.iter().filter(|(_, t)| t.uses_left > 0 && now < t.expires);
        live.map(|(id, record)| (*id, record.clone())).collect_tree()
    }

    /// Revokes the token `id` immediately. Returns `false` if the token does not exist.
    pub fn remove(&self, id: TokenId, now: OffsetDateTime) -> Result<bool, TokenStoreError> {
        self.change(now, |tokens| tokens.0.remove(&id).is_some())
    }

    /// Returns a snapshot of all stored tokens.
    pub fn tokens(&self) -> Arc<Tokens> {
        self.published.borrow().clone()
    }

    /// Consumes one use of the token `id` for `node`. Idempotent per node, so a retry after a lost
    /// response does not consume another use.
    pub(crate) fn consume(
        &self,
        id: TokenId,
        node: NodeId,
        now: OffsetDateTime,
    ) -> Result<(), ConsumeError> {
        let file = self.lock();
        let mut tokens = Tokens::clone(&self.tokens());
        tokens.usable(id, Some(node), now).map_err(ConsumeError::Refused)?;
        let record = tokens.0.get_mut(&id).expect("`usable` has checked that the token exists");
        if record.admitted.insert(node) {
            record.uses_left -= 1;
            self.write(&file, tokens).map_err(ConsumeError::File)?;
        }
        Ok(())
    }

    /// Applies `edit` and persists the result. Also deletes the tokens that expired over a day ago.
    fn change<T>(
        &self,
        now: OffsetDateTime,
        edit: impl FnOnce(&mut Tokens) -> T,
    ) -> Result<T, TokenStoreError> {
        let file = self.lock();
        let mut tokens = Tokens::clone(&self.tokens());
        tokens.0.retain(|_, token| now < token.expires + EXPIRED_RETENTION);
        let result = edit(&mut tokens);
        self.write(&file, tokens)?;
        Ok(result)
    }

    fn write(&self, file: &StateFile<Tokens>, tokens: Tokens) -> Result<(), FileError> {
        file.write(&tokens)?;
        self.published.send_replace(Arc::new(tokens));
        Ok(())
    }

    fn lock(&self) -> MutexGuard<'_, StateFile<Tokens>> {
        self.file.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The lifetime and number of uses of a new join token.
#[derive(Clone, Copy, Debug)]
pub struct Grant {
    pub ttl: Duration,
    pub uses: u32,
}

impl Default for Grant {
    fn default() -> Self {
        Self { ttl: Duration::from_hours(1), uses: 1 }
    }
}

/// An issuer's token records. Used-up and expired tokens are retained for at least a day after
/// expiry, so that a rejection can state the exact reason.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub struct Tokens(BTreeMap<TokenId, TokenRecord>);

impl Tokens {
    /// Validates a join attempt with the token `id`, the joining node's key and its `proof` of the
    /// secret.
    pub fn judge(
        &self,
        id: TokenId,
        joiner: &PublicKey,
        proof: &[u8; 32],
        now: OffsetDateTime,
    ) -> Result<(), TokenRefusal> {
        match self.0.get(&id) {
            Some(record) if record.key.accepts(joiner, proof) => {
                self.usable(id, Some(joiner.node_id()), now)
            }
            // Report a wrong secret as an unknown token, so that token IDs cannot be probed.
            Some(_) | None => Err(TokenRefusal::Unknown(id)),
        }
    }

    /// Checks that the token has not expired and has a use left. A node that has already joined
    /// with the token may retry even if no use is left.
    fn usable(
        &self,
        id: TokenId,
        node: Option<NodeId>,
        now: OffsetDateTime,
    ) -> Result<(), TokenRefusal> {
        let record = self.0.get(&id).ok_or(TokenRefusal::Unknown(id))?;
        if now >= record.expires {
            return Err(TokenRefusal::Expired { token: id, expired: record.expires, now });
        }
        let admitted = node.is_some_and(|node| record.admitted.contains(&node));
        if record.uses_left > 0 || admitted { Ok(()) } else { Err(TokenRefusal::UsedUp(id)) }
    }
}

/// The state that an issuer stores for one join token.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct TokenRecord {
    key: SecretKey,
    #[serde(with = "time::serde::rfc3339")]
    pub expires: OffsetDateTime,
    pub uses_left: u32,
    /// The nodes that have joined with this token.
    pub admitted: BTreeSet<NodeId>,
}

/// The reason for rejecting a join token.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum TokenRefusal {
    Unknown(TokenId),
    Expired { token: TokenId, expired: OffsetDateTime, now: OffsetDateTime },
    UsedUp(TokenId),
}

#[derive(Debug, thiserror::Error)]
pub enum TokenStoreError {
    #[error("failed to parse the token store {}: move the file away and run `weft token create`", path.display())]
    Content {
        path: PathBuf,
        #[source]
        source: serde_json::Error,
    },
    #[error("cannot create a join token: no issuer address is known")]
    NoSeed,
    #[error("cannot create a join token: the number of uses and the TTL must be greater than zero")]
    Useless,
    #[error(transparent)]
    File(#[from] FileError),
}

/// An error consuming a use of a join token.
#[derive(Debug)]
pub(crate) enum ConsumeError {
    Refused(TokenRefusal),
    File(FileError),
}

const EXPIRED_RETENTION: Duration = Duration::from_hours(24);

pub(super) fn path_in(directory: &Path) -> PathBuf {
    directory.join("tokens.json")
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use time::macros::datetime;
    use weft_model::ClusterId;

    use super::*;

    const NOW: OffsetDateTime = datetime!(2026-01-01 12:00 UTC);

    struct Issuer {
        dir: tempfile::TempDir,
        authority: Authority,
    }

    impl Issuer {
        fn new() -> Self {
            let authority = Authority::generate(ClusterId::from([1; 16]), NOW);
            Self { dir: tempfile::tempdir().unwrap(), authority }
        }

        fn open(&self) -> TokenStore {
            TokenStore::open(path_in(self.dir.path())).unwrap()
        }

        fn token(&self, store: &TokenStore, uses: u32) -> Token {
            let grant = Grant { ttl: Duration::from_mins(1), uses };
            store.create(&self.authority, &["192.0.2.1:1".parse().unwrap()], grant, NOW).unwrap()
        }
    }

    #[test]
    fn consumed_use_is_persisted() {
        let issuer = Issuer::new();
        let store = issuer.open();
        let token = issuer.token(&store, 2);
        store.consume(token.id, NodeId::from([1; 16]), NOW).unwrap();

        let reopened = issuer.open();
        assert_eq!(reopened.list(NOW)[&token.id].uses_left, 1);
        reopened.consume(token.id, NodeId::from([2; 16]), NOW).unwrap();
        assert!(reopened.list(NOW).is_empty());
        let third = reopened.consume(token.id, NodeId::from([3; 16]), NOW);
        assert!(matches!(third, Err(ConsumeError::Refused(TokenRefusal::UsedUp(_)))), "{third:?}");
    }

    #[test]
    fn same_node_may_retry_until_expiry() {
        let issuer = Issuer::new();
        let store = issuer.open();
        let token = issuer.token(&store, 1);
        let node = NodeId::from([1; 16]);
        store.consume(token.id, node, NOW).unwrap();
        store.consume(token.id, node, NOW).unwrap();

        let late = store.consume(token.id, node, NOW + Duration::from_mins(1));
        assert!(
            matches!(late, Err(ConsumeError::Refused(TokenRefusal::Expired { .. }))),
            "{late:?}"
        );
    }

    #[test]
    fn stored_hash_is_not_token_secret() {
        let issuer = Issuer::new();
        let store = issuer.open();
        let token = issuer.token(&store, 1);
        let text = std::fs::read_to_string(path_in(issuer.dir.path())).unwrap();
        assert!(text.contains(&token.id.to_string()));

        let joiner = PublicKey::from([9; 32]);
        let proof = token.secret.key().prove(&joiner);
        assert_eq!(store.tokens().judge(token.id, &joiner, &proof, NOW), Ok(()));
        let kept: serde_json::Value = serde_json::from_str(&text).unwrap();
        let kept = kept[token.id.to_string()]["key"].as_str().unwrap();
        let stolen = Secret::from(<[u8; 32]>::try_from(hex::decode(kept).unwrap()).unwrap());
        let forged = stolen.key().prove(&joiner);
        assert_eq!(
            store.tokens().judge(token.id, &joiner, &forged, NOW),
            Err(TokenRefusal::Unknown(token.id)),
            "the stored hash must not work as a token secret"
        );
    }

    #[test]
    fn expired_token_is_reported_until_purged() {
        let issuer = Issuer::new();
        let store = issuer.open();
        let (expired, removed) = (issuer.token(&store, 1), issuer.token(&store, 1));
        assert!(store.remove(removed.id, NOW).unwrap());
        assert!(!store.remove(removed.id, NOW).unwrap());

        let later = NOW + Duration::from_secs(61);
        let judge = |token: &Token| {
            let joiner = PublicKey::from([9; 32]);
            store.tokens().judge(token.id, &joiner, &token.secret.key().prove(&joiner), later)
        };
        assert_matches!(judge(&expired), Err(TokenRefusal::Expired { .. }));
        assert_eq!(judge(&removed), Err(TokenRefusal::Unknown(removed.id)));

        store.remove(removed.id, later + EXPIRED_RETENTION).unwrap();
        assert_eq!(judge(&expired), Err(TokenRefusal::Unknown(expired.id)));
    }
}
