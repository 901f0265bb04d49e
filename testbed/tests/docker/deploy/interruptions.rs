//! Interrupts the steps of a move of three PostgreSQL servers, and checks every acknowledged row.
//!
//! Each deployment fails, gets a signal or loses its host's power, at the first step that no earlier
//! one has reached. The next one usually repeats it, and so gets further. That also disturbs the steps
//! of a recovery. The whole test ends once a move from each host has met no new step. The sample makes
//! one move, and lets a few steps pass before each fault.
//!
//! `WEFT_DEPLOY_SEED` repeats a run. `WEFT_DEPLOY_PASSED` names a file that collects the steps that
//! have passed, and which a later run skips.

use std::{
    collections::{BTreeMap, BTreeSet},
    env, fs,
    io::{self, Write as _},
    ops::RangeInclusive,
    time::{Duration, Instant},
};

use anyhow::{Context as _, ensure};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng, seq::IndexedRandom as _};
use weft_testbed::{Ran, eventually, import_miniflux};

use super::site::{Fault, Site, TIMEOUT};

const PASSED_FILE: &str = "WEFT_DEPLOY_PASSED";
const HOSTS: usize = 3;
const SERVERS: [&str; 3] = ["anonymous", "bound", "named"];
const PROJECT: &str = "
x-server: &server
  image: postgres:15
  environment: {POSTGRES_PASSWORD: secret, POSTGRES_INITDB_ARGS: --wal-segsize=1}
services:
  anonymous: {<<: *server, volumes: [/var/lib/postgresql/data]}
  bound: {<<: *server, volumes: ['./data:/var/lib/postgresql/data']}
  named: {<<: *server, volumes: ['data:/var/lib/postgresql/data']}
volumes: {data: }
";
/// Drops the templates and the old log, because copying them would take half of the test's time.
const SETUP: [&str; 7] = [
    "alter system set wal_recycle = off",
    "select pg_reload_conf()",
    "update pg_database set datistemplate = false",
    "drop database template0",
    "drop database template1",
    "checkpoint",
    "create table orders ()",
];
/// The faults, with their weights. A power cut is rare, because its locks then take time to expire.
const FAULTS: [(&str, u32); 6] =
    [("fail", 9), ("kill", 9), ("HUP", 3), ("INT", 3), ("TERM", 3), ("power", 1)];
/// The time within which a dead host's locks must end.
const LOCK_LIFETIME: Duration = Duration::from_mins(2);
/// The test fails unless it has disturbed a step of each kind.
const KINDS_OF_STEP: [&str; 15] = [
    "write_record deployment.json",
    "write_record data.json",
    "write_file compose.override.yaml",
    "install_files",
    "docker stop",
    "receive",
    "verify",
    "docker rm",
    "retire",
    "retire_directory",
    "docker volume",
    "remove_placeholder",
    "attach",
    "attach_volume",
    "up",
];
/// The number of new steps that the sample lets pass before a fault.
const SAMPLE_GAP: RangeInclusive<u32> = 1..=7;

#[test]
#[ignore = "needs current Compose and SSH: run `make test-deploy`"]
fn acknowledged_rows_survive_a_sample_of_faults() -> anyhow::Result<()> {
    let seed = seed()?;
    let mut operator = Operator::start(seed, Coverage::Sample)?;

    operator
        .move_servers()
        .with_context(|| format!("seed {seed}, after {:#?}", operator.events))?;

    writeln!(io::stderr(), "seed {seed} had {:#?}", operator.events)?;
    ensure!(operator.has_cut_power, "seed {seed} has disturbed no copy: {:#?}", operator.events);
    operator.site.lab.finish();
    Ok(())
}

#[test]
#[ignore = "disturbs every step: run `make test-interruptions`"]
fn acknowledged_rows_survive_every_fault() -> anyhow::Result<()> {
    let seed = seed()?;
    let mut operator = Operator::start(seed, Coverage::Whole)?;

    if let Some(file) = env::var_os(PASSED_FILE)
        && fs::exists(&file)?
    {
        operator.disturbed = fs::read_to_string(file)?.lines().map(Into::into).collect();
    }

    let mut finished_sources = BTreeSet::new();
    while finished_sources.len() < HOSTS {
        let source = operator.host;
        operator.move_servers().with_context(|| {
            format!("seed {seed}, from h{source}, after {:#?}", operator.events)
        })?;

        if operator.events.is_empty() {
            finished_sources.insert(source);
        }
    }

    for kind in KINDS_OF_STEP {
        let prefix = format!("{kind} on ");
        ensure!(
            operator.disturbed.iter().any(|name| name.starts_with(&prefix)),
            "no move had the step {kind}"
        );
    }
    operator.site.lab.finish();
    Ok(())
}

