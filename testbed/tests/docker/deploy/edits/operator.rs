//! The operator's actions, and the checks that follow each.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Instant,
};

use anyhow::{Context as _, ensure};
use rand::{RngExt as _, rngs::StdRng, seq::IndexedRandom as _};
use weft_testbed::{Ran, eventually};

use super::{
    super::site::{Fault, Site, Store, TIMEOUT, command_in},
    HOSTS, SINGLE_HOST,
    containers::{self, Container},
    leaks::AllowedFiles,
    project::{self, BrokenRelease, MEND, Project, SERVICES},
};

/// The steps that a fault can disturb, as [`Fault`] names them.
const STEPS: [&str; 11] = [
    "install_files",
    "write_record files.json",
    "write_record images.json",
    "write_record mounts.json",
    "build_image",
    "load_image",
    "docker tag",
    "up on",
    "docker stop",
    "write_record deployment.json on .*, draining",
    "write_record deployment.json on .*, waiting",
];
/// The steps that a deployment without an edit must not have.
const CHANGING_STEPS: &str = r"\(install_files\|build_image\|load_image\|docker tag\)";

pub(super) struct Round {
    /// One of these, if there are any, is deployed before the round's edits.
    pub(super) broken_releases: &'static [BrokenRelease],
    /// One of these is deployed together with the edits.
    pub(super) changes: &'static [Change],
}

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Change {
    OnlyEdits,
    Pull,
    MoveDatabase,
    MoveEverything,
}

pub(super) struct Operator {
    site: Site,
    random: StdRng,
    project: Project,
    /// The hosts that the operator has last chosen for each service.
    placement: BTreeMap<&'static str, BTreeSet<usize>>,
    allowed_files: AllowedFiles,
    /// The number of rows in the database.
    rows: usize,
    began: Instant,
    events: Vec<String>,
}

impl Operator {
    /// Starts the hosts, and runs the project on h1 with plain Compose.
    pub(super) fn start(mut random: StdRng) -> anyhow::Result<Self> {
        let began = Instant::now();
        let local_store = if random.random() { Store::Classic } else { Store::Containerd };
        let site = Site::with_stores(
            &[local_store, Store::Containerd, Store::Classic, Store::Classic],
            "shop",
        )?;

        let project = Project::create(&site, &mut random)?;
        site.sh(1, "docker compose up -d")?;
        Ok(Self {
            site,
            random,
            project,
            placement: SERVICES.map(|service| (service, [1].into())).into(),
            allowed_files: AllowedFiles::default(),
            rows: 0,
            began,
            events: Vec::new(),
        })
    }

    /// Gives api and web two replicas each.
    pub(super) fn spread(&mut self) -> anyhow::Result<()> {
        let web_hosts = if self.random.random() { [1, 2] } else { [2, 3] };
        let options = [self.place("api", &[1, 3]), self.place("web", &web_hosts)].join(" ");
        self.deploy(&options)?;
        self.check()
    }

    /// Makes the edits, deploys them with one of the round's changes, and checks the result.
    pub(super) fn play(&mut self, round: &Round, edits: &[&str]) -> anyhow::Result<()> {
        let broken_release = round.broken_releases.choose(&mut self.random);
        if let Some(release) = broken_release {
            self.ship_broken_release(release)?;
            self.edit(MEND)?;
        }
        edits.iter().try_for_each(|edit| self.edit(edit))?;

        // The registry's tag moves in every round, but only a pull may adopt it.
        self.project.publish(&self.site)?;
        let change = *round.changes.choose(&mut self.random).expect("a round has changes");
        let options = match change {
            Change::OnlyEdits => String::new(),
            Change::Pull => {
                // `--pull` would also look for the base image of web, which no registry has.
                self.deploy("--pull api db")?;
                self.site.sh(SINGLE_HOST, "docker compose pull api db")?;
                String::new()
            }
            Change::MoveDatabase => self.move_database(),
            Change::MoveEverything => [self.move_database(), self.move_replicas()].join(" "),
        };
        if broken_release.is_some() && change == Change::MoveDatabase {
            self.correct_before_move(&options)?;
        }

        // Clear the hook's lines, because an earlier restart has left one for the same container.
        let before = containers::deployed(&self.site)?;
        let database = containers::find(&before, "db")?;
        database.sh(&self.site, "rm -f /data/stopped")?;

        if self.random.random_ratio(2, 3) {
            self.interrupt(&options)?;
        }
        self.deploy(&options)?;
        self.check_stop_hook(database)?;
        self.check()
    }

    pub(super) fn history(&self) -> String {
        self.events.join("\n")
    }

    pub(super) fn finish(self) {
        self.site.lab.finish();
    }

    fn log(&mut self, event: &str) {
        self.events.push(format!("[{} s] {event}", self.began.elapsed().as_secs()));
    }

