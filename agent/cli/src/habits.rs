//! Adds a tip to the usage error for a command line that another tool has taught the user.
//!
//! clap suggests the command with the closest spelling, which is rarely the one that does the job:
//! `weft doctor` would lead to `weft docker`. The [`tips`] replace that guess. They are not aliases,
//! so the command line still fails.

pub(crate) mod tips;

use std::ffi::OsString;

use clap::{
    Command, Error,
    error::{ContextKind, ContextValue, ErrorKind},
};

use self::tips::Habit;

/// Other tools' verbs, each with weft's verb for the same action.
const SYNONYMS: [(&str, &str); 10] = [
    ("list", "ls"),
    ("remove", "rm"),
    ("delete", "rm"),
    ("revoke", "rm"),
    ("add", "create"),
    ("create", "add"),
    ("describe", "inspect"),
    ("show", "inspect"),
    ("edit", "update"),
    ("rotate", "replace"),
];

/// Returns `error`, with a tip in place of clap's guesses if the command line `words` is a habit.
pub(crate) fn explain(mut error: Error, root: &Command, words: &[OsString]) -> Error {
    let line = CommandLine::new(root, words);
    let tip = match error.kind() {
        ErrorKind::InvalidSubcommand => line.tip_for_command(),
        ErrorKind::UnknownArgument => line.tip_for_argument(&error),
        ErrorKind::MissingRequiredArgument => find(tips::INCOMPLETE, &line.path),
        _ => None,
    };

    if let Some(tip) = tip {
        error.remove(ContextKind::SuggestedSubcommand);
        error.remove(ContextKind::SuggestedArg);
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
    }
    error
}

/// A command line, split after the last word that names one of weft's commands.
struct CommandLine<'a> {
    command: &'a Command,
    /// The names that lead to `command`, such as `node` and `ls`.
    path: Vec<&'a str>,
    rest: Vec<&'a str>,
}

impl<'a> CommandLine<'a> {
    fn new(root: &'a Command, words: &'a [OsString]) -> Self {
        let mut line = Self { command: root, path: Vec::new(), rest: Vec::new() };
        let is_global = |word: &str| {
            let mut globals = root.get_arguments().filter(|option| option.is_global_set());
            globals.any(|option| option.get_long() == word.strip_prefix("--"))
        };

        let mut words = words.iter().skip(1).map(|word| word.to_str().unwrap_or_default());
        while let Some(word) = words.next() {
            if is_global(word) {
                // Skip the option's value too.
                words.next();
            } else if word == "help"
                || word.split_once('=').is_some_and(|(name, _)| is_global(name))
            {
                // `weft help deploy` gets the same tip as `weft deploy`.
            } else if line.rest.is_empty()
                && let Some(inner) = line.command.find_subcommand(word)
            {
                line.command = inner;
                line.path.push(word);
            } else {
                line.rest.push(word);
            }
        }
        line
    }

    fn tip_for_command(&self) -> Option<String> {
        let typed = [self.path.as_slice(), &self.rest].concat();
        find(tips::COMMANDS, &typed).or_else(|| self.synonym())
    }

    /// Suggests weft's verb if the command has one for the same action, as `ls` for `list`.
    fn synonym(&self) -> Option<String> {
        let verb = self.rest.first()?;
        let (_, own) = SYNONYMS.iter().find(|(other, _)| other == verb)?;
        self.command.find_subcommand(own)?;

        let words = [&["weft"], self.path.as_slice(), &[own]].concat();
        Some(format!("use `{}`", words.join(" ")))
    }

    fn tip_for_argument(&self, error: &Error) -> Option<String> {
        let argument = error.get(ContextKind::InvalidArg)?.to_string();
        let typed = [self.path.as_slice(), &[&argument]].concat();
        find(tips::ARGUMENTS, &typed).or_else(|| find(tips::OPTIONS, &[&argument]))
    }
}

