//! A broken release harms only its first replica, and the plan names every restart.

use anyhow::ensure;
use weft_testbed::eventually;

use super::site::{IDLE, Site, TIMEOUT};

const SITE: &str = "
services:
  web:
    image: weft-test
    restart: always
    stop_signal: KILL
    command: sh /start.sh
    volumes: ['./start.sh:/start.sh:ro', './html:/html:ro']
    # Docker itself would call a broken replica healthy for ten minutes.
    healthcheck: {test: grep -q good /html/page, interval: 1s, retries: 600}
  worker:
    image: weft-test
    stop_signal: KILL
    command: sleep 1d
    volumes: ['./jobs:/jobs:ro']
";

#[test]
#[ignore = "needs current Compose and SSH: run `make test-deploy`"]
fn broken_files_stay_at_the_first_replica() -> anyhow::Result<()> {
    let site = Site::start(2, "shop")?;
    site.write_project(SITE)?;
    site.sh(1, "mkdir html; echo good >html/page; echo 1 >jobs; echo exec sleep 1d >start.sh")?;
    site.deploy("--place web=h1,h2 --place worker=h2")?.ok()?;

    site.sh(1, "echo exit 1 >start.sh")?;
    site.deploy("--timeout 8s")?.refused(1, &["failed on h1", "h2: runs web and worker"])?;
    site.sh(2, "docker restart shop-web-1; docker exec shop-web-1 grep sleep /start.sh")?;
    site.sh(1, "echo exec sleep 1d >start.sh")?;
    site.deploy("")?.ok()?;

    // A directory restarts nothing, so only a later probe can show that it is broken.
    site.sh(1, "echo broken >html/page")?;
    for _ in 0..2 {
        site.deploy("--timeout 8s")?.refused(1, &["fails its health check with its new files"])?;
        assert_eq!(site.sh(2, "cat html/page")?, "good");
    }

    site.sh(1, "echo good again >html/page; echo 2 >jobs")?;
    site.deploy("web")?.ok()?;
    assert_eq!(site.sh(2, "cat html/page jobs")?, "good again\n1");
    site.deploy("")?.ok()?;
    assert_eq!(site.sh(2, "docker exec shop-worker-1 cat /jobs")?, "2");

    // While h2 is unreachable, the replica on h1 is the last.
    let container = site.sh(1, "docker ps -q")?;
    site.sh(1, "sed -i 's/retries: 600/retries: 500/' compose.yaml")?;
    let refusal = site.deploy("--ssh false")?;
    ensure!(refusal.code == 1 && refusal.stdout.contains("web will not be updated"), "{refusal}");
    assert_eq!(site.sh(1, "docker ps -q")?, container);

    let named = site.deploy("--ssh false web")?;
    ensure!(named.stdout.contains("web will be down while it restarts"), "{named}");
    assert_ne!(site.sh(1, "docker ps -q")?, container);
    site.lab.finish();
    Ok(())
}

#[test]
#[ignore = "needs current Compose and SSH: run `make test-deploy`"]
fn plan_names_what_compose_replaces() -> anyhow::Result<()> {
    let site = Site::start(2, "shop")?;
    site.write_project(&format!(
        "
x-next: &next weft-test
services:
  api: {{{IDLE}, deploy: {{replicas: 2}}, ulimits: {{core: 0}}}}
  db: {{<<: {{{IDLE}}}, image: *next, environment: {{VERSION: one}}, volumes: ['data:/data']}}
volumes: {{data: }}
networks: {{default: {{labels: {{team: one}}}}}}"
    ))?;
    site.sh(1, "echo COMPOSE_REMOVE_ORPHANS=true >.env; docker tag weft-test weft-next")?;
    site.deploy("--place api=h2 --place db=h2")?.ok()?;

    let edits = [
        ("VERSION: one", "VERSION: two", "db will restart on h2, because its settings", true),
        // Only h1 has this tag, so the dry run on h2 must do without it.
        ("next weft-test", "next weft-next", "db will restart on h2, because its settings", true),
        ("replicas: 2", "replicas: 1", "api will keep only 1 of its replicas on h2", false),
        (
            "team: one",
            "team: two",
            "db will restart on h2, because the settings of a network",
            true,
        ),
    ];
    for (old, new, announcement, restarts_db) in edits {
        let started = || site.sh(2, "docker inspect -f '{{.State.StartedAt}}' shop-db-1");
        let before = started()?;
        site.sh(1, &format!("sed -i 's/{old}/{new}/' compose.yaml"))?;

        let plan = site.deploy("")?.ok()?;

        ensure!(plan.contains(announcement), "{plan}");
        assert_eq!(started()? != before, restarts_db, "{plan}");
    }
    site.lab.finish();
    Ok(())
}

#[test]
#[ignore = "needs current Compose and SSH: run `make test-deploy`"]
fn move_runs_hooks_and_restarts_a_proxy_with_visitors() -> anyhow::Result<()> {
    let site = Site::start(2, "shop")?;
    site.write_project(&format!(
        "
services:
  store:
    <<: {{{IDLE}}}
    volumes: ['data:/data']
    pre_stop: [{{command: sh -c 'echo saved >>/data/rows'}}]
  proxy:
    image: weft-test
    stop_signal: KILL
    command: sh -c 'getent hosts store >/upstream; exec sleep 1d'
    labels: {{weft.publish: '8080:80'}}
    depends_on: [store]
    tmpfs: [/ready]
    post_start: [{{command: touch /ready/yes}}]
volumes: {{data: }}"
    ))?;
    site.deploy("")?.ok()?;

    let plan = site.deploy("--place store=h2")?.ok()?;

    ensure!(plan.contains("proxy will restart on h1, to reconnect to store"), "{plan}");
    assert_eq!(site.sh(2, "docker exec shop-store-1 cat /data/rows")?, "saved");
    eventually(TIMEOUT, "the proxy has the new address", || {
        site.sh(
            1,
            "docker exec shop-proxy-1 sh -c 'getent hosts store | cmp /upstream && ls /ready/yes'",
        )
    })?;
    site.lab.finish();
    Ok(())
}
