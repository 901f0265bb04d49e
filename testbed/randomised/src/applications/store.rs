//! Locks Redis with Sentinel down from a quiet minute, and then changes the roles of its members.

use std::time::Duration;

use anyhow::ensure;
use weft_testbed::{eventually, pace};

use super::{
    observation::Side,
    project::{HOSTS, Project},
    site::{Site, docker},
    step::{Script, Setup, Step},
};
use crate::harness::outcome::{Failure, Outcome};

const QUIET_TIME: Duration = Duration::from_mins(1);
const TIMEOUT: Duration = Duration::from_mins(2);

/// Returns a run in which another project must lose no request meanwhile.
pub(super) fn script() -> Script {
    Script {
        setup: Setup::default(),
        steps: vec![Step::Deploy { project: Project::Shop }, Step::RunStore],
    }
}

pub(super) fn run(site: &Site<'_>) -> Outcome {
    let store = Store(site);
    store.deploy()?;
    store.recovers("its start", 2)?;
    store.weft("weft policy deny storenet --audit")?;
    pace(QUIET_TIME);
    store.weft("weft policy suggest storenet >/run/store.toml; weft apply -f /run/store.toml")?;
    store.recovers("the lock-down", 2)?;

    store.compose(1, "stop redis1")?;
    store.recovers("the loss of its leader", 1)?;
    store.compose(1, "start redis1")?;
    store.recovers("the return of its former leader", 2)?;

    let (leader, replica) = if store.in_writer("leader")? == "redis2" { (2, 3) } else { (3, 2) };
    store.compose(replica, &format!("up -d --force-recreate redis{replica}"))?;
    store.recovers("the replacement of a member", 2)?;

    // The members' connections hold the drain, until every cached name has expired.
    store.weft(&format!("weft drain h{leader} --timeout 10s || [ $? = 4 ]"))?;
    store.recovers("a drain of its leader's host", 2)?;
    store.weft(&format!("weft drain h{leader} --undo"))?;

    let unobserved =
        store.compose(1, "exec -T redis1 timeout 3 redis-cli -h sentinel2 -p 26379 ping");
    match (site.side, unobserved) {
        (Side::Weft, Ok(_)) => {
            Err(Failure::violation("lock-down-open", "redis1 reaches sentinel2".to_owned()))
        }
        (Side::Bridge, Err(error)) => Err(error.into()),
        (Side::Weft, Err(_)) | (Side::Bridge, Ok(_)) => Ok(()),
    }
}

struct Store<'a>(&'a Site<'a>);

impl Store<'_> {
    fn deploy(&self) -> anyhow::Result<()> {
        self.sh(
            1,
            match self.0.side {
                Side::Bridge => "docker network create storenet",
                Side::Weft => "weft network create storenet --docker",
            },
        )?;
        for host in 1..=HOSTS {
            self.compose(host, &format!("up -d redis{host} sentinel{host}"))?;
        }
        self.compose(HOSTS, "up -d writer").map(drop)
    }

    fn recovers(&self, event: &str, replicas: u8) -> Outcome {
        let goal = format!("the store takes writes and has {replicas} replicas after {event}");
        let kind = if self.0.side == Side::Bridge { "bridge-fails" } else { "requests-fail" };
        let recovered = eventually(TIMEOUT, &goal, || self.in_writer(&format!("check {replicas}")));
        recovered.map(drop).map_err(|error| Failure::violation(kind, format!("{error:#}")))
    }

    fn in_writer(&self, command: &str) -> anyhow::Result<String> {
        self.compose(HOSTS, &format!("exec -T writer sh /app/store.sh {command}"))
    }

    fn compose(&self, host: u8, command: &str) -> anyhow::Result<String> {
        let files = self.0.files.display();
        self.sh(
            host,
            &format!("FILES={files} docker-compose -p store -f {files}/store.yaml {command}"),
        )
    }

    /// Runs a script that has no equivalent on the bridge.
    fn weft(&self, script: &str) -> anyhow::Result<()> {
        if self.0.side == Side::Weft {
            self.sh(1, script)?;
        }
        Ok(())
    }

    fn sh(&self, host: u8, script: &str) -> anyhow::Result<String> {
        let ran = docker(self.0.node(host)).script(script)?;
        ensure!(ran.code == 0, "{ran}");
        Ok(ran.stdout.trim().to_owned())
    }
}
