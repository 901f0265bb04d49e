//! Finds the files that Compose reads when it loads a project.
//!
//! Compose lists no included or extended files, and older releases list no `env_file` either. This
//! module therefore looks for existing files among the words that follow the keys which name one.

use std::{fs, path::Path};

use crate::compose::{
    deploy::workspace::Workspace,
    read::paths::{Paths, dotted, normalise},
};

const KEYS: [&str; 4] = ["include", "extends", "env_file", "label_file"];

/// Returns the inputs in the project's directory. `.env` is one even if it does not exist.
pub(crate) fn find(workspace: &Workspace) -> Paths {
    let mut inputs: Paths = workspace.compose_inputs().map(dotted).collect();
    let mut unread = Vec::from_iter(workspace.originals.iter().map(dotted));

    while let Some(file) = unread.pop() {
        let absolute = workspace.directory.join(&file);
        // Compose has already loaded the project, so an unreadable file is not one that it needs.
        let Ok(text) = fs::read_to_string(&absolute) else { continue };

        // A name is relative to the file that has it, or in an override to the project.
        for word in named_words(&text) {
            for candidate in
                [absolute.with_file_name("").join(word), workspace.directory.join(word)]
            {
                let Some(path) = workspace.inside(&normalise(&candidate)) else { continue };
                if candidate.is_file() && inputs.insert(&path) && is_yaml(&path) {
                    inputs.insert(path.with_file_name(".env"));
                    unread.push(path);
                }
            }
        }
    }
    inputs
}

/// Returns the words in the values of the [`KEYS`].
fn named_words(text: &str) -> Vec<&str> {
    let mut words = Vec::new();
    // The indentation of the key whose value is being read.
    let mut key_indent = None;

    for line in text.lines().filter(|line| !line.trim().is_empty()) {
        let content = line.trim_start();
        let indent = line.len() - content.len();
        if content.starts_with('#') {
            continue;
        }

        // The items of a list can have the same indentation as its key.
        let is_in_value = key_indent
            .is_some_and(|key| indent > key || (indent == key && content.starts_with('-')));
        let line_words = content.split(|letter: char| " \t:,\"'[]{}".contains(letter));
        if is_in_value {
            words.extend(line_words);
            continue;
        }

        let from_key = Vec::from_iter(line_words.skip_while(|word| !KEYS.contains(word)));
        key_indent = if from_key.is_empty() { None } else { Some(indent) };
        words.extend(from_key);
    }
    words.retain(|word| !word.is_empty());
    words
}

fn is_yaml(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "yaml" || extension == "yml")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_values_of_file_keys_count() {
        let text = "
include:
- path: sub/compose.yaml
# - old.yaml
services:
  web:
    extends: {file: 'base.yaml', service: web}
    command: psql -f dump.sql
    env_file:
      - web.env
    image: dump.tar
";
        let mut files = named_words(text);
        files.retain(|word| word.contains('.'));

        assert_eq!(files, ["sub/compose.yaml", "base.yaml", "web.env"]);
    }
}
