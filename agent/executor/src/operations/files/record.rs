//! Reads and changes the record of the project's files without sending all of it.

use anyhow::Context as _;
use nix::unistd::geteuid;
use serde::Deserialize;

use crate::{
    operations::{Account, Operation, step::Step},
    paths::{text, text_checksum},
    protocol::{
        data::{ReadRecords, WriteRecord},
        files::{ChecksumRecord, PatchRecord, RECORD, Versions},
    },
};

#[derive(Deserialize)]
struct Record {
    #[serde(default, with = "text::keys")]
    versions: Versions,
}

impl Operation for ChecksumRecord {
    const ACCOUNT: Account<'static> = Account::Root;

    fn perform(self, step: &mut Step<'_>) -> anyhow::Result<String> {
        Ok(text_checksum(&read(step)?))
    }
}

impl Operation for PatchRecord {
    const ACCOUNT: Account<'static> = Account::Root;

    fn perform(self, step: &mut Step<'_>) -> anyhow::Result<bool> {
        let Some(json) = self.patch.apply(&read(step)?) else { return Ok(false) };
        WriteRecord { name: RECORD.into(), json }.perform(step)?;
        Ok(true)
    }
}

/// Returns `None` unless this is root, who alone can read the record.
pub(super) fn versions(step: &mut Step<'_>) -> anyhow::Result<Option<Versions>> {
    if !geteuid().is_root() {
        return Ok(None);
    }
    let record: Record =
        serde_json::from_str(&read(step)?).with_context(|| format!("cannot parse {RECORD}"))?;
    Ok(Some(record.versions))
}

fn read(step: &mut Step<'_>) -> anyhow::Result<String> {
    let text = ReadRecords { names: vec![RECORD.into()] }.perform(step)?.pop().flatten();
    Ok(text.unwrap_or_else(|| "{}".into()))
}