    fn edit(&mut self, edit: &str) -> anyhow::Result<()> {
        let command = self.project.edit(&self.site, edit)?;
        self.log(&command);
        Ok(())
    }

    /// Deploys a broken release twice. Only one container may get it, and a replica that was spared
    /// must come back from a reboot as it was.
    fn ship_broken_release(&mut self, release: &BrokenRelease) -> anyhow::Result<()> {
        let mut replicas = containers::deployed(&self.site)?;
        replicas.retain(|container| release.services.contains(&container.service.as_str()));
        let mut old_releases = BTreeMap::new();
        for replica in &replicas {
            old_releases.insert(&replica.id, replica.describe_release(&self.site)?);
        }

        self.edit(release.edit)?;
        let options = "--timeout 8s";
        let first = self.disturb(options)?;
        ensure!(first.code != 0, "{first}");
        self.run_deployment(options)?.refused(1, &["restore the project's files"])?;
        self.allowed_files.check(&self.site)?;

        let after = containers::deployed(&self.site)?;
        let mut spared: Vec<_> = replicas.iter().filter(|old| after.contains(old)).collect();
        ensure!(
            spared.len() + 1 == replicas.len(),
            "of {replicas:#?}, the release spared {spared:#?}"
        );

        // The mounts of h1 are live from the edit on, so its replica should have gone first.
        spared.retain(|replica| replica.host != 1);
        let host = spared.choose(&mut self.random).context("only h1's replica was spared")?.host;
        self.reboot(host)?;

        for replica in spared.iter().filter(|replica| replica.host == host) {
            let expected = &old_releases[&replica.id];
            let what = format!("{} is back on its old release on h{host}", replica.service);
            eventually(TIMEOUT, &what, || {
                let actual = replica.describe_release(&self.site)?;
                ensure!(actual == *expected, "it has\n{actual}\n\ninstead of\n{expected}");
                Ok(())
            })?;
        }
        Ok(())
    }

    fn reboot(&mut self, host: usize) -> anyhow::Result<()> {
        self.log(&format!("reboot h{host}"));
        let services = self.site.running(host)?;
        self.site.reboot(host)?;

        eventually(TIMEOUT, &format!("h{host} runs {services} again"), || {
            let running = self.site.running(host)?;
            ensure!(running == services, "it runs {running}");
            Ok(())
        })
    }

    /// Follows the refusal to stop the database for a move while another service is still broken.
    fn correct_before_move(&mut self, options: &str) -> anyhow::Result<()> {
        let dry_run = self.run_deployment(&format!("{options} --dry-run"))?;
        if dry_run.code == 0 {
            return Ok(());
        }

        let refusal = dry_run.refused(1, &["cannot stop db for a move"])?;
        let remedy = refusal.split('`').nth(1).context("the refusal has no command")?;
        let service = remedy.strip_prefix("weft compose deploy ").context("another command")?;
        self.deploy(service)
    }

    /// Returns the option that places `service` on `hosts`.
    fn place(&mut self, service: &'static str, hosts: &[usize]) -> String {
        self.placement.insert(service, hosts.iter().copied().collect());
        for host in hosts {
            self.allowed_files.place(service, *host);
        }

        let names: Vec<_> = hosts.iter().map(|host| format!("h{host}")).collect();
        format!("--place {service}={}", names.join(","))
    }

    /// A move of data is the only change for which the operator passes `--force`.
    fn move_database(&mut self) -> String {
        let mut others = HOSTS.to_vec();
        others.retain(|host| !self.placement["db"].contains(host));
        let host = *others.choose(&mut self.random).expect("there are other hosts");
        format!("--force {}", self.place("db", &[host]))
    }

    fn move_replicas(&mut self) -> String {
        let mut options = Vec::new();
        for service in ["api", "web"] {
            let count = self.random.random_range(1..=2);
            let hosts: Vec<_> = HOSTS.sample(&mut self.random, count).copied().collect();
            options.push(self.place(service, &hosts));
        }
        options.join(" ")
    }

    fn interrupt(&mut self, options: &str) -> anyhow::Result<()> {
        let ran = self.disturb(options)?;
        if self.site.disturbed_step()?.is_none() {
            self.follow_advice(&ran.ok()?)?;
        }
        Ok(())
    }

    /// Kills, fails or signals a deployment at a random step, if it has that step.
    fn disturb(&mut self, options: &str) -> anyhow::Result<Ran> {
        let steps: Vec<_> = STEPS.sample(&mut self.random, 2).copied().collect();
        let pattern = format!(r"\({}\)", steps.join(r"\|"));
        let kind = *["fail", "kill", "INT"].choose(&mut self.random).expect("there are faults");

        // The site adds this option, which the command accepts only once.
        let options = options.replace("--force ", "");
        let fault = Fault { kind, step: &pattern, destination: 2 };
        let ran = self.site.deploy_with_fault(&options, fault)?;

        let step = self.site.disturbed_step()?.unwrap_or_else(|| "no step".into());
        self.log(&format!("with {kind} at {step}: deploy {options}\n{}{}", ran.stdout, ran.stderr));
        Ok(ran)
    }

