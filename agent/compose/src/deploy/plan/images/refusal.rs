//! The reasons for which images have no plan, each with its remedy.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
};

use anyhow::anyhow;
use weft_executor::paths::Paths;
use weft_shell::command;
use weft_terminal::output::join_with_and;

use crate::deploy::facts::{
    Facts,
    recipes::{Exposure, IgnoreLine},
    workspace::Workspace,
};

#[derive(Debug, Eq, PartialEq)]
pub(crate) enum Refusal {
    /// No host has the image, and its service must not pull it.
    NoImage { tag: String },
    /// The images or the contexts of these services would take something to another host.
    Exposed { services: BTreeSet<String>, exposures: BTreeSet<Exposure> },
    /// The service would take an image with data along, and the command does not update it.
    ImageHasData { service: String },
    /// Another host would have to build the service, with this host's SSH key or agent.
    RemoteSsh { service: String },
    /// The service mounts an image by a tag, which can name another version on each host.
    MountedTag { service: String, tag: String },
    /// A move would take sources of the service's image out of the directory.
    MovedSources { service: String, path: PathBuf },
}

impl Refusal {
    pub(crate) fn explain(self, facts: &Facts) -> anyhow::Error {
        let workspace = &facts.fleet.workspace;
        match self {
            Self::NoImage { tag } => anyhow!(
                "no host has the image {tag}, and its pull_policy is never; load it on this host"
            ),
            Self::Exposed { services, exposures } => {
                anyhow!(describe_exposures(&services, &exposures, workspace))
            }
            Self::ImageHasData { service } => anyhow!(
                "the image of {service} may contain data or a secret, so it must be built again \
                 before it goes to another host; also name {service} in this command"
            ),
            Self::RemoteSsh { service } => anyhow!(
                "{service} needs another architecture than this host has, and its build.ssh works \
                 only here; pass the key in build.secrets instead, or run this command on a host \
                 of that architecture"
            ),
            Self::MountedTag { service, tag } => anyhow!(
                "{service} has an entry with `type: image` in volumes, and its tag {tag} can name \
                 another version on each host; add the image's digest to its source, or copy its \
                 files in a Dockerfile with `COPY --from`"
            ),
            Self::MovedSources { service, path } => anyhow!(
                "{} would move to another host as data, but has sources of the image of {service}; \
                 add :ro to its mounts, and mount the paths that a service writes separately",
                shown(&path, workspace).display()
            ),
        }
    }
}

fn describe_exposures(
    services: &BTreeSet<String>,
    exposures: &BTreeSet<Exposure>,
    workspace: &Workspace,
) -> String {
    let mut edits = Paths::default();
    let mut missing = Paths::default();
    let mut lines: BTreeMap<&Path, BTreeSet<&str>> = BTreeMap::new();
    for exposure in exposures {
        match exposure {
            Exposure::Data(IgnoreLine { file, line })
            | Exposure::Secret { ignore: IgnoreLine { file, line }, .. } => {
                lines.entry(file).or_default().insert(line);
            }
            Exposure::Edit(path) => drop(edits.insert(shown(path, workspace))),
            Exposure::NoIgnoreFile(file) => drop(missing.insert(shown(file, workspace))),
        }
    }

    let has_secret = exposures.iter().any(|exposure| matches!(exposure, Exposure::Secret { .. }));
    let content = if has_secret {
        "another service's secret"
    } else {
        "uncommitted files in a writable mount, which may be a service's data"
    };
    let mut text = format!(
        "cannot send the build of {} to another host, because its context has {content}",
        join_with_and(services)
    );
    if !edits.is_empty() {
        let paths: Vec<_> = edits.iter().map(|path| path.display()).collect();
        text += &format!(
            "\nA service can write {}, and Git has another version. If the change is yours, run \
             `{}`. Otherwise list the file in the .dockerignore of its build context.",
            edits.describe(),
            command!("git add {}", paths)
        );
    }
    if !missing.is_empty() {
        text += &format!(
            "\nA service can write the whole context, and without Git its data looks like the \
             sources. Create {}, and list the paths that the service writes.",
            missing.describe()
        );
    }
    if exposures.iter().any(|exposure| matches!(exposure, Exposure::Data(_))) {
        text += "\nIn a writable mount, a file is data unless Git tracks it. If a path below is a \
                 source, run `git add` on it or add :ro to its mount, and do not ignore it.";
    }

    for (file, lines) in lines {
        text += &format!(
            "\nFor the data and secrets, add these lines to {}:",
            shown(file, workspace).display()
        );
        text.extend(lines.iter().map(|line| format!("\n  {line}")));
    }
    text
}

fn shown(path: &Path, workspace: &Workspace) -> PathBuf {
    workspace.inside(path).unwrap_or_else(|| path.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_exposure_has_its_remedy() {
        let ignore =
            |line: &str| IgnoreLine { file: "/srv/shop/.dockerignore".into(), line: line.into() };
        let exposures = BTreeSet::from([
            Exposure::Data(ignore("data")),
            Exposure::Secret { ignore: ignore("db.key"), users: BTreeSet::new() },
            Exposure::Edit("/srv/shop/app/my code".into()),
            Exposure::NoIgnoreFile("/srv/other/.dockerignore".into()),
        ]);
        let workspace = Workspace { directory: "/srv/shop".into(), ..Workspace::default() };

        let text = describe_exposures(&["web".into()].into(), &exposures, &workspace);

        assert!(text.contains("`git add './app/my code'`"), "{text}");
        assert!(text.contains("the .dockerignore of its build context"), "{text}");
        assert!(text.contains("Create /srv/other/.dockerignore"), "{text}");
        assert!(text.ends_with("add these lines to ./.dockerignore:\n  data\n  db.key"), "{text}");
    }
}
