//! Deployments that move no data, and the refusals before them.

use weft_testbed::Engine as _;

use super::site::{IDLE, Site};

#[test]
#[ignore = "needs current Compose and SSH: run `make test-deploy`"]
fn unsafe_requests_change_nothing() -> anyhow::Result<()> {
    let site = Site::start(2, "shop")?;
    site.write_project(&format!(
        "services:
  web: {{{IDLE}, volumes: ['uploads:/data'], environment: [COLOUR]}}
  worker: {{{IDLE}, volumes: ['uploads:/data']}}
  editor: {{{IDLE}, volumes: ['.:/src']}}
volumes: {{uploads: }}"
    ))?;
    site.sh(1, "docker compose up -d")?;

    site.deploy("--place worker=h1,h2")?.refused(1, &["web"])?;
    site.deploy("--place editor=h2")?.refused(1, &["whole directory", ":ro"])?;
    site.try_sh(1, "COLOUR=red weft compose deploy")?
        .refused(1, &["depends on COLOUR in", ".env"])?;
    site.try_sh(1, "flock /var/lib/weft-compose weft compose deploy")?
        .refused(1, &["another deployment"])?;
    site.try_sh(1, "echo n | script -qec 'weft compose deploy' /dev/null >&2")?
        .refused(1, &["declined"])?;

    let wrong_host = format!("--place web=h2 --host h2={}", site.dockers[0].host().address());
    site.deploy(&wrong_host)?.refused(1, &["another node"])?;

    site.sh(2, "mount -t tmpfs -o size=1m tmpfs /var/lib/shop")?;
    site.deploy("--place web=h2")?.refused(1, &["h2 needs", "free"])?;

    site.expect_running(&["editor web worker", ""])?;
    assert_eq!(site.sh(1, "ls -A")?, "compose.yaml");

    site.sh(1, "docker compose down -v")?;
    site.write_project(&format!(
        "services:
  web: {{{IDLE}, volumes: ['nfs:/data']}}
  worker: {{{IDLE}, volumes: ['nfs:/data']}}
volumes: {{nfs: {{driver_opts: {{type: nfs, o: addr=127.0.0.1, device: ':/media'}}}}}}"
    ))?;
    site.sh(2, "umount -l /var/lib/shop")?;
    site.deploy("--place web=h1 --place worker=h2 --dry-run")?.ok()?;
    site.lab.finish();
    Ok(())
}

#[test]
#[ignore = "needs current Compose and SSH: run `make test-deploy`"]
fn update_respects_each_host() -> anyhow::Result<()> {
    let site = Site::start(2, "shop")?;
    site.write_project(&format!(
        "services:
  web: {{{IDLE}, environment: [COLOUR], volumes: ['./.env:/app/.env']}}
  tool: {{build: ., command: sleep 1000000, stop_signal: KILL, profiles: [tools]}}"
    ))?;
    site.sh(1, "echo FROM weft-test >Dockerfile; echo COLOUR=red >.env; mkdir .git conf; echo 1 >conf/a; touch old; docker compose --profile tools up -d")?;
    site.sh(1, "weft compose deploy --place web=h1,h2 --place tool=h2")?;
    site.expect_running(&["web", "tool web"])?;

    site.sh(2, "echo COLOUR=blue >.env")?;
    site.sh(1, "echo COLOUR=green >.env; echo 2 >conf/a; rm old")?;
    let plan = site.deploy("")?.ok()?;
    assert!(plan.contains("h2 keeps its edited ./.env."), "{plan}");
    assert_eq!(
        site.sh(2, "test -e old; test ! -e .git; cat conf/a .env; stat -c %U conf/a")?,
        "2\nCOLOUR=blue\nadmin"
    );

    for host in [1, 2] {
        site.sh(host, "echo 'services: {web: {hostname: a}}' >compose.override.yml")?;
        site.deploy("")?.refused(1, &["compose.override.yml"])?;
        site.sh(host, "rm compose.override.yml")?;
    }

    site.sh(1, "echo COLOUR=pink >.env")?;
    let partial = site.deploy("--ssh false")?;
    assert!(partial.stdout.contains("To deploy h2 by hand"), "{partial}");
    partial.refused(1, &["h2 is unreachable"])?;
    site.sh(1, "docker exec shop-web-1 env | grep COLOUR=pink")?;

    site.sh(2, "sed -i 's|./.env:/app/.env|.:/app|' compose.yaml; docker compose up -d web")?;
    site.sh(1, "touch db.sqlite-wal")?;
    let plan = site.deploy("--dry-run")?.ok()?;
    assert!(plan.contains("h2 will not get ./db.sqlite-wal"), "{plan}");

    site.sh(2, "weft compose check --write --place tool=h1")?;
    site.deploy("")?.refused(1, &["h2 has a newer placement"])?;
    site.lab.finish();
    Ok(())
}

#[test]
#[ignore = "needs current Compose and SSH: run `make test-deploy`"]
fn quorum_forms_and_a_bad_update_stops() -> anyhow::Result<()> {
    let site = Site::start(2, "shop")?;
    let member = |peer| {
        format!(
            "{{{IDLE}, healthcheck: {{test: 'getent hosts shop-{peer}-1', interval: 1s, retries: 90}}}}"
        )
    };
    let project = format!("services:\n  one: {}\n  two: {}\n", member("two"), member("one"));
    site.write_project(&project)?;
    site.deploy("--place two=h2 --timeout 90s")?.ok()?;
    let container = site.sh(2, "docker ps -q")?;

    site.write_project(&project.replace("getent", "false"))?;
    site.deploy("--timeout 2s")?
        .refused(1, &["failed on h1 while waiting for one", "h2: runs two"])?;

    assert_eq!(site.sh(2, "docker ps -q")?, container);
    site.lab.finish();
    Ok(())
}
