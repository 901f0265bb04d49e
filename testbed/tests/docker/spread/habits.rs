//! Continues a placed project with random commands, edits and placements.

use std::fs;

use anyhow::{Context as _, ensure};
use rand::{RngExt as _, rngs::StdRng, seq::IndexedRandom as _};
use serde_json::{Value, json};
use weft_testbed::eventually;

use super::{TIMEOUT, site::Site};

const STEPS: usize = 12;
const COMMANDS: [&str; 12] = [
    "docker compose up -d",
    "docker compose up -d store",
    "docker compose up -d --force-recreate --remove-orphans",
    "docker compose --profile debug up -d && docker compose rm -sf debug",
    "docker compose run --rm -T client true",
    "! docker compose run --rm -T store test ! -e /data/orders",
    "! docker compose exec -T store test ! -e /data/orders",
    "docker compose restart",
    "docker compose stop",
    "docker compose pull store",
    "docker compose build",
    "docker compose down",
];
/// The services with a named and an anonymous volume.
const STORES: [&str; 2] = ["store", "sa"];

pub(super) struct Habits<'a> {
    pub(super) site: &'a Site,
    pub(super) random: StdRng,
    pub(super) project: Value,
    /// The names of each service's hosts.
    pub(super) hosts: Value,
}

impl Habits<'_> {
    pub(super) fn run(mut self) -> anyhow::Result<()> {
        // The operator deploys from every host, so each needs a checkout of the whole project.
        self.site.sh(0, "git init -q")?;
        self.site.copy_from(0)?;

        STORES.iter().try_for_each(|it| self.exec(it, "touch /data/orders"))?;
        self.site.sh(0, "weft policy deny shop_default --from built.shop --to store.shop")?;
        for step in 0..STEPS {
            let host = self.random.random_range(0..3);
            match step % 4 {
                1 => self.place(host),
                3 => self.edit(host),
                _ => self.command(host),
            }
            .and_then(|()| self.check())
            .with_context(|| format!("step {step} on host {host}, with {}", self.hosts))?;
        }
        self.site.everywhere("weft compose check").map(drop)
    }

    fn command(&mut self, host: usize) -> anyhow::Result<()> {
        let command = *COMMANDS.choose(&mut self.random).context("no commands")?;
        self.site.sh(host, command)?;
        self.check_hosts().context(command)?;
        self.site.sh(host, "docker compose up -d").context(command)?;
        // On a bridge, too, `down` detaches an anonymous volume.
        if command.ends_with("down") && self.host_of("sa")? == host {
            self.exec("sa", "touch /data/orders")?;
        }
        Ok(())
    }

    fn place(&mut self, host: usize) -> anyhow::Result<()> {
        let name = *["store", "sa", "sd", "client", "built"]
            .choose(&mut self.random)
            .context("no services")?;
        let (old, mut new) = (self.host_of(name)?, Vec::new());
        new.push(format!("h{}", (old + self.random.random_range(1..3)) % 3 + 1));
        new.extend((name == "client").then(|| format!("h{}", old + 1)));
        new.sort();
        let options = format!("--place {name}={}", new.join(","));
        let files = self.site.sh(host, "cat compose.*")?;
        let ran = self.site.try_sh(host, &format!("weft compose check --write {options}"))?;
        ensure!(ran.code == 1 || !STORES.contains(&name), "{ran}");
        if ran.code == 1 {
            ensure!(self.site.sh(host, "cat compose.*")? == files, "a refusal has written a file");
            let deploy = ran.stderr.split('`').nth(1).with_context(|| ran.to_string())?;
            self.site.deploy(host, deploy)?.ok()?;
        }
        // A second run must print a deployment that succeeds.
        let after = self.site.write(host, &options)?["hosts"].take();
        ensure!(after[name] == json!(new), "{after}");
        let is_kept = |other: &&str| *other == name || after[other] == self.hosts[other];
        ensure!(["store", "client", "built", "job"].iter().all(is_kept), "{after}");
        self.hosts = after;
        Ok(())
    }

    fn edit(&mut self, host: usize) -> anyhow::Result<()> {
        let services = self.project["services"].as_object_mut().context("no services")?;
        let (number, is_stale) = (self.random.random_range(1..4), self.random.random_bool(0.6));
        services["client"]["deploy"] = json!({"replicas": number});
        services["sa"]["environment"]["VERSION"] = json!(number);
        if is_stale && services.remove("added").is_none() {
            services.insert("added".into(), services["client"].clone());
        }
        fs::write(self.site.file(host, "compose.yaml"), self.project.to_string())?;
        let ran = self.site.try_sh(host, "weft compose check")?;
        ensure!(ran.code == if is_stale { 5 } else { 0 }, "{ran}");
        if is_stale {
            self.site.sh(host, "weft compose check --write")?;
            let is_added = self.project["services"]["added"].is_object();
            self.hosts["added"] = json!(is_added.then(|| [format!("h{}", host + 1)]));
        }
        self.site.copy_from(host)?;
        self.site.everywhere("docker compose up -d --remove-orphans")?;
        let replicas = self.site.sh(self.host_of("client")?, "docker compose ps -q client")?;
        ensure!(replicas.lines().count() == number, "{replicas}");
        Ok(())
    }

    fn check_hosts(&self) -> anyhow::Result<()> {
        for (host, services) in (1..).zip(self.site.running()?) {
            for name in services.split_whitespace() {
                let hosts = self.hosts[name].as_array().context("no hosts")?;
                ensure!(hosts.contains(&json!(format!("h{host}"))), "{name} runs on h{host}");
            }
        }
        let bridges =
            self.site.everywhere("docker network ls -q -f driver=bridge -f name=shop_")?;
        ensure!(bridges.concat().is_empty(), "the project has a bridge: {bridges:?}");
        Ok(())
    }

    fn check(&self) -> anyhow::Result<()> {
        self.check_hosts()?;
        STORES.iter().try_for_each(|it| self.exec(it, "test -e /data/orders"))?;
        let get = "timeout 2 wget -qO- store/data/orders";
        eventually(TIMEOUT, "the client reaches the store", || self.exec("client", get))?;
        self.exec("built", &format!("! {get}"))
    }

    fn exec(&self, service: &str, script: &str) -> anyhow::Result<()> {
        self.site
            .sh(
                self.host_of(service)?,
                &format!("docker compose exec -T {service} sh -c '{script}'"),
            )
            .map(drop)
    }

    fn host_of(&self, service: &str) -> anyhow::Result<usize> {
        self.site.index(&self.hosts[service][0])
    }
}
