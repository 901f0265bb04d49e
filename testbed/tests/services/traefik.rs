//! Compares what Traefik derives from Docker's own socket and from weft's.

use std::{collections::BTreeMap, time::Duration};

use anyhow::ensure;
use serde_json::{Value, json};
use weft_testbed::{
    Daemon, Docker, Engine as _, Host, IMAGE, Lab, current_program, eventually, pace,
};

const TIMEOUT: Duration = Duration::from_mins(2);
const SOCKETS: [&str; 2] = ["/run/docker.sock", "/run/weft/docker-api/app/docker.sock"];
const SERVER: &str =
    "mkdir -p /www; echo >/www/index.html; httpd -p 8080 -h /www; httpd -f -h /www";

/// A container's name, its options, and the status of `http://NAME/` without and with
/// `allowEmptyServices`. A word that starts with `.` is a Traefik label.
const CONTAINERS: [(&str, &str, [u16; 2]); 21] = [
    ("defaults", "--expose 80", [200, 200]),
    ("ruled", "--expose 80 .http.routers.ruled.rule=Host(`ruled`)&&PathPrefix(`/`)", [200, 200]),
    ("port", ".http.services.port.loadbalancer.server.port=8080", [200, 200]),
    ("lowest", "--expose 8080 --expose 9000 --expose 9001/udp", [200, 200]),
    ("closed", "--expose 81", [502, 502]),
    ("portless", "", [404, 404]),
    ("disabled", "--expose 80 .enable=false", [404, 404]),
    (
        "double",
        ".http.routers.a.rule=Host(`double`) .http.routers.a.service=a \
         .http.routers.b.rule=Host(`b`) .http.routers.b.service=b \
         .http.services.a.loadbalancer.server.port=80 .http.services.b.loadbalancer.server.port=8080",
        [200, 200],
    ),
    (
        "guarded",
        "--expose 80 .http.routers.guarded.middlewares=few \
         .http.middlewares.few.ipallowlist.sourcerange=192.0.2.0/24",
        [403, 403],
    ),
    (
        "stream",
        "--expose 80 .tcp.routers.stream.rule=HostSNI(`s`) .tcp.routers.stream.tls=true",
        [404, 404],
    ),
    ("shop-1", "--expose 80 REPLICA .http.routers.shop.rule=Host(`shop-1`)", [200, 200]),
    ("shop-2", "--expose 80 REPLICA .http.routers.shop.rule=Host(`shop-1`)", [404, 404]),
    (
        "shop-3",
        "--expose 80 REPLICA .http.routers.shop.rule=Host(`shop-1`) --health-cmd false CHECKED",
        [404, 404],
    ),
    ("healthy", "--expose 80 --health-cmd true CHECKED", [200, 200]),
    ("unhealthy", "--expose 80 --health-cmd false CHECKED", [404, 503]),
    ("starting", "--expose 80 --health-cmd true --health-interval 1h", [404, 503]),
    ("stopped", "--expose 80", [404, 404]),
    ("paused", "--expose 80 REPLICA .http.routers.shop.rule=Host(`shop-1`)", [404, 404]),
    ("twice", "--expose 80 --network side .docker.network=app", [200, 200]),
    ("vpn", ".enable=false", [404, 404]),
    (
        "member",
        "--network container:vpn .http.services.member.loadbalancer.server.port=80",
        [200, 200],
    ),
];

fn start(docker: &Docker, name: &str, options: &str) -> anyhow::Result<()> {
    let options = format!(" {options}")
        .replace("REPLICA", "-l com.docker.compose.project=shop -l com.docker.compose.service=web")
        .replace("CHECKED", "--health-interval 3s --health-retries 1")
        .replace(" .", " -l traefik.");
    let (network, script) =
        if name == "member" { ("", "sleep 1d") } else { ("--network app", SERVER) };
    let run = format!("run -d --init --name {name} -l traefik.enable=true {network} {options}");
    let words = run.split_whitespace().chain([IMAGE, "sh", "-c", script]);
    docker.run_args(&words.collect::<Vec<_>>()).map(drop)
}

