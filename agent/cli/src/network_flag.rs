//! Accepts `--network NETWORK` for every command whose first argument is a network.
//!
//! clap cannot fill a positional argument from an option, and the arguments after it would shift.
//! The command line is therefore rewritten before it is parsed.

use std::ffi::OsString;

use clap::{Command, CommandFactory as _};

use super::Cli;

const FLAG: &str = "--network";

/// Returns `words` with the values of `--network` moved to the position of the network argument.
pub(crate) fn as_positional(mut words: Vec<OsString>) -> Vec<OsString> {
    if !words.iter().any(|word| word.as_encoded_bytes().starts_with(FLAG.as_bytes())) {
        return words;
    }
    let root = Cli::command();
    let (command, start) = subcommand(&root, &words);
    if !starts_with_network(command) {
        return words;
    }

    let mut networks = Vec::new();
    let mut at = start;
    while at < words.len() && words[at] != "--" {
        match flag_value(&words[at..]) {
            Some((value, length)) => {
                networks.push(value);
                words.drain(at..at + length);
            }
            None => at += 1,
        }
    }
    words.splice(start..start, networks);
    words
}

/// Parses `--network VALUE` or `--network=VALUE` at the start of `words`. Returns the value, and
/// the number of words that the flag and its value occupy.
///
/// Returns `None` for any other word, and for a flag without a value, which clap then reports.
fn flag_value(words: &[OsString]) -> Option<(OsString, usize)> {
    let first = words.first()?.to_string_lossy();
    let (value, length) = match first.strip_prefix(FLAG)? {
        "" => (words.get(1)?.to_str()?, 2),
        rest => (rest.strip_prefix('=')?, 1),
    };

    if value.starts_with('-') {
        return None;
    }
    Some((OsString::from(value), length))
}

/// Returns the innermost command that `words` name, and the index of the word after its name.
fn subcommand<'a>(root: &'a Command, words: &[OsString]) -> (&'a Command, usize) {
    let mut command = root;
    let mut at = 1;
    while command.has_subcommands()
        && let Some(word) = words.get(at)
    {
        let long = word.to_str().and_then(|word| word.strip_prefix("--"));
        match (command.find_subcommand(word), long) {
            (Some(inner), _) => {
                command = inner;
                at += 1;
            }
            // Skip a global option and its value, which is either after `=` or in the next word.
            (None, Some(long)) => at += if long.contains('=') { 1 } else { 2 },
            (None, None) => break,
        }
    }
    (command, at)
}

fn starts_with_network(command: &Command) -> bool {
    let first = command.get_positionals().next();
    first.is_some_and(|argument| ["network", "networks"].contains(&argument.get_id().as_str()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flag_becomes_the_first_argument() {
        for (given, expected) in [
            ("policy deny --to db --network app", "policy deny app --to db"),
            ("policy rm deny-1 --network=app deny-2", "policy rm app deny-1 deny-2"),
            ("--format json flows --network app", "--format json flows app"),
            ("policy --socket=/s ls --network ls", "policy --socket=/s ls ls"),
            ("expose --network a --network b", "expose a b"),
            ("network update --docker --network app", "network update app --docker"),
        ] {
            assert_eq!(as_positional(words(given)), words(expected));
            assert!(Cli::command().try_get_matches_from(words(expected)).is_ok(), "{expected}");
        }
    }

    #[test]
    fn other_command_lines_are_unchanged() {
        for given in [
            "ps --network app",
            "run --network app --name job -- weft flows --network db",
            "network create --network app",
            "flows --network",
            "flows --network --denied",
            "flows --networks app",
            "flows -- --network app",
            "--network",
        ] {
            assert_eq!(as_positional(words(given)), words(given));
        }
    }

    #[test]
    fn every_network_argument_is_recognised() {
        fn check(command: &Command) {
            let names =
                command.get_positionals().flat_map(|it| it.get_value_names().unwrap_or(&[]));
            let has_network = names.into_iter().any(|name| name.as_str() == "NETWORK");
            assert_eq!(has_network, starts_with_network(command), "{}", command.get_name());
            command.get_subcommands().for_each(check);
        }
        check(&Cli::command());
    }

    fn words(line: &str) -> Vec<OsString> {
        ["weft"].into_iter().chain(line.split(' ')).map(OsString::from).collect()
    }
}
