//! Matches paths against a `.dockerignore` file. Performs no I/O.
//!
//! The syntax differs from Git's: every pattern starts at the root of the build context, and an
//! exception can bring back a file whose directory is ignored.

use std::path::Path;

use weft_executor::paths::normalise;

#[derive(Clone, Default)]
pub(crate) struct Rules(Vec<Rule>);

#[derive(Clone)]
struct Rule {
    pattern: Vec<char>,
    is_exception: bool,
}

impl Rules {
    pub(crate) fn parse(text: &str) -> Self {
        let mut rules = Vec::new();
        for line in text.trim_start_matches('\u{feff}').lines() {
            let is_comment = line.starts_with('#');
            let line = line.trim();
            if is_comment || line.is_empty() {
                continue;
            }

            let exception = line.strip_prefix('!');
            let absolute = normalise(&Path::new("/").join(exception.unwrap_or(line).trim()));
            let pattern = absolute.to_string_lossy().chars().skip(1).collect();
            rules.push(Rule { pattern, is_exception: exception.is_some() });
        }
        Self(rules)
    }

    /// Returns whether Docker leaves out `path`, which starts with `./`. The last rule that matches
    /// the path or one of its directories decides.
    pub(crate) fn ignores(&self, path: &Path) -> bool {
        let names: Vec<_> =
            path.ancestors().map(characters).filter(|name| !name.is_empty()).collect();
        let mut last_first = self.0.iter().rev();
        let deciding =
            last_first.find(|rule| names.iter().any(|name| matches(&rule.pattern, name)));
        deciding.is_some_and(|rule| !rule.is_exception)
    }

    /// Returns whether an exception may apply to something in the ignored `directory`.
    pub(crate) fn may_include_below(&self, directory: &Path) -> bool {
        let name = characters(directory);
        self.0.iter().filter(|rule| rule.is_exception).any(|rule| {
            let literal = rule.pattern.iter().take_while(|letter| !"*?[\\".contains(**letter));
            literal.zip(&name).all(|(expected, letter)| expected == letter)
        })
    }
}

fn characters(path: &Path) -> Vec<char> {
    path.strip_prefix(".").unwrap_or(path).to_string_lossy().chars().collect()
}

fn matches(pattern: &[char], name: &[char]) -> bool {
    match pattern {
        [] => name.is_empty(),
        ['*', '*'] => true,
        // Stands for any number of directories, including none.
        ['*', '*', rest @ ..] => {
            let rest = rest.strip_prefix(&['/']).unwrap_or(rest);
            let is_suffix = !pattern.starts_with(&['*', '*', '/']);
            let starts_part = |index: &usize| is_suffix || *index == 0 || name[index - 1] == '/';
            (0..=name.len()).filter(starts_part).any(|index| matches(rest, &name[index..]))
        }
        ['*', rest @ ..] => {
            let longest = name.iter().take_while(|letter| **letter != '/').count();
            (0..=longest).any(|length| matches(rest, &name[length..]))
        }
        _ => name.split_first().is_some_and(|(letter, remainder)| {
            match_letter(pattern, *letter).is_some_and(|rest| matches(rest, remainder))
        }),
    }
}

/// Returns the rest of `pattern` if its first element matches `letter`.
fn match_letter(pattern: &[char], letter: char) -> Option<&[char]> {
    match pattern {
        ['?', rest @ ..] => (letter != '/').then_some(rest),
        ['[', rest @ ..] => {
            let end = rest.iter().position(|next| *next == ']')?;
            let is_match = match &rest[..end] {
                ['^', class @ ..] => !is_in_class(class, letter),
                class => is_in_class(class, letter),
            };
            is_match.then_some(&rest[end + 1..])
        }
        ['\\', expected, rest @ ..] | [expected, rest @ ..] => {
            (*expected == letter).then_some(rest)
        }
        [] => None,
    }
}

fn is_in_class(class: &[char], letter: char) -> bool {
    match class {
        [] => false,
        [first, '-', last, rest @ ..] => {
            (*first..=*last).contains(&letter) || is_in_class(rest, letter)
        }
        [single, rest @ ..] => *single == letter || is_in_class(rest, letter),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::read::paths::dotted;

    #[test]
    fn patterns_follow_dockers_rules() {
        for (text, ignored, included) in [
            ("data", "data data/a", "src/data database"),
            ("/data/\r\n# src", "data/a", "src"),
            ("./a/../*.md", "README.md", "docs/a.md"),
            ("*/temp?", "a/temp1 a/temp1/b", "temp1 a/b/temp1 a/temp12"),
            ("**/*.log", "a.log a/b/c.log", "a.logs"),
            ("**/cache", "cache a/cache/b", "a/no-cache"),
            ("**.pyc", "a.pyc a/b.pyc", "a.py"),
            ("a/**/z", "a/z a/b/c/z", "a/bz"),
            ("logs/**", "logs/a/b", "logs"),
            ("v[0-9x]\nw[^a]\n\\*", "v1 vx wb *", "va wa a"),
            ("*\n!src\nsrc/secret", "a src/secret", ". src src/main"),
            ("docs\n! docs/keep", "docs docs/a", "docs/keep docs/keep/a"),
        ] {
            let rules = Rules::parse(text);
            for path in ignored.split(' ') {
                assert!(rules.ignores(&dotted(path)), "{text:?} must ignore {path}");
            }
            for path in included.split(' ') {
                assert!(!rules.ignores(&dotted(path)), "{text:?} must include {path}");
            }
        }
    }

    #[test]
    fn ignored_directory_is_searched_only_for_an_exception() {
        let rules = Rules::parse("*\n!src/*.rs");

        assert!(rules.may_include_below(&dotted("src")));
        assert!(!rules.may_include_below(&dotted("target")));
    }
}
