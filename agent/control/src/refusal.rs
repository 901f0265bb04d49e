//! The error type for rejected requests.
//!
//! The controller returns a [`Refusal`] as the response to a request. The API maps its kind to an
//! HTTP status, and the CLI and the container engine plugins show its message to the user.

/// The error for a rejected request. The message is shown to the user and states the cause and,
/// where possible, the fix.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[error("{message}")]
pub struct Refusal {
    pub kind: RefusalKind,
    /// The request field that caused the error, if any.
    pub field: Option<&'static str>,
    pub message: String,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum RefusalKind {
    /// The request is malformed or inconsistent.
    Invalid,
    /// An object named in the request does not exist.
    Missing,
    /// The request conflicts with existing state.
    Conflict,
    /// A peer is unreachable or a resource is exhausted. A retry may succeed.
    Unavailable,
    /// The operation failed on this host.
    Failed,
}

impl Refusal {
    pub fn new(kind: RefusalKind, message: impl Into<String>) -> Self {
        Self { kind, field: None, message: message.into() }
    }

    pub fn field(field: &'static str, message: impl Into<String>) -> Self {
        Self { kind: RefusalKind::Invalid, field: Some(field), message: message.into() }
    }

    pub fn conflict(field: &'static str, message: impl Into<String>) -> Self {
        Self { kind: RefusalKind::Conflict, field: Some(field), message: message.into() }
    }

    pub fn missing(message: impl Into<String>) -> Self {
        Self::new(RefusalKind::Missing, message)
    }
}

/// Returns an [`Invalid`](RefusalKind::Invalid) error for the request field `field`.
pub fn refuse<T>(field: &'static str, message: impl Into<String>) -> Result<T, Refusal> {
    Err(Refusal::field(field, message))
}
