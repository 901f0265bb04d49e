//! The mistakes and accidents around a move that must not cost data.

use std::path::Path;

use anyhow::{Context as _, bail};
use serde_json::{Value, json};
use weft_testbed::{Block, Ran, eventually, previous_release};

use super::site::{Fault, IDLE, Site, TIMEOUT};

#[test]
#[ignore = "needs current Compose and SSH: run `make test-deploy`"]
fn old_copies_never_serve_again() -> anyhow::Result<()> {
    let site = shop("./data:/data, data:/more")?;
    site.sh(1, "docker exec shop-db-1 sh -c 'echo invoices >/more/rows'")?;
    site.deploy("--place db=h2")?.ok()?;
    assert_eq!(read(&site, 2)?, "orders");
    write(&site, 2, "newer orders")?;

    site.rsync(2)?;
    site.try_sh(1, "docker compose -f compose.yaml up -d")?.refused(1, &[])?;
    assert!(!site.running(1)?.contains("db"));
    site.deploy("")?.ok()?;
    site.expect_running(&["app", "db"])?;
    assert_eq!(read(&site, 2)?, "newer orders");

    site.deploy("--place db=h1")?.ok()?;
    assert_eq!(read(&site, 1)?, "newer orders");

    undo_retirements(&site, 2)?;
    site.sh(2, "docker compose down; docker compose -f compose.yaml up -d db")?;
    assert_eq!(
        site.sh(2, "docker exec shop-db-1 cat /data/rows /more/rows")?,
        "newer orders\ninvoices"
    );
    site.lab.finish();
    Ok(())
}

