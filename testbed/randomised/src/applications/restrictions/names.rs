//! The names that an operator types, and the containers that they stand for.

use std::{collections::BTreeSet, fmt};

use serde::{Deserialize, Serialize};

pub(super) const HOSTS: [u8; 2] = [1, 2];
/// The name of the container that routes to a LAN.
pub(super) const FORWARDER: &str = "lan";

#[derive(Clone, Copy, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Network {
    Front,
    Back,
}

impl Network {
    pub(super) const ALL: [Self; 2] = [Self::Front, Self::Back];
}

impl fmt::Display for Network {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Front => "front",
            Self::Back => "back",
        })
    }
}

/// A name as a step file has it: `web`, `web.shop`, `*.shop` for a whole project, or `*`.
#[derive(Clone, Debug, Default, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
#[serde(from = "String", into = "String")]
pub(super) struct Name {
    pub(super) service: Option<String>,
    pub(super) project: Option<String>,
}

impl Name {
    pub(super) fn is_bare(&self) -> bool {
        self.service.is_some() && self.project.is_none()
    }

    pub(super) fn without_project(&self) -> Self {
        Self { service: self.service.clone(), project: None }
    }

    /// Returns the selector for a command or a file.
    pub(super) fn selector(&self) -> String {
        match (&self.service, &self.project) {
            (None, Some(project)) => format!("com.docker.compose.project={project}"),
            _ => self.to_string(),
        }
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.service.as_deref().unwrap_or("*"))?;
        self.project.iter().try_for_each(|project| write!(f, ".{project}"))
    }
}

impl From<String> for Name {
    fn from(text: String) -> Self {
        let mut parts = text.splitn(2, '.').map(str::to_owned);
        let service = parts.next().filter(|service| service != "*");
        Self { service, project: parts.next() }
    }
}

impl From<Name> for String {
    fn from(name: Name) -> Self {
        name.to_string()
    }
}

/// A container. A service has at most one on each host, and a bare name is outside any project.
#[derive(Clone, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Replica {
    pub(super) name: Name,
    pub(super) host: u8,
}

impl Replica {
    pub(super) fn is_forwarder(&self) -> bool {
        self.name.service.as_deref() == Some(FORWARDER)
    }
}

impl fmt::Display for Replica {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@h{}", self.name, self.host)
    }
}

/// Projects, in which `None` stands for the containers outside any project.
pub(super) type Projects = BTreeSet<Option<String>>;

/// The containers that the operator meant by a name, including future ones.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Scope {
    pub(super) typed: Name,
    /// The projects that the name is limited to, if any.
    projects: Option<Projects>,
}

impl Scope {
    /// Takes a bare name to mean every project.
    pub(super) fn literal(name: &Name) -> Self {
        let projects = name.project.clone().map(|project| Projects::from([Some(project)]));
        Self { typed: name.clone(), projects }
    }

    /// Takes a bare name to mean only `projects`, unless there are none.
    pub(super) fn bound(name: &Name, projects: Projects) -> Self {
        if name.is_bare() && !projects.is_empty() {
            Self { typed: name.clone(), projects: Some(projects) }
        } else {
            Self::literal(name)
        }
    }

    /// Returns whether this is a bare name that means every project.
    pub(super) fn is_unbound(&self) -> bool {
        self.typed.is_bare() && self.projects.is_none()
    }

    pub(super) fn is_everything(&self) -> bool {
        self.typed == Name::default()
    }

    pub(super) fn selects(&self, container: &Name) -> bool {
        self.has_service_of(container)
            && self.projects.as_ref().is_none_or(|projects| projects.contains(&container.project))
    }

    pub(super) fn contains(&self, other: &Self) -> bool {
        let has_projects = match (&self.projects, &other.projects) {
            (None, _) => true,
            (Some(_), None) => false,
            (Some(outer), Some(inner)) => outer.is_superset(inner),
        };
        has_projects && self.has_service_of(&other.typed)
    }

    /// Returns whether `name` is a way to refer to this scope again.
    pub(super) fn is_called(&self, name: &Name) -> bool {
        self.typed.service == name.service
            && (name.is_bare() || self.projects == Self::literal(name).projects)
    }

    fn has_service_of(&self, name: &Name) -> bool {
        self.typed.service.is_none() || self.typed.service == name.service
    }
}
