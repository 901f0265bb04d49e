//! Interrupts each step of a move of three PostgreSQL servers, and checks every acknowledged row.
//!
//! `WEFT_DEPLOY_SEED` repeats a run, and `WEFT_DEPLOY_STEPS="20 41"` selects the steps.

use std::{collections::BTreeMap, env};

use anyhow::{Context as _, ensure};
use rand::{Rng as _, SeedableRng as _, rngs::StdRng};
use weft_testbed::{eventually, import_miniflux};

use super::site::{Site, TIMEOUT};

const HOSTS: usize = 3;
const SERVERS: [&str; 3] = ["anonymous", "bound", "named"];
const PROJECT: &str = "
x-server: &server {image: 'postgres:15', environment: {POSTGRES_PASSWORD: secret}}
services:
  anonymous: {<<: *server, volumes: [/var/lib/postgresql/data]}
  bound: {<<: *server, volumes: ['./data:/var/lib/postgresql/data']}
  named: {<<: *server, volumes: ['data:/var/lib/postgresql/data']}
volumes: {data: }
";

#[test]
#[ignore = "needs current Compose and SSH: run `make test-deploy`"]
fn acknowledged_rows_survive() -> anyhow::Result<()> {
    let seed = numbers("WEFT_DEPLOY_SEED")?.pop().unwrap_or_else(rand::random);
    let selected = numbers("WEFT_DEPLOY_STEPS")?;
    let mut operator = Operator::start(seed)?;
    let mut interrupt =
        |step| operator.interrupt(step).with_context(|| format!("seed {seed}, step {step}"));

    if selected.is_empty() {
        let mut step = 1;
        while interrupt(step)? {
            step += 1;
        }
        ensure!(step > 30, "a move has only {step} steps");
    }
    for step in selected {
        ensure!(interrupt(step)?, "the move has no step {step}");
    }
    operator.site.lab.finish();
    Ok(())
}

struct Operator {
    site: Site,
    random: StdRng,
    /// The host of the servers after the last complete deployment.
    host: usize,
    /// The number of rows that each server has acknowledged.
    rows: BTreeMap<&'static str, u64>,
}

impl Operator {
    fn start(seed: u64) -> anyhow::Result<Self> {
        let site = Site::start(u8::try_from(HOSTS)?, "shop")?;
        import_miniflux(&site.lab, &site.dockers)?;
        site.write_project(PROJECT)?;
        site.sh(1, "install -d -o 999 -m 700 data; docker compose up -d")?;

        let mut operator =
            Self { site, random: StdRng::seed_from_u64(seed), host: 1, rows: BTreeMap::new() };
        for server in SERVERS {
            operator.query(1, server, "create table orders ()")?;
        }
        operator.check_and_write()?;
        // Until the project has an override, `up` in a copy of it is a second installation.
        operator.site.deploy("")?.ok()?;
        Ok(operator)
    }

    /// Disturbs one step of a move, and then completes this move or another. Returns whether the
    /// move had that step.
    fn interrupt(&mut self, step: u64) -> anyhow::Result<bool> {
        let mut destination = (self.host + self.random.random_range(0..HOSTS - 1)) % HOSTS + 1;
        let kind = if self.random.random() { "kill" } else { "fail" };
        self.deploy(destination, &format!("{kind} {step}"))?;
        let Some(name) = self.site.steps()?.into_iter().nth(usize::try_from(step - 1)?) else {
            return Ok(false);
        };
        let fault = format!("{kind} at {name}, from h{} to h{destination}", self.host);

        self.follow_habits().with_context(|| fault.clone())?;
        if self.random.random() {
            destination = self.random.random_range(1..=HOSTS);
        }
        self.complete(destination)
            .with_context(|| format!("{fault}, and then to h{destination}"))?;
        Ok(true)
    }

    /// Runs a plain `up` on every host, before or after copying the directory.
    fn follow_habits(&mut self) -> anyhow::Result<()> {
        for _ in 0..self.random.random_range(1..=2) {
            if self.random.random() {
                (2..=HOSTS).try_for_each(|host| self.site.rsync(host))?;
            }
            for host in 1..=HOSTS {
                // The command may fail, but whatever it starts must have every row.
                self.site.try_sh(host, "docker compose up -d")?;
            }
            self.check_and_write()?;
        }
        Ok(())
    }

    fn complete(&mut self, destination: usize) -> anyhow::Result<()> {
        self.deploy(destination, "none")?.ok()?;
        self.host = destination;

        let mut expected = [""; HOSTS];
        let servers = SERVERS.join(" ");
        expected[destination - 1] = &servers;
        self.site.expect_running(&expected)?;
        self.check_and_write()?;

        for host in 1..=HOSTS {
            self.site
                .sh(host, "rm -rf /var/lib/weft-deploy/shop/copies /var/lib/docker/.weft-deploy")?;
        }
        Ok(())
    }

    /// Answers the only refusal that is justified, which is about the copies that rsync has made.
    fn deploy(&self, destination: usize, fault: &str) -> anyhow::Result<weft_testbed::Ran> {
        let options = SERVERS.map(|server| format!("--place {server}=h{destination}")).join(" ");
        let mut ran = self.site.deploy_with_fault(&options, fault)?;
        if ran.stderr.contains("several copies of ./data") {
            let choice = if ran.stderr.contains("moved copy") {
                "moved copy"
            } else {
                "recorded as current"
            };
            self.site.choose(&ran.stderr, choice)?;
            ran = self.site.deploy_with_fault(&options, fault)?;
        }

        let step = fault.split_once(' ').and_then(|(_, step)| step.parse().ok());
        let reached = self.site.steps()?.len();
        ensure!(ran.code == 0 || step.is_some_and(|step: usize| step <= reached), "{ran}");
        Ok(ran)
    }

    /// Checks the rows of every running server, and adds one.
    fn check_and_write(&mut self) -> anyhow::Result<()> {
        for host in 1..=HOSTS {
            let running = self.site.running(host)?;
            for server in SERVERS.into_iter().filter(|server| running.contains(server)) {
                let count = self.query(
                    host,
                    server,
                    "insert into orders default values; select count(*) from orders",
                )?;
                let rows = self.rows.entry(server).or_default();
                *rows += 1;
                ensure!(
                    count == rows.to_string(),
                    "{server} on h{host} has {count} of {rows} rows"
                );
            }
        }
        Ok(())
    }

    fn query(&self, host: usize, server: &str, sql: &str) -> anyhow::Result<String> {
        let exec = format!("docker exec shop-{server}-1");
        eventually(TIMEOUT, "PostgreSQL is ready", || {
            self.site.sh(host, &format!("{exec} pg_isready"))
        })?;
        self.site.sh(host, &format!("{exec} psql -qAtc '{sql}'"))
    }
}

fn numbers(variable: &str) -> anyhow::Result<Vec<u64>> {
    let text = env::var(variable).unwrap_or_default();
    text.split_whitespace()
        .map(|word| word.parse().with_context(|| format!("invalid {variable}")))
        .collect()
}
