//! Makes the disk of a host's agent fail, by preloading `disk.c`.

use std::{fs, process::Command};

use serde::{Deserialize, Serialize};

use crate::{Host, Lab, Ran, lab::agent::PRELOAD};

/// The state of the disk under an agent. The host's other programs are not affected.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Disk {
    Good,
    /// Each flush takes 3 s.
    Slow,
    /// Each flush fails with `ENOSPC`.
    Full,
    /// No flush returns.
    Hanging,
}

impl Disk {
    /// Takes over the flushes of every agent that starts in `lab` from now on.
    ///
    /// # Errors
    ///
    /// Fails if `cc` is not installed.
    pub fn install(lab: &Lab) -> anyhow::Result<()> {
        fs::write(lab.dir().join("disk.c"), include_str!("disk.c"))?;
        let mut compile = Command::new("cc");
        compile.args(["-shared", "-fPIC", "-o", PRELOAD, "disk.c"]).current_dir(lab.dir());
        Ran::run(compile, "cc disk.c".into())?.ok().map(drop)
    }

    /// Gives the disk of `host` this state, until the next change or reboot.
    ///
    /// # Errors
    ///
    /// Fails if the host is powered off.
    pub fn set_on(self, host: &Host) -> anyhow::Result<()> {
        let state = format!("{self:?}").to_lowercase();
        host.sh(&format!("rm -f /run/disk-*; touch /run/disk-{state}")).map(drop)
    }
}
