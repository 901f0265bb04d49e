//! Benchmark of the cluster-wide Docker API on a network with many containers.

use std::{
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context as _, ensure};
use weft_testbed::{DockerApi, Host, Lab, Stop, api_call, pace, poll_every};

use super::agent::Usage;
use crate::report::{Figure, Target, percentile};

const TIMEOUT: Duration = Duration::from_mins(5);
const SAMPLES: usize = 50;
/// The number of Traefik labels of each container, which take about 1 KB together.
const LABELS: usize = 12;

/// Measure the event latency, list time and memory of the cluster-wide Docker API
#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    /// Number of containers, spread over three hosts
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u16).range(3..=3000))]
    endpoints: u16,
}

#[expect(clippy::print_stdout, reason = "benchmarks print their results")]
pub(crate) fn run(options: &Options) -> anyhow::Result<()> {
    let mut figures = Vec::new();
    let mut report = |name, value, unit, max| {
        figures.push(Figure { name, value, unit, target: Target::AtMost(max) });
    };
    let count = usize::from(options.endpoints);
    let lab = populated(count)?;
    let (host, api) = (lab.host(1), DockerApi::of(lab.host(1), "app")?);
    let before = Usage::of(host)?.kibibytes;
    let enabling = timed(|| {
        host.weft("network update app --docker-api traefik.")?.ok()?;
        poll_every(Duration::from_millis(200), TIMEOUT, "the API lists all containers", || {
            lists_all(&api, count)
        })
    })?;
    println!("{count} containers were listed {enabling:.0} ms after the API was enabled");

    let lists = (0..SAMPLES).map(|_| timed(|| api.get("/containers/json").map(drop)));
    let lists = lists.collect::<anyhow::Result<Vec<_>>>()?;
    report("docker_api_list", percentile(&lists, 50.0), "ms", 100.0);
    report("docker_api_list_and_inspect", timed(|| inspect_all(&api))?, "ms", 1000.0);
    let events = event_latencies(lab.host(2), &api)?;
    report("docker_api_event_p50", percentile(&events, 50.0), "ms", 300.0);
    report("docker_api_event_p99", percentile(&events, 99.0), "ms", 500.0);
    let after = Usage::of(host)?.kibibytes;
    println!("the agent's resident memory is {:.0} MB", after / 1024.0);
    report("docker_api_added_memory", (after - before) / 1024.0, "MB", 35.0);

    host.stop_agent(Stop::Killed)?;
    host.start_agent()?;
    let waited = timed(|| {
        let names =
            poll_every(Duration::from_millis(5), TIMEOUT, "the API responds", || api.names())?;
        ensure!(
            names.len() == count,
            "the first list after a restart has {} containers",
            names.len()
        );
        Ok(())
    })?;
    println!("the first list after a restart was complete, and took {waited:.0} ms");
    lab.finish();
    super::check(&figures)
}

/// Starts `count` containers, where container N runs on host N mod 3 + 1.
fn populated(count: usize) -> anyhow::Result<Lab> {
    let lab = Lab::cluster(3)?;
    lab.create_network("app --subnet 10.100.0.0/20")?;
    let start = |host: &Host, n: usize| {
        let label = |k| {
            format!(
                "--label traefik.http.routers.site-{n}-{k}.rule=Host(`site-{n}-{k}.shop.example.com`)"
            )
        };
        let labels = (0..LABELS).map(label).collect::<Vec<_>>().join(" ");
        let run =
            format!("run --network app --name c{n} --label weft.port=80 {labels} -d -- sleep 1d");
        host.weft(&run)?.ok().map(drop)
    };
    thread::scope(|scope| {
        let shares = lab.hosts().iter().enumerate().map(|(first, host)| {
            scope.spawn(move || (first..count).step_by(3).try_for_each(|n| start(host, n)))
        });
        shares.collect::<Vec<_>>().into_iter().try_for_each(|share| {
            share.join().expect("the thread that starts containers should not panic")
        })
    })?;
    Ok(lab)
}

fn lists_all(api: &DockerApi, count: usize) -> anyhow::Result<()> {
    let listed = api.names()?.len();
    ensure!(listed == count, "{listed} of {count}");
    Ok(())
}

/// Lists the containers and inspects each one, as Traefik does after every event.
fn inspect_all(api: &DockerApi) -> anyhow::Result<()> {
    for container in api.get("/containers/json")?.as_array().context("the list is not an array")? {
        let id = container["Id"].as_str().context("a container has no ID")?;
        let labels = &api.get(&format!("/containers/{id}/json"))?["Config"]["Labels"];
        ensure!(labels.as_object().is_some_and(|all| all.len() == LABELS), "{labels}");
    }
    Ok(())
}

/// Measures the time from a drain request on `remote` until its event arrives on `api`.
fn event_latencies(remote: &Host, api: &DockerApi) -> anyhow::Result<Vec<f64>> {
    let mut events = api.events()?;
    let mut measure = |path: &str, action: &str| {
        pace(Duration::from_millis(100));
        let started = Instant::now();
        thread::scope(|scope| {
            let request = scope.spawn(|| api_call(remote, "POST", path, r#"{"target": "c1"}"#));
            let received = events.wait_for(action, "c1").map(|_| started.elapsed());
            let answer = request.join().expect("the request should not panic")?;
            ensure!(answer.status < 300, "{answer:?}");
            Ok(received?.as_secs_f64() * 1e3)
        })
    };
    let steps = [("/v1/drain", "die"), ("/v1/drain/undo", "start")];
    steps.into_iter().cycle().take(SAMPLES).map(|(path, action)| measure(path, action)).collect()
}

/// Returns the duration of `work` in milliseconds.
fn timed(work: impl FnOnce() -> anyhow::Result<()>) -> anyhow::Result<f64> {
    let started = Instant::now();
    work()?;
    Ok(started.elapsed().as_secs_f64() * 1e3)
}
