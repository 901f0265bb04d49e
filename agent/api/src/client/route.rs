//! Builds the path and the query of a request.

use std::{fmt::Display, ops::Deref};

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

use crate::types::NodeStatus;

/// A path below `/v1`, followed by its query. All variable parts are percent-encoded.
pub(super) struct Route(String);

impl Route {
    pub(super) fn new(resource: &str) -> Self {
        Self(format!("/v1/{resource}"))
    }

    /// Returns the route to `resource` on `node`. The local agent relays a request for another node.
    pub(super) fn on(node: &NodeStatus, resource: &str) -> Self {
        if node.this {
            Self::new(resource)
        } else {
            Self::new(&format!("nodes/{}/{resource}", node.id))
        }
    }

    pub(super) fn join(self, segment: impl Display) -> Self {
        Self(format!("{}/{}", self.0, encode(&segment.to_string())))
    }

    pub(super) fn param(self, name: &str, value: impl Display) -> Self {
        let separator = if self.0.contains('?') { '&' } else { '?' };
        Self(format!("{}{separator}{name}={}", self.0, encode(&value.to_string())))
    }

    pub(super) fn optional(self, name: &str, value: Option<impl Display>) -> Self {
        match value {
            Some(value) => self.param(name, value),
            None => self,
        }
    }
}

impl Deref for Route {
    type Target = str;

    fn deref(&self) -> &str {
        &self.0
    }
}

/// Percent-encodes one path segment or query value (RFC 3986 §2.3).
pub fn encode(text: &str) -> String {
    const RESERVED: &AsciiSet =
        &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');
    utf8_percent_encode(text, RESERVED).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn route_encodes_values_and_omits_absent_parameters() {
        let route = Route::new("services")
            .join("a/b?")
            .optional("port", None::<u16>)
            .optional("network", Some("x&y"))
            .param("revision", 7);
        assert_eq!(&*route, "/v1/services/a%2Fb%3F?network=x%26y&revision=7");
    }
}
