//! Parses a `weft apply` file into requests, and collects every error with its line number.
//!
//! The keys of a table are the long options of the command that creates the object. This module
//! turns each key into command-line arguments, such as `port = 80` into `--port=80`, and lets clap
//! parse them. A `Place` has the line numbers of a table and its keys, for later error messages.

use std::{collections::BTreeSet, error::Error as _, ops::Range};

use clap::{Args, Command, FromArgMatches};
use toml::{
    Spanned,
    de::{DeTable, DeValue},
};
use weft_control::{
    apply::{Audit, Manifest, NetworkEntry, Place, PolicyKey, Problem},
    limits::MAX_POLICIES,
    request::{CreateService, PolicyFields},
};
use weft_model::{Label, Policy, PolicyAction, QualifiedName, Selector, parse};

use crate::{
    common::parse::InvalidOption,
    networks::{network, policy},
    services::service,
};

type Value<'a> = Spanned<DeValue<'a>>;

/// The keys of a policy: its action, and the options of `weft policy deny`.
#[derive(Args, Debug)]
struct PolicyOptions {
    #[arg(long, value_parser = action)]
    action: Option<PolicyAction>,
    #[command(flatten)]
    rule: policy::Rule,
    #[arg(long)]
    audit: bool,
}

fn action(text: &str) -> Result<PolicyAction, String> {
    let all = [("allow", PolicyAction::Allow), ("deny", PolicyAction::Deny)];
    Ok(parse::keyword("action", text, &all)?)
}

/// Parses the text of a file.
pub(crate) fn read(text: &str) -> Result<Manifest, Vec<Problem>> {
    let starts = text.match_indices('\n').map(|(at, _)| at + 1).collect();
    let mut reader = Reader { starts, problems: Vec::new() };
    let mut manifest = Manifest { owner: None, networks: Vec::new(), ends: Vec::new() };
    match DeTable::parse(text) {
        Ok(root) => reader.root(root.get_ref(), &mut manifest),
        Err(error) => reader.report(error.span().unwrap_or_default(), error.message()),
    }
    if reader.problems.is_empty() { Ok(manifest) } else { Err(reader.problems) }
}

struct Reader {
    /// The byte offset of each line after the first.
    starts: Vec<usize>,
    problems: Vec<Problem>,
}

impl Reader {
    fn root(&mut self, root: &DeTable<'_>, manifest: &mut Manifest) {
        for (key, value) in root {
            match key.get_ref().as_ref() {
                "owner" => manifest.owner = self.owner(value),
                "ends" => manifest.ends = self.audits(value),
                "network" => {
                    for (name, table) in self.named_tables("network", value) {
                        manifest.networks.extend(self.network(&name, table));
                    }
                }
                other => {
                    let message = format!("unknown key `{other}`: expected owner, ends or network");
                    self.report(key.span(), message);
                }
            }
        }
    }

    fn owner(&mut self, value: &Value<'_>) -> Option<Label> {
        let owner = value.get_ref().as_str().and_then(|text| parse::name(text).ok());
        let owner = owner.filter(|name| name.as_str().len() <= Policy::MAX_OWNER_LEN);
        if owner.is_none() {
            let message = format!(
                "invalid owner: expected a string of up to {} letters, digits, hyphens and \
                 underscores",
                Policy::MAX_OWNER_LEN
            );
            self.report(value.span(), message);
        }
        owner
    }

    fn audits(&mut self, value: &Value<'_>) -> Vec<Audit> {
        self.list(value, "invalid ends: expected a list of NETWORK/POLICY@REVISION", |text| {
            let (network, rest) = text.split_once('/')?;
            let (name, revision) = rest.split_once('@')?;
            Some(Audit {
                network: network.parse().ok()?,
                name: name.parse().ok()?,
                revision: revision.parse().ok()?,
            })
        })
    }

