//! Finds the images that a Dockerfile builds on. Performs no I/O.
//!
//! An image's name can come from a build argument, as in `FROM api:${TAG}`. A part whose value only
//! the builder knows matches any text, so in doubt a Dockerfile depends on an image.

use std::collections::BTreeMap;

use weft_executor::protocol::images::canonical_tag;

/// Stands for an unknown part of a reference.
const UNKNOWN: &str = "*";

/// The references in `FROM`, `COPY --from` and `RUN --mount`, apart from the file's own stages.
#[derive(Default)]
pub(super) struct References(Vec<String>);

type Variables = BTreeMap<String, String>;

impl References {
    pub(super) fn parse(text: &str, arguments: &Variables) -> Self {
        let mut references = Vec::new();
        let mut stages = Vec::new();
        let mut variables = Variables::new();

        for instruction in instructions(text) {
            let words: Vec<&str> = instruction.split_whitespace().collect();
            let Some((keyword, operands)) = words.split_first() else { continue };
            let option_count = operands.iter().take_while(|word| word.starts_with("--")).count();
            let (options, operands) = operands.split_at(option_count);

            let mut named: Vec<&str> = options.iter().filter_map(|option| source(option)).collect();
            let keyword = keyword.to_uppercase();
            if keyword == "FROM" {
                named.extend(operands.first());
            }
            let expanded = named.into_iter().map(|name| expand(name, &variables));
            references.extend(expanded.filter(|name| !stages.contains(&name.to_lowercase())));

            match keyword.as_str() {
                "FROM" => stages.extend(operands.get(2).map(|stage| stage.to_lowercase())),
                // The images of `FROM` see only the arguments before the first stage.
                "ARG" if references.is_empty() => declare(operands, arguments, &mut variables),
                _ => {}
            }
        }
        Self(references)
    }

    /// Returns whether a reference may name the canonical `tag`.
    pub(super) fn may_name(&self, tag: &str) -> bool {
        // An unknown part can hold the colon, so also try without the default that was added.
        self.0.iter().map(|reference| canonical_tag(reference)).any(|reference| {
            let without_default = reference.trim_suffix(":latest");
            matches(&reference, tag) || matches(without_default, tag)
        })
    }
}

/// Joins continued lines, and drops comments.
fn instructions(text: &str) -> Vec<String> {
    let mut instructions = vec![String::new()];
    for line in text.trim_start_matches('\u{feff}').lines().map(str::trim_end) {
        if line.is_empty() || line.trim_start().starts_with('#') {
            continue;
        }

        let continued = line.strip_suffix('\\');
        instructions
            .last_mut()
            .expect("the list is never empty")
            .push_str(continued.unwrap_or(line));
        if continued.is_none() {
            instructions.push(String::new());
        }
    }
    instructions
}

/// Returns the image or the stage in `--from=NAME` or `--mount=from=NAME`.
fn source(option: &str) -> Option<&str> {
    match option.strip_prefix("--mount=") {
        Some(fields) => fields.split(',').find_map(|field| field.strip_prefix("from=")),
        None => option.strip_prefix("--from="),
    }
}

fn declare(declarations: &[&str], arguments: &Variables, variables: &mut Variables) {
    for declaration in declarations {
        let (name, default) = declaration.split_once('=').unwrap_or((declaration, ""));
        let is_builders = name.starts_with("TARGET") || name.starts_with("BUILD");
        let value = match arguments.get(name) {
            Some(value) => value.clone(),
            None if is_builders && default.is_empty() => UNKNOWN.into(),
            None => expand(default, variables),
        };
        variables.insert(name.into(), value);
    }
}

/// Substitutes the variables in `word`, and removes its quotes.
fn expand(word: &str, variables: &Variables) -> String {
    let word = word.replace(['"', '\''], "");
    let Some((start, rest)) = word.split_once('$') else { return word };

    let (expression, end) = match rest.strip_prefix('{') {
        Some(braced) => split_at_closing_brace(braced),
        None => rest.split_at(name_length(rest)),
    };
    let (name, modifier) = expression.split_at(name_length(expression));
    let value = variables.get(name).map(String::as_str);

    let substitute = match (modifier.strip_prefix(":-"), value) {
        (Some(default), None | Some("")) => expand(default, variables),
        (Some(_), Some(value)) => value.into(),
        (None, Some(value)) if modifier.is_empty() => value.into(),
        (None, _) => UNKNOWN.into(),
    };
    format!("{start}{substitute}{}", expand(end, variables))
}

/// Returns the text before and after the brace that closes an open one.
fn split_at_closing_brace(text: &str) -> (&str, &str) {
    let mut depth = 0;
    for (index, letter) in text.char_indices() {
        match letter {
            '{' => depth += 1,
            '}' if depth == 0 => return (&text[..index], &text[index + 1..]),
            '}' => depth -= 1,
            _ => {}
        }
    }
    (text, "")
}

fn name_length(text: &str) -> usize {
    text.find(|letter: char| !letter.is_ascii_alphanumeric() && letter != '_').unwrap_or(text.len())
}

fn matches(reference: &str, tag: &str) -> bool {
    let Some((start, end)) = reference.split_once(UNKNOWN) else { return reference == tag };
    tag.strip_prefix(start).is_some_and(|rest| {
        (0..=rest.len()).filter_map(|index| rest.get(index..)).any(|rest| matches(end, rest))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reference_is_found_in_every_spelling() {
        for text in [
            "FROM api:2",
            "from --platform=$BUILDPLATFORM docker.io/library/api:2 as base",
            "ARG TAG=1\nFROM api:${TAG}",
            "ARG NAME=\"api\" TAG\nARG BASE=$NAME:$TAG\nFROM \\\n# comment\n  $BASE",
            "ARG VERSION\nARG TAG\nFROM api:${VERSION:-${TAG}}",
            "FROM alpine\nCOPY --chown=1 --from=api:2 /a /a",
            "FROM alpine\nRUN --mount=type=bind,from=api:2,target=/a true",
            "ARG TAG\nFROM api${TAG:+:$TAG}",
            "FROM api:$TARGETVARIANT",
        ] {
            assert!(parse(text).may_name("api:2"), "{text}");
        }
    }

    #[test]
    fn other_words_are_no_references() {
        for text in [
            "# FROM api\nFROM alpine\nRUN adduser api",
            "FROM alpine AS api\nFROM api\nCOPY --from=api /a /a",
            "ARG TAG\nFROM api:$TAG",
            "ARG BASE=alpine\nFROM $BASE\nARG BASE=api\nFROM $BASE",
            "FROM alpine:$TARGETARCH",
        ] {
            assert!(!parse(text).may_name("api:latest"), "{text}");
        }
    }

    fn parse(text: &str) -> References {
        References::parse(text, &[("TAG".into(), "2".into())].into())
    }
}
