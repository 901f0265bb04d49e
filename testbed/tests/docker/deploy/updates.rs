//! Deployments that move no data, and the refusals before them.

use weft_testbed::{Engine as _, eventually};

use super::site::{IDLE, Site, TIMEOUT};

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
    site.try_sh(1, "flock /var/lib/weft-compose weft compose deploy --timeout 1s")?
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
  web: {{{IDLE}, environment: [COLOUR], volumes: ['./.env:/app/.env', './conf:/conf:ro']}}
  tool: {{build: ., command: sleep 1000000, stop_signal: KILL, profiles: [tools]}}"
    ))?;
    site.sh(1, "echo FROM weft-test >Dockerfile; echo '*' >.dockerignore; echo COLOUR=red >.env; git init -q; mkdir conf; echo 1 >conf/a; touch conf/old; git add conf Dockerfile .dockerignore; docker compose --profile tools up -d")?;
    site.sh(1, "weft compose deploy --place web=h1,h2 --place tool=h2")?;
    site.expect_running(&["web", "tool web"])?;

    // The draft of an interrupted deployment belongs to root.
    site.sh(2, "echo COLOUR=blue >.env; touch .weft-draft")?;
    site.sh(1, "echo COLOUR=green >.env; echo 2 >conf/a; rm conf/old")?;
    let plan = site.deploy("")?.ok()?;
    assert!(plan.contains("h2 keeps its edited ./.env."), "{plan}");
    assert_eq!(
        site.sh(2, "test ! -e conf/old; test ! -e .git; cat conf/a .env; stat -c %U compose.yaml")?,
        "2\nCOLOUR=blue\nadmin"
    );

    for host in [1, 2] {
        site.sh(host, "echo 'services: {web: {hostname: a}}' >compose.override.yml")?;
        site.deploy("")?.refused(1, &["compose.override.yml"])?;
        site.sh(host, "rm compose.override.yml")?;
    }

    site.sh(1, "echo COLOUR=pink >.env; sed -i 's/COLOUR/COLOUR, SIZE=2/' compose.yaml")?;
    site.deploy("--ssh false web")?.refused(1, &["h2 is unreachable"])?;
    let variables = "docker exec shop-web-1 sh -c 'echo $COLOUR $SIZE'";
    assert_eq!(site.sh(1, variables)?, "pink 2");
    site.deploy("")?.refused(1, &["h2 would miss your changes to ./.env"])?;
    site.sh(2, "echo '# Still blue.' >>.env")?;
    site.deploy("")?.ok()?;
    assert_eq!(site.sh(2, variables)?, "blue 2");

    site.sh(2, "sed -i 's|./.env:/app/.env|.:/app|' compose.yaml; docker compose up -d web")?;
    site.sh(1, "touch db.sqlite-wal")?;
    let plan = site.deploy("--dry-run")?.ok()?;
    assert!(!plan.contains("db.sqlite-wal"), "{plan}");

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

#[test]
#[ignore = "needs current Compose and SSH: run `make test-deploy`"]
fn mistyped_network_is_refused_before_any_change() -> anyhow::Result<()> {
    let site = Site::start(2, "shop")?;
    let services = format!("services:\n  db: {{{IDLE}}}\n  web: {{{IDLE}}}\n");
    site.write_project(&format!("{services}networks: {{default: {{name: ap, external: true}}}}"))?;

    site.deploy("--place web=h1,h2")?.refused(1, &["external network ap does not exist"])?;
    assert_eq!(site.sh(1, "ls")?, "compose.yaml");

    site.sh(1, "weft network create app --docker; sed -i 's/name: ap,/name: app,/' compose.yaml")?;
    site.deploy("--place web=h1,h2")?.ok()?;
    site.expect_running(&["db web", "web"])?;
    site.lab.finish();
    Ok(())
}

#[test]
#[ignore = "needs current Compose and SSH: run `make test-deploy`"]
fn mistyped_volume_is_refused_before_any_change() -> anyhow::Result<()> {
    let site = Site::start(2, "shop")?;
    let services = format!("services: {{db: {{{IDLE}, volumes: ['rows:/data']}}}}\n");
    site.write_project(&format!("{services}volumes: {{rows: {{external: true}}}}"))?;

    site.deploy("--place db=h2")?.refused(1, &["`docker volume create rows`"])?;
    assert_eq!(site.sh(1, "ls")?, "compose.yaml");

    site.sh(1, "docker volume create rows")?;
    site.deploy("--place db=h2")?.ok()?;
    site.expect_running(&["", "db"])?;
    site.lab.finish();
    Ok(())
}

#[test]
#[ignore = "needs current Compose and SSH: run `make test-deploy`"]
fn disabled_profile_needs_no_externals() -> anyhow::Result<()> {
    let site = Site::start(2, "shop")?;
    site.write_project(&format!(
        "
services:
  web: {{{IDLE}}}
  backup: {{{IDLE}, profiles: [backup], networks: [default, nas], volumes: ['dumps:/dumps']}}
networks: {{nas: {{external: true}}}}
volumes: {{dumps: {{external: true}}}}
"
    ))?;

    site.deploy("--place web=h1,h2 --place backup=h2")?.ok()?;
    site.expect_running(&["web", "web"])?;

    // A profile that only the other host enables fails before any service stops.
    site.sh(2, "echo COMPOSE_PROFILES=backup >>.env")?;
    site.deploy("--place web=h2")?.refused(1, &["external network nas does not exist"])?;
    site.expect_running(&["web", "web"])?;

    site.sh(1, "echo COMPOSE_PROFILES=backup >>.env")?;
    site.deploy("")?.refused(1, &["external network nas does not exist"])?;
    site.lab.finish();
    Ok(())
}