    /// Parses a non-empty list of strings. If the list or an item is invalid, reports `error` and
    /// returns an empty list.
    fn list<T>(
        &mut self,
        value: &Value<'_>,
        error: &str,
        parse: impl Fn(&str) -> Option<T>,
    ) -> Vec<T> {
        if let Some(items) = value.get_ref().as_array()
            && !items.is_empty()
        {
            let parsed: Option<Vec<T>> =
                items.iter().map(|item| parse(item.get_ref().as_str()?)).collect();
            if let Some(parsed) = parsed {
                return parsed;
            }
        }

        self.report(value.span(), error);
        Vec::new()
    }

    /// Parses a network with its services and policies. Returns `None` after reporting a problem in
    /// the network's own keys.
    fn network(&mut self, name: &Label, value: &Value<'_>) -> Option<NetworkEntry> {
        let options = self.options::<network::Create>(value, &[name.as_str()], &NESTED);

        let mut services = Vec::new();
        let mut policies = Vec::new();
        if let Some(tables) = value.get_ref().get("service") {
            for (service, table) in self.named_tables("service", tables) {
                services.extend(self.service(name, &service, table));
            }
        }
        if let Some(tables) = value.get_ref().get("policy") {
            match tables.get_ref().as_array() {
                Some(tables) => policies = self.policies(name, tables),
                None => self.report(tables.span(), format!("expected [[network.{name}.policy]]")),
            }
        }

        // Return only now if the network's own keys were invalid, so that the errors in its
        // services and policies are reported in the same run.
        let (place, create) = options?;
        let metrics = create.has_metrics();
        let (request, settings) = self.ok_or_report(&place, create.into_declaration())?;
        Some(NetworkEntry { place, request, settings, metrics, services, policies })
    }

    fn service(
        &mut self,
        network: &Label,
        name: &Label,
        value: &Value<'_>,
    ) -> Option<(Place, CreateService)> {
        let fixed = [name.as_str(), "--network", network.as_str()];
        let (place, create) = self.options::<service::Create>(value, &fixed, &[])?;
        let request = self.ok_or_report(&place, create.into_request())?;
        Some((place, request))
    }

    /// Parses a network's policies, and drops duplicates. Reports a problem and stops at
    /// `MAX_POLICIES`, because a generated file may have many thousands.
    fn policies(&mut self, network: &Label, tables: &[Value<'_>]) -> Vec<(Place, PolicyFields)> {
        let mut seen = BTreeSet::new();
        let mut policies = Vec::new();
        for table in tables {
            let Some((place, policy)) = self.policy(network, table) else { continue };
            for policy in self.expand(table, &policy) {
                let key = PolicyKey::of(&policy);
                if seen.contains(&key) {
                    continue;
                }

                if seen.len() == MAX_POLICIES {
                    let message = format!(
                        "network {network} exceeds the limit of {MAX_POLICIES} policies; combine \
                     several ports or address ranges in one policy"
                    );
                    self.report(table.span(), message);
                    return policies;
                }
                seen.insert(key);
                policies.push((place.clone(), policy));
            }
        }
        policies
    }

    /// Returns a copy of `policy` for each pair of selectors in its table's `from-any` and `to-any`.
    fn expand<'a>(
        &mut self,
        table: &Value<'_>,
        policy: &'a PolicyFields,
    ) -> impl Iterator<Item = PolicyFields> + use<'a> {
        let sources = self.alternatives(table, "from", &policy.from);
        let destinations = self.alternatives(table, "to", &policy.to);

