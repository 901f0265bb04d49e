//! Replaces networks as Ansible and Compose do, and runs each remedy as printed. `WEFT_COMPOSE`
//! names another Compose binary.

use std::{env, fs, time::Duration};

use anyhow::{Context as _, ensure};
use weft_testbed::{Docker, Engine as _, IMAGE, Lab, Stop, eventually};

const TIMEOUT: Duration = Duration::from_mins(1);

#[test]
fn replaced_network_is_repaired() -> anyhow::Result<()> {
    let lab = Lab::cluster(1)?;
    let (host, docker) = (lab.host(1), Docker::start(&lab, 1)?);
    host.weft("network create app --docker --subnet 10.81.0.0/24")?.ok()?;
    docker.create_network("side")?;
    docker.container("web", "--network app --network-alias www --ip 10.81.0.9")?;
    docker.run("network connect side web")?;
    docker.container("client", "--network side")?;
    docker.run("network connect app client")?;
    docker.reaches("client", "www")?;
    docker.run("network disconnect side web")?;

    // The agent creates its network first. Docker before version 25 adds the bridge all the same.
    let replace = r#"for name in web client; do docker network disconnect -f app $name; done
        docker network rm app
        curl -s --unix-socket /run/docker.sock -H Content-Type:application/json \
            -d '{"Name": "app"}' http://localhost/networks/create"#;
    docker.script(replace)?.ok()?;
    let printed = remedy(&docker, &["app web", "app client"])?;
    host.stop_agent(Stop::Gracefully)?;
    host.start_agent()?;
    ensure!(remedy(&docker, &["app web", "app client"])? == printed);
    docker.script(&printed[0])?.ok()?;
    docker.finds("client", "www", &["10.81.0.9".parse()?])?;
    docker.reaches("client", "www")?;
    is_quiet(&docker)?;
    lab.finish();
    Ok(())
}

#[test]
#[ignore = "needs current Compose: run `make test-engines-next`"]
fn external_networks_are_repaired() -> anyhow::Result<()> {
    let site = Site::new(1, "networks: {default: {name: app, external: true}}")?;
    let docker = &site.dockers[0];
    let repair = |words: &[&str]| {
        site.sh(0, &remedy(docker, words)?[0])?;
        site.works()
    };
    let remove = "for name in db cache web; do docker network disconnect -f app shop-$name-1; done
        docker network rm app";
    docker.container("alone", "--network none")?;
    docker.create_network("-o weft.gateway=true --subnet 10.81.0.0/24 app")?;
    site.sh(0, "docker compose up -d")?;
    site.fill(0)?;
    site.sh(0, &format!("{remove}; docker network create app"))?;
    repair(&["network rm", "weft.gateway=true", "shop-db-1", "shop-cache-1", "shop-web-1"])?;

    // A deliberate return to a bridge, whose name a synced network then needs.
    site.sh(0, "docker compose stop; docker network rm app; weft network rm app")?;
    site.sh(0, "docker network create app; docker compose up -d --force-recreate")?;
    site.works()?;
    site.sh(0, "weft network create app --docker")?;
    repair(&["until", "--alias db", "--alias web"])?;

    site.sh(0, remove)?;
    repair(&["shop-db-1", "shop-cache-1", "shop-web-1"])?;
    site.lab.finish();
    Ok(())
}

#[test]
#[ignore = "needs current Compose: run `make test-engines-next`"]
fn placed_project_is_repaired() -> anyhow::Result<()> {
    let site = Site::new(2, "")?;
    site.sh(0, "weft compose check --write --place db=h2")?;
    for host in [1, 0] {
        site.sh(host, "docker compose up -d")?;
    }
    site.survives("docker compose -f compose.yaml")
}

/// A project whose data is in anonymous volumes. All hosts share its directory.
struct Site {
    dockers: Vec<Docker>,
    lab: Lab,
}

