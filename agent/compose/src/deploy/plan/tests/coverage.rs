//! Fails if the plan has a refusal, or a reason for consent, that no test shows.
//!
//! It finds their messages in the sources. A test counts if one of its strings has the whole message,
//! with any text for the placeholders. The tests themselves check that the plan produces it.

use std::{
    fs,
    path::{Path, PathBuf},
};

/// The sources that decide from the facts.
const PLANNERS: [&str; 4] =
    ["deploy/plan", "place/guards.rs", "place/placement.rs", "place/request.rs"];
const TESTS: [&str; 2] = ["deploy/plan/tests/refusals", "deploy/plan/tests/consents.rs"];

/// The starts of the code that has such messages, each with the brackets that enclose it.
const BLOCKS: [(&str, [char; 2]); 8] = [
    ("anyhow!", ['(', ')']),
    ("bail!", ['(', ')']),
    ("ensure!", ['(', ')']),
    ("Hazard {", ['{', '}']),
    ("let problem =", ['=', ';']),
    ("let remedy =", ['=', ';']),
    ("fn explain", ['{', '}']),
    ("fn needs_consent", ['{', '}']),
];

#[test]
fn every_refusal_and_consent_has_a_test() {
    let mut shown = Vec::new();
    for path in TESTS.into_iter().flat_map(sources) {
        shown.extend(Source::read(&path).strings);
    }

    let mut count = 0;
    let mut untested = Vec::new();
    for path in PLANNERS.into_iter().flat_map(sources).filter(|path| !is_test(path)) {
        for message in Source::read(&path).messages() {
            count += 1;
            if !shown.iter().any(|text| fits(&message, text)) {
                untested.push(format!("{}: {message}", path.display()));
            }
        }
    }

    assert!(count > 50, "found only {count} messages");
    assert!(untested.is_empty(), "add a test in plan/tests for:\n{}", untested.join("\n"));
}

#[test]
fn only_the_whole_message_counts() {
    let source = Source::parse(
        r#"let note = "this is no refusal"; // bail!("nor is this one")
        ensure!(has(")"), "{name} lacks its file; \
                           create {}", path);"#,
    );

    let [message] = &source.messages()[..] else { panic!("{:?}", source.messages()) };
    assert!(fits(message, "h2 lacks its file; create host.env"));
    assert!(!fits(message, "h2 lacks its file"));
}

/// A file of Rust without its comments and its own tests.
struct Source {
    /// The code, with a single `"` in place of each string.
    code: String,
    strings: Vec<String>,
}

impl Source {
    fn read(path: &Path) -> Self {
        let text = fs::read_to_string(path).unwrap();
        Self::parse(text.split("\nmod tests {").next().unwrap())
    }

    fn parse(text: &str) -> Self {
        let mut source = Self { code: String::new(), strings: Vec::new() };
        let mut rest = text;
        while let Some(next) = rest.chars().next() {
            if rest.starts_with("//") {
                rest = rest.split_once('\n').unwrap_or_default().1;
                continue;
            }

            source.code.push(next);
            rest = &rest[next.len_utf8()..];
            if next == '"' {
                source.strings.push(take_string(&mut rest));
            }
        }
        source
    }

    /// Returns the strings in the [`BLOCKS`] that have at least two words, apart from invariants.
    fn messages(&self) -> Vec<String> {
        let mut blocks = Vec::new();
        for (start, brackets) in BLOCKS {
            for (index, _) in self.code.match_indices(start) {
                blocks.push(index..index + block_length(&self.code[index..], brackets));
            }
        }

        let mut messages = Vec::new();
        for ((index, _), string) in self.code.match_indices('"').zip(&self.strings) {
            let is_invariant = self.code[..index].ends_with("expect(");
            let text = fixed_parts(string).join(" ");
            let words = text.split(' ').filter(|word| word.contains(char::is_alphabetic));
            if blocks.iter().any(|block| block.contains(&index))
                && words.count() > 1
                && !is_invariant
            {
                messages.push(string.clone());
            }
        }
        messages
    }
}

/// Removes the rest of a string from `code`, and returns it with its lines joined. Other escape
/// sequences stay as they are.
fn take_string(code: &mut &str) -> String {
    let mut string = String::new();
    loop {
        let end = code.find(['"', '\\']).expect("the string has an end");
        string += &code[..end];
        *code = &code[end..];

        if let Some(rest) = code.strip_prefix('"') {
            *code = rest;
            return string;
        } else if let Some(rest) = code.strip_prefix("\\\n") {
            *code = rest.trim_start();
        } else {
            string += &code[..2];
            *code = &code[2..];
        }
    }
}

/// Returns the length of `code` up to the bracket that closes its first one.
fn block_length(code: &str, [open, close]: [char; 2]) -> usize {
    let mut depth = 0;
    for (index, bracket) in code.match_indices([open, close]) {
        depth += if bracket.starts_with(open) { 1 } else { -1 };
        if depth == 0 {
            return index;
        }
    }
    code.len()
}

/// Returns the text around the placeholders of a format string.
fn fixed_parts(message: &str) -> Vec<&str> {
    message.split(['{', '}']).step_by(2).collect()
}

fn fits(message: &str, text: &str) -> bool {
    let mut parts = fixed_parts(message).into_iter();
    parts.try_fold(text, |rest, part| Some(rest.split_once(part)?.1)).is_some()
}

/// Lists the Rust files at or below a path in `src`.
fn sources(path: impl AsRef<Path>) -> Vec<PathBuf> {
    let path = Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/src")).join(path);
    if !path.is_dir() {
        return path
            .extension()
            .is_some_and(|end| end == "rs")
            .then_some(path)
            .into_iter()
            .collect();
    }
    fs::read_dir(path).unwrap().flat_map(|entry| sources(entry.unwrap().path())).collect()
}

fn is_test(path: &Path) -> bool {
    let mut names = path.iter().rev().take_while(|name| *name != "src");
    names.any(|name| name == "tests" || name == "tests.rs" || name == "model.rs")
}
