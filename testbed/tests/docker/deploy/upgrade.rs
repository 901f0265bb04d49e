//! The previous release and this one deploy the same project in turn.
//!
//! The tests of `compat` continue recorded deployments, which have neither containers nor images.

use std::path::Path;

use anyhow::ensure;
use weft_testbed::previous_release;

use super::site::{IDLE, Site};

const ROWS: &str = "/named/rows /bound/rows";

#[test]
#[ignore = "needs current Compose, SSH and the previous release: run `make test-deploy`"]
fn project_passes_between_releases() -> anyhow::Result<()> {
    let previous = previous_release()?;
    let current = Path::new("weft");
    let site = start_shop(&previous)?;
    let containers = list_containers(&site)?;
    let files = list_files(&site)?;

    // The previous release has taken the writable site.conf for a file by its name.
    let refusal = site.deploy("")?.refused(1, &["can write ./site.conf"])?;
    site.declare(&refusal)?;

    let first = deploy(&site, current, "")?;
    assert_eq!(list_containers(&site)?, containers, "{first}");
    assert_eq!(list_files(&site)?, files, "{first}");
    expect_rows_on(&site, 2)?;

    // An update leaves the database alone, and sends no file that h2 does not need.
    let database = "docker inspect -f '{{.Id}} {{.State.StartedAt}}' shop-db-1";
    let database_before = site.sh(2, database)?;
    site.sh(1, "echo 2 | tee backup.sql site.conf >web/main")?;
    deploy(&site, current, "")?;
    expect_release(&site, 2)?;
    assert_eq!(site.sh(2, database)?, database_before);
    site.sh(2, "test ! -e backup.sql; test ! -e notes")?;

    // The previous release reads the new records, and fills the place that this one has blocked.
    site.sh(1, "echo 3 | tee site.conf >web/main")?;
    deploy(&site, &previous, "--force --place db=h1")?;
    expect_release(&site, 3)?;
    expect_rows_on(&site, 1)?;

    site.sh(1, "echo 4 | tee site.conf >web/main")?;
    deploy(&site, current, "--force --place db=h2")?;
    expect_release(&site, 4)?;
    expect_rows_on(&site, 2)?;

    // The hosts have kept the previous release's build too.
    site.sh(1, "echo 3 | tee site.conf >web/main")?;
    let back = deploy(&site, current, "")?;
    assert!(back.contains("earlier build"), "{back}");
    expect_release(&site, 3)?;
    site.lab.finish();
    Ok(())
}

/// Deploys web to both hosts and db to h2, and writes the rows.
fn start_shop(weft: &Path) -> anyhow::Result<Site> {
    let site = Site::start(2, "shop")?;
    site.write_project(&format!(
        "services:
  web: {{build: web, command: sleep 1d, stop_signal: KILL, volumes: ['./site.conf:/site.conf']}}
  db: {{{IDLE}, volumes: ['rows:/named', './data:/bound']}}
volumes: {{rows: }}"
    ))?;
    site.sh(
        1,
        r"mkdir notes web; echo 1 | tee backup.sql notes/plans site.conf >web/main
        printf 'FROM weft-test\nCOPY main /\n' >web/Dockerfile",
    )?;

    deploy(&site, weft, "--force --place web=h1,h2 --place db=h2")?;
    site.sh(2, &format!("echo orders | docker exec -i shop-db-1 tee {ROWS}"))?;
    Ok(site)
}

/// Deploys with the binary `weft`, and returns all of its output.
fn deploy(site: &Site, weft: &Path, options: &str) -> anyhow::Result<String> {
    site.sh(1, &format!("'{}' compose deploy {options} 2>&1", weft.display()))
}

fn list_containers(site: &Site) -> anyhow::Result<[String; 2]> {
    let list = "docker inspect -f '{{.Name}} {{.Id}} {{.State.StartedAt}}' $(docker ps -q | sort)";
    Ok([site.sh(1, list)?, site.sh(2, list)?])
}

/// Returns the names, modes, owners and checksums of the user's files on h2.
fn list_files(site: &Site) -> anyhow::Result<String> {
    let describe = r"-printf '%p %m %U:%G\n' -type f -exec md5sum {} +";
    site.sh(2, &format!("find . ! -name 'compose.*' {describe} | sort"))
}

fn expect_release(site: &Site, number: u32) -> anyhow::Result<()> {
    for host in [1, 2] {
        let release = site.sh(host, "docker exec shop-web-1 cat /main /site.conf | xargs")?;
        ensure!(release == format!("{number} {number}"), "web on h{host} has {release:?}");
    }
    Ok(())
}

fn expect_rows_on(site: &Site, host: usize) -> anyhow::Result<()> {
    site.expect_running(if host == 1 { &["db web", "web"] } else { &["web", "db web"] })?;

    let rows = site.sh(host, &format!("docker exec shop-db-1 cat {ROWS} | xargs"))?;
    ensure!(rows == "orders orders", "db on h{host} has {rows:?}");
    Ok(())
}