impl Site {
    fn new(hosts: u8, networks: &str) -> anyhow::Result<Self> {
        let (lab, dockers) = Docker::on_cluster(hosts)?;
        let common =
            format!("image: {IMAGE}, init: true, command: httpd -f -h /data, volumes: [/data]");
        let project = format!(
            "services:
  db: {{{common}}}
  cache: {{{common}}}
  web: {{{common}, depends_on: [cache], ports: ['8080:80']}}
{networks}"
        );
        fs::create_dir_all(lab.dir().join("shop/cli-plugins"))?;
        fs::write(lab.dir().join("shop/compose.yaml"), project)?;
        let site = Self { dockers, lab };
        let program = env::var("WEFT_COMPOSE").unwrap_or_else(|_| "docker-compose".into());
        site.sh(0, &format!("ln -s $(command -v {program}) cli-plugins/docker-compose"))?;
        Ok(site)
    }

    /// Runs `compose`, which skips weft's file, on h1. The database is on h2.
    fn survives(self, compose: &str) -> anyhow::Result<()> {
        let docker = &self.dockers[0];
        self.fill(1)?;
        let fall_back = format!("{compose} up -d --force-recreate");
        if docker.run("network inspect shop_default")?.contains("config-hash") {
            self.sh(0, &format!("! {compose} run --rm -T web true"))?;
            self.sh(0, &remedy(docker, &["docker start shop-cache-1"])?[0])?;
            self.works()?;
            self.sh(0, &format!("{compose} up -d"))?;
        } else {
            // Older releases keep an existing network. Their `run` would recreate a dependency
            // without its anonymous volumes.
            self.sh(0, &format!("{compose} run --no-deps --rm -T web true"))?;
            self.works()?;
            self.sh(0, &format!("{compose} stop; docker network rm shop_default; {fall_back}"))?;
        }
        docker.container("guest", "--network shop_default")?;
        let printed = remedy(docker, &["separate installation", "guest"])?;
        let report = self.sh(0, &format!("cd /; {} || [ $? = 5 ]", printed[0]))?;
        let (_, repair) = report.split_once("there, run `").context(report.clone())?;
        self.sh(0, &printed[1])?;
        self.sh(0, repair.split('`').next().context("no command")?)?;
        self.sh(0, &printed[2])?;
        ensure!(!docker.run("ps")?.contains("shop-db-1"), "h1 still runs a database");
        docker.reaches("guest", "db")?;
        self.works()?;
        self.lab.finish();
        Ok(())
    }

    fn fill(&self, database_host: usize) -> anyhow::Result<()> {
        for (at, name) in [(database_host, "db"), (0, "cache"), (0, "web")] {
            let write = format!("printf {name} >/data/index.html");
            self.dockers[at].sh(&format!("shop-{name}-1"), &write)?;
        }
        self.works()
    }

    fn works(&self) -> anyhow::Result<()> {
        let docker = &self.dockers[0];
        let visit = format!("timeout 3 busybox wget -qO- {}:8080", docker.host().address());
        eventually(TIMEOUT, "each service has its data", || {
            let inside = docker.sh("shop-web-1", "timeout 3 wget -qO- db cache")?;
            let found = inside + &self.lab.underlay_sh(&visit)?;
            ensure!(found == "dbcacheweb", "{found}");
            Ok(())
        })?;
        is_quiet(docker)
    }

    fn sh(&self, host: usize, script: &str) -> anyhow::Result<String> {
        let enter = format!("cd {}/shop; export DOCKER_CONFIG=$PWD", self.lab.dir().display());
        self.dockers[host].script(&format!("{enter}\n{script}"))?.ok()
    }
}

/// Waits for a finding with `words`, and returns the commands in its remedy.
fn remedy(docker: &Docker, words: &[&str]) -> anyhow::Result<Vec<String>> {
    let finding = eventually(TIMEOUT, "the loss is reported", || {
        docker.host().finding("docker-network", words)
    })?;
    let text = finding["remedy"].as_str().context("no remedy")?;
    Ok(text.split('`').skip(1).step_by(2).map(Into::into).collect())
}

fn is_quiet(docker: &Docker) -> anyhow::Result<()> {
    docker.host().weft("status --all --wait 45s")?.ok().map(drop)
}
