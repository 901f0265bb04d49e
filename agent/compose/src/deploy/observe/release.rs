//! Reads the commit and the operator of this deployment.

use std::env;

use crate::{
    deploy::facts::{Facts, records::ReleaseRecord},
    read::git::Git,
};

/// Sets the release in `facts`, and its relation to the last one.
pub(super) fn read(facts: &mut Facts, git: Option<&Git>) -> anyhow::Result<()> {
    let here = facts.fleet.local();
    facts.release = ReleaseRecord {
        services: facts.options.services.clone(),
        user: env::var("SUDO_USER").unwrap_or_else(|_| here.system.login_name.clone()),
        host: here.name.clone(),
        time: facts.observed / 1_000_000_000,
        ..ReleaseRecord::default()
    };

    let Some(git) = git else { return Ok(()) };
    let Some(head) = git.head()? else { return Ok(()) };
    let last = facts.fleet.latest_record().release.as_ref();
    let last_commit = last.and_then(|release| release.commit.as_ref());

    facts.ancestry = last_commit.map(|commit| git.ancestry(commit)).transpose()?;
    facts.release.is_edited = git.is_edited()?;
    facts.release.commit = Some(head);
    Ok(())
}
