//! Refuses a plan that leaves open what was deleted from the file, or that removes what may belong
//! to another file.
//!
//! All files without an `owner` key share the default owner. weft therefore cannot tell whether
//! such a file has dropped an object or a setting, or whether another file declares it.

use super::{DEFAULT_OWNER, Manifest, NetworkEntry, Problem, Step, Undeclared};

const SET_OWNER: &str = "start the file with `owner = \"default\"`";
const OTHER_FILE: &str = "if you apply several files, give this one its own `owner = \"NAME\"` \
                          instead, and apply it once with only --adopt";

/// Reports the allow policies and services of the file's owner that the file no longer declares.
pub(super) fn left_open(manifest: &Manifest, undeclared: &[Undeclared]) -> Option<Problem> {
    let owner = manifest.owner();
    let open: Vec<String> = undeclared
        .iter()
        .filter(|object| object.grants_access && object.owner.as_deref() == Some(owner))
        .map(ToString::to_string)
        .collect();
    if open.is_empty() {
        return None;
    }

    let mut remedy = "preview the removal with `--prune --dry-run`, then apply with --prune".into();
    if manifest.owner.is_none() {
        remedy = format!("{SET_OWNER}, {remedy}");
    }
    if owner == DEFAULT_OWNER {
        remedy = format!("{remedy}; {OTHER_FILE}");
    }
    let message =
        format!("the file does not declare {}, which would stay open; {remedy}", open.join(", "));
    Some(Problem { line: None, message })
}

/// Reports the steps of `--prune` if the file has no owner.
pub(super) fn pruned_without_owner(manifest: &Manifest, pruned: &[Step]) -> Option<Problem> {
    if manifest.owner.is_some() || pruned.is_empty() {
        return None;
    }

    let steps: Vec<String> = pruned.iter().map(ToString::to_string).collect();
    let message = format!(
        "the file has no owner, so --prune cannot {}; {SET_OWNER}; {OTHER_FILE}",
        steps.join(", ")
    );
    Some(Problem { line: None, message })
}

/// Reports each of the `changed` settings that a file without an owner would reset by omitting it.
pub(super) fn reset_without_owner(
    manifest: &Manifest,
    entry: &NetworkEntry,
    changed: &[&str],
) -> Vec<Problem> {
    if manifest.owner.is_some() {
        return Vec::new();
    }

    let network = &entry.request.name;
    let omitted = changed.iter().filter(|key| !entry.place.keys.contains_key(**key));
    let problems = omitted.map(|key| {
        let message = format!(
            "the file has no owner, so it cannot reset {key} of network {network} by omitting it; \
             set the key, or {SET_OWNER}; {OTHER_FILE}"
        );
        entry.place.problem(key, message)
    });
    problems.collect()
}