#[test]
#[ignore = "needs current Compose and SSH: run `make test-deploy`"]
fn external_network_may_appear_after_the_plan() -> anyhow::Result<()> {
    let site = Site::start(2, "shop")?;
    let services = format!("services: {{web: {{{IDLE}, networks: [default, lan]}}}}\n");
    site.write_project(&format!("{services}networks: {{lan: {{external: true}}}}"))?;
    site.sh(1, "docker network create lan")?;
    // The command logs in after it has asked the agents for the hosts' networks.
    site.sh(2, "echo 'docker network create lan &>/dev/null' >>/var/lib/ssh-host/home/.bashrc")?;

    site.deploy("--place web=h1,h2")?.ok()?;

    site.expect_running(&["web", "web"])?;
    site.lab.finish();
    Ok(())
}

#[test]
#[ignore = "needs current Compose and SSH: run `make test-deploy`"]
fn data_beside_the_files_survives_updates() -> anyhow::Result<()> {
    let site = Site::start(2, "shop")?;
    site.write_project(&format!("services: {{web: {{{IDLE}, volumes: ['.:/app']}}}}"))?;
    site.deploy("--place web=h1,h2")?.refused(1, &["without Git", "git init"])?;
    site.sh(1, "git init -q; git add compose.yaml")?;
    site.deploy("--place web=h1,h2")?.ok()?;
    site.sh(2, "echo new >db.sqlite; docker compose down")?;
    site.sh(1, "echo old | tee db.sqlite db.sqlite-wal")?;

    site.deploy("")?.ok()?;

    assert_eq!(site.sh(2, "cat db.sqlite*")?, "new");
    site.lab.finish();
    Ok(())
}

#[test]
#[ignore = "needs current Compose and SSH: run `make test-deploy`"]
fn dependencies_hold_across_hosts() -> anyhow::Result<()> {
    let site = Site::start(2, "shop")?;
    site.write_project(&format!(
        "services:
  db: {{{IDLE}, healthcheck: {{test: 'test -e /ready', interval: 1s, retries: 900}}}}
  migrate:
    image: weft-test
    command: sh -c 'until test -e /done; do sleep 1; done'
    depends_on: {{db: {{condition: service_healthy}}}}
  app: {{{IDLE}, depends_on: {{migrate: {{condition: service_completed_successfully}}}}}}"
    ))?;

    site.deploy("--place db=h2 --place app=h2 --timeout 1s")?
        .refused(1, &["failed on h2 while waiting for db"])?;
    site.expect_running(&["", "db"])?;

    site.sh(2, "docker exec shop-db-1 touch /ready")?;
    eventually(TIMEOUT, "db is healthy", || site.sh(2, "docker ps | grep -F '(healthy)'"))?;
    site.deploy("--timeout 1s")?.refused(1, &["failed on h1 while waiting for migrate"])?;
    site.expect_running(&["migrate", "db"])?;

    site.sh(1, "docker cp compose.yaml shop-migrate-1:/done")?;
    site.deploy("")?.ok()?;
    site.expect_running(&["", "app db"])?;
    site.lab.finish();
    Ok(())
}

#[test]
#[ignore = "needs current Compose and SSH: run `make test-deploy`"]
fn only_pull_refreshes_images() -> anyhow::Result<()> {
    let site = Site::start(2, "shop")?;
    site.write_project(
        "services:
  pulled: {image: '127.0.0.1:5000/app', command: sleep 1d, stop_signal: KILL}
  built: {build: ., command: sleep 1d, stop_signal: KILL}",
    )?;
    site.sh(1, "echo FROM 127.0.0.1:5000/base >Dockerfile")?;
    // h1 builds and h2 pulls, each with a registry on its own loopback interface.
    let publish = |release| -> anyhow::Result<()> {
        for host in [1, 2] {
            site.sh(host, &format!("release={release}\n{}", include_str!("registry.sh")))?;
            eventually(TIMEOUT, "the registry responds", || {
                site.sh(host, "curl -f --noproxy '*' 127.0.0.1:5000/v2/")
            })?;
        }
        Ok(())
    };
    let releases = "for name in pulled built; do docker exec shop-$name-1 env | grep RELEASE; done";

    publish(1)?;
    site.deploy("--place pulled=h2 --place built=h2")?.ok()?;
    publish(2)?;
    site.deploy("")?.ok()?;
    assert_eq!(site.sh(2, releases)?, "RELEASE=1\nRELEASE=1");

    site.deploy("--pull")?.ok()?;
    assert_eq!(site.sh(2, releases)?, "RELEASE=2\nRELEASE=2");

    for host in [1, 2] {
        site.sh(host, "rm -r /var/lib/registry/v2/app")?;
    }
    site.deploy("--pull")?.refused(1, &["while pulling", "h2: runs built and pulled"])?;
    site.lab.finish();
    Ok(())
}
