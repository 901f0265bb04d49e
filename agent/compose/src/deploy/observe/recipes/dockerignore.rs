//! Matches paths against a `.dockerignore` file. Performs no I/O.
//!
//! The syntax differs from Git's: every pattern starts at the root of the build context, and an
//! exception can bring back a file whose directory is ignored.
//!
//! A path that wrongly counts as ignored would cause no build, and could carry data to another host.
//! So in doubt, a path counts as included. `dockerignore/cases.txt` has BuildKit's own results.

use std::path::{Component, Path};

#[derive(Clone, Default)]
pub(super) struct Rules(Vec<Rule>);

#[derive(Clone)]
struct Rule {
    pattern: Vec<char>,
    is_exception: bool,
}

impl Rules {
    pub(super) fn parse(text: &str) -> Self {
        let mut rules = Vec::new();
        for line in text.trim_start_matches('\u{feff}').lines() {
            let is_comment = line.starts_with('#');
            let line = line.trim();
            if is_comment || line.is_empty() {
                continue;
            }

            let exception = line.strip_prefix('!');
            let Some(pattern) = clean(exception.unwrap_or(line).trim()) else { continue };
            let is_exception = exception.is_some();
            if !has_regular_expression(&pattern) {
                rules.push(Rule { pattern, is_exception });
            } else if is_exception {
                rules.push(Rule { pattern: vec!['*', '*'], is_exception });
            }
        }
        Self(rules)
    }

    /// Returns whether Docker leaves out `path`, which starts with `./`. BuildKit has one rule for
    /// listing a context and one for reading it, which differ in rare cases.
    pub(super) fn ignores(&self, path: &Path) -> bool {
        let mut names: Vec<_> =
            path.ancestors().map(characters).filter(|name| !name.is_empty()).collect();
        names.reverse();
        self.is_unreadable(&names) && self.is_unlisted(&names)
    }

    /// Returns whether Docker may send anything that is in `directory`.
    pub(super) fn may_include_below(&self, directory: &Path) -> bool {
        let name = characters(directory);
        if name.is_empty() {
            return true;
        }
        let parent = [&name[..], &['/']].concat();

        for rule in self.0.iter().rev() {
            if rule.is_exception {
                let literal = rule.pattern.iter().take_while(|letter| !is_special(**letter));
                if literal.zip(&parent).all(|(expected, letter)| expected == letter) {
                    return true;
                }
            } else if rule.pattern.ends_with(&['/', '*', '*']) && rule.matches(&parent) {
                return false;
            }
        }
        !self.ignores(directory)
    }

    /// Returns a line that leaves out the file at `path`, if it follows any rules.
    pub(super) fn line_for_file(path: &Path) -> String {
        let mut line = String::new();
        for (index, letter) in characters(path).into_iter().enumerate() {
            match letter {
                '!' | '#' if index == 0 => line.extend(['\\', letter]),
                '*' | '?' | '[' | ']' | '^' | '\\' => line.extend(['\\', letter]),
                // A line cannot end with a space, or hold a line feed or an invalid byte.
                ' ' => line.push_str("[ ]"),
                _ if letter.is_whitespace() || letter == char::REPLACEMENT_CHARACTER => {
                    line.push('?');
                }
                _ => line.push(letter),
            }
        }
        line
    }

    /// Returns a line that leaves out everything in a directory, if it follows these rules.
    pub(super) fn line_for_directory(&self, path: &Path) -> String {
        let mut line = Self::line_for_file(path);

        // An earlier exception can prevail over a line that names only the directory.
        let mut extended = self.clone();
        extended.0.extend(Self::parse(&line).0);
        if extended.may_include_below(path) {
            line.push_str("/**");
        }
        line
    }

    /// The last rule that matches the path or one of its directories decides. `names` has those
    /// directories, outermost first, and then the path.
    fn is_unreadable(&self, names: &[Vec<char>]) -> bool {
        let deciding = self.0.iter().rfind(|rule| names.iter().any(|name| rule.matches(name)));
        deciding.is_some_and(|rule| !rule.is_exception)
    }

    /// A rule passes its match on to a directory's entries only if it has changed the result for
    /// that directory.
    fn is_unlisted(&self, names: &[Vec<char>]) -> bool {
        let mut inherited = vec![false; self.0.len()];
        let mut is_ignored = false;
        for name in names {
            is_ignored = false;
            for (rule, is_match) in self.0.iter().zip(&mut inherited) {
                *is_match = *is_match || (rule.is_exception == is_ignored && rule.matches(name));
                if *is_match {
                    is_ignored = !rule.is_exception;
                }
            }
        }
        is_ignored
    }
}

