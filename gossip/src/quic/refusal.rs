use std::{fmt, net::SocketAddr};

use time::OffsetDateTime;
use weft_model::{ClusterId, Label, NodeId};

use crate::identity::{InvalidCertificate, TokenRefusal, Validity, format_time};

/// The reason for rejecting a peer's connection or request.
///
/// The `Display` text is sent to the peer, usually as the QUIC close reason (RFC 9000 §19.19), so
/// both operators see the same message. Peers of all versions parse parts of the text, which must
/// therefore stay stable:
///
/// - The text starts with the [`FailureReason`] code and a colon.
/// - `Copied` contains [`OTHER_HOST`], followed by the address and a space.
/// - `Revoked` and `Expired` contain the full node ID, as a word of its own.
/// - `Expired` contains [`STRICT_EXPIRY`] if that setting is the cause.
#[derive(Debug)]
pub(crate) enum PeerRefusal {
    WrongCluster {
        theirs: ClusterId,
        ours: ClusterId,
    },
    WrongAuthority {
        ours: [u8; 32],
    },
    Clock {
        holder: NodeId,
        validity: Validity,
        now: OffsetDateTime,
    },
    /// The certificate has expired. Either its key is not on the member list, or `strict_expiry` is
    /// set, as `is_strict` reports.
    Expired {
        holder: NodeId,
        until: OffsetDateTime,
        is_strict: bool,
    },
    JoinerClock {
        theirs: OffsetDateTime,
        ours: OffsetDateTime,
        validity: Validity,
    },
    Certificate(InvalidCertificate),
    ForeignKey {
        claimed: NodeId,
        actual: NodeId,
    },
    NotOfThisKind,
    Revoked(NodeId),
    Blocked(NodeId),
    /// The certificate was signed by this dismissed issuer.
    Dismissed(NodeId),
    OwnIdentity(NodeId),
    /// Another host with the same identity is already connected and responding.
    Copied {
        node: NodeId,
        other: SocketAddr,
    },
    Token(TokenRefusal),
    NotIssuer,
    Name {
        name: Label,
        why: String,
    },
    /// The joining node's address would expose the traffic of a plain network.
    ClearText(String),
    Request(String),
    Busy,
    Internal(String),
}

impl PeerRefusal {
    pub(crate) fn reason(&self) -> FailureReason {
        match self {
            Self::WrongCluster { .. } => FailureReason::WrongCluster,
            Self::WrongAuthority { .. } | Self::Dismissed(_) => FailureReason::WrongAuthority,
            Self::Clock { .. } | Self::JoinerClock { .. } => FailureReason::Clock,
            Self::Certificate(_) | Self::ForeignKey { .. } | Self::NotOfThisKind => {
                FailureReason::Certificate
            }
            Self::Expired { .. } => FailureReason::Expired,
            Self::Revoked(_) => FailureReason::Revoked,
            Self::Blocked(_) => FailureReason::Blocked,
            Self::OwnIdentity(_) => FailureReason::OwnIdentity,
            Self::Copied { .. } => FailureReason::Copied,
            Self::Token(TokenRefusal::Unknown(_)) => FailureReason::TokenUnknown,
            Self::Token(TokenRefusal::Expired { .. }) => FailureReason::TokenExpired,
            Self::Token(TokenRefusal::UsedUp(_)) => FailureReason::TokenUsedUp,
            Self::NotIssuer => FailureReason::NotIssuer,
            Self::Name { .. } => FailureReason::NameTaken,
            Self::ClearText(_) => FailureReason::ClearText,
            Self::Request(_) => FailureReason::Protocol,
            Self::Busy => FailureReason::Busy,
            Self::Internal(_) => FailureReason::Internal,
        }
    }
}

