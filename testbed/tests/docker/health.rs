//! Health checks and draining for Docker containers.

use std::{collections::BTreeSet, thread, time::Duration};

use anyhow::{Context as _, ensure};
use serde_json::{Value, json};
use weft_testbed::{
    Docker, DockerApi, Engine as _, Host, IMAGE, Lab, Stop, api_call, eventually, holds_for,
};

const TIMEOUT: Duration = Duration::from_mins(1);
const ADDRESS: &str = "{{.NetworkSettings.Networks.app.IPAddress}}";

#[test]
fn backend_state_follows_docker_events() -> anyhow::Result<()> {
    let (lab, dockers) = Docker::on_cluster(2)?;
    let [one, two] = &dockers[..] else { unreachable!() };
    for docker in [one, two] {
        docker.create_network("app")?;
    }
    eventually(TIMEOUT, "h1 has the network", || lab.host(1).weft("network inspect app")?.ok())?;
    let check = json!({"probe": "engine", "interval": 1000, "timeout": 1000, "rise": 1, "fall": 1});
    let body = json!({"name": "web", "network": "app", "check": check}).to_string();
    let answer = api_call(lab.host(1), "POST", "/v1/services", &body)?;
    ensure!(answer.status == 201, "{answer:?}");

    start(one, "web", &["--health-cmd", "test -e /ok"])?;
    start(two, "bare", &[])?;
    wait_for_state(lab.host(1), "web", "unhealthy", "unhealthy")?;
    wait_for_state(lab.host(1), "bare", "unhealthy", "no Docker health check")?;
    for (act, state) in [("touch", "ready"), ("rm", "unhealthy"), ("touch", "ready")] {
        one.run_args(&["exec", "web", act, "/ok"])?;
        wait_for_state(lab.host(2), "web", state, "")?;
    }

    lab.host(1).weft("drain web --stop")?.ok()?;
    let state = one.run_args(&["inspect", "-f", "{{.State.Running}}", "web"])?;
    ensure!(state == "false", "{state}");
    // A stop signal drains the backend. This container ignores SIGTERM and keeps running.
    two.run_args(&["kill", "-s", "TERM", "bare"])?;
    wait_for_state(lab.host(1), "bare", "draining", "")?;
    let id = two.run_args(&["inspect", "-f", "{{.Id}}", "bare"])?;
    lab.host(2).weft(&format!("drain {} --undo", &id[..12]))?.ok()?;
    wait_for_state(lab.host(1), "bare", "unhealthy", "")?;
    lab.finish();
    Ok(())
}

