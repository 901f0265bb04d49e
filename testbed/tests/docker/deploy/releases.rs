//! Good and broken releases of a project that has visitors.

use std::fs;

use anyhow::ensure;
use weft_testbed::{Link, Oversize, eventually};

use super::site::{Fault, IDLE, Site, TIMEOUT, command_in};

/// Mounts the downloaded programs, which are static.
const PROGRAMS: &str = "/usr/local/programs/conda/bin:/usr/local/bin:ro";
const CLIENTS: [&str; 4] = ["published", "cached", "traefik", "standby"];
const VISITORS: &str = "docker compose -p visitors -f /usr/local/shared/visitors.yaml";
const FIREWALL: &str = "nft 'add table inet site; add chain inet site in { type filter hook input priority 0; }
    add rule inet site in iifname != eth0 accept; add rule inet site in ct state established,related accept
    add rule inet site in meta l4proto icmp accept; add rule inet site in tcp dport 22 accept
    add rule inet site in udp dport { 4789, 6790-6794 } accept; add rule inet site in drop'";

/// The servers listen after 4 s. `$START` can end them first, or keep them from listening.
const SHOP: &str = r#"
x-server: &server
  image: weft-test
  init: true
  restart: always
  command: sh -c 'echo starting $RELEASE; $START; sleep 4; exec httpd -f -h /etc'
services:
  web:
    <<: *server
    labels:
      weft.publish: "8001:80"
      weft.check: http:80/passwd
      traefik.enable: "true"
      traefik.http.routers.web.rule: PathPrefix(`/`)
      traefik.http.services.web.loadbalancer.server.port: "80"
  pair:
    <<: *server
    labels: {weft.publish: "8002:80", weft.check: "tcp:80", weft.prefer: standby}
networks: {default: {name: app, external: true}}
"#;

#[test]
#[ignore = "needs current Compose and SSH: run `make test-deploy`"]
fn visitors_notice_neither_a_good_nor_a_broken_release() -> anyhow::Result<()> {
    let site = Site::start(2, "shop")?;
    site.sh(1, FIREWALL)?;
    site.sh(2, FIREWALL)?;
    site.lab.set_link(1, 2, Link::default().mtu(1400, Oversize::Reported))?;
    site.sh(1, "weft network create app --docker --label-ports 8001-8002 --docker-api traefik.")?;
    site.write_project(SHOP)?;
    let release = |number: u8, start: &str| {
        site.sh(1, &format!("printf '%s\n' RELEASE={number} 'START={start}' >.env"))
    };
    release(1, "true")?;
    site.deploy("--place web=h1,h2 --place pair=h1,h2")?.ok()?;
    start_visitors(&site)?;

    release(2, "true")?;
    let update = site.deploy("")?;
    ensure!(update.code == 0 && !update.stdout.contains("INTERRUPTIONS"), "{update}");
    site.sh(1, "weft compose restart web")?;

    // A release that never answers is deployed three times. Its first correction crashes.
    for start in ["sleep 1d", "sleep 1d", "sleep 1d", "sleep 3; exit 1"] {
        release(3, start)?;
        let refusal = site
            .deploy("--timeout 8s")?
            .refused(1, &["| starting 3", "restore the project's files"])?;
        let broken =
            [1, 2].map(|host| site.sh(host, "docker ps --no-trunc | grep -c 'starting 3'"));
        let count: usize =
            broken.into_iter().flatten().map(|count| count.parse().unwrap_or(0)).sum();
        ensure!(count == 1, "{count} containers have the broken release: {refusal}");
    }

    release(2, "true")?;
    site.deploy("")?.ok()?;
    expect_no_failed_request(&site)?;
    site.lab.finish();
    Ok(())
}

