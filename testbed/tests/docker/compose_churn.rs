//! Imitates a CI server on which Compose keeps creating and removing projects.

use std::{fs, path::Path, thread, time::Duration};

use anyhow::{Context as _, ensure};
use weft_testbed::{Docker, Engine as _, IMAGE, eventually};

use crate::networks::{RELEASE_GRACE, with_clock};

/// The number of concurrent projects per host.
const CONCURRENCY: usize = 2;
/// The total number of projects, unless `WEFT_PROJECTS` is set.
const PROJECTS: usize = 8;

const TIMEOUT: Duration = Duration::from_mins(1);
/// The time for which an agent keeps a network's tombstone.
const TOMBSTONE_LIFETIME: Duration = Duration::from_mins(1);

/// Both hosts use the same project names at the same time.
#[test]
fn project_churn_leaks_no_state() -> anyhow::Result<()> {
    let projects = std::env::var("WEFT_PROJECTS").ok();
    let projects: usize = projects.map_or(Ok(PROJECTS), |number| number.parse())?;
    let (lab, dockers, mut clock) = with_clock()?;
    let names: Vec<String> = (0..CONCURRENCY).map(|worker| format!("ci-{worker}")).collect();
    for name in &names {
        fs::create_dir(lab.dir().join(name))?;
        fs::write(lab.dir().join(name).join("compose.yaml"), compose_file(name))?;
    }
    thread::scope(|scope| {
        let mut workers = Vec::new();
        for (host, docker) in dockers.iter().enumerate() {
            for (worker, name) in names.iter().enumerate() {
                let dir = lab.dir().join(name);
                let mine = (2 * worker + host..projects).step_by(2 * CONCURRENCY);
                workers.push(scope.spawn(move || {
                    for n in mine {
                        build(docker, name, &dir)
                            .with_context(|| format!("build {n} on {}", docker.host().name()))?;
                    }
                    anyhow::Ok(())
                }));
            }
        }
        workers
            .into_iter()
            .try_for_each(|worker| worker.join().expect("the build thread should not panic"))
    })?;
    dockers.iter().try_for_each(Docker::leaves_nothing)?;
    // An agent that starts its timer just after a jump of the clock waits in real time.
    clock.advance(RELEASE_GRACE)?;
    for host in lab.hosts() {
        eventually(RELEASE_GRACE + TIMEOUT, "all project networks are removed", || {
            let networks = host.weft("network ls")?.ok()?;
            ensure!(!networks.contains("ci-"), "{networks}");
            Ok(())
        })?;
    }
    clock.advance(TOMBSTONE_LIFETIME)?;
    for host in lab.hosts() {
        eventually(TOMBSTONE_LIFETIME + TIMEOUT, "the state files omit the projects", || {
            let state = host.sh("cat /var/lib/weft/state.json /var/lib/weft/docker.json")?;
            ensure!(!state.contains("ci-") && state.len() < 2000, "{state}");
            Ok(())
        })?;
    }
    lab.finish();
    Ok(())
}

/// Starts a project, checks that its container resolves its own name, and removes the project.
fn build(docker: &Docker, project: &str, dir: &Path) -> anyhow::Result<()> {
    docker.compose(project, dir, "up -d")?;
    let container = format!("{project}-web");
    // The queries of a new container wait until Docker has reported its aliases.
    docker.sh(&container, &format!("RES_OPTIONS=timeout:15 getent ahosts {container}"))?;
    docker.compose(project, dir, "down -t 0").map(drop)
}

fn compose_file(project: &str) -> String {
    format!(
        "services:
  web: {{image: {IMAGE}, container_name: {project}-web, command: sleep 1000000}}
networks:
  default: {{driver: weft, ipam: {{driver: weft}}}}
"
    )
}
