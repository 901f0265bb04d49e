//! Negotiates the exposition format: OpenMetrics if the client accepts it, otherwise Prometheus
//! text.

use axum::http::HeaderValue;
use prometheus_client::{
    encoding::{prometheus_text, text},
    registry::Registry,
};

/// A metrics exposition format.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Format {
    OpenMetrics,
    /// Prometheus text format 0.0.4, which all collectors support.
    Classic,
}

impl Format {
    /// Returns the format that the client's `Accept` header prefers.
    pub(super) fn accepted(accept: Option<&HeaderValue>) -> Self {
        let text = accept.and_then(|value| value.to_str().ok()).unwrap_or_default();

        let mut open = 0.0;
        let mut classic = 0.0_f32;
        for range in text.split(',') {
            let mut parts = range.split(';').map(str::trim);
            let kind = parts.next().unwrap_or_default();
            let weight = parts.find_map(|part| part.strip_prefix("q="));
            let weight = weight.map_or(1.0, |weight| weight.parse().unwrap_or(0.0));
            match kind {
                "application/openmetrics-text" => open = weight,
                "text/plain" | "text/*" | "*/*" => classic = classic.max(weight),
                _ => {}
            }
        }

        if open > 0.0 && open >= classic { Self::OpenMetrics } else { Self::Classic }
    }

    pub(crate) fn content_type(self) -> &'static str {
        match self {
            Self::OpenMetrics => "application/openmetrics-text; version=1.0.0; charset=utf-8",
            Self::Classic => "text/plain; version=0.0.4; charset=utf-8",
        }
    }

    /// Encodes `registry` in this format.
    pub(super) fn encode(self, registry: &Registry) -> String {
        let mut body = String::new();
        match self {
            Self::OpenMetrics => text::encode(&mut body, registry),
            Self::Classic => prometheus_text::encode(&mut body, registry),
        }
        .expect("writing to a String cannot fail");
        body
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn openmetrics_is_used_only_when_accepted() {
        let accepted = |text: &str| Format::accepted(Some(&HeaderValue::from_str(text).unwrap()));
        let prometheus = "application/openmetrics-text;version=1.0.0;q=0.5,\
                          application/openmetrics-text;version=0.0.1;q=0.4,\
                          text/plain;version=0.0.4;q=0.3,*/*;q=0.2";
        assert_eq!(accepted(prometheus), Format::OpenMetrics);
        assert_eq!(accepted("application/openmetrics-text"), Format::OpenMetrics);
        for other in ["*/*", "text/plain;version=0.0.4", "", "application/openmetrics-text;q=0"] {
            assert_eq!(accepted(other), Format::Classic, "{other}");
        }
        assert_eq!(Format::accepted(None), Format::Classic);
    }
}