        // Produce the pairs lazily, because two long lists would exceed the limit by far.
        sources.into_iter().flat_map(move |from| {
            destinations.clone().into_iter().map(move |to| PolicyFields {
                from: from.clone(),
                to,
                ..policy.clone()
            })
        })
    }

    /// Returns the selectors listed under `KEY-any`, where `key` is `from` or `to`. If the table
    /// has no such list, returns just `single`.
    fn alternatives(&mut self, table: &Value<'_>, key: &str, single: &Selector) -> Vec<Selector> {
        let Some(value) = table.get_ref().get(format!("{key}-any").as_str()) else {
            return vec![single.clone()];
        };
        if table.get_ref().get(key).is_some() {
            self.report(value.span(), format!("{key}-any cannot be combined with {key}"));
        }
        self.list(value, &format!("invalid {key}-any: expected a list of selectors"), |text| {
            text.parse().ok()
        })
    }

    fn policy(&mut self, network: &Label, value: &Value<'_>) -> Option<(Place, PolicyFields)> {
        let (place, PolicyOptions { action, rule, audit }) =
            self.options(value, &[network.as_str()], &["from-any", "to-any"])?;
        let action = action.ok_or_else(|| anyhow::anyhow!("missing key `action`: allow or deny"));
        let policy =
            self.ok_or_report(&place, action.and_then(|action| rule.to_request(action, audit)))?;
        Some((place, policy))
    }

    /// Unwraps `request`, or reports its error, on the line of its option if it has one.
    fn ok_or_report<T>(&mut self, place: &Place, request: anyhow::Result<T>) -> Option<T> {
        let error = match request {
            Ok(request) => return Some(request),
            Err(error) => error,
        };

        let option = error.downcast_ref::<InvalidOption>();
        let key = option.map_or("", |option| option.flag.trim_prefix("--"));
        self.problems.push(place.problem(key, &error));
        None
    }

    /// Returns the entries of a table that maps names to objects, in the order of the file.
    fn named_tables<'a, 'b>(
        &mut self,
        kind: &str,
        value: &'a Value<'b>,
    ) -> Vec<(Label, &'a Value<'b>)> {
        let Some(table) = value.get_ref().as_table() else {
            self.report(value.span(), format!("expected a table for each {kind}: [{kind}.NAME]"));
            return Vec::new();
        };
        let mut entries: Vec<_> = table.iter().collect();
        entries.sort_by_key(|(key, _)| key.span().start);

        let mut seen = BTreeSet::new();
        let mut named = Vec::new();
        for (key, value) in entries {
            let name = match kind {
                "service" => QualifiedName::parse_record_name(key.get_ref()),
                _ => parse::name(key.get_ref()).map_err(|error| error.to_string()),
            };
            match name {
                Ok(name) if seen.insert(name.clone()) => named.push((name, value)),
                Ok(name) => self
                    .report(key.span(), format!("{kind} {} is declared twice", name.as_service())),
                Err(error) => self.report(key.span(), error),
            }
        }
        named
    }

    /// Parses the keys of a table as the options of the command `T`. Returns `None` after reporting
    /// a problem.
    ///
    /// `fixed` has the arguments that do not come from keys, such as the object's name. `nested`
    /// has the keys to skip, because the caller parses them.
    fn options<T: Args + FromArgMatches>(
        &mut self,
        value: &Value<'_>,
        fixed: &[&str],
        nested: &[&str],
    ) -> Option<(Place, T)> {
        let Some(table) = value.get_ref().as_table() else {
            self.report(value.span(), "expected a table");
            return None;
        };
        let command = T::augment_args(Command::new("weft").no_binary_name(true));
        let mut place = Place { line: self.line(&value.span()), keys: [].into() };

        let problems_before = self.problems.len();
        let mut given = Vec::new();
        for (key, value) in table {
            let name = key.get_ref().as_ref();
            place.keys.insert(name.to_owned(), self.line(&key.span()));
            if !nested.contains(&name) {
                match arguments(&command, name, value.get_ref(), nested) {
                    Ok(arguments) => given.push(KeyArguments { key: name, arguments }),
                    Err(message) => self.report(key.span(), message),
                }
            }
        }

        // Parse the valid keys even if others were rejected above, to report all errors at once.
        let has_bad_keys = self.problems.len() > problems_before;
        match parse_keys::<T>(&command, fixed, &given) {
            Ok(_) if has_bad_keys => None,
            Ok(options) => Some((place, options)),
            Err(error) => {
                self.problems.extend(invalid_keys::<T>(&command, fixed, &given, &place, &error));
                None
            }
        }
    }

    fn line(&self, span: &Range<usize>) -> usize {
        self.starts.partition_point(|start| *start <= span.start) + 1
    }

    fn report(&mut self, span: Range<usize>, message: impl ToString) {
        self.problems.push(Problem { line: Some(self.line(&span)), message: message.to_string() });
    }
}