/// Returns the tip of the first habit with which `typed` begins.
fn find(habits: &[Habit], typed: &[&str]) -> Option<String> {
    let is_typed = |habit: &&Habit| habit.patterns.iter().any(|pattern| begins(typed, pattern));
    habits.iter().find(is_typed).map(|habit| habit.tip.to_owned())
}

fn begins(typed: &[&str], pattern: &str) -> bool {
    pattern.split(' ').enumerate().all(|(position, choices)| {
        typed.get(position).is_some_and(|word| match choices {
            "*" => !word.starts_with('-'),
            _ => choices.split('|').any(|choice| choice == *word),
        })
    })
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;
    use crate::Cli;

    #[test]
    fn every_habit_fails_with_its_own_tip() {
        let mut parser = Cli::command();
        let mut faults = Vec::new();
        for (habits, prefix) in [
            (tips::COMMANDS, ""),
            (tips::ARGUMENTS, ""),
            (tips::INCOMPLETE, ""),
            (tips::OPTIONS, "node ls "),
        ] {
            for habit in habits {
                for line in habit.patterns.iter().flat_map(|pattern| expand(pattern)) {
                    let line = format!("{prefix}{line}");
                    let message = usage_error(&mut parser, &line);
                    if tips_in(&message) != [habit.tip] {
                        faults.push(format!("weft {line}: {message}"));
                    }
                }
            }
        }
        assert!(faults.is_empty(), "{}", faults.join("\n"));
    }

    #[test]
    fn habits_are_found_among_other_words() {
        let mut parser = Cli::command();
        for (line, expected) in [
            ("--socket /run/other compose up -d --build", "`weft compose deploy`"),
            ("--format=json help deploy", "`weft compose deploy`"),
            ("compose -f prod.yaml up", "`weft compose deploy -f FILE`"),
            ("compose logs web --until=1h", "-- --timestamps`"),
            ("swarm join --token secret 192.0.2.1:2377", "`weft node add HOST`"),
            ("node update --availability drain h2", "`weft drain NODE`"),
            ("run -it alpine sh", "`docker run "),
            ("network create -d overlay --attachable app", "--docker`"),
            ("policy rm deny-ad165fee", "`weft policy ls`"),
            ("network list", "use `weft network ls`"),
            ("token revoke 5f2c", "use `weft token rm`"),
            ("issuer create h2", "use `weft issuer add`"),
        ] {
            let message = usage_error(&mut parser, line);
            assert!(matches!(tips_in(&message)[..], [tip] if tip.contains(expected)), "{message}");
        }
    }

    #[test]
    fn typing_errors_keep_their_suggestions() {
        let mut parser = Cli::command();
        for (line, expected) in [
            ("netwrok ls", "'network'"),
            ("compose delpoy", "'deploy'"),
            ("docker setpu", "'setup'"),
            ("run --netwrok app", "'--network'"),
        ] {
            let message = usage_error(&mut parser, line);
            assert!(tips_in(&message).iter().any(|tip| tip.contains(expected)), "{message}");
        }
    }

    /// Returns every command line that `pattern` describes.
    fn expand(pattern: &str) -> Vec<String> {
        let Some((first, rest)) = pattern.split_once(' ') else {
            return pattern.split('|').map(|word| word.replace('*', "name")).collect();
        };
        let mut lines = Vec::new();
        for start in expand(first) {
            lines.extend(expand(rest).iter().map(|end| format!("{start} {end}")));
        }
        lines
    }

    fn usage_error(parser: &mut Command, line: &str) -> String {
        let words: Vec<_> =
            ["weft"].into_iter().chain(line.split(' ')).map(OsString::from).collect();
        let Err(error) = parser.try_get_matches_from_mut(&words) else {
            return "the command line is valid".to_owned();
        };
        let error = explain(error, parser, &words);
        assert_eq!(error.exit_code(), 2, "{line}");
        error.to_string()
    }

    fn tips_in(message: &str) -> Vec<&str> {
        message.lines().filter_map(|line| line.trim().strip_prefix("tip: ")).collect()
    }
}