#[test]
#[ignore = "needs current Compose and SSH: run `make test-deploy`"]
fn etcd_keeps_its_quorum() -> anyhow::Result<()> {
    let site = Site::start(3, "store")?;
    let mut project = String::from("volumes: {e1: , e2: , e3: }\nservices:\n");
    for name in ["e1", "e2", "e3"] {
        project += &format!(
            "  {name}:
    image: weft-test
    restart: always
    volumes: ['{PROGRAMS}', '{name}:/data']
    healthcheck: {{test: etcdctl endpoint health, interval: 2s, timeout: 10s, start_period: 20s}}
    command: >
      etcd --name {name} --data-dir /data/etcd $OPTION
      --listen-client-urls http://0.0.0.0:2379 --advertise-client-urls http://{name}:2379
      --listen-peer-urls http://0.0.0.0:2380 --initial-advertise-peer-urls http://{name}:2380
      --initial-cluster e1=http://e1:2380,e2=http://e2:2380,e3=http://e3:2380
"
        );
    }
    site.write_project(&project)?;
    let release = |option: &str, options: &str| {
        site.sh(1, &format!("echo OPTION={option} >.env"))?;
        site.deploy(options)
    };
    release("", "--place e2=h2 --place e3=h3")?.ok()?;

    // Each write may take the time of an election, but not that of a restart.
    let writer = "while true; do etcdctl --endpoints e1:2379,e2:2379,e3:2379 --command-timeout 2s put key value \
        >/dev/null 2>&1 && echo ok || echo failed; sleep 0.5; done";
    site.sh(1, &format!("docker run -d --name writer --network store_default -v {PROGRAMS} weft-test sh -c '{writer}'"))?;

    release("--snapshot-count=5000", "")?.ok()?;
    for _ in 0..2 {
        release("--no-such-option", "--timeout 8s")?
            .refused(1, &["e1", "h2: runs e2", "h3: runs e3"])?;
    }
    site.deploy("--place e3=h2")?.refused(1, &["cannot stop e3", "e1 on h1"])?;
    release("--snapshot-count=6000", "")?.ok()?;

    let writes = site.sh(1, "docker logs writer | xargs")?;
    ensure!(writes.ends_with("ok") && !writes.contains("failed failed failed"), "{writes}");

    // The first member cannot become healthy alone.
    site.sh(1, "docker rm -f writer; weft compose down")?;
    site.deploy("")?.ok()?;
    assert_eq!(site.sh(1, "weft compose exec e3 etcdctl get --print-value-only key")?, "value");
    site.lab.finish();
    Ok(())
}

#[test]
#[ignore = "needs current Compose and SSH: run `make test-deploy`"]
fn migration_runs_before_its_release() -> anyhow::Result<()> {
    let site = Site::start(2, "shop")?;
    site.write_project(&format!(
        "services:
  db:
    image: weft-test
    command: sh -c 'touch /data/log; exec nc -ll -p 7 -e sh -c \"cat >>/data/log\"'
    stop_signal: KILL
    volumes: ['data:/data']
  migrate:
    image: weft-test
    command: sh -c 'sleep 2; $MIGRATION && echo migrate $RELEASE | nc db 7'
    depends_on: [db]
  web:
    image: weft-test
    command: sh -c 'echo web $RELEASE | nc db 7; exec sleep 1d'
    stop_signal: KILL
    depends_on: {{migrate: {{condition: service_completed_successfully}}}}
  vpn: {{{IDLE}, network_mode: 'service:web'}}
volumes: {{data: }}"
    ))?;
    let release = |number: u8, migration: &str, options: &str| {
        site.sh(1, &format!("printf '%s\n' RELEASE={number} MIGRATION={migration} >.env"))?;
        site.deploy(options)
    };

    release(1, "true", "--place web=h1,h2")?.ok()?;
    release(2, "false", "")?
        .refused(1, &["shop-migrate-1 has exited with status 1", "h2: runs vpn and web"])?;
    release(3, "true", "")?.ok()?;

    assert_eq!(
        site.sh(1, "docker exec shop-db-1 cat /data/log | xargs")?,
        "migrate 1 web 1 web 1 migrate 3 web 3 web 3"
    );
    site.sh(2, "docker exec shop-vpn-1 ping -c 1 db")?;

    let unchanged = site.deploy("")?;
    let progress = unchanged.stderr.lines().filter(|line| !line.starts_with("planning: "));
    let lines = unchanged.stdout.lines().count() + progress.count();
    ensure!(unchanged.code == 0 && lines <= 3, "{unchanged}");
    site.lab.finish();
    Ok(())
}

