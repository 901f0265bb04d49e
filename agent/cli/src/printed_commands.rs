//! Parses every `weft` command in the product's messages and help with the real parser.
//!
//! A command in backticks is a *remedy* if it follows a word such as "run", or includes an argument
//! value. A user may copy a remedy, so it must parse completely. Any other command is a *mention*,
//! for which only the subcommand and the options must exist.

use std::{fs, path::Path};

use clap::{
    Command, CommandFactory as _,
    error::{ContextKind, ErrorKind},
    value_parser,
};

use crate::{Cli, habits::tips, network_flag::as_positional};

const IMPERATIVES: [&str; 5] = ["run", "running", "try", "use", "with"];

#[test]
fn commands_in_messages_parse() {
    let (mut checker, root) = (Checker::new(), Path::new(env!("CARGO_MANIFEST_DIR")).join("../.."));
    for directory in ["agent", "dns", "gossip", "vxlan"] {
        checker.directory(&root.join(directory));
    }
    assert!(checker.count > 250, "only {} commands were found", checker.count);
    assert!(checker.faults.is_empty(), "{}", checker.faults.join("\n"));
}

#[test]
fn commands_in_help_parse() {
    let mut checker = Checker::new();
    checker.help(&Cli::command());
    assert!(checker.count > 150, "only {} commands were found", checker.count);
    assert!(checker.faults.is_empty(), "{}", checker.faults.join("\n"));
}

/// A tip is for a user who does not know the command, so even a mention must be complete.
#[test]
fn commands_in_tips_parse() {
    let mut checker = Checker::new();
    let tables = [tips::COMMANDS, tips::ARGUMENTS, tips::OPTIONS, tips::INCOMPLETE];
    for habit in tables.into_iter().flatten() {
        let quoted = habit.tip.split('`').skip(1).step_by(2);
        // `weft run` appears only as the name of the command that has failed.
        for line in quoted.filter(|line| line.starts_with("weft ") && *line != "weft run") {
            checker.remedy(habit.patterns[0], line);
        }
    }
    assert!(checker.count > 80, "only {} commands were found", checker.count);
    assert!(checker.faults.is_empty(), "{}", checker.faults.join("\n"));
}

