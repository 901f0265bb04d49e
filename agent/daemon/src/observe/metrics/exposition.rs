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
    ///
    /// For example, `application/openmetrics-text;q=0.5,text/plain` prefers plain text, because the
    /// weight `q` defaults to 1.
    pub(super) fn accepted(accept: Option<&HeaderValue>) -> Self {
        let text = accept.and_then(|value| value.to_str().ok()).unwrap_or_default();

        let mut open_metrics_weight = 0.0;
        let mut classic_weight = 0.0_f32;
        for range in text.split(',') {
            let mut parts = range.split(';').map(str::trim);
            let media_type = parts.next().unwrap_or_default();
            let weight = match parts.find_map(|part| part.strip_prefix("q=")) {
                Some(number) => number.parse::<f32>().unwrap_or(0.0),
                None => 1.0,
            };
            match media_type {
                "application/openmetrics-text" => open_metrics_weight = weight,
                "text/plain" | "text/*" | "*/*" => classic_weight = classic_weight.max(weight),
                _ => {}
            }
        }

        // A weight of zero rejects a format. OpenMetrics wins a tie.
        if open_metrics_weight > 0.0 && open_metrics_weight >= classic_weight {
            Self::OpenMetrics
        } else {
            Self::Classic
        }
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