#[test]
#[ignore = "needs current Compose and SSH: run `make test-deploy`"]
fn names_and_ports_can_pass_to_other_services() -> anyhow::Result<()> {
    let site = Site::start(2, "shop")?;
    site.write_project(&format!(
        "services:
  api: {{{IDLE}, ports: ['8001:80']}}
  web: {{{IDLE}, ports: ['8002:80']}}
  db: {{{IDLE}, volumes: ['data:/data']}}
volumes: {{data: }}"
    ))?;
    site.deploy("--place web=h1,h2")?.ok()?;
    site.sh(1, "docker exec shop-db-1 touch /data/rows")?;

    site.sh(1, "sed -i 's/8001/9000/; s/8002/8001/; s/9000/8002/' compose.yaml")?;
    let plan = site.deploy("")?.ok()?;
    ensure!(plan.contains("a second host") && plan.contains("weft.publish in place of"), "{plan}");

    site.sh(1, "sed -i 's/web:/site:/; s/db:/store:/' compose.yaml")?;
    site.deploy("--place site=h1,h2")?
        .refused(1, &["web has the port 8001/tcp", "--remove-orphans"])?;
    site.deploy("--place site=h1,h2 --remove-orphans")?.ok()?;

    site.expect_running(&["api site store", "site"])?;
    site.sh(1, "test $(docker ps -aq | wc -l) = 3; docker exec shop-store-1 ls /data/rows")?;
    site.lab.finish();
    Ok(())
}

#[test]
#[ignore = "needs current Compose and SSH: run `make test-deploy`"]
fn dependents_learn_of_a_new_address() -> anyhow::Result<()> {
    let site = Site::start(2, "shop")?;
    let proxy = "image: weft-test, stop_signal: KILL, command: sh -c 'getent hosts app >/upstream; exec sleep 1d'";
    site.write_project(&format!(
        "services:
  app: {{{IDLE}}}
  follower: {{{proxy}, depends_on: {{app: {{condition: service_started, restart: true}}}}}}
  proxy: {{{proxy}, depends_on: [app]}}"
    ))?;
    site.deploy("")?.ok()?;
    let knows_app = |name| {
        site.sh(1, &format!("docker exec shop-{name}-1 sh -c 'getent hosts app | cmp /upstream'"))
    };

    let plan = site.deploy("--place app=h2")?.ok()?;
    knows_app("follower")?;
    ensure!(knows_app("proxy").is_err(), "the address has not changed");
    site.sh(1, &command_in(&plan, "app gets another address")?)?;
    knows_app("proxy")?;
    site.lab.finish();
    Ok(())
}

#[test]
#[ignore = "needs current Compose and SSH: run `make test-deploy`"]
fn no_drain_outlasts_the_next_deployment() -> anyhow::Result<()> {
    let site = Site::start(2, "shop")?;
    site.write_project(&format!("services: {{web: {{{IDLE}, environment: [COLOUR]}}}}"))?;
    site.deploy("--place web=h1,h2")?.ok()?;
    let is_drained = || site.sh(1, "weft service inspect web.shop | grep draining").is_ok();

    for kind in ["fail", "INT", "kill"] {
        site.sh(1, "echo COLOUR=red >.env")?;
        let step =
            if kind == "INT" { "write_record deployment.json on .*, draining" } else { "up on" };
        let ran = site.deploy_with_fault("", Fault { kind, step, destination: 2 })?;
        ensure!(ran.code != 0 && is_drained() == (kind == "kill"), "after {kind}: {ran}");
    }

    // Without the edit, the drained container stays.
    site.sh(1, "rm .env")?;
    site.sh(2, "git init -q; weft compose deploy")?;
    eventually(TIMEOUT, "the drain has ended", || {
        ensure!(!is_drained());
        Ok(())
    })?;
    site.lab.finish();
    Ok(())
}