    fn run_deployment(&mut self, options: &str) -> anyhow::Result<Ran> {
        let ran = self.site.try_sh(1, &format!("weft compose deploy {options}"))?;
        self.log(&format!("deploy {options}\n{}{}", ran.stdout, ran.stderr));
        Ok(ran)
    }

    /// Deploys, and checks that the plan has announced every restart.
    fn deploy(&mut self, options: &str) -> anyhow::Result<()> {
        let before = containers::deployed(&self.site)?;
        let plan = self.run_deployment(options)?.ok()?;

        for container in containers::deployed(&self.site)? {
            // A broken replica keeps crashing while a deployment updates only other services.
            if before.contains(&container) || container.crashes > 0 {
                continue;
            }

            let Container { host, service, .. } = container;
            let has_restarted = before.iter().any(|old| old.host == host && old.service == service);
            let is_announced = plan.lines().any(|line| {
                let has_subject = [service.as_str(), "The project"]
                    .iter()
                    .any(|name| line.starts_with(&format!("{name} will restart on")));
                has_subject && line.contains(&format!("h{host}"))
            });
            ensure!(
                is_announced || !has_restarted,
                "{service} has restarted on h{host} without a reason"
            );
        }
        self.follow_advice(&plan)
    }

    /// Runs the printed commands that restart the database. Those for a directory are not needed,
    /// because the containers keep nothing from their directories.
    fn follow_advice(&self, plan: &str) -> anyhow::Result<()> {
        for line in plan.lines().filter(|line| line.starts_with("db may not use")) {
            self.site.sh(1, &command_in(line, "db")?)?;
        }
        Ok(())
    }

    /// If the database has moved, its data must have the line that the hook `pre_stop` adds.
    fn check_stop_hook(&self, old: &Container) -> anyhow::Result<()> {
        let containers = containers::deployed(&self.site)?;
        let database = containers::find(&containers, "db")?;
        if database.host == old.host {
            return Ok(());
        }

        let stopped = database.sh(&self.site, "[ ! -e /data/stopped ] || cat /data/stopped")?;
        ensure!(
            stopped.lines().any(|short_id| old.id.starts_with(short_id)),
            "db has left h{} without its pre_stop hook",
            old.host
        );
        Ok(())
    }

    fn check(&mut self) -> anyhow::Result<()> {
        let containers = containers::deployed(&self.site)?;
        self.check_placement(&containers)?;
        self.compare_with_single_host(&containers)?;

        self.rows += 1;
        let count = containers::find(&containers, "db")?
            .sh(&self.site, "echo row >>/data/rows; wc -l </data/rows")?;
        ensure!(count == self.rows.to_string(), "the database has {count} of {} rows", self.rows);

        let endpoints = self.site.sh(1, "weft ps --format json")?;
        ensure!(!endpoints.contains("draining"), "a drain is left");
        let lost = self.site.sh(1, "git ls-files --deleted; git -C theme ls-files --deleted")?;
        ensure!(lost.is_empty(), "the checkout has lost {lost}");

        self.allowed_files.check(&self.site)?;
        self.check_second_deployment(&containers)
    }

    fn check_placement(&self, containers: &[Container]) -> anyhow::Result<()> {
        let mut running = BTreeMap::<&str, BTreeSet<usize>>::new();
        for container in containers {
            running.entry(&container.service).or_default().insert(container.host);
        }
        ensure!(running == self.placement, "{running:?} run instead of {:?}", self.placement);
        Ok(())
    }

    fn compare_with_single_host(&self, containers: &[Container]) -> anyhow::Result<()> {
        project::run_on_single_host(&self.site)?;
        let twins = containers::on_host(&self.site, SINGLE_HOST)?;

        for container in containers {
            let Container { host, service, .. } = container;
            let expected = containers::find(&twins, service)?.describe(&self.site)?;
            let actual = container.describe(&self.site)?;
            ensure!(
                actual == expected,
                "{service} on h{host} has\n{actual}\n\ninstead of\n{expected}"
            );
        }
        Ok(())
    }

    /// Checks that a deployment without an edit builds, sends and restarts nothing.
    fn check_second_deployment(&self, containers: &[Container]) -> anyhow::Result<()> {
        let fault = Fault { kind: "fail", step: CHANGING_STEPS, destination: 2 };
        let Ran { code, stdout, stderr, .. } = self.site.deploy_with_fault("", fault)?;
        ensure!(
            code == 0 && stdout == "Every host is up to date.\nDeployed project shop.\n",
            "the second deployment printed\n{stdout}\n{stderr}"
        );
        ensure!(
            containers::deployed(&self.site)? == containers,
            "the second deployment has restarted a container"
        );
        Ok(())
    }
}
