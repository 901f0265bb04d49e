//! Projects with Compose's rarer settings: old names, profiles, providers and a build's SSH key.

use anyhow::ensure;

use super::site::{IDLE, Site};

#[test]
#[ignore = "needs current Compose and SSH: run `make test-deploy`"]
fn rare_settings_work_or_are_refused() -> anyhow::Result<()> {
    let site = Site::start(2, "shop")?;
    site.write_project(&project(""))?;
    site.sh(
        1,
        "echo COMPOSE_COMPATIBILITY=true >.env; mkdir app uploads; echo 'FROM weft-test' >app/Dockerfile
         docker compose up -d; docker exec shop_db_1 touch /data/rows; touch uploads/photo
         docker compose run --rm -T backup touch /archive/first",
    )?;

    disabled_backup_follows_only_its_data(&site)?;
    missing_override_is_named(&site)?;
    refused_projects_can_be_inspected(&site)?;
    site.lab.finish();
    Ok(())
}

/// The backup mounts the data of two services. The sidecar refers to a container by its name.
fn project(more: &str) -> String {
    format!(
        "services:
  web: {{build: app, command: sleep 1000000, stop_signal: KILL, volumes: ['./uploads:/uploads']}}
  db: {{{IDLE}, volumes: ['data:/data'], environment: {{A: '$UNSET', B: '$UNSET'}}}}
  sidecar: {{{IDLE}, volumes_from: [db]}}
  backup: {{{IDLE}, profiles: [tools], volumes: ['data:/data', './uploads:/uploads', 'archive:/archive']}}
{more}
volumes: {{data: , archive: }}"
    )
}

fn disabled_backup_follows_only_its_data(site: &Site) -> anyhow::Result<()> {
    let ran = site.deploy("--place web=h2")?;
    ensure!(ran.stderr.matches("UNSET").count() == 1, "expected one warning: {ran}");
    let plan = ran.ok()?;
    ensure!(plan.contains("backup has other hosts than web"), "{plan}");
    site.expect_running(&["db sidecar", "web"])?;
    site.sh(2, "docker exec shop_web_1 ls /uploads/photo")?;

    // The backup's own volume moves with the database, and it still ties nothing afterwards.
    site.deploy("--place db=h2 --place web=h1")?.ok()?;
    site.expect_running(&["web", "db sidecar"])?;
    site.sh(2, "docker run --rm -v shop_archive:/archive weft-test ls /archive/first")?;
    site.sh(2, "docker exec shop_sidecar_1 ls /data/rows")?;
    site.sh(1, "weft compose deploy").map(drop)
}

fn missing_override_is_named(site: &Site) -> anyhow::Result<()> {
    site.sh(1, "mkdir ../stash; mv compose.override.* ../stash")?;

    let ran = site.deploy("--dry-run")?;
    let output = format!("{}{}", ran.stdout, ran.stderr);
    ensure!(output.contains("is missing from this directory, but is on h2"), "{ran}");
    let ran = site.try_sh(1, "weft compose check")?;
    ensure!(ran.stdout.contains("override is missing"), "{ran}");
    let ran = site.try_sh(1, "weft compose ps")?;
    ensure!(ran.stderr.contains("override is missing"), "{ran}");

    site.sh(1, "mv ../stash/* .").map(drop)
}

fn refused_projects_can_be_inspected(site: &Site) -> anyhow::Result<()> {
    // Compose cannot print a project as JSON if a build has the path of a key.
    site.write_project(&project(
        "  store: {provider: {type: cloud}}\n  tool: {build: {context: app, ssh: [default=./key]}}",
    ))?;

    site.deploy("")?.refused(1, &["store", "`provider`"])?;
    let listing = site.sh(1, "weft compose ps; weft compose logs")?;
    ensure!(listing.contains("shop_db_1"), "{listing}");
    Ok(())
}
