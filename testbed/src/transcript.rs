//! Compares the output that a page shows with a command's real output.

use std::net::{Ipv4Addr, Ipv6Addr};

const UNITS: [&str; 13] =
    ["ns", "µs", "us", "ms", "s", "m", "h", "d", "B", "kB", "MB", "KiB", "MiB"];
/// The shortest hexadecimal word that counts as an identifier.
const ID_DIGITS: usize = 8;

/// Returns the first line of `shown` that `printed` lacks.
///
/// Spacing, the order of lines and values that vary between runs are ignored. `…` stands for any
/// text within a line, and alone for omitted lines.
pub(crate) fn missing_line<'a>(shown: &'a str, printed: &str) -> Option<&'a str> {
    let mut printed: Vec<_> = printed.lines().map(normalise).collect();
    let mut lines = shown.lines().filter(|line| !matches!(line.trim(), "" | "…"));
    lines.find(|line| {
        let pattern = normalise(line);
        let found = printed.iter().position(|line| matches(&pattern, line));
        found.map(|index| printed.remove(index)).is_none()
    })
}

fn matches(pattern: &str, line: &str) -> bool {
    let Some((start, pattern)) = pattern.split_once('…') else { return pattern == line };
    line.strip_prefix(start).is_some_and(|rest| {
        (0..=rest.len()).filter_map(|at| rest.get(at..)).any(|rest| matches(pattern, rest))
    })
}

/// Removes spaces, and replaces each address, identifier, duration and size with `#`. Plain numbers
/// stay, because counts and ports are the same in every run.
fn normalise(line: &str) -> String {
    let line = attach_units(line);
    let line = mask(&line, |c| c.is_ascii_hexdigit() || c == ':', is_ipv6_or_mac);
    let line = mask(&line, |c| c.is_ascii_digit() || c == '.', is_ipv4);
    let line = mask(&line, char::is_alphanumeric, is_identifier);
    let line = mask(&line, |c| c.is_alphanumeric() || c == '.', is_quantity);
    line.replace(' ', "")
}

/// Turns `25 ms` into `25ms`, and separates all other words by one space.
fn attach_units(line: &str) -> String {
    let mut joined = String::new();
    for word in line.split_whitespace() {
        let is_unit = UNITS.contains(&word.trim_end_matches(|c: char| c.is_ascii_punctuation()));
        if !(is_unit && joined.ends_with(char::is_numeric)) {
            joined.push(' ');
        }
        joined.push_str(word);
    }
    joined
}

fn is_ipv6_or_mac(word: &str) -> bool {
    word.parse::<Ipv6Addr>().is_ok() || word.split(':').count() == 6
}

fn is_ipv4(word: &str) -> bool {
    word.trim_end_matches('.').parse::<Ipv4Addr>().is_ok()
}

fn is_identifier(word: &str) -> bool {
    word.len() >= ID_DIGITS && word.chars().all(|c| c.is_ascii_hexdigit())
}

/// Returns whether `word` is a number with a unit, or several, as in `1m3s`.
fn is_quantity(word: &str) -> bool {
    let mut units =
        word.split(|c: char| c.is_numeric() || c == '.').filter(|unit| !unit.is_empty());
    word.starts_with(char::is_numeric)
        && word.contains(char::is_alphabetic)
        && units.all(|unit| UNITS.contains(&unit))
}

/// Replaces each word that `varies` with `#`. A word is a run of characters that are `in_word`.
fn mask(line: &str, in_word: fn(char) -> bool, varies: impl Fn(&str) -> bool) -> String {
    let pieces = line.split_inclusive(|c| !in_word(c)).flat_map(|piece| {
        let word = piece.trim_end_matches(|c| !in_word(c));
        [if varies(word) { "#" } else { word }, &piece[word.len()..]]
    });
    pieces.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const PRINTED: &str =
        "NAME NODE\nweb  h1  10.32.0.2  fd00::a  0.4ms\ndb   h2  ready  0a1b2c3d4e";

    #[test]
    fn values_order_and_omissions_are_accepted() {
        for shown in ["db h2 ready 99887766ff\n…\nweb h1 192.0.2.17 fd12:3::1 1m3s", "web … 3s"]
        {
            assert_eq!(missing_line(shown, PRINTED), None);
        }
    }

    #[test]
    fn counts_and_ports_must_match() {
        let printed = "web 10.32.0.2:80 2/2 after 1.5 ms; 41 MB.";
        assert_eq!(missing_line("web 192.0.2.1:80 2/2 after 3 s; 900 kB.", printed), None);

        for shown in ["web 10.32.0.2:80 0/2 …", "web 10.32.0.2:443 2/2 …"] {
            assert_eq!(missing_line(shown, printed), Some(shown));
        }
    }

    #[test]
    fn other_words_and_extra_lines_are_refused() {
        for shown in ["db h3 …", "db h2 draining …", "NAME", "… h1"] {
            assert_eq!(missing_line(shown, PRINTED), Some(shown));
        }
        assert_eq!(missing_line("db …\ndb h2 …", PRINTED), Some("db h2 …"));
    }
}
