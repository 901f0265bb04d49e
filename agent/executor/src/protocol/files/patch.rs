//! Expresses a record's new text through its old one, so that a small change is a small message.
//!
//! Both texts are cut after each comma. A run of parts that the old text also has becomes a range of
//! that text. In JSON with sorted keys, only the changed entries remain.

use std::{collections::BTreeMap, ops::Range};

use serde::{Deserialize, Serialize};

use crate::paths::text_checksum;

#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct Patch {
    pieces: Vec<Piece>,
    /// The checksum of the new text.
    checksum: String,
}

#[derive(Clone, Debug, Deserialize, Serialize)]
enum Piece {
    Old(Range<usize>),
    New(String),
}

impl Patch {
    pub fn between(old: &str, new: &str) -> Self {
        let mut starts = BTreeMap::new();
        let mut offset = 0;
        for part in old.split_inclusive(',') {
            starts.entry(part).or_insert(offset);
            offset += part.len();
        }

        let mut pieces = Vec::new();
        for part in new.split_inclusive(',') {
            match (pieces.last_mut(), starts.get(part)) {
                (Some(Piece::Old(run)), _) if old[run.end..].starts_with(part) => {
                    run.end += part.len();
                }
                (_, Some(&start)) => pieces.push(Piece::Old(start..start + part.len())),
                (Some(Piece::New(text)), None) => text.push_str(part),
                (_, None) => pieces.push(Piece::New(part.into())),
            }
        }
        Self { pieces, checksum: text_checksum(new) }
    }

    /// Returns the new text, or `None` if the patch was made for another `old` text.
    pub fn apply(&self, old: &str) -> Option<String> {
        let mut new = String::new();
        for piece in &self.pieces {
            new.push_str(match piece {
                Piece::Old(run) => old.get(run.clone())?,
                Piece::New(text) => text,
            });
        }
        (text_checksum(&new) == self.checksum).then_some(new)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn size_follows_the_change() {
        let record = |versions: &BTreeMap<String, u32>| {
            let paths: Vec<_> = versions.keys().collect();
            json!({"versions": versions, "sent": {"h1": paths, "h2": paths}}).to_string()
        };
        let mut versions = BTreeMap::new();
        versions.extend((0..5000).map(|number| (format!("./é,{number}"), number)));
        let old = record(&versions);
        versions.insert("./é,17".into(), 0);
        versions.insert("./new".into(), 0);
        versions.remove("./é,4000");
        let new = record(&versions);

        let patch = Patch::between(&old, &new);

        assert_eq!(patch.apply(&old), Some(new.clone()));
        assert!(json!(patch).to_string().len() < 2000, "{patch:?}");
        assert_eq!(patch.apply(&new), None);
        assert_eq!(Patch::between("", &new).apply(""), Some(new));
    }
}