impl fmt::Display for PeerRefusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: ", self.reason())?;
        match self {
            Self::WrongCluster { theirs, ours } => {
                write!(f, "certificate belongs to cluster {theirs}, expected cluster {ours}")
            }
            Self::WrongAuthority { ours } => write!(
                f,
                "certificate is not signed by the cluster CA with fingerprint {}",
                hex::encode(ours)
            ),
            Self::Clock { holder, validity, now } => write!(
                f,
                "certificate of node {holder} is valid {validity}, but the current time is \
                 {}; synchronise the clocks or renew the certificate",
                format_time(*now)
            ),
            Self::Expired { holder, until, is_strict } => write!(
                f,
                "certificate of node {holder} expired at {}, and {}",
                format_time(*until),
                if *is_strict { STRICT_EXPIRY } else { "the node is not on the member list" }
            ),
            Self::JoinerClock { theirs, ours, validity } => write!(
                f,
                "the requesting node's clock is at {} and the issuer's at {}, so a \
                 certificate valid {validity} would be unusable; synchronise the clocks",
                format_time(*theirs),
                format_time(*ours)
            ),
            Self::Certificate(error) => write!(f, "{error}"),
            Self::ForeignKey { claimed, actual } => {
                write!(f, "certificate names node {claimed}, but its key belongs to node {actual}")
            }
            Self::NotOfThisKind => f.write_str("certificate type is not allowed for this protocol"),
            Self::Dismissed(issuer) => {
                write!(f, "certificate was signed by node {issuer}, which is no longer an issuer")
            }
            Self::Revoked(node) => write!(f, "node {node} has been removed from the cluster"),
            Self::Blocked(node) => write!(f, "node {node} was blocked by `weft node block`"),
            Self::OwnIdentity(node) => write!(
                f,
                "both ends identify as node {node}, so one host runs a copy of the other's \
                 state directory; on the copy, remove the directory and run `weft join TOKEN`"
            ),
            Self::Copied { node, other } => write!(
                f,
                "{OTHER_HOST}{other} is already connected as node {node}; on the cloned \
                 host, remove the state directory and run `weft join TOKEN`"
            ),
            Self::Token(TokenRefusal::Unknown(token)) => write!(
                f,
                "token {token} is unknown to this issuer or has the wrong secret; create a \
                 new token with `weft token create`"
            ),
            Self::Token(TokenRefusal::Expired { token, expired, now }) => write!(
                f,
                "token {token} expired at {} (current time {}); create a new token with \
                 `weft token create`",
                format_time(*expired),
                format_time(*now)
            ),
            Self::Token(TokenRefusal::UsedUp(token)) => write!(
                f,
                "token {token} has no uses left; create a new token with `weft token create`"
            ),
            Self::NotIssuer => f.write_str(
                "the contacted node is not an issuer; use a token with an issuer's address \
                 (`weft issuer ls` lists the issuers)",
            ),
            Self::Name { name, why } => {
                write!(f, "cannot join as {name}: {why}; choose another name")
            }
            Self::ClearText(what) | Self::Request(what) => f.write_str(what),
            Self::Busy => f.write_str("the agent is too busy to serve the request; try again"),
            Self::Internal(what) => f.write_str(what),
        }
    }
}

impl std::error::Error for PeerRefusal {}

impl From<TokenRefusal> for PeerRefusal {
    fn from(refusal: TokenRefusal) -> Self {
        Self::Token(refusal)
    }
}

impl From<InvalidCertificate> for PeerRefusal {
    fn from(error: InvalidCertificate) -> Self {
        Self::Certificate(error)
    }
}

