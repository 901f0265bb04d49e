//! The memory and the reads for 200 MB of media that Git tracks, and a service mounts without `:ro`.

use std::fs;

use anyhow::{Context as _, ensure};

use super::{
    super::site::{COMMIT, Site},
    DEPLOY, rsync, start_site,
    table::{Row, Table},
    watch,
};

const ADD_MEDIA: &str = "for n in $(seq 10); do yes $n | head -c 20MB >site/media/$n; done";
const MEDIA_MB: u64 = 200;
const MAX_ADDED_MEMORY_MB: u64 = 20;

/// Prints the peak memory in kB of the last background command, and of any weft that it starts,
/// until it exits. `time` would report Compose's memory instead, as long as that is larger.
const SAMPLE_MEMORY: &str = r#"
while kill -0 $! 2>/dev/null; do
  cat /proc/[0-9]*/status 2>/dev/null |
    awk -v first=$! '/^Name:/ {name = $2} /^Pid:/ {pid = $2} /^VmHWM:/ && name ~ /^weft/ && pid >= first {print $2}'
  sleep 0.1
done
wait $!"#;

pub(super) fn measure(table: &mut Table) -> anyhow::Result<()> {
    let site = start_site("./site:/site")?;
    site.sh(1, "sed -i '1i x-weft: {files: [./site]}' compose.yaml")?;
    site.sh(1, &format!("mkdir -p site/media; touch site/media/.keep; git init -q .; {COMMIT}"))?;

    measure_memory(&site, table)?;
    measure_reads(&site, table)?;
    site.lab.finish();
    Ok(())
}

fn measure_memory(site: &Site, table: &mut Table) -> anyhow::Result<()> {
    let reference = peak_memory_mb(site)?;
    site.sh(1, &format!("{ADD_MEDIA}; {COMMIT}"))?;
    let peak = peak_memory_mb(site)?;

    table.add(Row {
        measure: "Memory with a 200 MB tracked directory",
        weft: format!("{peak} MB"),
        reference: format!("An empty one: {reference} MB"),
        required: "At most 20 MB more",
        is_met: peak <= reference + MAX_ADDED_MEMORY_MB,
    });
    Ok(())
}

/// Returns the higher peak of a deployment that sends the directory, and of an unchanged one.
fn peak_memory_mb(site: &Site) -> anyhow::Result<u64> {
    let mut peak_kb = None;
    for options in ["--place web=h2", ""] {
        for sample in site.sh(1, &format!("{DEPLOY} {options} >&2 &{SAMPLE_MEMORY}"))?.lines() {
            peak_kb = peak_kb.max(Some(sample.parse::<u64>()?));
        }
    }
    Ok(peak_kb.context("the command's memory was never sampled")? / 1000)
}

/// An unchanged deployment has already run, which may read the files that had only just been written.
fn measure_reads(site: &Site, table: &mut Table) -> anyhow::Result<()> {
    rsync(site, "-a")?;
    let reference = opened_mb(site, || rsync(site, "-a"))?;
    let control = opened_mb(site, || rsync(site, "-a --checksum"))?;
    ensure!(control == 2 * MEDIA_MB, "the meter has seen {control} MB of rsync's checksums");

    let opened = opened_mb(site, || site.sh(1, DEPLOY).map(drop))?;
    table.add(Row {
        measure: "Content opened on both hosts by an unchanged deployment",
        weft: format!("{opened} MB"),
        reference: format!("rsync: {reference} MB, with --checksum {control} MB"),
        required: "None",
        is_met: opened == 0,
    });
    Ok(())
}

/// Adds a file's size for each time that `action` opens it, in the original and in both copies.
fn opened_mb(site: &Site, action: impl FnOnce() -> anyhow::Result<()>) -> anyhow::Result<u64> {
    let home = site.lab.host(2).dir().join("lib/ssh-host/home");
    let media = [site.directory(1), site.directory(2), home].map(|root| root.join("site/media"));

    let mut bytes = 0;
    for path in watch::opened_files(&media, action)? {
        bytes += fs::metadata(path)?.len();
    }
    Ok(bytes / 1_000_000)
}
