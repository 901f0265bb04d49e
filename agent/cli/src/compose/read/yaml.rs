//! Writes and reads the small part of YAML that weft's files use. Values are in JSON's syntax.
//!
//! ```yaml
//! networks:
//!   "default":
//!     driver_opts: {"weft.gateway":"true"}
//! ```

use serde_json::{Map, Value, json};

/// A service or a network, with its lines before indentation.
pub(crate) struct Entry<'a> {
    pub(crate) name: &'a str,
    pub(crate) lines: Vec<String>,
}

/// Formats a top-level mapping, without its empty entries.
pub(crate) fn section<'a>(title: &str, entries: impl IntoIterator<Item = Entry<'a>>) -> String {
    let mut text = String::new();
    for Entry { name, lines } in entries {
        if !lines.is_empty() {
            text += &format!("  {}:\n    {}\n", json!(name), lines.join("\n    "));
        }
    }
    if text.is_empty() { text } else { format!("{title}:\n{text}") }
}

/// Reads the entry `name` in the [`section`] `title` as one flat object, which includes the nested
/// keys. Values that are not JSON are skipped. Returns `None` if the entry is missing.
pub(crate) fn read_entry(body: &str, title: &str, name: &str) -> Option<Value> {
    let title_line = format!("{title}:");
    let mut lines = body.lines();
    lines.find(|line| *line == title_line)?;

    let name_line = format!("  {}:", json!(name));
    let mut section = lines.take_while(|line| line.starts_with(' '));
    section.find(|line| *line == name_line)?;

    let mut values = Map::new();
    for line in section.take_while(|line| line.starts_with("    ")) {
        let Some((key, value)) = line.trim_start().split_once(": ") else { continue };
        if let Ok(value) = serde_json::from_str(value.trim_start_matches("!override ")) {
            values.insert(key.into(), value);
        }
    }
    Some(values.into())
}
