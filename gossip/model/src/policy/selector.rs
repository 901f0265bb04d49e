//! Selectors of endpoints, and their text form, such as `db,env=prod`.
//!
//! Conditions are separated by commas. Special characters in a label are percent-encoded, so that
//! the text needs no quoting in a shell and has no spaces in a table cell.
//!
//! `app.shop` is short for `app,com.docker.compose.project=shop`. Only the long form is stored.

use std::{
    fmt::{self, Write as _},
    str::FromStr,
};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{Identity, Label, Labels, Match, parse, project::COMPOSE_PROJECT};

/// Selects the endpoints that match all of the given conditions. An empty selector matches every
/// endpoint.
#[derive(
    Clone, Debug, Default, Deserialize, Eq, Hash, JsonSchema, Ord, PartialEq, PartialOrd, Serialize,
)]
pub struct Selector {
    /// Matches an endpoint's name or the name of its service.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<Label>,
    #[serde(default, skip_serializing_if = "Labels::is_empty")]
    pub labels: Labels,
}

impl Selector {
    /// Returns whether the selector is empty and so matches every endpoint.
    pub fn is_any(&self) -> bool {
        self.name.is_none() && self.labels.is_empty()
    }

    /// Tests the selector against an identity, which may be incomplete.
    pub fn matches(&self, identity: Identity<'_>) -> Match {
        let named = self.name.as_ref().map_or(Match::Yes, |name| identity.is_named(name));
        if named == Match::No {
            return named;
        }
        self.labels
            .iter()
            .fold(named, |so_far, (key, value)| so_far.and(identity.has_label(key, value)))
    }
}

impl fmt::Display for Selector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_any() {
            return f.write_str("*");
        }

        let mut terms = Vec::new();
        let project = project_suffix(self);
        match (&self.name, project) {
            (Some(name), Some(project)) => terms.push(format!("{name}.{project}")),
            (Some(name), None) => terms.push(name.to_string()),
            (None, _) => {}
        }

        for (key, value) in &self.labels {
            if project.is_some() && key == COMPOSE_PROJECT {
                continue;
            }
            // Encode a value's `=` only at its start, where it would read as the `==` operator.
            terms.push(format!(
                "{}={}",
                encode(key, |_| false),
                encode(value, |offset| offset > 0)
            ));
        }
        f.write_str(&terms.join(","))
    }
}

impl FromStr for Selector {
    type Err = InvalidSelector;

    fn from_str(text: &str) -> Result<Self, InvalidSelector> {
        let mut selector = Self::default();
        for condition in text.split(',').map(parse::trim) {
            add(&mut selector, condition)
                .map_err(|why| InvalidSelector { text: text.to_owned(), why })?;
        }
        Ok(selector)
    }
}

#[derive(Debug, thiserror::Error)]
#[error("invalid selector {text:?}: {why}")]
pub struct InvalidSelector {
    text: String,
    why: String,
}

/// Returns the selector's project if the short form `NAME.PROJECT` can express it exactly.
fn project_suffix(selector: &Selector) -> Option<&str> {
    let project = selector.labels.get(COMPOSE_PROJECT)?.as_str();
    let is_label = project.parse::<Label>().is_ok_and(|label| label.as_str() == project);
    (selector.name.is_some() && is_label).then_some(project)
}

/// Parses one condition and adds it to `selector`.
fn add(selector: &mut Selector, condition: &str) -> Result<(), String> {
    match condition.split_once('=') {
        None if condition == "*" => Ok(()),
        None if condition.is_empty() => {
            Err("a condition is empty; use NAME, KEY=VALUE, or * for all containers".into())
        }
        None => add_name(selector, condition),
        Some((key, _)) if key.trim_end().ends_with(['!', '<', '>', '~']) => {
            Err("labels can only be compared with =; to make an exception to a deny policy, add \
                 an allow policy"
                .into())
        }
        Some(("", _)) => Err("a label has no key".into()),
        Some((key, value)) => {
            // Accept `KEY==VALUE` too.
            let value = value.trim_prefix('=');
            add_label(selector, &decode(key.trim_end())?, decode(value.trim_start())?)
        }
    }
}