macro_rules! reasons {
    ($($(#[$doc:meta])* $name:ident = $code:literal,)*) => {
        /// The category of a connection failure. The set is bounded, so the codes can be used as
        /// metric label values.
        #[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
        pub enum FailureReason {
            $($(#[$doc])* $name,)*
        }

        impl FailureReason {
            pub const ALL: &[Self] = &[$(Self::$name,)*];

            pub fn code(self) -> &'static str {
                match self {
                    $(Self::$name => $code,)*
                }
            }
        }
    };
}

reasons! {
    /// The certificate belongs to another cluster.
    WrongCluster = "wrong-cluster",
    /// The certificate does not chain to the cluster CA, or its issuer was dismissed.
    WrongAuthority = "wrong-authority",
    /// The certificate is not valid by the local clock, or the joining node's clock is too far off.
    Clock = "clock",
    /// The certificate is malformed or of the wrong type.
    Certificate = "certificate",
    NoCertificate = "no-certificate",
    Revoked = "revoked",
    /// The peer presented the local node's identity.
    OwnIdentity = "own-identity",
    /// Another host with the same identity is already connected.
    Copied = "copied-identity",
    TokenUnknown = "token-unknown",
    TokenExpired = "token-expired",
    TokenUsedUp = "token-used-up",
    NotIssuer = "not-issuer",
    NameTaken = "name-taken",
    Busy = "busy",
    Internal = "internal",
    /// The peer did not respond in time.
    Timeout = "timeout",
    /// The peer cannot be dialled at this address, or there is no connection to it.
    Unreachable = "unreachable",
    /// The connection was closed normally, or the peer restarted.
    Closed = "closed",
    /// Any other QUIC, TLS or request error.
    Protocol = "protocol",
    /// The certificate has expired, and either the node is not listed or `strict_expiry` is set.
    Expired = "expired",
    /// One end has blocked the other.
    Blocked = "blocked",
    /// The joining node has a public address, and a plain network has no choice of clear text.
    ClearText = "clear-text",
}

impl FailureReason {
    /// Parses the reason code at the start of a [`PeerRefusal`] message. Unknown codes map to
    /// `Protocol`.
    fn of_text(text: &str) -> Self {
        let code = text.split(':').next().unwrap_or_default();
        Self::ALL.iter().copied().find(|r| r.code() == code).unwrap_or(Self::Protocol)
    }

    /// Returns whether the failure is persistent, so that an immediate retry would fail too.
    pub(crate) fn is_lasting(self) -> bool {
        match self {
            Self::Timeout | Self::Unreachable | Self::Closed | Self::Busy | Self::Internal => false,
            Self::WrongCluster
            | Self::WrongAuthority
            | Self::Clock
            | Self::Certificate
            | Self::NoCertificate
            | Self::Expired
            | Self::Revoked
            | Self::Blocked
            | Self::OwnIdentity
            | Self::Copied
            | Self::TokenUnknown
            | Self::TokenExpired
            | Self::TokenUsedUp
            | Self::NotIssuer
            | Self::NameTaken
            | Self::ClearText
            | Self::Protocol => true,
        }
    }
}

impl fmt::Display for FailureReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.code())
    }
}

/// A failed or lost connection, with its cause.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Failure {
    pub reason: FailureReason,
    /// Human-readable description, which states whether the peer caused the failure.
    pub text: String,
}

impl Failure {
    pub(crate) fn new(reason: FailureReason, text: impl Into<String>) -> Self {
        Self { reason, text: text.into() }
    }

    pub(crate) fn timeout(after: std::time::Duration) -> Self {
        Self::new(
            FailureReason::Timeout,
            format!("no response within {:.1} s", after.as_secs_f64()),
        )
    }

    pub(super) fn by_peer(text: &str) -> Self {
        let text = quoted(text);
        Self::new(FailureReason::of_text(&text), format!("{BY_PEER}{text}"))
    }

    /// Returns the address of the host that already uses this node's identity, if the peer rejected
    /// the connection for that reason.
    pub fn copied_from(&self) -> Option<SocketAddr> {
        if self.reason != FailureReason::Copied {
            return None;
        }
        let text = self.text.strip_prefix(BY_PEER)?;
        let (_, rest) = text.split_once(OTHER_HOST)?;
        rest.split(' ').next()?.parse().ok()
    }

    /// Returns the node that was rejected, for the reasons `Revoked` and `Expired`.
    pub fn rejected_node(&self) -> Option<NodeId> {
        if !matches!(self.reason, FailureReason::Revoked | FailureReason::Expired) {
            return None;
        }
        self.text.split(' ').find_map(|word| word.parse().ok())
    }

    /// Returns whether an expired certificate was rejected because `strict_expiry` is set.
    pub fn is_strict_expiry(&self) -> bool {
        self.reason == FailureReason::Expired && self.text.contains(STRICT_EXPIRY)
    }

    fn of_tls(text: &str) -> Self {
        let text = text.trim_prefix(FOREIGN_ERROR);
        match text {
            "peer sent no certificates" => Self::new(FailureReason::NoCertificate, text),
            _ => Self::new(FailureReason::of_text(text), text),
        }
    }
}

impl From<quinn::ConnectionError> for Failure {
    fn from(error: quinn::ConnectionError) -> Self {
        use quinn::ConnectionError as E;
        match error {
            E::TransportError(ref inner) if is_tls(inner.code) => Self::of_tls(&inner.reason),
            E::ConnectionClosed(ref close) if is_tls(close.error_code) => {
                let text = String::from_utf8_lossy(&close.reason);
                let refusal = Self::of_tls(&text);
                Self { text: Self::by_peer(&refusal.text).text, ..refusal }
            }
            E::ApplicationClosed(ref close) if !close.reason.is_empty() => {
                Self::by_peer(&String::from_utf8_lossy(&close.reason))
            }
            E::TimedOut => Self::new(FailureReason::Timeout, "the peer stopped responding"),
            E::Reset => Self::new(FailureReason::Closed, "the peer has restarted"),
            E::LocallyClosed => Self::new(FailureReason::Closed, "connection closed locally"),
            E::ApplicationClosed(_) => {
                Self::new(FailureReason::Closed, "the peer closed the connection")
            }
            E::VersionMismatch
            | E::TransportError(_)
            | E::ConnectionClosed(_)
            | E::CidsExhausted => Self::new(FailureReason::Protocol, error.to_string()),
        }
    }
}