#[test]
fn faulty_commands_are_found() {
    for (source, is_valid) in [
        (r#"f("see the output of `weft network rm --force`")"#, true),
        (r#"f("run `weft node rm NODE`", '"')"#, true),
        (r#"command!("weft policy allow {} --port {}", a, b).option("to-cidr", c)"#, true),
        (r#"f("remove it with `weft network rm`")"#, false),
        (r#"f("see the output of `weft network list-all`")"#, false),
        (r#"f("see `weft ps --colour`")"#, false),
        (r#"f("`weft policy allow app --port 70000`")"#, false),
        (r#"f("run `weft node rm {name}`")"#, false),
        (r#"command!("weft policy rm {}", network)"#, false),
        (r#"command!("weft drain {}", name).flag("undone", true)"#, false),
    ] {
        let mut checker = Checker::new();
        checker.source("test", source);
        assert_eq!(checker.faults.is_empty(), is_valid, "{source}: {:?}", checker.faults);
    }
}

struct Checker {
    parser: Command,
    count: usize,
    faults: Vec<String>,
}

impl Checker {
    fn new() -> Self {
        // Accept any value for a join token and for `--advertise`. Their real parsers would reject
        // the examples, because they need a valid token and an interface that exists on this host.
        let any_value = |name| {
            move |command: Command| {
                command.mut_arg(name, |arg| arg.value_parser(value_parser!(String)))
            }
        };
        let mut parser = Cli::command()
            .mut_subcommand("join", any_value("token"))
            .mut_subcommand("init", any_value("advertise"));
        parser.build();
        Self { parser, count: 0, faults: Vec::new() }
    }

    fn directory(&mut self, directory: &Path) {
        for entry in fs::read_dir(directory).unwrap() {
            let path = entry.unwrap().path();
            let name = path.file_name().unwrap().to_str().unwrap();
            if name.contains("tests") || ["target", "printed_commands.rs"].contains(&name) {
                continue;
            }
            if path.is_dir() {
                self.directory(&path);
            } else if name.ends_with(".rs") {
                let text = fs::read_to_string(&path).unwrap();
                let product = text.split("#[cfg(test)]\nmod tests {").next().unwrap();
                self.source(&path.display().to_string(), product);
            }
        }
    }

    /// Checks the commands in the string literals of the Rust source `code`.
    ///
    /// The template of a `command!` is a remedy. The literal in a following `.option(` or `.flag(`
    /// call names an option, and is checked by appending it to that template. Any other literal is
    /// a message, which may have commands in backticks.
    fn source(&mut self, place: &str, code: &str) {
        let mut template = None;
        for (before, text) in literals(code) {
            if before.ends_with("command!(") {
                template = text.starts_with("weft ").then(|| text.clone());
                template.iter().for_each(|line| self.remedy(place, line));
            } else if let Some(line) = &template
                && (before.ends_with(".option(") || before.ends_with(".flag("))
            {
                let value = if before.ends_with(".option(") { " {}" } else { "" };
                self.remedy(place, &format!("{line} --{text}{value}"));
            } else {
                self.message(place, &text);
            }
        }
    }

    fn help(&mut self, command: &Command) {
        let arguments =
            command.get_arguments().flat_map(|arg| [arg.get_help(), arg.get_long_help()]);
        let own = [command.get_about(), command.get_long_about(), command.get_after_help()];
        for text in own.into_iter().chain(arguments).flatten().map(ToString::to_string) {
            self.message(command.get_name(), &text);
            text.lines().flat_map(examples).for_each(|line| self.remedy(command.get_name(), &line));
        }
        command.get_subcommands().for_each(|inner| self.help(inner));
    }

    /// Checks each `weft` command that `text` has in backticks.
    fn message(&mut self, place: &str, text: &str) {
        let parts: Vec<_> = text.split('`').collect();
        let (pairs, _) = parts.as_chunks();
        for &[prose, line] in pairs.iter().filter(|[_, line]| line.starts_with("weft ")) {
            let before = prose.split_whitespace().last().unwrap_or_default();
            if line.contains('{') {
                self.faults.push(format!("{place}: `{line}`: build it with `command!`"));
            } else if IMPERATIVES.contains(&&*before.to_lowercase()) || !self.is_mention(line) {
                self.remedy(place, line);
            } else {
                self.count += 1;
            }
        }
    }

    /// Returns whether `line` has only a command and some of its options.
    fn is_mention(&self, line: &str) -> bool {
        let mut command = &self.parser;
        line.split_whitespace().skip(1).all(|word| match command.find_subcommand(word) {
            Some(inner) => {
                command = inner;
                true
            }
            None => command.get_arguments().any(|arg| {
                arg.get_long().is_some_and(|long| word == format!("--{long}"))
                    || arg.get_short().is_some_and(|short| word == format!("-{short}"))
            }),
        })
    }

    fn remedy(&mut self, place: &str, line: &str) {
        self.count += 1;
        if let Err(why) = self.parse(line) {
            self.faults.push(format!("{place}: `{line}`: {why}"));
        }
    }

    /// Parses `line` with sample values in place of its placeholders.
    ///
    /// A placeholder does not show its type, so each starts with the first sample. Whenever clap
    /// rejects one of those values, that placeholder gets its next sample, and the line is parsed
    /// again. Fails if clap rejects anything else, or if a placeholder runs out of samples.
    fn parse(&mut self, line: &str) -> Result<(), String> {
        let words = shlex::split(first_command(line)).ok_or("it has an unclosed quote")?;

        // This has the index of the current sample for each word.
        let mut samples = vec![0; words.len()];
        loop {
            let attempt: Vec<String> =
                words.iter().enumerate().map(|(at, word)| filled(word, at, samples[at])).collect();
            let arguments = as_positional(attempt.iter().map(Into::into).collect());
            let error = match self.parser.try_get_matches_from_mut(arguments) {
                Err(error) if error.kind() != ErrorKind::DisplayHelp => error,
                Ok(_) | Err(_) => return Ok(()),
            };

            match rejected_placeholder(&error, &words, &attempt) {
                Some(at) if samples[at] + 1 < SAMPLES => samples[at] += 1,
                Some(_) | None => return Err(before(&error.to_string(), "\n\n").to_owned()),
            }
        }
    }
}

/// Returns `line` up to its first pipe, redirection or `&&`.
fn first_command(mut line: &str) -> &str {
    for operator in [" | ", " > ", " < ", " && "] {
        line = before(line, operator);
    }
    line
}

/// Returns the position of the placeholder whose sample value caused `error`. `attempt` is `words`
/// with its placeholders filled in, so the two differ exactly at the placeholders.
fn rejected_placeholder(
    error: &clap::Error,
    words: &[String],
    attempt: &[String],
) -> Option<usize> {
    let rejected = [ContextKind::InvalidValue, ContextKind::InvalidSubcommand]
        .into_iter()
        .find_map(|kind| error.get(kind))?
        .to_string();
    words.iter().zip(attempt).position(|(word, value)| value != word && *value == rejected)
}

const SAMPLES: usize = 10;

/// Replaces a placeholder, which is `{}` or a word in capitals such as `NODE`, with the sample
/// value at index `sample`. Most samples include the word's position `at`, so that an error which
/// quotes the value identifies the word.
fn filled(word: &str, at: usize, sample: usize) -> String {
    let values: [String; SAMPLES] = [
        format!("name{at}"),
        format!("80{at}"),
        format!("192.0.2.{at}"),
        format!("192.0.{at}.0/24"),
        format!("192.0.2.{at}:6790"),
        "tcp".to_owned(),
        "bridge".to_owned(),
        "status".to_owned(),
        format!("{at:032x}"),
        format!("name=192.0.2.{at}"),
    ];
    let is_placeholder =
        word.len() > 1 && word.bytes().all(|byte| byte.is_ascii_uppercase() || byte == b'_');
    if is_placeholder { values[sample].clone() } else { word.replace("{}", &values[sample]) }
}

/// Returns the `weft` commands in one line of a help text's examples. A command substitution,
/// `$(...)`, is checked separately, and replaced with a placeholder in the outer command.
fn examples(line: &str) -> Vec<String> {
    let Some((start, _)) = line.strip_prefix("  ").and_then(|text| text.split_once("weft ")) else {
        return Vec::new();
    };
    if !start.is_empty() && !["# ", "| ", "; ", "$("].iter().any(|end| start.ends_with(end)) {
        return Vec::new();
    }
    let rest = &line[2 + start.len()..];
    match rest.split_once("$(").and_then(|(outer, tail)| Some((outer, tail.split_once(')')?))) {
        Some((outer, (inner, after))) => {
            [examples(&format!("  {inner}")), vec![format!("{outer}VALUE{after}")]].concat()
        }
        None => vec![before(rest, ")").to_owned()],
    }
}

fn before<'a>(text: &'a str, end: &str) -> &'a str {
    text.split(end).next().unwrap_or(text)
}

/// Returns the string literals of Rust code, each with the code before it.
fn literals(code: &str) -> Vec<(&str, String)> {
    let (mut all, mut at) = (Vec::new(), 0);
    while let Some(found) = code[at..].find(['"', '/', '\'']) {
        let (before, rest) = code.split_at(at + found);
        let length = if rest.starts_with("//") {
            rest.find('\n').unwrap_or(rest.len())
        } else if let Some(quote) =
            ["'\"'", "'\\\"'", "'/'"].iter().find(|quote| rest.starts_with(**quote))
        {
            quote.len()
        } else if rest.starts_with('"') {
            let (text, length) = literal(before, rest);
            all.push((before.trim_end(), text));
            length
        } else {
            1
        };
        at += found + length;
    }
    all
}

/// Returns the value and the length of the literal at the start of `rest`.
fn literal(before: &str, rest: &str) -> (String, usize) {
    let hashes = &before[before.trim_end_matches('#').len()..];
    if before[..before.len() - hashes.len()].ends_with('r') {
        let end = rest[1..].find(&format!("\"{hashes}")).unwrap();
        return (rest[1..=end].to_owned(), end + 2);
    }
    let (mut text, mut characters) = (String::new(), rest.char_indices().skip(1).peekable());
    loop {
        match characters.next().unwrap() {
            (at, '"') => return (text, at + 1),
            (_, '\\') => match characters.next().unwrap().1 {
                '\n' => while characters.next_if(|(_, c)| c.is_whitespace()).is_some() {},
                'n' => text.push('\n'),
                other => text.push(other),
            },
            (_, other) => text.push(other),
        }
    }
}
