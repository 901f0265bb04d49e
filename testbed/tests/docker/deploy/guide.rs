//! Runs `docs/guides/compose.md` as printed, on a terminal, with Miniflux and PostgreSQL.
//!
//! `services/tutorial.rs` runs the tutorial at the start of that page.

use std::path::Path;

use anyhow::{Context as _, ensure};
use weft_testbed::{Block, Engine as _, eventually, import_miniflux};

use super::site::{COMMIT, IDLE, Site, TIMEOUT};

/// The project that the guide describes.
const PROJECT: &str = r#"services:
  web:
    image: miniflux/miniflux:2.3.4
    restart: always
    ports: ["8080:8080"]
    environment:
      DATABASE_URL: postgres://postgres:secret@db/postgres?sslmode=disable
      RUN_MIGRATIONS: 1
    depends_on: [db]
  db:
    image: postgres:15
    restart: always
    environment: {POSTGRES_PASSWORD: secret}
    volumes: ["data:/var/lib/postgresql/data"]
volumes:
  data:
"#;

/// The services of each host after each block of commands.
const RUNNING: [[&str; 3]; 7] = [
    ["db", "web", "web"],
    ["db", "web", "web"],
    ["db", "web", "web"],
    ["db", "web", "web"],
    ["", "web", "db web"],
    ["", "", "db web"],
    ["", "", "db web"],
];

#[test]
#[ignore = "needs current Compose and SSH: run `make test-deploy`"]
fn guide_keeps_the_database() -> anyhow::Result<()> {
    let blocks = blocks_after_tutorial()?;
    let of = |language| blocks.iter().filter(move |block| block.language == language);
    ensure!(of("sh").count() == RUNNING.len(), "the guide has other blocks");

    let site = Site::start(3, "shop")?;
    import_miniflux(&site.lab, &site.dockers)?;
    site.write_project(PROJECT)?;
    let ignored = &of("gitignore").next().context("the guide ignores no files")?.text;
    site.sh(1, "docker compose up -d")?;
    let create = "docker compose run --rm -T -e CREATE_ADMIN=1 -e ADMIN_USERNAME=reader \
        -e ADMIN_PASSWORD=password web miniflux -run-cleanup-tasks";
    eventually(TIMEOUT, "the user is stored", || site.sh(1, create))?;

    for (block, running) in of("sh").zip(RUNNING) {
        if block.text.starts_with("ssh ") {
            deploy_from_ci(&site, block, ignored)?;
            remove_a_service(&site)?;
        } else {
            run(&site, block)?;
        }
        eventually(TIMEOUT, &format!("the user can log in after line {}", block.line), || {
            log_in(&site, running)
        })?;
    }
    site.sh(2, "grep -q reader /run/shop.sql")?;
    site.sh(1, "weft status --all --wait 90s")?;
    site.lab.finish();
    Ok(())
}

fn blocks_after_tutorial() -> anyhow::Result<Vec<Block>> {
    let page = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/guides/compose.md");
    let tutorial = Block::read_section(&page, "Tutorial: run a project on three servers")?;
    Ok(Block::read(&page)?.split_off(tutorial.len()))
}

fn run(site: &Site, block: &Block) -> anyhow::Result<()> {
    for (host, command) in block.commands() {
        if command.starts_with("weft compose deploy") {
            let output =
                site.sh(host.into(), &format!("echo y | script -qec '{command}' /dev/null"))?;
            ensure!(output.contains("Continue?"), "the command did not ask: {output}");
            // A slow step shows its progress on a line that it then erases.
            block.check_output(&output.replace("\r\x1b[K", "\n"))?;
            continue;
        }

        // The hosts share their usual home directory with this machine.
        let ran = site.try_sh(host.into(), &format!("export HOME=/run; {command}"))?;
        // An agent may remove the unused network first, as the guide explains.
        if !(command.starts_with("weft network rm")
            && ran.stderr.contains("network shop_default not found"))
        {
            ran.ok()?;
        }
    }
    Ok(())
}

/// Commits an edit in another repository, and runs the CI job's command without a terminal.
fn deploy_from_ci(site: &Site, block: &Block, ignored: &str) -> anyhow::Result<()> {
    let push = format!(
        "git init -q -b main; echo '{ignored}' >.gitignore; {COMMIT}
         [ -z \"$(git ls-files 'compose.override*')\" ]
         git clone -q . ../origin; git remote add origin ../origin
         git fetch -q; git branch -q -u origin/main
         cd ../origin; sed -i 's/RUN_MIGRATIONS: 1/&\\n      RELEASE: two/' compose.yaml; {COMMIT}"
    );
    site.sh(1, &push)?;

    // The lab's SSH servers do not admit root, so a shell stands in for the job's login.
    let ssh = r#"ssh() { (cd /var/lib; sh -c "$2" </dev/null); }"#;
    site.sh(1, &format!("{ssh}; {}", block.text))?;

    for host in [2, 3] {
        site.sh(host, "docker exec shop-web-1 env | grep -x RELEASE=two")?;
    }
    Ok(())
}

/// Checks that Compose rejects the project between the removal of a service and the next deployment.
fn remove_a_service(site: &Site) -> anyhow::Result<()> {
    site.sh(
        1,
        &format!("sed -i '/^services:/a\\  old: {{{IDLE}}}' compose.yaml; weft compose deploy"),
    )?;

    site.sh(1, "sed -i '/^  old:/d' compose.yaml")?;
    site.sh(1, "docker compose ps 2>&1 | grep 'has neither an image nor a build context'")?;

    site.sh(1, "weft compose deploy --remove-orphans; docker compose ps").map(drop)
}

fn log_in(site: &Site, running: [&str; 3]) -> anyhow::Result<()> {
    site.expect_running(&running)?;
    for (docker, services) in site.dockers.iter().zip(running) {
        if services.contains("web") {
            let address = docker.host().address();
            site.lab.underlay_sh(&format!(
                "curl -fsm 5 --noproxy '*' -u reader:password {address}:8080/v1/me"
            ))?;
        }
    }
    Ok(())
}