impl Rule {
    fn matches(&self, name: &[char]) -> bool {
        match &self.pattern[..] {
            // Only before plain text can `**` stand for a part of a name.
            ['*', '*', suffix @ ..]
                if !suffix.starts_with(&['/']) && !suffix.iter().copied().any(is_special) =>
            {
                name.ends_with(suffix)
            }
            pattern => matches(pattern, name),
        }
    }
}

/// Removes `.`, `..` and surplus slashes. Returns `None` if the pattern names nothing in the context.
fn clean(pattern: &str) -> Option<Vec<char>> {
    let mut parts = Vec::new();
    for component in Path::new(pattern).components() {
        match component {
            Component::Normal(part) => parts.push(part.to_string_lossy()),
            Component::ParentDir if parts.is_empty() && !pattern.starts_with('/') => return None,
            Component::ParentDir => drop(parts.pop()),
            Component::Prefix(_) | Component::RootDir | Component::CurDir => {}
        }
    }
    (!parts.is_empty()).then(|| parts.join("/").chars().collect())
}

/// Docker turns a pattern with a wildcard into a regular expression, and leaves some of that syntax
/// active, such as `\d`. Returns whether `pattern` uses any beyond a plain class.
fn has_regular_expression(pattern: &[char]) -> bool {
    if !pattern.iter().copied().any(is_special) {
        return false;
    }

    let mut rest = pattern;
    loop {
        rest = match rest {
            [] => return false,
            ['\\', escaped, rest @ ..] if escaped.is_ascii_punctuation() => rest,
            ['\\' | '^', ..] => return true,
            ['[', rest @ ..] => {
                let mut parts = rest.splitn(2, |letter| *letter == ']');
                let class = parts.next().unwrap_or_default();
                let is_plain =
                    !matches!(class, [] | ['^']) && !class.iter().copied().any(is_special);
                match parts.next() {
                    Some(rest) if is_plain => rest,
                    _ => return true,
                }
            }
            [_, rest @ ..] => rest,
        };
    }
}

fn is_special(letter: char) -> bool {
    "*?[]\\".contains(letter)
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
            let rest = rest.trim_prefix(&['/']);
            let starts_part = |index: &usize| *index == 0 || name[index - 1] == '/';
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
    use weft_executor::paths::dotted;

    use super::*;

    #[test]
    fn nothing_that_buildkit_sends_is_ignored() {
        let cases = include_str!("dockerignore/cases.txt").lines();
        for case in cases.filter(|line| !line.is_empty() && !line.starts_with("//")) {
            let [text, ignored, included] = case.split('|').map(str::trim).collect::<Vec<_>>()[..]
            else {
                panic!("invalid case {case}");
            };
            let rules = Rules::parse(&text.replace(" ; ", "\n"));

            for path in ignored.split_whitespace().filter(|path| !path.starts_with('~')) {
                assert!(rules.ignores(&dotted(path)), "{text} must ignore {path}");
            }
            for path in included.split_whitespace().map(dotted) {
                assert!(!rules.ignores(&path), "{text} must include {}", path.display());
                let mut directories =
                    path.ancestors().skip(1).filter(|parent| parent.file_name().is_some());
                assert!(directories.all(|directory| rules.may_include_below(directory)), "{case}");
            }
        }
    }

    #[test]
    fn byte_order_mark_and_carriage_returns_are_no_part_of_a_pattern() {
        let rules = Rules::parse("\u{feff}data\r\nlogs\r\n");

        assert!(rules.ignores(&dotted("data")) && rules.ignores(&dotted("logs")));
    }

    #[test]
    fn ignored_directory_is_searched_only_for_an_exception() {
        let rules = Rules::parse("*\n!src/*.rs");

        assert!(rules.may_include_below(&dotted("src")));
        assert!(!rules.may_include_below(&dotted("target")));
    }

    #[test]
    fn added_line_leaves_out_only_its_path() {
        for text in ["", "*\n!data*\n!#*\n!!*\n!od*", "data\n!**/keep"] {
            for name in ["data", "#data", "!data", "od d[1]*^ ", "data\nbase"] {
                let rules = Rules::parse(text);
                let path = dotted(name);
                let extended =
                    Rules::parse(&format!("{text}\n{}", rules.line_for_directory(&path)));

                assert!(extended.ignores(&path.join("keep")), "{text:?} {name}");
                assert!(!extended.may_include_below(&path), "{text:?} {name}");
                assert!(!extended.ignores(&dotted("database")), "{text:?} {name}");
            }
        }
        assert_eq!(Rules::default().line_for_directory(&dotted("var/data")), "var/data");
    }
}
