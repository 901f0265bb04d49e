//! One result of `weft compose check`.

use serde::Serialize;

/// A difference in a project's behaviour, with the change to make.
#[derive(Debug, Serialize)]
pub(super) struct Advice {
    pub(super) severity: Level,
    /// The kind of difference. Scripts can match on it.
    pub(super) id: &'static str,
    pub(super) services: Vec<String>,
    pub(super) problem: String,
    pub(super) remedy: String,
}

#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Level {
    /// The application can fail or lose data.
    Problem,
    /// The application works, but the difference affects where or how you run it.
    Note,
}

impl Level {
    pub(super) fn as_str(self) -> &'static str {
        match self {
            Self::Problem => "problem",
            Self::Note => "note",
        }
    }

    pub(super) fn advice(
        self,
        id: &'static str,
        services: &[&str],
        problem: String,
        remedy: impl Into<String>,
    ) -> Advice {
        let services = services.iter().map(ToString::to_string).collect();
        Advice { severity: self, id, services, problem, remedy: remedy.into() }
    }
}

/// Lists `items` for a message.
pub(super) fn some(items: &[impl AsRef<str>]) -> String {
    let items: Vec<&str> = items.iter().map(AsRef::as_ref).collect();
    match items.split_last() {
        Some((last, first)) if !first.is_empty() => format!("{} and {last}", first.join(", ")),
        _ => items.concat(),
    }
}

/// The remedy for every problem that the written file fixes.
pub(super) const WRITE: &str = "run this command with --write --place";

/// Returns each result as `SEVERITY ID SERVICES`.
#[cfg(test)]
pub(super) fn summary(all: &[Advice]) -> Vec<String> {
    let line =
        |it: &Advice| format!("{} {} {}", it.severity.as_str(), it.id, it.services.join(","));
    all.iter().map(line).collect()
}
