//! The two forms of Prometheus' text: who does not say that it reads OpenMetrics gets the older one.

use axum::http::HeaderValue;

/// A form of text.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Format {
    OpenMetrics,
    /// Version 0.0.4, which every collector reads.
    Classic,
}

impl Format {
    /// What a client likes best that says `accept`.
    pub(super) fn accepted(accept: Option<&HeaderValue>) -> Self {
        let text = accept.and_then(|value| value.to_str().ok()).unwrap_or_default();
        let (mut open, mut classic) = (0.0, 0.0_f32);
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

    pub(super) fn content_type(self) -> &'static str {
        match self {
            Self::OpenMetrics => "application/openmetrics-text; version=1.0.0; charset=utf-8",
            Self::Classic => "text/plain; version=0.0.4; charset=utf-8",
        }
    }

    /// Writes OpenMetrics text in this form.
    pub(super) fn write(self, text: String) -> String {
        match self {
            Self::OpenMetrics => text,
            Self::Classic => classic(&text),
        }
    }
}

/// The samples are the same. What is said of a family names it as its samples are named, and there are
/// fewer types.
fn classic(text: &str) -> String {
    let mut written = String::with_capacity(text.len());
    let mut help = None;
    for line in text.lines() {
        let said = |what: &str| line.strip_prefix(what)?.split_once(' ');
        if let Some((_, words)) = said("# HELP ") {
            help = Some(words.replace("\\\"", "\""));
        } else if let Some((name, kind)) = said("# TYPE ") {
            let (suffix, kind) = match kind {
                "counter" => ("_total", "counter"),
                "info" => ("_info", "gauge"),
                "unknown" => ("", "untyped"),
                other => ("", other),
            };
            if let Some(words) = help.take() {
                written += &format!("# HELP {name}{suffix} {words}\n");
            }
            written += &format!("# TYPE {name}{suffix} {kind}\n");
        } else if !line.starts_with('#') {
            written += line;
            written.push('\n');
        }
    }
    written
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_does_not_ask_for_openmetrics_gets_what_everybody_reads() {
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

    #[test]
    fn the_older_text_names_families_as_their_samples_are_named() {
        let open = "\
# HELP weft_build The \\\"agent\\\"'s version.
# TYPE weft_build info
weft_build_info{version=\"1\"} 1
# HELP weft_ops Operations.
# TYPE weft_ops counter
weft_ops_total{table=\"#x\"} 3
# HELP weft_lag_seconds How late.
# TYPE weft_lag_seconds gauge
# UNIT weft_lag_seconds seconds
weft_lag_seconds 0.5
# EOF
";
        insta::assert_snapshot!(classic(open), @r##"
        # HELP weft_build_info The "agent"'s version.
        # TYPE weft_build_info gauge
        weft_build_info{version="1"} 1
        # HELP weft_ops_total Operations.
        # TYPE weft_ops_total counter
        weft_ops_total{table="#x"} 3
        # HELP weft_lag_seconds How late.
        # TYPE weft_lag_seconds gauge
        weft_lag_seconds 0.5
        "##);
    }
}
