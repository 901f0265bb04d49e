//! Validated DNS labels and names, used to name nodes, networks, endpoints and services.

use std::{fmt, str::FromStr, sync::Arc};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

/// A single DNS label: 1 to 63 letters, digits, hyphens and underscores, starting with a letter or
/// digit. Converted to lower case.
///
/// This is more permissive than RFC 1123 §2.1, because container engines allow names such as
/// `shop_web_1`, `job-` and `web_`, and resolvers send queries for them.
#[derive(
    Clone, Debug, Deserialize, Eq, Hash, JsonSchema, Ord, PartialEq, PartialOrd, Serialize,
)]
#[serde(try_from = "String", into = "String")]
pub struct Label(Arc<str>);

impl Label {
    pub const MAX_LEN: usize = 63;

    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Converts a name from a container engine into a label.
    ///
    /// A valid label is only lower-cased. Other names go through [`unique`](Self::unique), so
    /// `shop.example.com` becomes `shop-example-com-` followed by eight hex digits.
    pub fn standing_for(text: &str) -> Self {
        text.parse().unwrap_or_else(|_| Self::unique(text))
    }

    /// Builds a label from a sanitised prefix of `text` and eight hex digits of its hash. The hash
    /// distinguishes inputs that have the same prefix.
    pub fn unique(text: &str) -> Self {
        let text = text.to_lowercase();
        let digest = hex::encode(&Sha256::digest(&text)[..4]);

        let prefix: String = text
            .trim_start_matches(|c: char| !c.is_ascii_alphanumeric())
            .chars()
            .map(|c| if c.is_ascii_alphanumeric() || c == '_' { c } else { '-' })
            .take(Self::MAX_LEN - 1 - digest.len())
            .collect();

        let label = if prefix.is_empty() { digest } else { format!("{prefix}-{digest}") };
        Self(label.into())
    }
}

impl FromStr for Label {
    type Err = InvalidName;

    fn from_str(text: &str) -> Result<Self, InvalidName> {
        match label_fault(text) {
            None => Ok(Self(text.to_ascii_lowercase().into())),
            Some(fault) => Err(InvalidName { text: text.to_owned(), fault }),
        }
    }
}

/// Returns the first rule for labels that `text` breaks.
fn label_fault(text: &str) -> Option<Fault> {
    let is_valid = |c: &char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_');
    match text.chars().find(|c| !is_valid(c)) {
        Some(c) => Some(Fault::Character(c)),
        None if text.is_empty() => Some(Fault::Empty),
        None if text.starts_with(['-', '_']) => Some(Fault::Start),
        None => (text.len() > Label::MAX_LEN).then_some(Fault::Long(Label::MAX_LEN)),
    }
}

/// A DNS name: one or more labels joined by dots, at most 253 characters long (RFC 1035 §2.3.4).
/// Converted to lower case, without a trailing dot.
#[derive(
    Clone, Debug, Deserialize, Eq, Hash, JsonSchema, Ord, PartialEq, PartialOrd, Serialize,
)]
#[serde(try_from = "String", into = "String")]
pub struct DnsName(String);

impl DnsName {
    pub const MAX_LEN: usize = 253;

    pub fn as_str(&self) -> &str {
        &self.0
    }

    pub fn labels(&self) -> impl DoubleEndedIterator<Item = &str> {
        self.0.split('.')
    }

    /// Converts a container name into a name that a DNS query can carry, by dropping empty labels
    /// and truncating each label to 63 characters.
    ///
    /// # Errors
    ///
    /// Fails if the result is empty, is too long or contains invalid characters.
    pub fn askable(text: &str) -> Result<Self, InvalidName> {
        let parts = text.split('.').filter(|part| !part.is_empty());
        let parts: Vec<&str> =
            parts.map(|part| part.get(..Label::MAX_LEN).unwrap_or(part)).collect();
        parts.join(".").parse().map_err(|error| InvalidName { text: text.to_owned(), ..error })
    }
}

