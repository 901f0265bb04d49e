//! Policies and services that select Podman containers by label.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use weft_testbed::{DockerApi, Engine as _, IMAGE, Lab, Podman, eventually};

const PLAIN: &str = include_str!("../../../deploy/cni/weft.conflist");
const TIMEOUT: Duration = Duration::from_mins(1);

#[test]
fn labels_apply_from_the_first_packet() -> anyhow::Result<()> {
    let lab = Lab::cluster(1)?;
    lab.create_network("app --subnet 10.40.0.0/24")?;
    let podman = Podman::start(&lab, 1, &[("app.conflist", PLAIN)])?;
    lab.host(1).weft("policy deny app --from role=guest --to role=db")?.ok()?;
    let labels = "--label role=db --label weft.service=Store --label weft.bandwidth=fast";
    podman.container("db", &format!("--network app --dns 10.40.0.53 {labels}"))?;
    let recorded = &lab.host(1).weft_json("ps")?[0]["labels"];
    ensure!(recorded["weft.dns"] == "10.40.0.53", "{recorded}");
    for (role, code) in [("guest", "1"), ("staff", "0")] {
        let options = format!("--network app --label role={role} --env RES_OPTIONS=timeout:15");
        podman.try_container(role, &options, "ping -n -c 1 -W 1 store")?.ok()?;
        ensure!(podman.run(&format!("wait {role}"))? == code, "unexpected verdict for {role}");
    }
    lab.host(1).finding("label-invalid", &["container db", "weft.bandwidth"])?;
    lab.finish();
    Ok(())
}

#[test]
fn labels_of_a_pod_member_are_listed_and_denied() -> anyhow::Result<()> {
    let lab = Lab::cluster(1)?;
    let host = lab.host(1);
    lab.create_network("app --subnet 10.40.0.0/24 --docker-api traefik.")?;
    let podman = Podman::start(&lab, 1, &[("app.conflist", PLAIN)])?;
    podman.install()?;
    host.weft("policy deny app --to role=db")?.ok()?;
    let client = host.container("client")?;
    client.attach("app", "")?;
    podman.container("infra", "--network app")?;
    client.reaches("infra", TIMEOUT)?;
    let labels = "--label role=db --label traefik.enable=true";
    let cgroup = podman.run("inspect -f {{.HostConfig.CgroupParent}} infra")?;
    let options = format!("--cgroup-parent {cgroup} --network container:infra {labels}");
    podman.run(&format!("run -d --name db {options} {IMAGE} sleep 1d"))?;
    eventually(TIMEOUT, "the member is listed and protected", || {
        ensure!(DockerApi::of(host, "app")?.names()? == ["client", "db", "infra"]);
        client.ping("infra").err().context("the policy does not apply")
    })?;
    podman.run("rm -f -t 0 db")?;
    client.reaches("infra", TIMEOUT)?;
    lab.finish();
    Ok(())
}

/// Calls the CNI plugin with Podman's arguments from a process that has another name.
#[test]
fn unidentified_podman_fails_closed() -> anyhow::Result<()> {
    let lab = Lab::cluster(1)?;
    let host = lab.host(1);
    lab.create_network("app --subnet 10.40.0.0/24")?;
    host.weft("policy deny app --from role=guest --to db")?.ok()?;
    let db = host.container("store")?;
    let address = db.attach("app", "--service db")?.ips().next().context("db has no address")?;
    std::os::unix::fs::symlink("weft", host.dir().join("bin/weft-cni"))?;
    for (digit, namespace, is_podman) in [("a", "", true), ("b", "default", false)] {
        host.sh(&format!(
            r#"ip netns add {digit}
            echo '{{"cniVersion": "1.0.0", "name": "app"}}' | CNI_COMMAND=ADD CNI_IFNAME=eth0 \
              CNI_CONTAINERID={} CNI_NETNS=/run/netns/{digit} \
              CNI_ARGS='K8S_POD_NAME=c{digit};K8S_POD_NAMESPACE={namespace}' weft-cni"#,
            digit.repeat(64)
        ))?;
        let ping = host.sh(&format!("ip netns exec {digit} ping -n -c 1 -W 1 {address}"));
        ensure!(ping.is_err() == is_podman, "unexpected verdict for c{digit}: {ping:?}");
    }
    lab.finish();
    Ok(())
}

/// Attaches a container as a plugin does when it cannot read the labels.
#[test]
fn agent_reads_pending_labels() -> anyhow::Result<()> {
    let lab = Lab::cluster(1)?;
    let host = lab.host(1);
    lab.create_network("app --subnet 10.40.0.0/24")?;
    lab.create_network("other --subnet 10.41.0.0/24")?;
    let other = PLAIN.replace("\"app\"", "\"other\"");
    let podman = Podman::start(&lab, 1, &[("other.conflist", &other)])?;
    podman.install()?;
    let labels = "--label role=db --label weft.forward=True";
    podman.container("db", &format!("--network other --dns 10.41.0.53 {labels}"))?;
    let id = podman.run("inspect -f {{.Id}} db")?;
    let pid = podman.run("inspect -f {{.State.Pid}} db")?;
    let engine = format!("--label weft.engine=podman --label weft.engine.container={id}");
    host.weft(&format!("attach {pid} --network app --name db {engine} --label weft.pending=all"))?
        .ok()?;
    eventually(TIMEOUT, "the endpoint has the container's labels", || {
        let labels = &host.weft_json("ps --network app")?[0]["labels"];
        ensure!(labels["role"] == "db" && labels["weft.forward"] == "true", "{labels}");
        ensure!(labels["weft.dns"] == "10.41.0.53", "{labels}");
        ensure!(labels["weft.pending"].is_null() && labels["weft.engine"] == "podman", "{labels}");
        Ok(())
    })?;
    lab.finish();
    Ok(())
}
