//! Describes the release of the last deployment.

use time::{OffsetDateTime, macros::format_description};
use weft_terminal::output::join_with_and;

use crate::{
    deploy::facts::{Facts, records::DeploymentRecord},
    read::git::history::Ancestry,
};

/// Returns a text such as `commit 1a2b3c4d5e6f, deployed by ada on h1 at 2027-01-09 14:20 UTC`.
pub(crate) fn describe(record: &DeploymentRecord) -> Option<String> {
    let release = record.release.as_ref()?;
    let mut text = match &release.commit {
        Some(commit) if release.is_edited => format!("commit {commit:.12} with uncommitted edits"),
        Some(commit) => format!("commit {commit:.12}"),
        None => "a directory without a commit".into(),
    };

    text += if record.pending.is_some() { ", partly deployed" } else { ", deployed" };
    if !release.services.is_empty() {
        text += &format!(" for {}", join_with_and(&release.services));
    }
    Some(format!("{text} by {} on {} at {}", release.user, release.host, date(release.time)))
}

/// Warns that the deployment may undo another operator's commits.
pub(super) fn divergence(facts: &Facts) -> Option<String> {
    let last = describe(facts.fleet.latest_record())?;
    match facts.ancestry? {
        Ancestry::Descends => None,
        Ancestry::Diverges => Some(format!("HEAD does not descend from the last release: {last}.")),
        Ancestry::Unknown => Some(format!(
            "HEAD of this shallow clone may not descend from the last release: {last}."
        )),
    }
}

/// Formats a Unix time.
pub(super) fn date(time: i64) -> String {
    let format = format_description!("[year]-[month]-[day] [hour]:[minute] UTC");
    let date = OffsetDateTime::from_unix_timestamp(time).ok();
    date.and_then(|date| date.format(format).ok()).unwrap_or_else(|| time.to_string())
}