#[test]
#[ignore = "needs current Compose and SSH: run `make test-deploy`"]
fn only_the_releases_own_failures_stop_it() -> anyhow::Result<()> {
    let site = Site::start(2, "shop")?;
    site.write_project(&format!(
        "services:
  api: {{image: weft-test, stop_signal: KILL, command: 'sleep $LIFE', expose: [80], deploy: {{replicas: 2}}}}
  cron: {{image: weft-test, restart: always, command: test -e /mended}}
  web: {{{IDLE}, environment: [COLOUR]}}"
    ))?;
    site.sh(1, "echo LIFE=1d >.env")?;
    site.deploy("--place api=h1,h2 api web")?.ok()?;

    site.sh(1, "weft compose restart api --ssh false || true")?;
    let starts = site.sh(1, "for n in 1 2; do date +%s -d $(docker inspect -f '{{.State.StartedAt}}' shop-api-$n); done")?;
    let starts = starts.lines().map(str::parse).collect::<Result<Vec<i64>, _>>()?;
    ensure!(starts[0].abs_diff(starts[1]) >= 5, "the replicas of h1 have restarted together");

    // A service that was already crashing fails the deployment, but does not hold up the update.
    site.sh(1, "docker compose up -d cron; echo COLOUR=red >>.env")?;
    site.deploy("--timeout 1s")?.refused(1, &["shop-cron-1 keeps restarting"])?;
    assert_eq!(site.sh(1, "docker exec shop-web-1 sh -c 'echo $COLOUR'")?, "red");

    // A server is no job, even if it exits with status 0.
    site.sh(1, "sed -i s/1d/1/ .env")?;
    site.deploy("api")?.refused(1, &["has exited with status 0", "h2: runs api"])?;
    let refusal = site.deploy("api")?.refused(1, &["has exited with status 0", "h2: runs api"])?;
    site.sh(1, &command_in(&refusal, "if api is meant to exit")?)?;
    site.deploy("api")?.ok()?;
    site.lab.finish();
    Ok(())
}

/// Starts Traefik and a client of each kind on h1, as a second project.
fn start_visitors(site: &Site) -> anyhow::Result<()> {
    fs::write(site.lab.dir().join("shared/visitor.sh"), include_str!("visitor.sh"))?;
    let other_host = site.lab.host(2).address();
    let visitor = "image: weft-test, entrypoint: sh /visitor.sh, volumes: ['/usr/local/shared/visitor.sh:/visitor.sh:ro']";
    let project = format!(
        "services:
  proxy:
    image: weft-test
    command: >
      traefik --global.checknewversion=false --global.sendanonymoususage=false --entrypoints.web.address=:80
      --providers.docker.endpoint=unix:///run/api/docker.sock --providers.docker.exposedbydefault=false
    volumes: ['{PROGRAMS}', '/run/weft/docker-api/app:/run/api:ro']
  published: {{{visitor}, command: published {other_host} 8001, network_mode: host}}
  standby: {{{visitor}, command: standby {other_host} 8002, network_mode: host}}
  cached: {{{visitor}, command: cached web.shop 80 5}}
  traefik: {{{visitor}, command: traefik proxy 80}}
networks: {{default: {{name: app, external: true}}}}"
    );
    fs::write(site.lab.dir().join("shared/visitors.yaml"), project)?;

    site.sh(1, &format!("{VISITORS} up -d proxy"))?;
    eventually(TIMEOUT, "Traefik serves the site", || {
        site.sh(1, &format!("{VISITORS} exec -T proxy wget -qO- http://127.0.0.1/passwd"))
    })?;
    site.sh(1, &format!("{VISITORS} up -d")).map(drop)
}

fn expect_no_failed_request(site: &Site) -> anyhow::Result<()> {
    for client in CLIENTS {
        let log = site.sh(1, &format!("docker logs visitors-{client}-1"))?;
        let (succeeded, failed): (Vec<_>, Vec<_>) =
            log.lines().partition(|line| line.ends_with(" ok"));
        ensure!(
            succeeded.len() > 100 && failed.is_empty(),
            "{client}: {} ok, but {failed:#?}",
            succeeded.len()
        );
    }
    Ok(())
}