/// Returns the routers, services and middlewares that Traefik number `index` has from its socket.
fn configuration(host: &Host, index: usize) -> anyhow::Result<BTreeMap<String, Value>> {
    let url = format!("http://127.0.0.1:{}/api/rawdata", 9000 + index);
    let raw: BTreeMap<String, BTreeMap<String, Value>> =
        serde_json::from_str(&host.sh(&format!("curl -fsS --noproxy '*' -m 5 {url}"))?)?;
    let mut all = BTreeMap::new();
    for (kind, objects) in raw {
        for (name, mut object) in objects.into_iter().filter(|(it, _)| it.ends_with("@docker")) {
            if let Some(Value::Array(servers)) = object.pointer_mut("/loadBalancer/servers") {
                servers.sort_by_key(Value::to_string);
            }
            all.insert(format!("{kind} {name}"), object);
        }
    }
    Ok(all)
}

fn status(host: &Host, index: usize, name: &str) -> anyhow::Result<u16> {
    let curl = "curl -sS --noproxy '*' -m 5 -o /dev/null -w '%{http_code}'";
    Ok(host.sh(&format!("{curl} -H 'Host: {name}' http://127.0.0.1:{}/", 8000 + index))?.parse()?)
}

#[test]
#[ignore = "needs Traefik; run `make test-recipes`"]
fn traefik_derives_the_same_from_both_sockets() -> anyhow::Result<()> {
    let lab = Lab::cluster(1)?;
    let (host, docker) = (lab.host(1), Docker::start(&lab, 1)?);
    lab.create_network("app --docker-api traefik.,com.docker.compose.")?;
    docker.create_network("app")?;
    docker.run("network create side")?;
    CONTAINERS.iter().try_for_each(|(name, options, _)| start(&docker, name, options))?;
    docker.run("stop -t 0 stopped")?;
    docker.run("pause paused")?;

    let mut proxies = Vec::new();
    for index in 0..4 {
        let run = format!(
            "exec weft run --network app --name proxy{index} -p {}:80 -p {}:8080 -- {} \
             --global.checknewversion=false --global.sendanonymoususage=false --api.insecure \
             --entrypoints.web.address=:80 --providers.docker.endpoint=unix://{} \
             --providers.docker.exposedbydefault=false --providers.docker.allowemptyservices={}",
            8000 + index,
            9000 + index,
            current_program("bin/traefik")?,
            SOCKETS[index % 2],
            index >= 2
        );
        proxies.push(Daemon::start(host, &format!("proxy{index}"), &["sh", "-c", &run])?);
    }
    let agree = |expected: &[(&str, [u16; 2])]| {
        eventually(TIMEOUT, "the proxies agree", || {
            pace(Duration::from_secs(1));
            for (mode, pair) in [[0, 1], [2, 3]].into_iter().enumerate() {
                let (own, weft) = (configuration(host, pair[0])?, configuration(host, pair[1])?);
                for key in own.keys().chain(weft.keys()) {
                    let both = json!({"docker": own.get(key), "weft": weft.get(key)});
                    ensure!(both["docker"] == both["weft"], "{key} in mode {mode}: {both}");
                }
                for (name, statuses) in expected {
                    let found = [status(host, pair[0], name)?, status(host, pair[1], name)?];
                    ensure!(found == [statuses[mode]; 2], "{name} in mode {mode}: {found:?}");
                }
            }
            Ok(())
        })
    };
    agree(&CONTAINERS.map(|(name, _, statuses)| (name, statuses)))?;
    docker.run("unpause paused")?;
    docker.run("start stopped")?;
    docker.run("stop -t 0 member shop-1")?;
    agree(&[("stopped", [200; 2]), ("member", [404; 2]), ("shop-1", [200; 2])])?;

    // An intended difference: with Docker's socket, a disagreement takes the site down.
    start(&docker, "shop-4", "--expose 80 REPLICA .http.routers.shop.rule=Host(`new`)")?;
    eventually(TIMEOUT, "Docker's socket loses the router", || {
        ensure!(status(host, 0, "shop-1")? == 404);
        Ok(())
    })?;
    ensure!(status(host, 1, "shop-1")? == 200);
    drop(proxies);
    lab.finish();
    Ok(())
}
