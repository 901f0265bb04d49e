//! Docker in swarm mode, with weft as a managed plugin.

use std::{fs, net::IpAddr, time::Duration};

use anyhow::{Context as _, ensure};
use weft_testbed::{Docker, Engine as _, IMAGE, Lab, eventually};

const TIMEOUT: Duration = Duration::from_mins(1);
/// Timeout for swarm operations, which are asynchronous and slow.
const SWARM_TIMEOUT: Duration = Duration::from_mins(1);

/// In a swarm, Docker allocates the addresses and serves DNS, and weft carries the traffic. The
/// checks share a lab, because Docker takes seconds to compress the plugin on each host.
#[test]
fn swarm_runs_containers_and_services() -> anyhow::Result<()> {
    let (lab, dockers) = swarm(2)?;
    open_firewall_admits_only_members(&lab)?;
    network_spans_all_nodes(&lab, &dockers)?;
    services_resolve_to_all_tasks(&lab, &dockers)?;
    lab.finish();
    Ok(())
}

/// Closes the VXLAN port on the manager and the worker, and follows the advice of `--open-firewall`.
/// The later checks need the printed rules.
fn open_firewall_admits_only_members(lab: &Lab) -> anyhow::Result<()> {
    for (host, peer) in [(lab.host(1), lab.host(2)), (lab.host(2), lab.host(1))] {
        host.sh("nft 'table inet filter { chain input {
                   type filter hook input priority 0; policy drop
                   meta l4proto != udp accept; udp dport != 4789 accept; }; }'")?;
        let output = host.weft("up --open-firewall")?.ok()?;
        ensure!(output.contains("would expose Docker Swarm"), "{output}");
        for command in output.lines().filter_map(|line| line.strip_prefix("  ")) {
            host.sh(command)?;
        }

        let rules = host.sh("nft list chain inet filter input | grep 'dport 4789'")?;
        let for_peer = format!("ip saddr {} ", peer.address());
        ensure!(rules.lines().all(|rule| rule.contains(&for_peer)), "{rules}");
    }
    Ok(())
}

fn network_spans_all_nodes(lab: &Lab, dockers: &[Docker]) -> anyhow::Result<()> {
    let [one, two] = dockers else { unreachable!() };
    one.run("network create -d weft-swarm:latest --attachable --subnet 10.85.0.0/24 far")?;
    one.container("web", "--network far --network-alias www")?;
    two.container("client", "--network far")?;
    two.finds("client", "www", &[one.address("web", "far")?])?;
    eventually(TIMEOUT, "web is reachable", || two.ping("client", "web"))?;
    one.reaches("web", "client")?;
    let shown = lab.host(2).weft("ps")?.ok()?;
    ensure!(shown.contains("web") && shown.contains("swarm-"), "{shown}");

    one.run("rm -f web")?;
    two.run("rm -f client")?;
    eventually(TIMEOUT, "the network can be removed", || one.run("network rm far"))?;
    eventually(TIMEOUT, "the cluster network is removed too", || {
        let networks = lab.host(2).weft("network ls")?.ok()?;
        ensure!(!networks.contains("swarm-"), "{networks}");
        Ok(())
    })?;
    dockers.iter().try_for_each(Docker::leaves_nothing)
}

/// Builds a swarm with the plugin on every node and host 1 as the manager.
fn swarm(hosts: u8) -> anyhow::Result<(Lab, Vec<Docker>)> {
    let (lab, dockers) = Docker::on_cluster(hosts)?;
    for docker in &dockers {
        // `weft docker setup` is idempotent.
        for _ in 0..2 {
            let output = docker.host().weft("docker setup --swarm")?.ok()?;
            ensure!(
                output.contains("weft-swarm") && output.contains("--ipam-driver weft"),
                "{output}"
            );
        }
    }
    let manager = dockers[0].host().address();
    dockers[0].run(&format!("swarm init --advertise-addr {manager}"))?;
    let token = dockers[0].run("swarm join-token -q worker")?;
    for docker in &dockers[1..] {
        let own = docker.host().address();
        docker.run(&format!("swarm join --advertise-addr {own} --token {token} {manager}:2377"))?;
    }
    Ok((lab, dockers))
}