#[derive(Clone, Copy, Eq, PartialEq)]
enum Coverage {
    Sample,
    Whole,
}

struct Operator {
    site: Site,
    coverage: Coverage,
    random: StdRng,
    /// The host of the servers after the last complete deployment.
    host: usize,
    /// The number of rows that each server has acknowledged.
    rows: BTreeMap<&'static str, u64>,
    /// The names of the steps that have had their fault, or that the sample has spared.
    disturbed: Vec<String>,
    has_cut_power: bool,
    /// The faults of the present move, and the reactions to them.
    events: Vec<String>,
}

impl Operator {
    fn start(seed: u64, coverage: Coverage) -> anyhow::Result<Self> {
        let site = Site::start(u8::try_from(HOSTS)?, "shop")?;
        import_miniflux(&site.lab, &site.dockers)?;
        site.write_project(PROJECT)?;
        site.sh(1, "install -d -o 999 -m 700 data; docker compose up -d")?;

        let mut operator = Self {
            site,
            coverage,
            random: StdRng::seed_from_u64(seed),
            host: 1,
            rows: BTreeMap::new(),
            disturbed: Vec::new(),
            has_cut_power: false,
            events: Vec::new(),
        };
        for server in SERVERS {
            operator.query(1, server, &SETUP)?;
        }
        operator.check_and_write()?;

        // Until the project has an override, `up` in a copy of it is a second installation.
        operator.site.deploy("")?.ok()?;
        Ok(operator)
    }

    /// Repeats a move to the next host until it succeeds, or until the operator prefers another host.
    fn move_servers(&mut self) -> anyhow::Result<()> {
        self.events.clear();
        let mut destination = self.host % HOSTS + 1;

        while self.is_interrupted(destination)? {
            self.follow_habits()?;
            // The last step passes only once the next deployment has continued from it.
            self.save_passed(self.disturbed.len() - 1)?;

            // The sample has only one move, which must reach its last steps.
            if self.coverage == Coverage::Whole && self.random.random_ratio(1, 5) {
                destination = (destination + self.random.random_range(0..HOSTS - 1)) % HOSTS + 1;
                self.events.push(format!("a change of mind, to h{destination}"));
                self.answering(|| self.site.deploy(&place_on(destination)))?.ok()?;
                break;
            }
        }

        self.host = destination;
        self.check_arrival()?;
        self.save_passed(self.disturbed.len())
    }

    /// Saves the names of the first `count` disturbed steps, for a later run to skip.
    fn save_passed(&self, count: usize) -> anyhow::Result<()> {
        if let (Coverage::Whole, Some(file)) = (self.coverage, env::var_os(PASSED_FILE)) {
            fs::write(file, self.disturbed[..count].join("\n"))?;
        }
        Ok(())
    }

    /// Deploys with a fault at the first new step. Returns whether there was one.
    fn is_interrupted(&mut self, destination: usize) -> anyhow::Result<bool> {
        // Give the deployment a file to copy, until the faults have reached the move itself.
        if !self.disturbed.iter().any(|name| name.starts_with("docker stop")) {
            fs::write(
                self.site.directory(1).join(format!("page-{}", self.disturbed.len())),
                "text",
            )?;
        }

        let kind = self.next_fault()?;
        let running = self.site.running(self.host)?;
        let fault = Fault { kind, step: ".*", destination };
        let spared = match self.coverage {
            Coverage::Sample => self.random.random_range(SAMPLE_GAP),
            Coverage::Whole => 0,
        };
        self.site.skip_steps(&self.disturbed, spared)?;
        let ran = self.answering(|| self.site.deploy_with_fault(&place_on(destination), fault))?;
        self.disturbed = self.site.skipped_steps()?;

        let Some(step) = self.site.disturbed_step()? else {
            ran.ok()?;
            return Ok(false);
        };
        // Only the removal of temporary files may fail unnoticed. A signal can come too late.
        let is_signal = ["HUP", "INT", "TERM"].contains(&kind);
        ensure!(
            ran.code != 0 || is_signal || step.starts_with("rm "),
            "{kind} at {step} was ignored: {ran}"
        );

        let is_before_handover = [", stopping", ", copying", ", verifying"]
            .iter()
            .any(|activity| step.contains(activity))
            && !ran.stderr.contains("handing over");
        if is_signal && is_before_handover {
            let now = self.site.running(self.host)?;
            ensure!(
                running.split(' ').all(|server| now.contains(server)),
                "{kind} at {step} has left only {now:?}: {ran}"
            );
        }
        if kind == "power" {
            self.await_locks()?;
        }

        self.events.push(format!("{kind} at {step}"));
        self.disturbed.push(step);
        Ok(true)
    }

