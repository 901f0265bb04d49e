//! Runs the Compose tutorial and the recovery steps as printed, on hosts with systemd, SSH and Docker,
//! and with real Traefik, Miniflux, PostgreSQL, Prometheus and node-exporter.

use std::{fs, path::Path, time::Duration};

use anyhow::{Context as _, anyhow, ensure};
use weft_testbed::{Block, Link, Note, Oversize, Tutorial, eventually, pace};

use super::prometheus::Prometheus;

pub(super) const TIMEOUT: Duration = Duration::from_secs(150);
const TUTORIAL: &str = "Tutorial: run a project on three servers";
pub(super) const MONITORING: &str = "guides/monitoring.md";
const CATEGORIES: &str = "-u admin:admin-secret https://news.example.com/v1/categories";
/// The commands that a reader repeats while containers start or stop.
const REPEATED: [&str; 5] =
    ["pg_isready", "promtool", "curl ", "weft service ls", "weft network rm"];
const FIREWALLD: &str = "systemctl enable --now firewalld
    firewall-cmd --permanent --add-interface=eth0; firewall-cmd --reload; systemctl restart docker";

#[test]
#[ignore = "needs Traefik, Miniflux, pebble and a systemd image: run `make test-tutorial`"]
fn application_deploys_and_survives_the_loss_of_each_host() -> anyhow::Result<()> {
    let mut site = Tutorial::prepare()?;
    provision(&mut site)?;
    obstruct(&site)?;
    deploy(&site)?;

    // The host with the database and the active Traefik reboots, and needs no command.
    site.power_off(1)?;
    site.power_on(1)?;
    is_working(&site, [1, 2, 3])?;

    let [backup, dump] = &recovery_steps("Back up the cluster")?;
    let [remove, add, place, check] = &recovery_steps("Replace a lost host")?;
    let [rejoin] = &recovery_steps("Rejoin a host")?;
    let [restore, remove_first, start] = &recovery_steps("Replace the host with the CA key")?;

    follow(&site, backup)?;
    follow(&site, dump)?;

    site.power_off(3)?;
    (1..=2).try_for_each(|index| has_the_data(&site, index))?;
    eventually(TIMEOUT, "h3 is lost", || site.sh(1, "weft node ls | grep 'h3 .*suspect'"))?;
    follow(&site, remove)?;
    site.provision(3)?;
    site.sh(3, FIREWALLD)?;
    site.sh(1, "ssh-keygen -R h3")?;
    follow(&site, add)?;
    follow(&site, place)?;
    monitor_again(&site)?;
    follow(&site, check)?;
    is_working(&site, [1, 2, 3])?;

    follow(&site, rejoin)?;
    site.sh(2, "docker rm -f $(docker ps -aq); docker network rm monitornet newsnet")?;
    site.sh(2, "weft status --wait 30s")?;
    follow(&site, place)?;
    monitor_again(&site)?;
    is_working(&site, [1, 2, 3])?;

    fs::write(site.given.join("cluster.backup"), site.sh(1, "cat cluster.backup")? + "\n")?;
    fs::write(site.given.join("news.sql"), site.sh(1, "cat ~/news.sql")? + "\n")?;
    let directory = site.sh(1, "tar -c --exclude 'compose.override*' news | base64")?;
    fs::write(site.given.join("news.backup"), directory)?;
    site.power_off(1)?;
    site.provision(4)?;
    site.sh(4, FIREWALLD)?;
    site.sh(4, "weft/weft install")?;
    follow(&site, restore)?;
    eventually(TIMEOUT, "the survivors are alive", || {
        site.sh(4, "[ $(weft node ls | grep -c alive) = 3 ]")
    })?;
    follow(&site, remove_first)?;
    site.sh(4, "base64 -d news.backup | tar -x")?;
    follow(&site, start)?;
    follow(&site, &block_with(MONITORING, "scp -r")?)?;
    is_working(&site, [4, 2, 3])?;
    denies_other_connections(&site)?;
    for index in [4, 2, 3] {
        run(&site, index, "docker compose down -v; cd ~/monitoring; docker compose down -v")?;
    }
    for network in ["newsnet", "monitornet"] {
        eventually(TIMEOUT, "the network is removed", || {
            site.sh(4, &format!("weft network rm {network}"))
        })?;
    }
    site.sh(4, "weft status --all --wait 2m")?;
    site.finish();
    Ok(())
}

/// Returns the blocks of a section of the guide to hosts, which must have exactly `N`.
fn recovery_steps<const N: usize>(heading: &str) -> anyhow::Result<[Block; N]> {
    let blocks = Block::read_section("../docs/guides/hosts.md".as_ref(), heading)?;
    blocks.try_into().map_err(|blocks| anyhow!("`{heading}` has other blocks: {blocks:#?}"))
}

