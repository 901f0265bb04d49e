//! Measures whether a deployment's cost follows the change. `make bench-deploy` prints the table.
//!
//! Each measure has a reference from the same run. Where a broken meter would meet the requirement,
//! a control with a known cost checks the meter.

mod builds;
mod cpu_time;
mod large_files;
mod round_trips;
mod traffic;
mod table;
mod watch;

use self::table::Table;
use super::site::{IDLE, Site};

/// A deployment that needs no consent.
const DEPLOY: &str = "weft compose deploy";

#[test]
#[ignore = "is a benchmark: run `make bench-deploy`"]
fn cost_follows_the_change() -> anyhow::Result<()> {
    let mut table = Table::start();
    traffic::measure(&mut table)?;
    large_files::measure(&mut table)?;
    round_trips::measure(&mut table)?;
    builds::measure(&mut table)?;
    table.finish()
}

#[test]
#[ignore = "is a benchmark: run `make bench-deploy`"]
fn unchanged_deployment_takes_little_cpu_time() -> anyhow::Result<()> {
    let mut table = Table::start();
    cpu_time::measure(&mut table)?;
    table.finish()
}

/// Starts two hosts, and writes a project whose service web has `mount`.
fn start_site(mount: &str) -> anyhow::Result<Site> {
    let site = Site::start(2, "shop")?;
    site.write_project(&format!("services: {{web: {{{IDLE}, volumes: ['{mount}']}}}}"))?;

    // rsync cannot skip the banner that this file prints.
    site.sh(2, "rm -f /var/lib/ssh-host/home/.bashrc")?;
    Ok(site)
}

/// Copies the directory `site` from h1 to the SSH user's home on h2.
fn rsync(site: &Site, options: &str) -> anyhow::Result<()> {
    let address = site.lab.host(2).address();
    site.sh(1, &format!("rsync -e \"$WEFT_SSH\" {options} site {address}:")).map(drop)
}