/// Adds the condition `NAME` or `SERVICE.PROJECT`.
fn add_name(selector: &mut Selector, text: &str) -> Result<(), String> {
    let label = |text: &str| text.parse::<Label>().map_err(|why| why.to_string());
    let (name, project) = match text.split_once('.') {
        Some((name, project)) => (name, Some(project)),
        None => (text, None),
    };
    if project.is_some_and(|project| project.contains('.')) {
        return Err("expected NAME, SERVICE.PROJECT or KEY=VALUE".into());
    }

    if selector.name.replace(label(name)?).is_some() {
        return Err("all conditions must match, so there can be only one name; add a policy for \
                    each name"
            .into());
    }
    if let Some(project) = project {
        add_label(selector, COMPOSE_PROJECT, label(project)?.into())?;
    }
    Ok(())
}

fn add_label(selector: &mut Selector, key: &str, value: String) -> Result<(), String> {
    match selector.labels.insert(key.to_owned(), value) {
        None => Ok(()),
        Some(_) => Err(format!("label {key:?} is specified more than once")),
    }
}

/// Percent-encodes `text`. `keeps_equals` decides by byte offset whether a `=` stays as it is.
fn encode(text: &str, keeps_equals: impl Fn(usize) -> bool) -> String {
    let mut encoded = String::new();
    for (at, byte) in text.bytes().enumerate() {
        let is_plain = byte.is_ascii_alphanumeric() || b"-_./:@+".contains(&byte);
        if is_plain || (byte == b'=' && keeps_equals(at)) {
            encoded.push(byte.into());
        } else {
            let _ = write!(encoded, "%{byte:02X}");
        }
    }
    encoded
}

/// Reverses [`encode`]. A `%` without two hexadecimal digits stands for itself.
fn decode(text: &str) -> Result<String, String> {
    let mut decoded = Vec::new();
    let mut rest = text.as_bytes();
    while let [first, after @ ..] = rest {
        if *first == b'%'
            && let Some((digits, after_digits)) = after.split_at_checked(2)
            && digits.iter().all(u8::is_ascii_hexdigit)
        {
            let mut byte = [0];
            hex::decode_to_slice(digits, &mut byte).expect("two hexadecimal digits are a byte");
            decoded.extend(byte);
            rest = after_digits;
        } else {
            decoded.push(*first);
            rest = after;
        }
    }

    String::from_utf8(decoded)
        .map_err(|_| format!("{text:?} does not decode to UTF-8; write a literal % as %25"))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn commas_separate_conditions() {
        for (text, shown) in [
            ("*", "*"),
            ("role=db, env = prod", "env=prod,role=db"),
            ("role==db,db", "db,role=db"),
            ("role=a=b,tier=", "role=a=b,tier="),
            ("zones=a%2cb,load=50%", "load=50%25,zones=a%2Cb"),
        ] {
            assert_eq!(text.parse::<Selector>().unwrap().to_string(), shown);
        }
        for bad in ["", "db,", "a,b", "=b", "a=1,a=2", "no name", "role!=web", "a in (b)", "a=%ff"]
        {
            assert!(bad.parse::<Selector>().is_err(), "{bad}");
        }
    }

    #[test]
    fn qualified_name_is_stored_as_a_project_label() {
        let selector: Selector = "App.Shop".parse().unwrap();
        let stored = r#"{"name":"app","labels":{"com.docker.compose.project":"shop"}}"#;
        assert_eq!(serde_json::to_string(&selector).unwrap(), stored);
        for (text, shown) in [
            ("env=prod,com.docker.compose.project=shop,app", "app.shop,env=prod"),
            ("com.docker.compose.project=shop", "com.docker.compose.project=shop"),
            ("app,com.docker.compose.project=Shop", "app,com.docker.compose.project=Shop"),
        ] {
            assert_eq!(text.parse::<Selector>().unwrap().to_string(), shown);
        }
        for bad in ["app.", ".shop", "a.b.c", "app.shop,com.docker.compose.project=blog"] {
            assert!(bad.parse::<Selector>().is_err(), "{bad}");
        }
    }

    proptest! {
        #[test]
        fn printed_selector_keeps_its_meaning(
            name in proptest::option::of("[a-z]{1,5}"),
            labels in proptest::collection::btree_map("[a2C%=,!* \né]{1,4}", "[a2C%=,!* \né]{0,4}", 0..3),
        ) {
            let selector = Selector { name: name.map(|name| name.parse().unwrap()), labels };
            let text = selector.to_string();
            prop_assert!(text.bytes().all(|byte| byte.is_ascii_graphic()));
            prop_assert_eq!(text.parse::<Selector>().unwrap(), selector);
        }
    }
}
