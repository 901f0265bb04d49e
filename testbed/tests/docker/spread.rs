//! Follows the commands of `weft compose check --write` on three hosts, and compares the result with the
//! unedited project on a bridge. `WEFT_SPREAD_SEEDS="3 4"` selects the projects.

mod project;

use std::{collections::BTreeSet, env, fs, path::Path, time::Duration};

use anyhow::{Context as _, ensure};
use serde_json::Value;
use weft_testbed::{Docker, Engine as _, Lab, eventually};

use self::project::{SECRET, SERVICES, TARGETS};

const TIMEOUT: Duration = Duration::from_secs(90);

/// Prints the facts about a host's containers, without the host's name or a dynamic address.
const OBSERVE: &str = r#"
get='timeout 3 wget -qO-'
docker ps -a -f label=com.docker.compose.project=shop --format '{{.ID}} {{.State}} {{.Label "com.docker.compose.service"}}' |
while read -r id state name; do
  echo "$name is $state"
  docker exec $id sh -c "
    echo has \$(ls /data) \$EXTRA, \$(ip link | grep -c 'mtu 1300') small, \$(ip -6 addr | grep -c global) IPv6, \$(ip route | grep -c default) egress
    for to in $TARGETS; do echo reaches \$to: \$($get \$to) & done; wait" | sed "s/^/$name /" &
  for ip in $(docker inspect -f '{{range .NetworkSettings.Networks}}{{.IPAddress}} {{end}}' $id); do
    docker exec stranger $get $ip | sed 's/^/a stranger reaches the address of /' &
  done
done | cat
for port in 8000 8001 8002 8003 8004; do
  timeout 3 busybox wget -qO- 127.0.0.1:$port | sed 's/^/its host reaches /' &
  docker exec stranger $get $HOST:$port | sed 's/^/a stranger reaches the port of /' &
done; wait"#;

#[test]
#[ignore = "needs current Compose: run `make test-engines-next`"]
fn printed_commands_match_the_bridge() -> anyhow::Result<()> {
    let (lab, dockers) = Docker::on_cluster(3)?;
    lab.host(1).weft("network create other --docker")?.ok()?;
    for docker in &dockers {
        docker.container("stranger", "--network other")?;
        docker.run_args(&["commit", "-c", "VOLUME /data", "stranger", "with-volume"])?;
    }
    for seed in env::var("WEFT_SPREAD_SEEDS").unwrap_or_else(|_| "1 2 3 4".into()).split(' ') {
        let (dir, project) = (lab.dir().join(seed).join("shop"), project::generate(seed.parse()?));
        fs::create_dir_all(&dir)?;
        fs::write(dir.join("compose.yaml"), project.to_string())?;
        fs::write(
            dir.join("compose.override.yaml"),
            "services: {sb: {environment: [EXTRA=overridden]}}",
        )?;
        fs::write(dir.join(".env"), format!("PASSWORD={SECRET}"))?;
        let site = Site { lab: &lab, dockers: &dockers, dir: &dir };
        site.compare(seed.parse::<u64>()? % 2 == 1)
            .with_context(|| format!("seed {seed}: {project}"))?;
        site.remove()?;
    }
    lab.finish();
    Ok(())
}

struct Site<'a> {
    lab: &'a Lab,
    dockers: &'a [Docker],
    dir: &'a Path,
}

impl Site<'_> {
    /// Moves the project while it `is_running`, or else deploys it again.
    fn compare(&self, is_running: bool) -> anyhow::Result<()> {
        self.sh(0, "docker-compose up -d --wait")?;
        if is_running {
            self.sh(0, "docker-compose exec -T sa touch /data/earlier")?;
        }
        let expected = self.observe()?;
        ensure!(expected.contains(&"sa reaches sa: sa".into()), "{expected:?}");
        if !is_running {
            self.remove()?;
        }

        let write = || self.sh(0, "weft compose check --write --format json");
        let report: Value = serde_json::from_str(&write()?)?;
        let written = self.sh(0, "cat compose.weft.yaml")?;
        ensure!(!written.contains(SECRET), "{written}");
        let mut hosts = BTreeSet::new();
        for step in report["plan"]["commands"].as_array().context("no commands")? {
            let host = self
                .dockers
                .iter()
                .position(|it| step["host"] == it.host().name())
                .context("no host")?;
            self.sh(host, step["command"].as_str().context("no command")?)?;
            hosts.insert(host);
        }
        ensure!(is_running || hosts.len() > 1, "nothing is spread: {report}");
        eventually(TIMEOUT, "the project behaves as on the bridge", || {
            let found = self.observe()?;
            let only = |own: &[String], other: &[String]| {
                Vec::from_iter(own.iter().filter(|it| !other.contains(it)).cloned())
            };
            ensure!(
                found == expected,
                "{:?} instead of {:?}\n{written}",
                only(&found, &expected),
                only(&expected, &found)
            );
            Ok(())
        })?;
        self.sh(
            0,
            "weft compose check -f compose.yaml -f compose.override.yaml -f compose.weft.yaml",
        )?;
        write()?;
        ensure!(self.sh(0, "cat compose.weft.yaml")? == written, "the file has changed");
        Ok(())
    }

    fn observe(&self) -> anyhow::Result<Vec<String>> {
        let mut facts = Vec::new();
        for (at, docker) in self.dockers.iter().enumerate() {
            let host = docker.host().address();
            let inside = self.sh(
                at,
                &format!("HOST={host} TARGETS='{} {TARGETS}'{OBSERVE}", SERVICES.join(" ")),
            )?;
            let outside = self.lab.underlay_sh(&format!("for port in $(seq 8000 8004); do timeout 3 busybox wget -qO- {host}:$port & done; wait"))?;
            facts.extend(
                inside
                    .lines()
                    .map(Into::into)
                    .chain(outside.lines().map(|it| format!("a visitor reaches {it}"))),
            );
        }
        facts.sort();
        Ok(facts)
    }

    fn remove(&self) -> anyhow::Result<()> {
        for host in 0..self.dockers.len() {
            self.sh(host, "docker-compose down -v; rm -rf /var/lib/shop")?;
        }
        eventually(TIMEOUT, "the cluster's networks are removed", || {
            self.sh(0, "for name in shop_default shop_back; do ! weft network inspect $name || weft network rm $name; done").map(drop)
        })
    }

    fn sh(&self, host: usize, script: &str) -> anyhow::Result<String> {
        self.dockers[host].script(&format!("cd {}\n{script}", self.dir.display()))?.ok()
    }
}