/// Boots h1 to h3, with weft's binary in /root/weft.
pub(super) fn provision(site: &mut Tutorial) -> anyhow::Result<()> {
    site.lab.host(1).sh(&format!(
        "cd {}; mkdir -p weft; strip -o weft/weft $(command -v weft)",
        site.given.display()
    ))?;
    (1..=3).try_for_each(|index| site.provision(index))?;
    // The CA connects to a host whose own Traefik is a standby.
    site.point_name_at(site.lab.host(2))
}

/// Gives h1 to h3 a firewall, and narrows the link between h1 and h2.
pub(super) fn obstruct(site: &Tutorial) -> anyhow::Result<()> {
    for index in 1..=3 {
        site.sh(index, FIREWALLD)?;
    }
    site.lab.set_link(1, 2, Link::default().mtu(1300, Oversize::Reported))
}

/// Follows the tutorial and checks the result.
pub(super) fn deploy(site: &Tutorial) -> anyhow::Result<()> {
    site.sh(1, "weft/weft install")?;
    let mut compose = String::new();
    for block in steps()? {
        match block.language.as_str() {
            "yaml" => {
                compose = merge(&compose, &block.text);
                save(site, 1, &compose)?;
            }
            "dockerfile" => {
                let text = &block.text;
                site.sh(
                    1,
                    &format!("mkdir news/app; cat >news/app/Dockerfile <<'END'\n{text}\nEND"),
                )?;
            }
            _ => follow(site, &block)?,
        }

        if block.text.contains("app/Dockerfile") {
            check_release(site, &block)?;
        }
    }

    follow(site, &block_with(MONITORING, "--place node-exporter")?)?;
    check_deployment(site)
}

/// Returns the tutorial's blocks, with those of the guide that its step for HTTPS links.
pub(super) fn steps() -> anyhow::Result<Vec<Block>> {
    let mut guide = page("guides/ingress.md")?;
    let position = |text| {
        let found = guide.iter().position(|block| block.text.contains(text));
        found.with_context(|| format!("the HTTPS guide has no block with `{text}`"))
    };
    let section = position("network update newsnet")?..=position("weft service ls")?;

    let mut steps = Block::read_section("../docs/guides/compose.md".as_ref(), TUTORIAL)?;
    let policies = steps.iter().position(|block| block.text.contains("weft policy"));
    let remaining = steps.split_off(policies.context("the tutorial adds no policies")?);

    steps.extend(guide.drain(section));
    steps.extend(remaining);
    Ok(steps)
}

/// Checks that the edited setting is in use on every host, or on all but one after the broken release.
fn check_release(site: &Tutorial, block: &Block) -> anyhow::Result<()> {
    let serves_edit = "curl -fsS http://127.0.0.1:8080/healthcheck
        docker exec news-app-1 miniflux -config-dump | grep -x POLLING_FREQUENCY=30";
    let serving = (1..=3).filter(|&index| site.sh(index, serves_edit).is_ok()).count();

    let expected = if exit_status(block) == 0 { 3 } else { 2 };
    ensure!(serving == expected, "{serving} hosts serve the edit after line {}", block.line);
    Ok(())
}

/// Returns the status with which the last command of `block` must exit.
fn exit_status(block: &Block) -> u8 {
    let status = block.notes.iter().find_map(|note| match note {
        Note::Exits(status) => Some(*status),
        _ => None,
    });
    status.unwrap_or(0)
}

/// Adds the lines of `fragment` to a Compose file, under the sections and services that they name.
pub(super) fn merge(file: &str, fragment: &str) -> String {
    let (mut lines, mut next) = (file.lines().collect::<Vec<_>>(), 0);
    for line in fragment.lines().filter(|line| !line.is_empty()) {
        match lines.iter().position(|it| *it == line && !line.starts_with("   ")) {
            Some(heading) => next = heading,
            None if line.starts_with(' ') => lines.insert(next, line),
            None => {
                next = lines.len();
                lines.push(line);
            }
        }
        next += 1;
    }
    lines.join("\n")
}

pub(super) fn save(site: &Tutorial, index: u8, compose: &str) -> anyhow::Result<()> {
    let script = format!("mkdir -p news; cat >news/compose.yaml <<'END'\n{compose}\nEND");
    site.sh(index, &script).map(drop)
}

