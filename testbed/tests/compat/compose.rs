//! The exit statuses and JSON of `weft compose check`, and the file that it writes.

use std::fs;

use anyhow::ensure;
use serde_json::Value;
use weft_testbed::Docker;

use crate::{
    shapes,
    snapshot::{self, Lines},
};

#[test]
#[ignore = "needs current Compose: run `make test-upgrade`"]
fn compose_check_is_kept() -> anyhow::Result<()> {
    let (lab, dockers) = Docker::on_cluster(2)?;
    let (released, dir) =
        (snapshot::workspace().join("testbed/released/compose"), lab.dir().join("shop"));
    fs::create_dir(&dir)?;
    fs::copy(released.join("compose.yaml"), dir.join("compose.yaml"))?;
    let sh = |script: &str| dockers[0].script(&format!("cd {}; {script}", dir.display()));
    sh("mkdir data; touch data/orders")?.ok()?;
    let mut lines = Lines::default();
    for command in [
        "weft compose check",
        "weft compose check -f missing.yaml",
        "weft compose check --write compose.yaml",
        "weft compose check --write",
        "weft compose check -f compose.yaml -f compose.weft.yaml",
    ] {
        let ran = sh(&format!("{command} --format json"))?;
        lines.insert(format!("{command} exits {}", ran.code));
        let report: Value = serde_json::from_str(&ran.stdout).unwrap_or_default();
        shapes::json(&format!("{command} "), &report, &mut lines);
        let findings = report["findings"].as_array().into_iter().flatten();
        // Some notes depend on the release of Docker.
        let problems = findings.filter(|it| it["severity"] == "problem");
        lines.extend(problems.map(|it| format!("{command} has {} {}", it["severity"], it["id"])));
    }
    snapshot::check("compose", &lines)?;

    let written = dir.join("compose.weft.yaml");
    if let Some(release) = snapshot::recording() {
        fs::create_dir_all(released.join("written"))?;
        fs::copy(&written, released.join(format!("written/{release}.yaml")))?;
    }
    for recorded in fs::read_dir(released.join("written"))? {
        let before = fs::read_to_string(recorded?.path())?;
        fs::write(&written, &before)?;
        sh("weft compose check --write")?.ok()?;
        let after = fs::read_to_string(&written)?;
        ensure!(after == before, "{before}\nbecame\n{after}");
    }
    lab.finish();
    Ok(())
}