/// A key of a table, and the command-line arguments that it stands for.
struct KeyArguments<'a> {
    key: &'a str,
    arguments: Vec<String>,
}

fn parse_keys<T: FromArgMatches>(
    command: &Command,
    fixed: &[&str],
    keys: &[KeyArguments<'_>],
) -> Result<T, clap::Error> {
    let options = keys.iter().flat_map(|key| &key.arguments).map(String::as_str);
    let line = fixed.iter().copied().chain(options);
    T::from_arg_matches(&command.clone().try_get_matches_from(line)?)
}

/// Finds the keys that made clap fail with `error`. clap reports only its first error, so this
/// parses each key alone, and returns a problem for each one that fails. If none does, their
/// combination is invalid, and `error` is returned as a problem of the whole table.
fn invalid_keys<T: FromArgMatches>(
    command: &Command,
    fixed: &[&str],
    keys: &[KeyArguments<'_>],
    place: &Place,
    error: &clap::Error,
) -> Vec<Problem> {
    let mut problems = Vec::new();
    for single @ KeyArguments { key, .. } in keys {
        if let Err(why) = parse_keys::<T>(command, fixed, std::slice::from_ref(single)) {
            problems.push(place.problem(key, format!("invalid {key}: {}", reason(&why))));
        }
    }

    if problems.is_empty() {
        problems.push(place.problem("", reason(error)));
    }
    problems
}

/// The keys of a network that hold other objects.
const NESTED: [&str; 2] = ["service", "policy"];

/// The keys that accept an empty array. Others, such as `from` and `port`, reject it, because it
/// would select their default, which matches everything.
const MAY_BE_EMPTY: [&str; 9] = [
    "aux-address",
    "check-header",
    "docker-api",
    "gateway",
    "label",
    "label-ports",
    "opt",
    "publish",
    "subnet",
];

/// Converts a key and its value into command-line arguments.
fn arguments(
    command: &Command,
    key: &str,
    value: &DeValue<'_>,
    nested: &[&str],
) -> Result<Vec<String>, String> {
    // Leave out --network, because the table's position in the file selects the network.
    let options = || {
        let named = command.get_arguments().filter_map(|option| Some((option.get_long()?, option)));
        named.filter(|(name, _)| *name != "network")
    };
    let Some((_, option)) = options().find(|(name, _)| *name == key) else {
        let known: Vec<_> = options().map(|(name, _)| name).chain(nested.iter().copied()).collect();
        return Err(format!("unknown key `{key}`: expected one of {}", known.join(", ")));
    };

    if !option.get_action().takes_values() {
        let is_set = value.as_bool().ok_or_else(|| format!("{key} must be true or false"))?;
        return Ok(if is_set { vec![format!("--{key}")] } else { Vec::new() });
    }

    let argument = |value: &DeValue<'_>| match value {
        DeValue::String(text) => Ok(format!("--{key}={text}")),
        DeValue::Integer(number) => Ok(format!("--{key}={number}")),
        DeValue::Boolean(value) => Ok(format!("--{key}={value}")),
        _ => Err(format!("{key} must be a string or an array of strings, as for --{key}")),
    };
    match value.as_array() {
        Some(items) if items.is_empty() && !MAY_BE_EMPTY.contains(&key) => Err(format!(
            "{key} is empty; add a value, or delete the key to get the default of --{key}"
        )),
        Some(items) => items.iter().map(|item| argument(item.get_ref())).collect(),
        None => Ok(vec![argument(value)?]),
    }
}

/// Returns the message of a command-line error without its usage text.
fn reason(error: &clap::Error) -> String {
    let text = error.source().map_or_else(|| error.to_string(), ToString::to_string);
    text.lines().next().unwrap_or_default().trim_start_matches("error: ").to_owned()
}