    /// Every run cuts the power at least once, at the step after the first copy has begun.
    fn next_fault(&mut self) -> anyhow::Result<&'static str> {
        let has_copied = self.disturbed.iter().any(|name| name.starts_with("receive"));
        if has_copied && !std::mem::replace(&mut self.has_cut_power, true) {
            return Ok("power");
        }
        Ok(FAULTS.choose_weighted(&mut self.random, |(_, weight)| *weight)?.0)
    }

    fn await_locks(&self) -> anyhow::Result<()> {
        let deadline = Instant::now() + LOCK_LIFETIME;
        for host in 2..=HOSTS {
            let seconds = deadline.saturating_duration_since(Instant::now()).as_secs();
            self.site.sh(host, &format!("flock -w {seconds} /var/lib/weft-compose true"))?;
        }
        Ok(())
    }

    /// Runs a plain `up` on every host, before or after copying the directory.
    fn follow_habits(&mut self) -> anyhow::Result<()> {
        for _ in 0..self.random.random_range(1..=2) {
            if self.random.random() {
                self.events.push("rsync".into());
                (2..=HOSTS).try_for_each(|host| self.site.rsync(host))?;
            }

            self.events.push("up".into());
            for host in 1..=HOSTS {
                // The command may fail, but whatever it starts must have every row.
                self.site.try_sh(host, "docker compose up -d")?;
            }
            self.check_and_write()?;
        }
        Ok(())
    }

    /// Also deletes the old copies, so that a move which still needed one would lose rows.
    fn check_arrival(&mut self) -> anyhow::Result<()> {
        let mut expected = [""; HOSTS];
        let servers = SERVERS.join(" ");
        expected[self.host - 1] = &servers;
        self.site.expect_running(&expected)?;
        self.check_and_write()?;

        for host in 1..=HOSTS {
            self.site
                .sh(host, "rm -rf /var/lib/weft-deploy/shop/copies /var/lib/docker/.weft-deploy")?;
        }
        Ok(())
    }

    /// Answers the only refusal that is justified, which is about the copies that rsync has made.
    fn answering(&self, deploy: impl Fn() -> anyhow::Result<Ran>) -> anyhow::Result<Ran> {
        let ran = deploy()?;
        if !ran.stderr.contains("several copies of ./data") {
            return Ok(ran);
        }

        let choice =
            if ran.stderr.contains("moved copy") { "moved copy" } else { "recorded as current" };
        self.site.choose(&ran.stderr, choice)?;
        deploy()
    }

    /// Checks the rows of every running server, and adds one.
    fn check_and_write(&mut self) -> anyhow::Result<()> {
        for host in 1..=HOSTS {
            let running = self.site.running(host)?;
            for server in SERVERS.into_iter().filter(|server| running.contains(server)) {
                let count = self.query(
                    host,
                    server,
                    &["insert into orders default values", "select count(*) from orders"],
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

    fn query(&self, host: usize, server: &str, statements: &[&str]) -> anyhow::Result<String> {
        let command = format!(
            "docker exec shop-{server}-1 psql -qAt -v ON_ERROR_STOP=1 -c '{}'",
            statements.join("' -c '")
        );
        let ran = eventually(TIMEOUT, "PostgreSQL accepts the connection", || {
            let ran = self.site.try_sh(host, &command)?;
            ensure!(!ran.stderr.contains("connection to server on socket"), "{ran}");
            Ok(ran)
        })?;
        ran.ok()
    }
}

fn seed() -> anyhow::Result<u64> {
    match env::var("WEFT_DEPLOY_SEED") {
        Ok(text) if !text.is_empty() => text.parse().context("invalid WEFT_DEPLOY_SEED"),
        _ => Ok(rand::random()),
    }
}

fn place_on(host: usize) -> String {
    SERVERS.map(|server| format!("--place {server}=h{host}")).join(" ")
}