/// Stores data in the new application, and checks its replicas, monitoring and policies.
pub(super) fn check_deployment(site: &Tutorial) -> anyhow::Result<()> {
    site.wait_for_body(2, &format!(r#"-d '{{"title": "Networking"}}' {CATEGORIES}"#))?;
    is_working(site, [1, 2, 3])?;
    denies_other_connections(site)
}

pub(super) fn is_working(site: &Tutorial, hosts: [u8; 3]) -> anyhow::Result<()> {
    site.sh(hosts[0], "weft status --all --wait 2m")?;
    has_three_replicas(site, hosts[0])?;
    hosts.iter().try_for_each(|&index| has_the_data(site, index))?;
    scrapes(site, hosts)
}

/// Deploys the monitoring project after a host was replaced.
fn monitor_again(site: &Tutorial) -> anyhow::Result<()> {
    follow(site, &block_with(MONITORING, "--place grafana=")?)
}

/// Returns the first block of the page `name` that contains `text`.
pub(super) fn block_with(name: &str, text: &str) -> anyhow::Result<Block> {
    let block = page(name)?.into_iter().find(|block| block.text.contains(text));
    block.with_context(|| format!("{name} has no block with `{text}`"))
}

pub(super) fn page(name: &str) -> anyhow::Result<Vec<Block>> {
    Block::read(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs").join(name))
}

/// Runs the commands of `block`, and compares their output with the page.
pub(super) fn follow(site: &Tutorial, block: &Block) -> anyhow::Result<()> {
    let mut printed = String::new();
    let mut change_directory = String::new();
    let mut commands = block.commands();
    let status = exit_status(block);
    if let Some((_, last)) = commands.last_mut().filter(|_| status != 0) {
        *last = format!("status=0; {last} || status=$?; [ $status = {status} ]");
    }

    for (index, command) in commands {
        // Each command gets a new shell, so repeat a `cd` for the rest of the block.
        if command.starts_with("cd ") {
            change_directory = format!("{command}; ");
            continue;
        }
        let command = format!("{change_directory}{command}");
        let command = command.replace("192.0.2.12", &site.lab.host(2).address().to_string());
        let output = if REPEATED.iter().any(|it| command.contains(it)) {
            eventually(TIMEOUT, &command, || {
                pace(Duration::from_secs(1));
                let output = run(site, index, &command)?;
                block.check_output(&format!("{printed}{output}")).map(|()| output)
            })
        } else {
            run(site, index, &command)
        }?;
        printed.extend([&output, "\n"]);
        #[expect(clippy::print_stdout, reason = "a transcript for authors, with --nocapture")]
        {
            println!("h{index}# {command}\n{output}");
        }
    }
    block.check_output(&printed)
}

/// Runs a Compose command or an edit in the project's directory, and any other command in /root.
pub(super) fn run(site: &Tutorial, index: u8, command: &str) -> anyhow::Result<String> {
    let uses_project = command.contains(" compose ") || command.contains("Dockerfile");
    let is_for_news = uses_project && !command.starts_with("cd ");
    let directory = if is_for_news { "news" } else { "." };
    site.sh(index, &format!("exec 2>&1; cd {directory}; {command}"))
}

fn has_three_replicas(site: &Tutorial, index: u8) -> anyhow::Result<()> {
    eventually(TIMEOUT, "all replicas are ready", || {
        pace(Duration::from_secs(1));
        let services = site.sh(index, "weft service ls")?;
        let is_ready = |line: &str| line.starts_with("app ") && line.contains(" 3/3 ");
        ensure!(services.lines().any(is_ready), "{services}");
        Ok(())
    })
}

/// Reads over HTTPS through host `index`, which needs the proxy, the application and its database.
fn has_the_data(site: &Tutorial, index: u8) -> anyhow::Result<()> {
    let categories = site.wait_for_body(index, CATEGORIES)?;
    ensure!(categories.contains("Networking"), "{categories}");
    Ok(())
}

fn denies_other_connections(site: &Tutorial) -> anyhow::Result<()> {
    let connect =
        |from, to| site.sh(2, &format!("docker exec news-{from}-1 nc -w 2 {to} </dev/null"));
    connect("app", "db 5432")?;
    for (from, to) in [("traefik", "db 5432"), ("app", "traefik 8080")] {
        let error = connect(from, to).err().with_context(|| format!("{from} reaches {to}"))?;
        ensure!(format!("{error:#}").contains("timed out"), "{error:#}");
    }
    Ok(())
}

/// Waits until Prometheus on the first of `hosts` scrapes exactly their agents and node-exporters.
pub(super) fn scrapes(site: &Tutorial, hosts: [u8; 3]) -> anyhow::Result<()> {
    let prometheus = Prometheus::of_grafana(site, hosts[0])?;
    let mut expected = hosts.map(|index| format!("h{index} h{index} 1"));
    expected.sort();

    for job in ["weft", "node"] {
        // Ignore older samples, which may be from before a reboot.
        let query = format!(r#"last_over_time(up{{job="{job}"}}[20s])"#);
        prometheus.wait_for(&query, &["instance", "host"], &expected.join(", "))?;
    }
    Ok(())
}