impl FromStr for DnsName {
    type Err = InvalidName;

    fn from_str(text: &str) -> Result<Self, InvalidName> {
        let name = text.trim_suffix('.');
        let fault = match name.split('.').find_map(label_fault) {
            Some(Fault::Empty | Fault::Start | Fault::Long(_)) if name.contains('.') => Fault::Part,
            Some(fault) => fault,
            None if name.len() > Self::MAX_LEN => Fault::Long(Self::MAX_LEN),
            None => return Ok(Self(name.to_ascii_lowercase())),
        };
        Err(InvalidName { text: text.to_owned(), fault })
    }
}

impl From<Label> for DnsName {
    fn from(label: Label) -> Self {
        Self(label.into())
    }
}

macro_rules! text {
    ($name:ident) => {
        crate::string_conversions!($name, InvalidName);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.pad(&self.0)
            }
        }
    };
}

text!(Label);
text!(DnsName);

#[derive(Debug, thiserror::Error)]
#[error("invalid name {text:?}: {fault}")]
pub struct InvalidName {
    text: String,
    fault: Fault,
}

#[derive(Debug, thiserror::Error)]
enum Fault {
    #[error("it is empty")]
    Empty,
    #[error("it contains {0:?}; use only letters, digits, hyphens and underscores")]
    Character(char),
    #[error("it must start with a letter or digit")]
    Start,
    #[error("it is longer than {0} characters")]
    Long(usize),
    #[error("each DNS label must have 1 to 63 characters and start with a letter or digit")]
    Part,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn label_accepts_engine_names_lower_cased() {
        for (text, label) in [("Web-1", "web-1"), ("shop_web_1", "shop_web_1"), ("web_", "web_")] {
            assert_eq!(text.parse::<Label>().unwrap().as_str(), label);
        }
        for bad in ["", "-a", "_a", "a.b", "a b", "ä", &"a".repeat(64)] {
            assert!(bad.parse::<Label>().is_err(), "{bad}");
        }
    }

    #[test]
    fn error_names_the_broken_rule() {
        for (text, cause) in
            [("my.net", "contains '.'"), ("", "empty"), ("-a", "start"), (&"a".repeat(64), "63")]
        {
            let error = text.parse::<Label>().unwrap_err().to_string();
            assert!(error.contains(cause), "{error}");
        }
    }

    #[test]
    fn any_text_maps_to_distinct_label() {
        let long = "a".repeat(70);
        let texts =
            ["shop.example.com", "shop-example-com", "a b", "é", "..", "", &long, &long[1..]];
        let labels: Vec<Label> = texts.iter().map(|text| Label::standing_for(text)).collect();
        assert_eq!(labels[1].as_str(), "shop-example-com");
        assert!(labels[0].as_str().starts_with("shop-example-com-"), "{}", labels[0]);
        for (n, label) in labels.iter().enumerate() {
            assert_eq!(label.as_str().parse::<Label>().unwrap(), *label);
            assert!(!labels[..n].contains(label), "{label}");
        }
        assert_eq!(Label::standing_for("A.B"), Label::standing_for("a.b"));
    }

    #[test]
    fn askable_drops_empty_and_truncates_labels() {
        let askable = |text: &str| DnsName::askable(text).map(|name| name.to_string());
        assert_eq!(askable("Web.1").unwrap(), "web.1");
        assert_eq!(askable("a..b.").unwrap(), "a.b");
        assert_eq!(
            askable(&format!("{}.x", "a".repeat(80))).unwrap(),
            format!("{}.x", "a".repeat(63))
        );
        for bad in ["a b", "", "..", "_a"] {
            assert!(askable(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn dns_name_is_normalised_and_validated() {
        assert_eq!("DB.internal.".parse::<DnsName>().unwrap().as_str(), "db.internal");
        for bad in ["", ".", "a..b", ".a", &vec!["a"; 128].join(".")] {
            assert!(bad.parse::<DnsName>().is_err(), "{bad}");
        }
    }
}
