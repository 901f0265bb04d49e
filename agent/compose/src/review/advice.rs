//! One result of `weft compose check`.

use std::borrow::Cow;

use serde::{Deserialize, Serialize};

use crate::read::record::Record;

/// A way in which a project behaves differently on weft or on several hosts, with its remedy.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) struct Advice {
    pub(crate) severity: Level,
    /// The kind of difference. Scripts can match on it.
    pub(crate) id: Cow<'static, str>,
    pub(crate) services: Vec<String>,
    pub(crate) problem: String,
    pub(crate) remedy: String,
    #[serde(skip)]
    pub(crate) relevance: Relevance,
}

/// The situations in which a deployment's plan shows a piece of advice. `weft compose check` and the
/// JSON output always have it.
#[derive(Clone, Copy, Debug, Deserialize, Default, Eq, PartialEq, Serialize)]
pub(crate) enum Relevance {
    #[default]
    Always,
    /// Always, and the services cannot reach each other.
    Disconnected,
    /// Always, and a label of the service does not open its ports.
    Unpublished,
    /// If the services have different hosts, because they then cannot reach each other.
    IfSeparated,
    /// Never, because it is general, or because the plan says the same more exactly.
    Never,
}

impl Advice {
    pub(crate) fn problem(
        id: &'static str,
        services: &[&str],
        problem: String,
        remedy: impl Into<String>,
    ) -> Self {
        let services = services.iter().map(ToString::to_string).collect();
        let relevance = Relevance::Always;
        Self {
            severity: Level::Problem,
            id: id.into(),
            services,
            problem,
            remedy: remedy.into(),
            relevance,
        }
    }

    pub(crate) fn note(
        id: &'static str,
        services: &[&str],
        problem: String,
        remedy: impl Into<String>,
    ) -> Self {
        Self { severity: Level::Note, ..Self::problem(id, services, problem, remedy) }
    }

    pub(crate) fn relevant(self, relevance: Relevance) -> Self {
        Self { relevance, ..self }
    }

    /// Returns whether the plan for the placement `record` shows this advice.
    pub(crate) fn applies_to(&self, record: &Record) -> bool {
        matches!(self.relevance, Relevance::Always | Relevance::Unpublished)
            || self.cuts_traffic(record)
    }

    /// Returns whether this advice means that services cannot reach each other with `record`.
    pub(crate) fn cuts_traffic(&self, record: &Record) -> bool {
        let hosts: Vec<_> = self.services.iter().map(|name| record.services.get(name)).collect();
        match self.relevance {
            Relevance::Disconnected => true,
            Relevance::IfSeparated => hosts.iter().any(|other| *other != hosts[0]),
            Relevance::Always | Relevance::Unpublished | Relevance::Never => false,
        }
    }
}

#[derive(Clone, Copy, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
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
