//! The CPU time of an unchanged deployment on its own host, with all the programs that it starts.
//!
//! Most of it goes to starting Docker's client and Compose, so the unit is one such run.

use anyhow::Context as _;

use super::{
    super::site::{IDLE, Site},
    DEPLOY,
    table::{Row, Table},
};

const REPETITIONS: u32 = 5;
const MAX_RUNS: f64 = 15.0;

pub(super) fn measure(table: &mut Table) -> anyhow::Result<()> {
    let site = Site::start(2, "shop")?;
    site.write_project(&format!(
        "services:
  web: {{build: web, command: sleep 1d, stop_signal: KILL, volumes: ['./site.conf:/site.conf:ro']}}
  db: {{{IDLE}, volumes: ['data:/data']}}
volumes: {{data: }}"
    ))?;
    site.sh(1, "mkdir web; echo FROM weft-test >web/Dockerfile; echo listen >site.conf")?;
    site.deploy("--place web=h1,h2")?.ok()?;

    let reference = cpu_seconds(&site, "docker compose config")?;
    let deployment = cpu_seconds(&site, DEPLOY)?;
    table.add(Row {
        measure: "CPU time of an unchanged deployment, on its own host",
        weft: format!("{deployment:.2} s"),
        reference: format!("`docker compose config`: {reference:.2} s"),
        required: "At most 15 times as much",
        is_met: deployment <= reference * MAX_RUNS,
    });
    site.lab.finish();
    Ok(())
}

/// Returns the mean time of `command` on h1, in user space and in the kernel.
fn cpu_seconds(site: &Site, command: &str) -> anyhow::Result<f64> {
    let runs = format!("for n in $(seq {REPETITIONS}); do {command} >/dev/null 2>&1 || exit; done");
    let times = site.sh(1, &format!("bash -c 'TIMEFORMAT=\"%U %S\"; time {runs}' 2>&1"))?;

    let (user, system) = times.split_once(' ').with_context(|| format!("no times in {times:?}"))?;
    Ok((user.parse::<f64>()? + system.parse::<f64>()?) / f64::from(REPETITIONS))
}