#[test]
#[ignore = "needs current Compose, SSH and the previous release: run `make test-deploy`"]
fn no_second_database_starts_unasked() -> anyhow::Result<()> {
    let site = Site::start(2, "shop")?;
    site.write_project(&format!(
        "services:
  app: {{{IDLE}}}
  cache: {{{IDLE}, volumes: ['cache:/cache']}}
  db: {{{IDLE}, volumes: ['data:/data']}}
  reader: {{{IDLE}, volumes: ['assets:/assets:ro']}}
volumes: {{assets: , cache: , data: }}"
    ))?;
    site.sh(1, "docker compose up -d; echo logo >../docker/volumes/shop_assets/_data/logo")?;
    write(&site, 1, "orders")?;
    let unforced = |options: &str| site.try_sh(1, &format!("weft compose deploy {options}"));

    // An empty volume and a missing one both get a placeholder.
    site.sh(2, "docker volume create shop_data")?;
    let plan = unforced("--place app=h1,h2")?.ok()?;
    assert!(
        plan.contains("h2 will get a placeholder for shop_assets, shop_cache and shop_data"),
        "{plan}"
    );
    assert!(unforced("")?.ok()?.contains("Every host is up to date."));
    site.sh(2, "docker compose down")?;
    for service in ["db", "cache"] {
        site.try_sh(2, &format!("docker compose -f compose.yaml up -d {service}"))?
            .refused(1, &["moved-by-weft"])?;
    }
    site.sh(2, "docker compose -f compose.yaml down; docker compose up -d")?;
    site.expect_running(&["app cache db reader", "app"])?;

    // A pruned placeholder returns, and nothing restarts for it.
    let starts = "docker inspect -f '{{.State.StartedAt}}' $(docker ps -q)";
    let started = [site.sh(1, starts)?, site.sh(2, starts)?];
    site.sh(2, "docker volume rm shop_data")?;
    assert!(unforced("")?.ok()?.contains("h2 will get a placeholder for shop_data,"));
    assert_eq!([site.sh(1, starts)?, site.sh(2, starts)?], started);

    // A further replica needs consent, or the label.
    let split = unforced("--place cache=h1,h2")?;
    assert!(split.stdout.contains("cache will have separate data on each of h1 and h2"), "{split}");
    split.refused(1, &["--force"])?;
    site.sh(1, r#"sed -i 's/^  cache: {/&labels: {weft.replicated: "true"}, /' compose.yaml"#)?;
    unforced("--place cache=h1,h2")?.ok()?;

    // A further reader replaces the placeholder with the data, and so does the previous release.
    site.deploy("--place reader=h1,h2")?.ok()?;
    let previous = previous_release()?;
    site.sh(1, &format!("'{}' compose deploy --force --place db=h2", previous.display()))?;
    site.expect_running(&["app cache reader", "app cache db reader"])?;
    assert_eq!(read(&site, 2)?, "orders");
    assert_eq!(site.sh(2, "docker exec shop-reader-1 cat /assets/logo")?, "logo");
    site.lab.finish();
    Ok(())
}

#[test]
#[ignore = "needs current Compose and SSH: run `make test-deploy`"]
fn failed_copy_restarts_the_source() -> anyhow::Result<()> {
    let site = shop("data:/data")?;
    let plan: Value =
        serde_json::from_str(&site.deploy("--place db=h2 --dry-run --format json")?.ok()?)?;
    assert_eq!(plan["hosts"], json!({"app": ["h1"], "db": ["h2"]}));
    assert_eq!(plan["moves"][0]["data"], "shop_data");

    site.try_sh(1, "weft compose deploy --place db=h2")?.refused(1, &["--force"])?;
    site.deploy("--place db=h2 --ssh false")?.refused(1, &["h2 is unreachable"])?;
    let traces = "test ! -e ../weft-deploy; ls -A; docker images -q weft.invalid/host-tools";
    assert_eq!([site.sh(1, traces)?, site.sh(2, traces)?], ["compose.yaml", ""]);

    let restarted = "h1: runs app and db";
    move_with_fault(&site, "fail", "receive")?.refused(1, &["while copying", restarted])?;
    move_with_fault(&site, "corrupt", "receive")?.refused(1, &["while verifying", restarted])?;
    // The copy is complete, and h1 has the override that starts db nowhere.
    move_with_fault(&site, "fail", "write_file .* on the destination, verifying")?
        .refused(1, &["while updating the override", restarted])?;
    site.sh(1, "docker compose config db | (! grep 'scale: 0')")?;

    site.sh(2, "docker compose up -d")?;
    site.expect_running(&["app db", ""])?;
    write(&site, 1, "newer orders")?;

    site.sh(1, "docker exec shop-db-1 dd if=/dev/urandom of=/data/large bs=1000000 count=9")?;
    let slow =
        site.deploy_with_fault("", Fault { kind: "delay", step: "receive", destination: 2 })?;
    assert!(slow.stderr.contains(" MB of about 9 MB"), "{slow}");
    slow.ok()?;
    site.try_sh(1, "docker compose -f compose.yaml up -d")?.refused(1, &["moved-by-weft"])?;
    assert_eq!(read(&site, 2)?, "newer orders");
    site.lab.finish();
    Ok(())
}

#[test]
#[ignore = "needs current Compose and SSH: run `make test-deploy`"]
fn half_retired_volume_can_be_used_again() -> anyhow::Result<()> {
    let site = Site::start(2, "shop")?;
    create_seeded_image(&site)?;
    site.write_project(&project("data:/data").replace("weft-test", "seeded"))?;
    site.sh(1, "docker compose up -d")?;
    write(&site, 1, "orders")?;

    // The data has left h1's volume, but Docker still has the volume.
    move_with_fault(&site, "fail", "docker volume on another host, retiring")?
        .refused(1, &["while retiring"])?;

    site.deploy("--place db=h1")?.ok()?;

    site.expect_running(&["app db", ""])?;
    assert_eq!(read(&site, 1)?, "orders");

    // A further replica starts empty in such a volume.
    move_with_fault(&site, "fail", "docker volume on another host, retiring")?
        .refused(1, &["while retiring"])?;
    site.deploy("--place db=h1,h2")?.ok()?;
    site.expect_running(&["app db", "db"])?;
    assert_eq!(read(&site, 2)?, "orders");

    // If current data has vanished, the service must not start without it.
    site.sh(2, "docker stop shop-db-1; mv /var/lib/docker/volumes/shop_data/_data ../aside")?;
    site.deploy("")?.refused(1, &["failed on h2"])?;
    assert_eq!(site.running(2)?, "");
    site.lab.finish();
    Ok(())
}

#[test]
#[ignore = "needs current Compose and SSH: run `make test-deploy`"]
fn leftover_marker_does_not_stop_a_move() -> anyhow::Result<()> {
    let site = shop("./data:/data")?;
    // An interrupted test for shared storage leaves such a file.
    site.sh(1, "rm data/rows; touch data/.weft-marker-0")?;

    site.deploy("--place db=h2")?.ok()?;

    site.expect_running(&["app", "db"])?;
    site.lab.finish();
    Ok(())
}

#[test]
#[ignore = "needs current Compose and SSH: run `make test-deploy`"]
fn override_is_only_a_hint() -> anyhow::Result<()> {
    let site = shop("./data:/data")?;
    site.sh(1, "docker compose down; weft compose check --write --place db=h2")?;

    site.deploy("")?.refused(1, &["./data is on h1", "--place db=h1"])?;
    let refusal = site.deploy("--place db=h1")?.refused(1, &["unconfirmed"])?;
    site.choose(&refusal, "data on h1")?;
    site.deploy("--place db=h1")?.ok()?;
    assert_eq!(read(&site, 1)?, "orders");

    site.sh(2, "rm -f data; mkdir data; echo other orders >data/rows")?;
    let refusal = site.deploy("--place db=h2")?.refused(1, &["several copies"])?;
    site.choose(&refusal, "data on h2")?;
    site.deploy("--place db=h2")?.ok()?;
    assert_eq!(read(&site, 2)?, "other orders");
    assert_eq!(site.sh(1, "cat ../weft-deploy/shop/copies/data.*.retired/rows")?, "orders");
    site.lab.finish();
    Ok(())
}

#[test]
#[ignore = "needs current Compose and SSH: run `make test-deploy`"]
fn shared_directory_is_not_copied() -> anyhow::Result<()> {
    let site = shop("./data:/data")?;
    site.sh(2, &format!("mount --bind {} /var/lib/shop", site.directory(1).display()))?;

    let state = "find . -mindepth 1 -printf '%p %C@\n'; ls ..; docker images -q; docker ps -aq";
    let before = [site.sh(1, state)?, site.sh(2, state)?];
    let dry_plan = site.deploy("--place db=h2 --dry-run")?.ok()?;
    assert_eq!([site.sh(1, state)?, site.sh(2, state)?], before);

    for plan in [dry_plan, site.deploy("--place db=h2")?.ok()?] {
        assert!(plan.contains("h1 shares ./data with h2"), "{plan}");
    }
    site.expect_running(&["app", "db"])?;
    assert_eq!(read(&site, 2)?, "orders");
    assert_eq!(site.sh(1, "ls -A data")?, "rows");
    site.lab.finish();
    Ok(())
}

#[test]
#[ignore = "needs current Compose and SSH: run `make test-deploy`"]
fn copy_is_exact() -> anyhow::Result<()> {
    let site = Site::start(2, "shop")?;
    create_seeded_image(&site)?;
    let mounts = r#"data:/data, /var/lib/keys:/etc/store, ./log:/store/log, "/var/lib/a b$$:/files", ./one.db:/store/one.db, /var/lib/private/mail:/mail"#;
    site.write_project(&project(mounts).replace("weft-test", "seeded"))?;
    site.sh(1, "install -d -m 750 ../private")?;
    site.sh(1, "echo row >one.db; docker compose up -d; docker create --name backup -v $PWD/log:/log weft-test")?;
    site.sh(1, "docker exec shop-db-1 sh -ec 'cd /data; rm installer; touch a /etc/store/key /store/log/journal /files/report /mail/a; ln a b; ln -s /none c; mkfifo d; chown 70:71 . a; chmod 2750 . a'")?;
    let list = "docker exec shop-db-1 find /data /etc/store /store/log /store/one.db /files -exec stat -c '%N %F %a %u %g %h %Y' {} + | sort";
    let before = site.sh(1, list)?;

    let plan = site.deploy("--place db=h2")?.ok()?;

    assert_eq!(site.sh(2, list)?, before);
    assert_eq!(site.sh(2, "stat -c %a ../private")?, "750");
    assert!(plan.contains("stays mounted in backup"), "{plan}");
    assert!(!plan.contains("provide the same"), "{plan}");
    site.sh(1, "test -e ../keys/key; test -e log/journal; docker rm backup")?;

    let refusal =
        site.deploy("--place db=h1")?.refused(1, &["/var/lib/keys is not empty on h1"])?;
    for command in refusal.lines().filter_map(|line| line.split('`').nth(1)) {
        site.sh(1, command)?;
    }
    site.deploy("--place db=h1 --dry-run")?.ok()?;
    site.lab.finish();
    Ok(())
}

#[test]
#[ignore = "needs current Compose and SSH: run `make test-deploy`"]
fn lost_data_needs_a_choice() -> anyhow::Result<()> {
    let site = shop("data:/data")?;
    site.deploy("--place db=h2")?.ok()?;
    for host in [1, 2] {
        site.sh(host, "docker compose down -v")?;
    }

    let refusal = site.deploy("")?.refused(1, &["only old"])?;
    site.choose(&refusal, "start empty")?;
    site.deploy("")?.ok()?;
    assert_eq!(site.sh(2, "docker exec shop-db-1 ls /data")?, "");

    site.lab.host(2).power_off()?;
    eventually(TIMEOUT, "h2 is removed", || site.sh(1, "weft node rm h2"))?;
    let refusal = site.deploy("--place db=h1")?.refused(1, &["only old"])?;
    site.choose(&refusal, "retired copy")?;
    site.deploy("--place db=h1")?.ok()?;
    assert_eq!(read(&site, 1)?, "orders");
    site.lab.finish();
    Ok(())
}

#[test]
#[ignore = "needs current Compose and SSH: run `make test-deploy`"]
fn mounts_and_detached_volumes_move() -> anyhow::Result<()> {
    let site = Site::start(2, "shop")?;
    site.write_project(&project("/data, ./files:/files"))?;
    site.sh(1, "mkdir -p files/disk; mount -t tmpfs tmpfs files/disk; touch files/a files/disk/b")?;
    site.sh(2, "mkdir files; mount -t tmpfs tmpfs files")?;
    site.deploy("")?.ok()?;
    write(&site, 1, "orders")?;
    site.sh(1, "docker compose down; mkdir ../backup; cp -a . ../backup/shop")?;
    site.try_sh(1, "cd ../backup/shop; weft compose deploy")?
        .refused(1, &["./files in /var/lib/shop"])?;

    move_with_fault(&site, "fail", "attach")?.refused(1, &["while attaching"])?;
    site.sh(2, "ln files/.weft-deploy/shop/*.received/a files")?;
    site.deploy("")?.ok()?;

    assert_eq!(read(&site, 2)?, "orders");
    for host in [1, 2] {
        site.sh(host, "test -e files/a; test -e files/disk/b")?;
    }
    site.lab.finish();
    Ok(())
}

#[test]
#[ignore = "needs current Compose and SSH: run `make test-deploy`"]
fn check_leaves_a_move_to_deploy() -> anyhow::Result<()> {
    let site = shop("/data")?;
    site.deploy("--place db=h2")?.ok()?;
    write(&site, 2, "newer orders")?;
    site.sh(2, "docker compose stop db")?;

    let report = site.sh(1, "weft compose check --write --place db=h1 --format json")?;
    let report: Value = serde_json::from_str(&report)?;
    // A formatter changes the quotes around the included file, which a deployment must still replace.
    site.sh(1, r#"sed -i "/^include/s/\"/'/g; /^include/s/':/': /g" compose.override.yaml"#)?;
    let steps = report["plan"]["commands"].as_array().context("no commands")?;
    let [step] = &steps[..] else { bail!("expected only a deployment, but got {steps:?}") };
    let deploy = step["command"].as_str().context("no command")?;
    site.sh(1, deploy).expect_err("a move without a terminal needs --force");
    site.sh(1, &format!(r#"echo y | script -qec "{deploy}" /dev/null"#))?;

    site.expect_running(&["app db", ""])?;
    assert_eq!(read(&site, 1)?, "newer orders");
    site.sh(1, r#"grep "'compose.override.hosts.yaml'" compose.override.yaml"#)?;
    site.lab.finish();
    Ok(())
}

/// Starts an application and its store on h1's bridge, with one row.
fn shop(mounts: &str) -> anyhow::Result<Site> {
    let site = Site::start(2, "shop")?;
    site.write_project(&project(mounts))?;
    site.sh(1, "docker compose up -d")?;
    write(&site, 1, "orders")?;
    Ok(site)
}

/// Gives both hosts the image `seeded`, from which Docker fills a new volume at /data.
fn create_seeded_image(site: &Site) -> anyhow::Result<()> {
    for host in [1, 2] {
        site.sh(host, "docker run --name seed --network none weft-test sh -c 'mkdir /data; touch /data/installer'; docker commit seed seeded")?;
    }
    Ok(())
}

fn move_with_fault(site: &Site, kind: &str, step: &str) -> anyhow::Result<Ran> {
    site.deploy_with_fault("--place db=h2", Fault { kind, step, destination: 2 })
}

fn project(mounts: &str) -> String {
    format!(
        "services:\n  app: {{{IDLE}, depends_on: [db]}}\n  db: {{{IDLE}, volumes: [{mounts}]}}\nvolumes: {{data: }}\n"
    )
}

fn write(site: &Site, host: usize, row: &str) -> anyhow::Result<()> {
    site.sh(host, &format!("docker exec shop-db-1 sh -c 'echo {row} >/data/rows'")).map(drop)
}

fn read(site: &Site, host: usize) -> anyhow::Result<String> {
    site.sh(host, "docker exec shop-db-1 cat /data/rows")
}

/// Runs the reference's commands for a volume and for a directory.
fn undo_retirements(site: &Site, host: usize) -> anyhow::Result<()> {
    let page = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/reference/compose.md");
    let mut blocks = Block::read_section(&page, "Retired copies")?.into_iter();
    for name in ["shop_data", "data"] {
        let commands = blocks.next().context("the reference lacks a block")?.text;
        site.sh(host, &format!("copy=$(find /var/lib -name '{name}.*.retired')\n{commands}"))?;
    }
    Ok(())
}
