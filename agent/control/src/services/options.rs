//! The options of a service that have one value each.
//!
//! Their flags, container labels, keys in `weft apply` files, API fields, records and lines in
//! `weft service inspect` all follow from [`OPTIONS`].

mod extended;

use std::collections::BTreeMap;

use serde::Serialize;
use serde_json::{Value, json};
use weft_model::{
    CollectTree as _, Labels, RESET_AFTER,
    parse::{self, keyword},
    reserved::{ExtensionKind, Extensions},
};

pub use self::extended::Extended;
use crate::{refusal::Refusal, syntax};

pub const OPTIONS: &[ServiceOption] = &[
    ServiceOption {
        name: "spread",
        field: "spread",
        label: None,
        help: "Load balancing method (default: hash). With hash, every host picks the same backend \
               for a connection",
        syntax: Syntax::Word("hash|random", |text| {
            Ok(keyword("method", text, &[("hash", "hash"), ("random", "random")])?.into())
        }),
        default: || json!("hash"),
        describe: plain,
        extension: None,
    },
    ServiceOption {
        name: "prefer",
        field: "prefer",
        label: Some("weft.prefer"),
        help: "Backends to use. `local` uses those on the client's host while one is ready. \
               `standby` uses one active backend, the same on all hosts. `none`, the default, uses \
               all",
        syntax: Syntax::Word("local|standby|none", |text| Ok(json!(syntax::prefer(text)?))),
        default: || json!("none"),
        describe: plain,
        extension: None,
    },
    ServiceOption {
        name: "affinity",
        field: "affinity",
        label: None,
        help: "Keep a client address on the same backend for this long after its last connection, \
               or 0 to disable affinity",
        syntax: Syntax::Seconds,
        default: || json!(0),
        describe: |seconds| if *seconds == 0 { "-".into() } else { format!("{seconds}s") },
        extension: None,
    },
    ServiceOption {
        name: "reset-after",
        field: "reset_after",
        label: None,
        help: "Reset a connection that gets no response for this long while its backend's host is \
               unreachable, or 0 to never reset (default: 5s)",
        syntax: Syntax::Seconds,
        default: || json!(RESET_AFTER.as_secs()),
        describe: |seconds| match seconds.as_u64() {
            Some(0) => "never".into(),
            _ => format!("{seconds}s without a response from an unreachable host"),
        },
        extension: None,
    },
    #[cfg(test)]
    tests::LIMIT,
];

/// The definition of an option. Its values have the JSON form of the API.
#[derive(Debug)]
pub struct ServiceOption {
    /// The option's name as a flag, as a key in a file, and as a field in a record's history.
    pub name: &'static str,
    /// The field in the API.
    pub field: &'static str,
    /// The container label that sets the option for a service that is not declared.
    pub label: Option<&'static str>,
    pub help: &'static str,
    pub syntax: Syntax,
    pub default: fn() -> Value,
    /// Formats a value for `weft service inspect`.
    pub describe: fn(&Value) -> String,
    /// The extension (an entry that newer releases add to a service record) that stores the option.
    /// `None` for an older option, which has its own field in the service definition.
    pub extension: Option<ExtensionKind>,
}

/// The text form of a value in flags, labels and files.
#[derive(Clone, Copy, Debug)]
pub enum Syntax {
    /// A duration, rounded up to seconds.
    Seconds,
    /// A string or number, with its placeholder in the help and its parser.
    Word(&'static str, fn(&str) -> Result<Value, String>),
}

impl Syntax {
    fn parse(self, text: &str) -> Result<Value, String> {
        match self {
            Self::Seconds => Ok(syntax::milliseconds(text)?.div_ceil(1_000).into()),
            Self::Word(_, parse) => parse(text),
        }
    }

    /// Converts `value` from its form in the API to its form in a `weft apply` file.
    pub(crate) fn format(self, value: &Value) -> Value {
        match self {
            Self::Seconds => format!("{value}s").into(),
            Self::Word(..) => value.clone(),
        }
    }
}

/// The values of some options, by API field. `null` stands for the default.
#[derive(Clone, Debug, Default, Eq, PartialEq, Serialize)]
pub struct Options(pub BTreeMap<&'static str, Value>);

impl Options {
    /// Extracts the options from the JSON form of a request or response.
    pub fn of(body: &impl Serialize) -> Self {
        let body = json!(body);
        Self(
            OPTIONS
                .iter()
                .filter_map(|option| Some((option.field, body.get(option.field)?.clone())))
                .collect_tree(),
        )
    }

    /// Returns the options that a record stores in `extensions`.
    pub fn of_extensions(extensions: &Extensions) -> Self {
        let value = |option: &ServiceOption| extensions.get_json(option.extension.as_ref()?);
        Self(
            OPTIONS.iter().filter_map(|option| Some((option.field, value(option)?))).collect_tree(),
        )
    }

    /// Parses a container's labels. An error has the key of the invalid label.
    pub(crate) fn of_labels(labels: &Labels) -> Result<Self, (&'static str, String)> {
        let mut options = Self::default();
        for (option, key) in OPTIONS.iter().filter_map(|option| Some((option, option.label?))) {
            if let Some(text) = labels.get(key).filter(|text| !parse::trim(text).is_empty()) {
                let value = option.syntax.parse(parse::trim(text)).map_err(|why| (key, why))?;
                options.0.insert(option.field, value);
                // Validate after each label, so that an error names the right key.
                options.applied_to(Extensions::default()).map_err(|why| (key, why.message))?;
            }
        }
        Ok(options)
    }

    /// Returns the extensions that a container's labels set, or none if one is invalid.
    pub(crate) fn extensions_in(labels: &Labels) -> Extensions {
        let options = Self::of_labels(labels).unwrap_or_default();
        options.applied_to(Extensions::default()).unwrap_or_default()
    }

    /// Returns the options that are given, even if they have their default.
    pub(crate) fn given(&self) -> impl Iterator<Item = &'static ServiceOption> {
        OPTIONS.iter().filter(|option| self.0.contains_key(option.field))
    }

    /// Returns the value of `option`, unless it is the default.
    pub fn get(&self, option: &ServiceOption) -> Option<&Value> {
        self.0.get(option.field).filter(|value| !value.is_null() && **value != (option.default)())
    }

    /// Stores the given options in `extensions`, and returns the result. An option that has its
    /// default value is removed instead.
    pub(crate) fn applied_to(&self, mut extensions: Extensions) -> Result<Extensions, Refusal> {
        for option @ ServiceOption { field, .. } in self.given() {
            let Some(kind) = &option.extension else { continue };
            extensions
                .set_json(kind, self.get(option))
                .map_err(|why| Refusal::field(field, format!("invalid field {field}: {why}")))?;
        }
        Ok(extensions)
    }
}

/// Formats a string without quotes.
fn plain(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}

#[cfg(test)]
mod tests;
