//! The shipped Nomad job and CNI configurations on two real Nomad clients.

mod cluster;

use std::{collections::BTreeSet, fs, time::Duration};

use anyhow::{Context as _, ensure};
use weft_testbed::{Block, Engine as _, eventually};

use self::cluster::{Cluster, DEPLOY, Task};

const TIMEOUT: Duration = Duration::from_mins(2);
const GUIDE: &str = include_str!("../../../docs/guides/other-runtimes.md");

#[test]
#[ignore = "needs Nomad: run `make test-engines-next`"]
fn shipped_job_runs_and_survives_a_reboot() -> anyhow::Result<()> {
    let mut cluster = Cluster::start()?;
    for host in cluster.lab.hosts() {
        let policy = host.sh("iptables -S FORWARD")?;
        ensure!(policy.contains("-P FORWARD DROP"), "Docker has not set its policy: {policy}");
    }
    follow_guide(&cluster).context("the Nomad guide")?;
    cluster.nomad("namespace apply staging")?;
    cluster.run_job("staging", "shop", "cni/app", "")?;
    cluster.run_job("staging", "blog", "cni/app", "")?;
    let port = "port \"http\" {\nstatic = 8081\nto = 80\n}";
    cluster.run_job("default", "mapped", "cni/app-ports", port)?;

    shipped_job_works(&cluster).context("the shipped job")?;
    names_are_scoped(&cluster).context("the scope of names")?;
    portmap_chain_works(&cluster).context("weft-ports.conflist")?;

    cluster.reboot(2)?;
    shipped_job_works(&cluster).context("the shipped job after a reboot")?;
    portmap_chain_works(&cluster).context("weft-ports.conflist after a reboot")?;

    let blog = cluster.task("staging", "blog", "web")?;
    cluster.nomad("job stop -detach -namespace staging shop")?;
    eventually(TIMEOUT, "the staging job has no endpoints", || {
        let endpoints = cluster.lab.host(1).weft("ps --format json")?.ok()?;
        ensure!(!endpoints.contains("web.shop.staging"), "{endpoints}");
        Ok(())
    })?;
    blog.docker.loses(&blog.container, "web.shop.staging")?;
    cluster.finish();
    Ok(())
}

/// Starts the shipped job with the guide's commands, and checks the output that it shows.
fn follow_guide(cluster: &Cluster) -> anyhow::Result<()> {
    let job = format!("{DEPLOY}/nomad/shop.nomad.hcl");
    let blocks = Block::read("../docs/guides/other-runtimes.md".as_ref())?;
    let excerpt = blocks.iter().find(|block| block.text.starts_with("network {"));
    let shipped = fs::read_to_string(&job)?;
    for line in excerpt.context("the guide selects no network")?.text.lines() {
        ensure!(shipped.lines().any(|it| it.trim() == line.trim()), "the job lacks `{line}`");
    }

    let block = blocks.iter().find(|block| block.text.starts_with("nomad job run"));
    let block = block.context("the guide runs no job")?;
    for (index, command) in block.commands() {
        if let Some(arguments) = command.strip_prefix("nomad ") {
            cluster.nomad(&arguments.replace("shop.nomad.hcl", &job))?;
        } else {
            let host = cluster.lab.host(index);
            eventually(TIMEOUT, &command, || block.check_output(&host.sh(&command)?))?;
        }
    }
    Ok(())
}

fn shipped_job_works(cluster: &Cluster) -> anyhow::Result<()> {
    let webs = cluster.tasks("default", "shop", "web", 2)?;
    let probe = cluster.task("default", "shop", "probe")?;
    let addresses: Vec<_> = webs.iter().map(|web| web.address).collect();
    // These are the addresses that Nomad has recorded.
    for name in ["web", "web.shop", "web.shop.default", "frontend"] {
        probe.docker.finds(&probe.container, name, &addresses)?;
    }
    let page = eventually(TIMEOUT, "web.shop responds", || probe.get("web.shop"))?;
    ensure!(page == "default shop", "{page}");
    let resolver = probe.sh("cat /etc/resolv.conf")?;
    for line in ["nameserver 127.0.0.11", "search weft.internal corp.example", "options timeout:1"]
    {
        ensure!(resolver.contains(line), "{resolver}");
    }
    for web in &webs {
        let host = web.docker.host();
        serves(cluster, web, 8080, "default shop")?;
        web.docker.ping(&web.container, &cluster.lab.router().to_string())?;
        let findings = host.findings("nomad-restart-policy")?;
        ensure!(findings.is_empty(), "{findings:?}");
    }
    Ok(())
}

fn names_are_scoped(cluster: &Cluster) -> anyhow::Result<()> {
    let shop = cluster.task("staging", "shop", "web")?;
    let blog = cluster.task("staging", "blog", "web")?;
    let production = cluster.tasks("default", "shop", "web", 2)?;
    let production: Vec<_> = production.iter().map(|web| web.address).collect();
    for (client, name, expected) in [
        (&shop, "web", &[shop.address][..]),
        (&shop, "tasks.web", &[shop.address]),
        (&shop, "web.shop", &[shop.address]),
        (&shop, "web.shop.default", &production),
        (&blog, "web", &[blog.address]),
        (&blog, "web.shop", &[shop.address]),
    ] {
        client.docker.finds(&client.container, name, expected)?;
    }
    Ok(())
}

fn portmap_chain_works(cluster: &Cluster) -> anyhow::Result<()> {
    let task = cluster.task("default", "mapped", "web")?;
    let links = task.sh("ls /sys/class/net")?;
    let links: BTreeSet<_> = links.split_whitespace().collect();
    ensure!(links == ["eth0", "lo", "weft0"].into(), "{links:?}");
    task.docker.ping(&task.container, &cluster.lab.router().to_string())?;
    eventually(TIMEOUT, "web.shop responds", || task.get("web.shop"))?;
    let rule = GUIDE.lines().find_map(|line| line.strip_prefix("# iptables "));
    task.docker.host().sh(&format!("iptables {}", rule.context("the page has no rule")?))?;
    serves(cluster, &task, 8081, "default mapped")
}

/// Waits until a client outside the cluster gets `page` from `port` on the task's host.
fn serves(cluster: &Cluster, task: &Task<'_>, port: u16, page: &str) -> anyhow::Result<()> {
    let url = format!("http://{}:{port}/", task.docker.host().address());
    eventually(TIMEOUT, &format!("{url} responds"), || {
        let got = cluster.lab.underlay_sh(&format!("timeout 3 busybox wget -Y off -qO- {url}"))?;
        ensure!(got.trim() == page, "{got}");
        Ok(())
    })
}