#[test]
fn last_unhealthy_backend_is_reported_and_keeps_its_traffic() -> anyhow::Result<()> {
    let lab = Lab::cluster(2)?;
    let (docker, host, other) = (Docker::start(&lab, 1)?, lab.host(1), lab.host(2));
    docker.stop_daemon("TERM")?;
    docker.start_daemon(&["--live-restore"])?;
    docker.create_network("app")?;
    start(&docker, "web", &["--health-cmd", "test -e /ok"])?;
    wait_for_state(other, "web", "unhealthy", "name and ports use it")?;
    other.finding("service-down", &["web on h1", "Docker reports"])?;
    other.weft("resolve tasks.web")?.ok()?;
    let services = api_call(other, "GET", "/v1/services", "")?;
    ensure!(services.body[0]["backends"][0]["weight"] == 1, "{services:?}");
    let text = other.sh("curl -fsS --unix-socket /run/weft/weft.sock http://weft/metrics")?;
    ensure!(text.contains(r#"service="web",reason="engine-failed"} 1"#), "{text}");
    docker.run_args(&["exec", "web", "touch", "/ok"])?;
    wait_for_state(other, "web", "ready", "")?;
    other.weft("status --all --wait 60s")?.ok()?;

    docker.stop_daemon("TERM")?;
    eventually(TIMEOUT, "the stopped daemon is reported", || {
        host.finding("container-engine", &["start Docker"])
    })?;
    docker.start_daemon(&["--live-restore"])?;
    // A health check can fail while Docker stops, and Docker 20.10 may then keep that result.
    eventually(TIMEOUT, "the status agrees with Docker", || {
        let failures = docker.run("inspect -f {{.State.Health.FailingStreak}} web")?;
        if failures != "0" {
            ensure!(host.findings("container-engine")?.is_empty(), "Docker is reported as stopped");
            return host.finding("service-down", &["Docker reports"]).map(drop);
        }
        host.weft("status")?.ok().map(drop)
    })?;
    lab.finish();
    Ok(())
}

#[test]
fn failing_replica_is_avoided_and_reported() -> anyhow::Result<()> {
    let lab = Lab::cluster(1)?;
    let (docker, host) = (Docker::start(&lab, 1)?, lab.host(1));
    docker.create_network("app")?;
    start(&docker, "good", &["--health-cmd", "true"])?;
    start(&docker, "bad", &["--health-cmd", "false"])?;
    // Compose creates the container of a `pre_start` hook like this.
    docker.run(&format!(
        "run -d --name hook --network app --network-alias web --stop-timeout 0 \
         -l com.docker.compose.service=web -l com.docker.compose.hook=pre_start {IMAGE} sleep 1000"
    ))?;
    let resolves_to = |name: &str, expected: &[&str]| {
        let answer = host.weft(&format!("resolve {name}"))?.ok()?;
        for container in ["good", "bad", "hook"] {
            let ip = docker.run(&format!("inspect -f {ADDRESS} {container}"))?;
            let is_listed = answer.split_whitespace().any(|word| word == ip);
            ensure!(is_listed == expected.contains(&container), "{container} has {ip}: {answer}");
        }
        Ok(())
    };

    wait_for_state(host, "bad", "unhealthy", "a healthy replica gets its connections")?;
    host.finding("replica-failing", &["container bad", "unhealthy"])?;
    eventually(TIMEOUT, "the hook has started", || resolves_to("hook", &["hook"]))?;
    eventually(TIMEOUT, "only the healthy replica serves", || resolves_to("web", &["good"]))?;
    resolves_to("tasks.web", &["good", "bad"])?;

    docker.run("rm -f bad hook")?;
    docker.run(&format!(
        "run -d --name crashing --network app -l weft.service=web --restart always {IMAGE} false"
    ))?;
    eventually(TIMEOUT, "the crash loop is reported", || {
        host.finding("replica-failing", &["container crashing", "keeps restarting"])
    })?;
    docker.run("stop crashing")?;
    host.weft("status --wait 30s")?.ok()?;
    lab.finish();
    Ok(())
}

#[test]
fn paused_backend_is_used_only_as_the_last_one() -> anyhow::Result<()> {
    let (lab, dockers) = Docker::on_cluster(2)?;
    let ([one, two], host) = (<&[Docker; 2]>::try_from(&dockers[..])?, lab.host(1));
    for (docker, name) in [(one, "web1"), (two, "web2")] {
        docker.create_network("app")?;
        docker.run(&format!(
            "run -d --name {name} --hostname {name} --network app --label weft.service=web \
             --health-cmd true --health-interval 1s --stop-timeout 90 {IMAGE} httpd -f -h /etc"
        ))?;
    }
    one.run(&format!("run -d --name client --network app {IMAGE} sleep 1000"))?;
    host.weft("service create web --network app --port 80 --check engine")?.ok()?;
    host.weft("network update app --docker-api traefik.")?.ok()?;
    let api = DockerApi::of(host, "app")?;
    let get = |name: &str| one.run(&format!("exec client timeout 30 wget -qO- {name}/hostname"));
    let are_served_by = |expected: &[&str]| {
        let script = "for i in $(seq 20); do timeout 2 wget -qO- $0/hostname || exit; done";
        let found = one.run_args(&["exec", "client", "sh", "-c", script, "web"])?;
        ensure!(BTreeSet::from_iter(found.lines()).iter().eq(expected), "{found}");
        let tasks = host.weft("resolve tasks.web")?.ok()?;
        for (docker, name) in [(one, "web1"), (two, "web2")] {
            let ip = docker.run(&format!("inspect -f {ADDRESS} {name}"))?;
            let is_listed = tasks.split_whitespace().any(|word| word == ip);
            ensure!(is_listed == expected.contains(&name), "{name} has {ip}: {tasks}");
            ensure!(
                api.names()?.iter().any(|it| it == name) == is_listed,
                "the API differs on {name}"
            );
        }
        Ok(())
    };
    eventually(TIMEOUT, "both replicas serve", || are_served_by(&["web1", "web2"]))?;

    two.run("pause web2")?;
    wait_for_state(host, "web2", "unhealthy", "it is paused")?;
    eventually(TIMEOUT, "only the other replica serves", || are_served_by(&["web1"]))?;
    lab.host(2).stop_agent(Stop::Gracefully)?;
    two.run("unpause web2")?;
    lab.host(2).start_agent()?;
    eventually(TIMEOUT, "the replica returns", || are_served_by(&["web1", "web2"]))?;

    one.run("rm -f web1")?;
    two.run("pause web2")?;
    wait_for_state(host, "web2", "unhealthy", "connections wait for it")?;
    host.finding("service-down", &["it is paused", "unpause web2"])?;
    thread::scope(|scope| {
        let requests = ["web", "tasks.web"].map(|name| scope.spawn(move || get(name)));
        holds_for(Duration::from_secs(2), "the requests wait", || {
            ensure!(!requests.iter().any(|it| it.is_finished()), "a request has ended");
            let listed = api.get("/containers/web2/json")?;
            ensure!(listed["State"]["Health"]["Status"] == "healthy", "{listed}");
            Ok(())
        })?;
        two.run("unpause web2")?;
        for request in requests {
            let answer = request.join().expect("the request does not panic")?;
            ensure!(answer == "web2", "{answer}");
        }
        Ok(())
    })?;

    // The server ignores the signal.
    two.run("kill -s TERM web2")?;
    wait_for_state(host, "web2", "draining", "it keeps serving")?;
    let id = two.run("inspect -f {{.Id}} web2")?;
    for name in ["web", "tasks.web", &id[..12]] {
        ensure!(get(name)? == "web2", "{name}");
    }
    ensure!(api.names()?.iter().any(|it| it == "web2"));
    two.run("rm -f web2")?;
    lab.finish();
    Ok(())
}

fn start(docker: &Docker, name: &str, options: &[&str]) -> anyhow::Result<()> {
    let run = ["run", "-d", "--name", name, "--network", "app", "--label", "weft.service=web"];
    // A drain after a stop signal ends with the stop timeout, so `bare` needs a long one.
    let (often, stop_timeout) = match options {
        [] => (&[][..], "30"),
        _ => (&["--health-interval", "500ms", "--health-retries", "1"][..], "1"),
    };
    let end = ["--stop-timeout", stop_timeout, IMAGE, "sleep", "1000"];
    docker.run_args(&[&run[..], options, often, &end].concat()).map(drop)
}

/// Waits until `host` reports the backend `name` in `state`, with `words` in its reason.
fn wait_for_state(host: &Host, name: &str, state: &str, words: &str) -> anyhow::Result<()> {
    eventually(TIMEOUT, &format!("{} reports {name} as {state}", host.name()), || {
        let answer = api_call(host, "GET", "/v1/services/web?network=app", "")?;
        let backends = answer.body["backends"].as_array().context("backends")?;
        let backend = backends.iter().find(|backend| backend["name"] == name);
        let backend = backend.with_context(|| format!("no backend {name} in {}", answer.body))?;
        let reason = backend.get("reason").and_then(Value::as_str).unwrap_or_default();
        ensure!(backend["state"] == state && reason.contains(words), "{backend}");
        Ok(())
    })
}
