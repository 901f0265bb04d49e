//! The status of services whose containers have exited.

use std::{collections::BTreeSet, time::Duration};

use anyhow::ensure;
use weft_testbed::{Docker, Engine as _, Host, IMAGE, Lab, Stop, eventually, holds_for};

const TIMEOUT: Duration = Duration::from_mins(1);

#[test]
fn only_a_crash_is_an_outage() -> anyhow::Result<()> {
    let lab = Lab::cluster(1)?;
    let (docker, host) = (Docker::start(&lab, 1)?, lab.host(1));
    docker.create_network("app")?;
    let start = |name: &str, service: &str, options: &str, script: &str| {
        let project = name.split('-').next().unwrap_or_default().to_lowercase();
        let run = format!(
            "run -d --name {name} --network app --label weft.service={service} --label \
             com.docker.compose.project={project} {options} {IMAGE} sh -c"
        );
        docker.run_args(&run.split_whitespace().chain([script]).collect::<Vec<_>>())
    };
    let crash = |name: &str| {
        docker.script(&format!("kill -KILL $(docker inspect -f {{{{.State.Pid}}}} {name})"))?.ok()
    };
    let idle = "exec sleep 1000";
    start("shop-job", "job", "", "true")?;
    start("shop-slow", "slow", "", idle)?;
    start("shop-cache", "cache", "", idle)?;
    start("Shop-web", "web", "", idle)?;
    start("blog-web", "web", "", idle)?;
    docker.run("stop -t 1 shop-slow")?;
    start("shop-db", "db", "--restart always", "sleep 0.5; exit 3")?;
    crash("Shop-web")?;
    let (db, web) = (outage("db"), outage("web"));
    eventually(TIMEOUT, "both crashes are reported", || {
        host.finding("service-down", &[&db, "shop-db keeps restarting", "status 3"])?;
        host.finding("service-down", &[&web, "shop-web was killed", "docker logs"])
    })?;
    holds_for(Duration::from_secs(3), "the findings are steady", || are_down(host, &[&db, &web]))?;
    docker.run("stop shop-db")?;
    eventually(TIMEOUT, "the stop ends the outage", || are_down(host, &[&web]))?;

    host.stop_agent(Stop::Gracefully)?;
    crash("shop-cache")?;
    host.start_agent()?;
    eventually(TIMEOUT, "the old crash and the missed one are reported", || {
        are_down(host, &[&outage("cache"), &web])
    })?;
    docker.run("rm shop-cache")?;
    docker.run("start Shop-web")?;
    host.weft("status --wait 60s")?.ok()?;
    lab.finish();
    Ok(())
}

#[test]
fn crash_after_a_reload_is_reported() -> anyhow::Result<()> {
    let lab = Lab::cluster(1)?;
    let (docker, host) = (Docker::start(&lab, 1)?, lab.host(1));
    docker.create_network("app")?;
    let script = "trap : HUP; touch /up; until [ -e /crash ]; do sleep 0.2; done; exit 1";
    for name in ["web", "stopped"] {
        let run = format!(
            "run -d --name {name} --network app --restart always --label weft.service={name} \
             --label com.docker.compose.project=shop {IMAGE} sh -c"
        );
        docker.run_args(&run.split_whitespace().chain([script]).collect::<Vec<_>>())?;
        eventually(TIMEOUT, "the server handles SIGHUP", || {
            docker.run(&format!("exec {name} test -e /up"))
        })?;
        docker.run(&format!("kill -s HUP {name}"))?;
    }
    docker.run("stop -t 1 stopped")?;
    docker.run("exec -d web touch /crash")?;
    eventually(TIMEOUT, "only the crash is reported", || are_down(host, &[&outage("web")]))?;
    lab.finish();
    Ok(())
}

#[test]
fn crash_is_reported_without_a_remaining_container() -> anyhow::Result<()> {
    let lab = Lab::cluster(1)?;
    let (docker, host) = (Docker::start(&lab, 1)?, lab.host(1));
    host.weft("network create app --docker")?.ok()?;
    let options = r#"
        options() { echo "-d --network app --name $1 --label weft.service=$1 --label com.docker.compose.project=shop"; }"#;
    let removed = r#"
        removed() { docker run --rm $(options $1) $3 weft-test sh -c "$2"; }
        removed job true
        removed once false "--label com.docker.compose.oneoff=True"
        removed stopped 'sleep 1d' && docker stop -t 1 stopped
        removed crashed 'sleep 1; exit 3'"#;
    docker.script(&format!("{options}{removed}"))?.ok()?;
    let plain = r#"
        plain() { weft run $(options $1) $3 -- sh -c "$2"; }
        plain finished true
        kill $(plain ended 'exec sleep 1d' --drain-timeout=0)
        plain failed false --drain-timeout=0
        kill -KILL $(plain killed 'exec sleep 1d')"#;
    host.sh(&format!("set -e{options}{plain}"))?;
    let names = ["crashed", "failed", "killed"];
    let outages = names.map(outage);
    let are_reported = || are_down(host, &outages.each_ref().map(String::as_str));
    eventually(TIMEOUT, "only the crashes are reported", are_reported)?;
    holds_for(Duration::from_secs(3), "the findings are steady", are_reported)?;
    for name in names {
        let remedy = format!("detach {name} --network app");
        host.finding("service-down", &[&remedy])?;
        host.weft(&remedy)?.ok()?;
    }
    host.weft("status --wait 60s")?.ok()?;
    lab.finish();
    Ok(())
}

fn outage(service: &str) -> String {
    format!("service {service} of network app in project shop")
}

fn are_down(host: &Host, outages: &[&str]) -> anyhow::Result<()> {
    let findings = host.findings("service-down")?;
    let found = BTreeSet::from_iter(
        findings.iter().filter_map(|it| it["problem"].as_str()?.split(':').next()),
    );
    ensure!(found == outages.iter().copied().collect(), "{findings:?}");
    Ok(())
}