/// Covers both endpoint modes, and must also pass on kernels without IPVS.
fn services_resolve_to_all_tasks(lab: &Lab, dockers: &[Docker]) -> anyhow::Result<()> {
    let [one, two] = dockers else { unreachable!() };
    one.run("network create -d weft-swarm:latest --attachable --subnet 10.85.0.0/24 far")?;
    one.container("near-client", "--network far")?;
    two.container("far-client", "--network far")?;
    for mode in ["vip", "dnsrr"] {
        let options = format!("--name {mode} --endpoint-mode {mode} --replicas 4 --network far");
        one.run(&format!(
            "service create --detach --init --no-resolve-image {options} {IMAGE} sleep 1000000"
        ))?;
    }
    let stack = lab.dir().join("stack.yaml");
    fs::write(&stack, STACK)?;
    one.run(&format!("stack deploy --resolve-image never -c {} shop", stack.display()))?;

    for (service, network, replicas) in
        [("vip", "far", 4), ("dnsrr", "far", 4), ("shop_web", "far", 2), ("shop_db", "far", 1)]
    {
        let tasks = tasks(dockers, service, network, replicas)?;
        let name = service.trim_start_matches("shop_");
        for (docker, client) in [(one, "near-client"), (two, "far-client")] {
            for name in [name, service, &format!("tasks.{service}")] {
                docker.finds(client, name, &tasks)?;
            }
            for task in &tasks {
                let what = format!("{client} reaches {task} of {service}");
                eventually(TIMEOUT, &what, || docker.ping(client, &task.to_string()))?;
            }
        }
    }
    // Host-mode publishing exposes each task on its own host.
    let publish = "--publish mode=host,published=8093,target=80";
    one.run(&format!(
        "service create --detach --init --no-resolve-image --name port --mode global --network far {publish} {IMAGE} httpd -f -p 80 -h /etc"
    ))?;
    for server in dockers {
        let page = format!("wget -qO- http://{}:8093/nsswitch.conf", server.host().address());
        eventually(SWARM_TIMEOUT, "the published port responds", || two.sh("far-client", &page))?;
    }

    // A manager's lists include Swarm objects, whose fields differ from those of local ones.
    let unreadable = one.host().findings("container-engine")?;
    ensure!(unreadable.is_empty(), "{unreadable:?}");

    // Agents would take the Swarm network's name if they added the network to Docker.
    let host = one.host();
    let listed = host.sh("weft network ls | grep -o 'swarm-[a-z0-9]*'")?;
    host.weft(&format!("network update {listed} --docker"))?.refused(1, &["weft.gateway=true"])?;
    let deny = format!("policy deny {listed} --to-cidr 0.0.0.0/0");
    let error =
        host.weft(&deny)?.refused(1, &["would bypass the deny", "remove the Swarm network"])?;
    let remedy = error.split('`').nth(1).context("the error has no command")?;
    let outside = lab.router().to_string();
    one.ping("near-client", &outside)?;

    let vip = tasks(dockers, "vip", "far", 4)?;
    one.run("service scale --detach vip=2")?;
    let fewer = tasks(dockers, "vip", "far", 2)?;
    ensure!(
        fewer.iter().all(|task| vip.contains(task)),
        "the remaining tasks {fewer:?} are not a subset of {vip:?}"
    );
    two.finds("far-client", "vip", &fewer)?;

    one.run("stack rm shop")?;
    one.run("service rm vip dnsrr port")?;
    one.run("rm -f near-client")?;
    two.run("rm -f far-client")?;
    eventually(SWARM_TIMEOUT, "the network can be removed", || one.run("network rm far"))?;
    for docker in dockers {
        eventually(SWARM_TIMEOUT, "all tasks are cleaned up", || docker.leaves_nothing())?;
    }

    let create = remedy.trim_start_matches("docker ").replace("NAME", "far");
    eventually(SWARM_TIMEOUT, "the name is free", || one.run(&create))?;
    one.container("near-client", "--network far")?;
    one.reaches("near-client", &outside)?;
    host.weft(&deny)?.ok()?;
    eventually(TIMEOUT, "the egress policy applies", || {
        one.ping("near-client", &outside).err().context("the ping passes")
    })?;
    host.weft(&format!("policy allow {listed} --to-cidr {outside}/32"))?.ok()?;
    one.reaches("near-client", &outside)?;
    ensure!(host.findings("egress-bypass")?.is_empty(), "the policy has a bypass");
    Ok(())
}

const STACK: &str = "
version: '3.7'
services:
  web: {image: weft-test, command: sleep 1000000, init: true, deploy: {replicas: 2}}
  db: {image: weft-test, command: sleep 1000000, init: true}
networks: {default: {name: far, external: true}}
";

/// Waits until `service` has `replicas` running tasks, and returns their addresses on `network`.
fn tasks(
    dockers: &[Docker],
    service: &str,
    network: &str,
    replicas: usize,
) -> anyhow::Result<Vec<IpAddr>> {
    eventually(SWARM_TIMEOUT, &format!("{service} has {replicas} tasks"), || {
        let mut found = Vec::new();
        for docker in dockers {
            let filter = format!("label=com.docker.swarm.service.name={service}");
            let listed = docker.run_args(&["ps", "--filter", &filter, "--format", "{{.Names}}"])?;
            for name in listed.lines() {
                found.push(docker.address(name, network)?);
            }
        }
        ensure!(found.len() == replicas, "{found:?}");
        Ok(found)
    })
}