impl From<&PeerRefusal> for Failure {
    fn from(refusal: &PeerRefusal) -> Self {
        Self::new(refusal.reason(), refusal.to_string())
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

/// Sanitises peer-supplied text for logs and terminals. Keeps only printable ASCII, and truncates
/// to 64 characters for protocol errors or 256 for other reason codes.
fn quoted(text: &str) -> String {
    let limit = match FailureReason::of_text(text) {
        FailureReason::Protocol => 64,
        // This refusal lists networks, and ends with two commands.
        FailureReason::ClearText => 1024,
        _ => 256,
    };
    text.chars().filter(|c| (' '..='~').contains(c)).take(limit).collect()
}

/// Local prefix for text received from the peer. Never sent on the wire.
const BY_PEER: &str = "rejected by peer: ";
/// Marker before the address in a `Copied` refusal. Peers parse this text, so it is part of the
/// wire format.
const OTHER_HOST: &str = "the host at ";
/// Marker in an `Expired` refusal, which is part of the wire format too.
const STRICT_EXPIRY: &str = "strict_expiry is set";

/// Prefix that rustls adds to errors from a custom certificate verifier.
const FOREIGN_ERROR: &str = "other error: ";

/// Returns whether `code` is a TLS alert, which QUIC maps to 0x100 to 0x1ff (RFC 9001 §4.8).
fn is_tls(code: quinn::TransportErrorCode) -> bool {
    (0x100..0x200).contains(&u64::from(code))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reason_is_parsed_from_tls_error() {
        let refusal = PeerRefusal::WrongCluster {
            theirs: ClusterId::from([1; 16]),
            ours: ClusterId::from([2; 16]),
        };
        let text = format!("{FOREIGN_ERROR}{refusal}");
        let failure = Failure::of_tls(&text);
        assert_eq!(failure.reason, FailureReason::WrongCluster);
        assert!(failure.text.contains(&"01".repeat(16)) && failure.text.contains(&"02".repeat(16)));
    }

    #[test]
    fn cloned_node_learns_address_of_original() {
        let other = "192.0.2.7:6790".parse().unwrap();
        let refusal = PeerRefusal::Copied { node: NodeId::from([1; 16]), other };
        assert_eq!(Failure::by_peer(&refusal.to_string()).copied_from(), Some(other));
        assert_eq!(
            Failure::from(&refusal).copied_from(),
            None,
            "a local rejection must not mark this node as the clone"
        );
    }

    #[test]
    fn peer_learns_which_node_was_rejected_and_why() {
        let holder = NodeId::from([1; 16]);
        let revoked = Failure::by_peer(&PeerRefusal::Revoked(holder).to_string());
        assert_eq!(revoked.rejected_node(), Some(holder));

        for is_strict in [false, true] {
            let until = OffsetDateTime::UNIX_EPOCH;
            let expired =
                Failure::by_peer(&PeerRefusal::Expired { holder, until, is_strict }.to_string());
            assert_eq!(expired.rejected_node(), Some(holder));
            assert_eq!(expired.is_strict_expiry(), is_strict);
        }
    }

    #[test]
    fn peer_text_is_sanitised_and_truncated() {
        let failure = Failure::by_peer(&format!("\u{1b}[31mred\n{}", "x".repeat(1000)));
        let text = failure.text.strip_prefix("rejected by peer: ").unwrap();
        assert!(text.starts_with("[31mredxxx") && text.len() == 64, "{text:?}");
    }

    #[test]
    fn reason_codes_round_trip() {
        for reason in FailureReason::ALL {
            assert_eq!(FailureReason::of_text(&format!("{reason}: text")), *reason);
        }
        assert_eq!(FailureReason::of_text("some other text"), FailureReason::Protocol);
    }
}
