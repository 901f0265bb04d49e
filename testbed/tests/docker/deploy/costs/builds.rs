//! The writes for a one-line edit in a build context with 200 MB of files that no Dockerfile uses.

use anyhow::ensure;

use super::{
    super::site::{COMMIT, Site},
    DEPLOY,
    table::{Row, Table},
    watch,
};

const PROJECT: &str = "services:
  web: {build: {context: ., dockerfile: web/Dockerfile}, command: sleep 1d, stop_signal: KILL}
  jobs: {build: {context: ., dockerfile: jobs/Dockerfile}, command: sleep 1d, stop_signal: KILL}";
const FILES: &str = r"mkdir dumps jobs web; echo dumps >.gitignore
    for n in $(seq 10); do head -c 20MB /dev/urandom >dumps/$n; done
    for service in jobs web; do
      printf 'FROM weft-test\nCOPY %s/main /\n' $service >$service/Dockerfile; echo first >$service/main
    done";
const MAX_ADDED_GROWTH_MB: i64 = 20;

pub(super) fn measure(table: &mut Table) -> anyhow::Result<()> {
    let site = Site::start(2, "shop")?;
    site.write_project(PROJECT)?;
    site.sh(1, &format!("{FILES}; git init -q .; {COMMIT}"))?;

    let reference = cost_of_edit(&site, "docker compose build", "second")?;
    let cost = cost_of_edit(&site, &format!("{DEPLOY} --place web=h2"), "third")?;
    ensure!(site.sh(2, "docker exec shop-web-1 cat /main")? == "third", "the edit has not arrived");

    table.add(Row {
        measure: "Paths written in the project for a one-line edit beside 200 MB",
        weft: format!("{} {}", cost.written.len(), cost.written.join(" ")).trim_end().into(),
        reference: format!("Compose: {}", reference.written.len()),
        required: "None",
        is_met: cost.written.is_empty(),
    });
    table.add(Row {
        measure: "Growth of Docker's directory, for the first build and that edit",
        weft: format!("{} MB", cost.growth_mb),
        reference: format!("Compose: {} MB", reference.growth_mb),
        required: "At most 20 MB more",
        is_met: cost.growth_mb <= reference.growth_mb + MAX_ADDED_GROWTH_MB,
    });
    site.lab.finish();
    Ok(())
}

struct Cost {
    /// The paths in h1's project that the command has written after the edit.
    written: Vec<String>,
    /// This includes the first run, because a cache that has the context would grow no further.
    growth_mb: i64,
}

/// Runs `command`, writes `text` to a source, and runs the command again.
fn cost_of_edit(site: &Site, command: &str, text: &str) -> anyhow::Result<Cost> {
    let before = docker_directory_mb(site)?;
    site.sh(1, command)?;

    let roots = [site.directory(1)];
    let edit = format!("echo {text} >web/main");
    let control = watch::written_paths(&roots, || site.sh(1, &edit).map(drop))?;
    ensure!(control == [roots[0].join("web/main")], "the meter has seen the edit as {control:?}");

    let mut written = Vec::new();
    for path in watch::written_paths(&roots, || site.sh(1, command).map(drop))? {
        let name = path.strip_prefix(&roots[0])?.display().to_string();
        // A deployment may create a marker for a moment, to detect shared storage.
        if !name.starts_with(".weft-marker-") {
            written.push(name);
        }
    }
    Ok(Cost { written, growth_mb: docker_directory_mb(site)? - before })
}

fn docker_directory_mb(site: &Site) -> anyhow::Result<i64> {
    Ok(site.sh(1, "du -sx --block-size 1000000 /var/lib/docker | cut -f 1")?.parse()?)
}
