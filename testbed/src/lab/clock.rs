//! Changes the time that weft sees on a lab host, by preloading `clock.c`.

use std::{
    fs::{self, File},
    os::unix::fs::{FileExt as _, PermissionsExt as _},
    process::Command,
    time::Duration,
};

use anyhow::Context as _;

use crate::{Host, Lab, Ran};

/// The clock of a lab's agents. A test advances it instead of waiting for a long timer.
#[derive(Debug)]
pub struct Clock {
    /// The offset file of each host, which its processes have mapped.
    files: Vec<File>,
    seconds: i64,
}

impl Clock {
    /// Takes over the clock of every later `weft` process in `lab`.
    ///
    /// # Errors
    ///
    /// Fails if `cc` is not installed.
    pub fn install(lab: &Lab) -> anyhow::Result<Self> {
        let files = lab.hosts().iter().map(|host| preload(host, 0));
        Ok(Self { files: files.collect::<anyhow::Result<_>>()?, seconds: 0 })
    }

    /// Moves the wall clock and the monotonic clock forward by whole seconds. Each agent notices
    /// when it next wakes up. The timeouts of requests in progress expire too.
    ///
    /// # Errors
    ///
    /// Fails if an offset file cannot be written.
    pub fn advance(&mut self, span: Duration) -> anyhow::Result<()> {
        self.seconds += i64::try_from(span.as_secs())?;
        self.files.iter().try_for_each(|file| write_offsets(file, self.seconds, self.seconds))
    }
}

/// Shifts the wall clock of every later `weft` process on `host` by `offset`, such as `+400d`.
///
/// # Errors
///
/// Fails if `cc` is not installed, or `offset` is not a number followed by `s`, `m`, `h` or `d`.
pub fn set_clock(host: &Host, offset: &str) -> anyhow::Result<()> {
    let units = [('s', 1), ('m', 60), ('h', 3600), ('d', 86_400)];
    let seconds = units.into_iter().find_map(|(unit, seconds)| {
        Some(offset.strip_suffix(unit)?.parse::<i64>().ok()? * seconds)
    });
    preload(host, seconds.with_context(|| format!("invalid clock offset {offset:?}"))?).map(drop)
}

/// Replaces the host's `weft` with a script that preloads the library. Returns a new offset file,
/// which shifts the wall clock by `wall` seconds.
fn preload(host: &Host, wall: i64) -> anyhow::Result<File> {
    let [wrapper, binary, source, library, offsets, new] =
        ["bin/weft", "weft", "clock.c", "clock.so", "clock", "clock.new"]
            .map(|name| host.dir().join(name));
    let file = File::create(&new)?;
    write_offsets(&file, wall, 0)?;
    fs::rename(new, &offsets)?;
    if binary.exists() {
        return Ok(file);
    }

    fs::write(&source, include_str!("clock.c"))?;
    let mut compile = Command::new("cc");
    compile.args(["-shared", "-fPIC", "-o"]).arg(&library).arg(source).arg("-ldl");
    Ran::run(compile, "cc clock.c".into())?.ok()?;
    fs::rename(&wrapper, &binary)?;
    let [binary, library, offsets] = [&binary, &library, &offsets].map(|path| path.display());
    let variables = format!("LD_PRELOAD={library} LAB_CLOCK={offsets}");
    fs::write(&wrapper, format!("#!/bin/sh\n{variables} exec {binary} \"$@\"\n"))?;
    fs::set_permissions(&wrapper, fs::Permissions::from_mode(0o755))?;
    Ok(file)
}

fn write_offsets(file: &File, wall: i64, monotonic: i64) -> anyhow::Result<()> {
    Ok(file.write_all_at([wall, monotonic].map(i64::to_ne_bytes).as_flattened(), 0)?)
}
