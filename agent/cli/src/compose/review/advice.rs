//! One result of `weft compose check`.

use serde::Serialize;

/// A way in which a project behaves differently on weft or on several hosts, with its remedy.
#[derive(Debug, Serialize)]
pub(crate) struct Advice {
    pub(crate) severity: Level,
    /// The kind of difference. Scripts can match on it.
    pub(crate) id: &'static str,
    pub(crate) services: Vec<String>,
    pub(crate) problem: String,
    pub(crate) remedy: String,
}

impl Advice {
    pub(crate) fn problem(
        id: &'static str,
        services: &[&str],
        problem: String,
        remedy: impl Into<String>,
    ) -> Self {
        let services = services.iter().map(ToString::to_string).collect();
        Self { severity: Level::Problem, id, services, problem, remedy: remedy.into() }
    }

    pub(crate) fn note(
        id: &'static str,
        services: &[&str],
        problem: String,
        remedy: impl Into<String>,
    ) -> Self {
        Self { severity: Level::Note, ..Self::problem(id, services, problem, remedy) }
    }
}

#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Level {
    /// The application can fail or lose data.
    Problem,
    /// The application works, but the difference affects where or how you run it.
    Note,
}

impl Level {
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Problem => "problem",
            Self::Note => "note",
        }
    }
}

/// The remedy for every problem that the generated override file fixes.
pub(crate) const WRITE: &str = "spread the project with `weft compose deploy`";

/// Returns each result as `SEVERITY ID SERVICES`.
#[cfg(test)]
pub(crate) fn summary(advice: &[Advice]) -> Vec<String> {
    let mut lines = Vec::new();
    for Advice { severity, id, services, .. } in advice {
        lines.push(format!("{} {id} {}", severity.as_str(), services.join(",")));
    }
    lines
}
