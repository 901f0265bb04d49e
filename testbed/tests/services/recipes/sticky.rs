//! Behind a proxy on each host, a visitor keeps one replica, and the visitors use all replicas.

use std::collections::BTreeSet;

use anyhow::ensure;
use weft_testbed::{current_program, eventually};

use super::scene::{Scene, TIMEOUT, label, recipe};

/// Enough that a fair hash practically never sends all of them to one replica.
const VISITORS: u8 = 24;

#[test]
#[ignore = "needs nginx; run `make test-recipes`"]
fn affinity_gives_all_visitors_of_a_proxy_one_replica() -> anyhow::Result<()> {
    let scene = Scene::new()?;
    scene.sh(1, "weft service create chat --network appnet --check tcp:80 --affinity 10m")?;
    start_replicas(&scene, "")?;
    start_proxies(&scene, &scene.nginx("proxy", NGINX_SITE)?)?;

    eventually(TIMEOUT, "the proxy responds", || replicas_through(&scene, 1))?;
    let replicas = replicas_through(&scene, 1)?;
    ensure!(replicas.len() == 1, "{replicas:?}");
    scene.lab.finish();
    Ok(())
}

#[test]
#[ignore = "needs nginx; run `make test-recipes`"]
fn nginx_keeps_each_visitor_on_a_replica() -> anyhow::Result<()> {
    let scene = Scene::new()?;
    start_replicas(&scene, "")?;
    let http = format!("{}\n{NGINX_SITE}", recipe("sticky/nginx-upstream.conf")?);
    start_proxies(&scene, &scene.nginx("proxy", &http)?)?;
    check_sessions(scene)
}

#[test]
#[ignore = "needs Caddy and nginx; run `make test-recipes`"]
fn caddy_keeps_each_visitor_on_a_replica() -> anyhow::Result<()> {
    let scene = Scene::new()?;
    start_replicas(&scene, "")?;
    let config = recipe("sticky/Caddyfile")?;
    start_proxies(&scene, &scene.caddy(&config)?)?;
    check_sessions(scene)
}

#[test]
#[ignore = "needs Traefik and nginx; run `make test-recipes`"]
fn traefik_keeps_each_visitor_on_a_replica() -> anyhow::Result<()> {
    let scene = Scene::new()?;
    let labels = format!(
        "--label traefik.enable=true --label 'traefik.http.routers.chat.rule=Host(`shop.test`)' \
         --label traefik.http.services.chat.loadbalancer.server.port=80 {}",
        label("sticky/compose.yaml")?
    );
    start_replicas(&scene, &labels)?;

    let traefik = format!(
        "env -i {} --global.checkNewVersion=false --global.sendAnonymousUsage=false \
         --entrypoints.web.address=:80 --providers.docker.exposedByDefault=false \
         --providers.docker.endpoint=unix:///run/weft/docker-api/appnet/docker.sock",
        current_program("bin/traefik")?
    );
    start_proxies(&scene, &traefik)?;
    check_sessions(scene)
}

fn start_replicas(scene: &Scene, labels: &str) -> anyhow::Result<()> {
    let nginx = scene.nginx("chat", "server { listen 80; return 200 $hostname; }")?;
    for host in [1, 2] {
        scene.run(host, "chat", &format!("--label weft.check=tcp:80 {labels}"), &nginx)?;
    }
    scene.wait_until_ready("chat", 2)
}

fn start_proxies(scene: &Scene, command: &str) -> anyhow::Result<()> {
    (1..=2).try_for_each(|host| scene.run(host, "proxy", "-p 80:80", command))
}

fn check_sessions(scene: Scene) -> anyhow::Result<()> {
    for host in [1, 2] {
        eventually(TIMEOUT, "the proxy uses both replicas", || {
            let replicas = replicas_through(&scene, host)?;
            ensure!(replicas.len() == 2, "{replicas:?}");
            Ok(())
        })?;
    }

    for visitor in 1..=VISITORS {
        let options = format!("-f -b cookies-{visitor} -c cookies-{visitor}");
        let first = scene.visit(visitor, 1, &options, URL)?;
        for host in [1, 2] {
            let next = scene.visit(visitor, host, &options, URL)?;
            ensure!(next == first, "visitor {visitor} moved from {first} to {next} on h{host}");
        }
    }
    scene.lab.finish();
    Ok(())
}

/// Returns the replicas that serve new visitors of `host`.
fn replicas_through(scene: &Scene, host: u8) -> anyhow::Result<BTreeSet<String>> {
    (1..=VISITORS).map(|visitor| scene.visit(visitor, host, "-f", URL)).collect()
}

const URL: &str = "http://shop.test/";
const NGINX_SITE: &str = "server { listen 80; location / { proxy_pass http://chat; } }";
