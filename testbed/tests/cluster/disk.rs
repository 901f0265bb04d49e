//! A disk that stalls or refuses writes, and state files that are corrupt.

use std::{fs, os::unix::fs::PermissionsExt as _, path::Path, process::Command, time::Duration};

use anyhow::{Context as _, ensure};
use weft_testbed::{
    Disk, Docker, DockerApi, Engine as _, Host, IMAGE, Lab, Stop, api_call, eventually,
};

const TIMEOUT: Duration = Duration::from_mins(1);
const GATE: &str = "/run/stalled";

#[test]
fn stalled_disk_delays_only_changes() -> anyhow::Result<()> {
    let lab = Lab::cluster(3)?;
    let [h1, h2, h3] = [1, 2, 3].map(|index| lab.host(index));
    lab.create_network("app")?;
    let (client, far, brief) = (h1.container("c1")?, h3.container("far")?, h3.container("brief")?);
    for container in [&client, &far, &brief] {
        container.attach("app", "--alias any")?;
    }
    let library = compile_stall(lab.dir())?;
    for host in [h1, h2] {
        restart_stalled(host, &library)?;
    }
    lab.wait_all_alive(TIMEOUT)?;
    eventually(TIMEOUT, "h1 resolves the names on h3", || client.resolve("brief"))?;
    brief.detach("app")?;

    let (stranger, ca) = ("ab".repeat(16), h1.sh("cat /var/lib/weft/identity/ca.crt")?);
    for command in [
        "weft network create other",
        "weft token create",
        &format!("weft node block {stranger}"),
        "weft node rename h1 one",
        "weft node rename h2 two",
        "weft authority replace",
        "weft authority replace",
        r#"curl --unix-socket /run/docker/plugins/weft.sock http://weft/IpamDriver.RequestPool \
           -d '{"Pool":"10.77.0.0/24","SubPool":""}'"#,
    ] {
        h1.sh(&format!("{command} >>/run/commands.log 2>&1 &"))?;
    }
    let files = "state.json docker.json names.json peer-addresses.json underlay.json \
                 blocked.json members.json tokens.json node.crt ca-next.key";
    wait_stalled(h1, files)?;
    wait_stalled(h2, "node.crt")?;
    // The number of synced writes must not grow with the number of peers.
    eventually(
        TIMEOUT,
        "h1 writes the files about its peers without waiting for the disk",
        || h1.sh("cd /var/lib/weft; test -e peers.json && test $(ls peer-cache | wc -l) = 2"),
    )?;

    for host in [h1, h2] {
        // Exit code 5 means that there are findings.
        host.sh("timeout 30 weft status || [ $? = 5 ]")?;
    }
    let far_ip = client.resolve("far")?[0];
    ensure!(client.resolve("any")?.contains(&far_ip));
    lab.cut(3)?;
    eventually(TIMEOUT, "h1 detects the failure of h3, and of no other node", || {
        let states = lab.node_states(1)?;
        ensure!(states["h2"] == "alive" && states["h3"] == "suspect", "{states:?}");
        ensure!(!client.resolve("any")?.contains(&far_ip), "a shared name still leads to h3");
        Ok(())
    })?;
    ensure!(!h1.weft("node members")?.ok()?.contains("blocked"), "a change precedes its write");

    for host in [h1, h2] {
        host.sh(&format!("rm {GATE}"))?;
    }
    eventually(TIMEOUT, "the changes take effect", || {
        let members = h1.weft("node members")?.ok()?;
        ensure!(["one", "two", "blocked"].iter().all(|word| members.contains(word)), "{members}");
        ensure!(h1.sh("cat /var/lib/weft/identity/ca.crt")? != ca, "the CA is unchanged");
        h2.weft("network inspect other")?.ok()?;
        h1.sh("grep 10.77.0.0 /var/lib/weft/docker.json && grep brief /var/lib/weft/names.json")?;
        // A backup needs the key of the new CA, which the second replacement must not overwrite.
        h1.weft("backup")?.ok()
    })?;
    lab.finish();
    Ok(())
}

#[test]
fn failed_backends_leave_despite_a_stalled_disk() -> anyhow::Result<()> {
    let lab = Lab::cluster(2)?;
    let repair = format!("rm {GATE}");
    restart_stalled(lab.host(2), &compile_stall(lab.dir())?)?;
    lab.host(2).sh(&repair)?;

    check_failed_backends(&lab, &format!("touch {GATE}"), &repair)?;
    lab.finish();
    Ok(())
}

#[test]
fn failed_backends_leave_despite_a_read_only_disk() -> anyhow::Result<()> {
    let lab = Lab::cluster(2)?;
    let fault = "mount --bind -o ro /var/lib/weft /var/lib/weft";

    check_failed_backends(&lab, fault, "umount --lazy /var/lib/weft")?;
    lab.finish();
    Ok(())
}

#[test]
fn agent_restarts_on_a_full_disk() -> anyhow::Result<()> {
    let lab = Lab::cluster(2)?;
    let host = lab.host(2);
    host.stop_agent(Stop::Gracefully)?;
    host.sh("cp -a /var/lib/weft /run/copy; mount -t tmpfs -o size=8m tmpfs /var/lib/weft
             cp -a /run/copy/. /var/lib/weft")?;
    host.start_agent()?;
    lab.create_network("app --encrypted")?;
    let web = lab.host(1).container("web")?;
    let client = host.container("client")?;
    for container in [&web, &client] {
        container.attach("app", "")?;
    }
    client.reaches("web", TIMEOUT)?;

    // The subject tells the periodic check from a write that happens to fail.
    let is_reported = || host.finding("state-unwritable", &["store changes", "at /var/lib/weft"]);
    host.sh("! cat /dev/zero >/var/lib/weft/filler")?;
    eventually(TIMEOUT, "the idle agent reports its disk", is_reported)?;

    // A second start would look like a restored backup if the first had not been stored.
    let generation =
        || anyhow::Ok(host.sh("cat /var/lib/weft/identity/generation")?.parse::<u32>()?);
    for stop in [Stop::Gracefully, Stop::Killed] {
        let before = generation()?;
        host.stop_agent(stop)?;
        host.sh("! cat /dev/zero >>/var/lib/weft/filler")?;
        host.start_agent()?;

        ensure!(generation()? > before, "the generation is not stored");
        client.reaches("web", TIMEOUT)?;
        web.reaches("client", TIMEOUT)?;
        eventually(TIMEOUT, "the new agent reports its disk", is_reported)?;
    }

    host.sh("rm /var/lib/weft/filler")?;
    host.weft("status --all --wait 60s")?.ok()?;
    host.container("late")?.attach("app", "")?;
    lab.finish();
    Ok(())
}

#[test]
fn agent_names_a_disk_that_cannot_overwrite_either() -> anyhow::Result<()> {
    let lab = Lab::cluster(1)?;
    let host = lab.host(1);
    host.stop_agent(Stop::Gracefully)?;
    Disk::install(&lab)?;

    Disk::Full.set_on(host)?;
    let error = host.start_agent().err().context("the agent runs without a stored generation")?;
    for words in ["exit status: 1", "free disk space", "generation on the disk mounted at /"] {
        ensure!(error.to_string().contains(words), "{error}");
    }

    Disk::Good.set_on(host)?;
    host.start_agent()?;
    lab.finish();
    Ok(())
}

#[test]
fn corrupt_file_stops_the_agent_unless_it_can_be_relearnt() -> anyhow::Result<()> {
    let lab = Lab::cluster(2)?;
    let (h1, h2) = (lab.host(1), lab.host(2));
    let removed = "ab".repeat(16);
    h1.weft(&format!("node rm {removed}"))?.ok()?;
    let has_removal = || h2.sh(&format!("grep {removed} /var/lib/weft/identity/statements.json"));
    eventually(TIMEOUT, "h2 stores the removal", has_removal)?;
    h1.stop_agent(Stop::Gracefully)?;

    let essential = "state.json docker.json blocked.json advertise.json aliases.json \
                     identity/tokens.json identity/statements.json";
    for name in essential.split(' ') {
        let file = format!("/var/lib/weft/{name}");
        h1.sh(&format!("if [ -e {file} ]; then mv {file} /run/intact; fi; echo '[1,' >{file}"))?;
        h1.exec(&["timeout", "30", "weft", "agent"])?.refused(1, &[&file])?;
        h1.sh(&format!("rm {file}; if [ -e /run/intact ]; then mv /run/intact {file}; fi"))?;
    }
    h1.sh("echo '[1,' >/var/lib/weft/identity/statements.json")?;
    h1.weft("backup")?.refused(1, &["statements.json is corrupt", "copy from another member"])?;
    let statements = "lib/weft/identity/statements.json";
    fs::copy(h2.dir().join(statements), h1.dir().join(statements))?;

    let cache = h1.sh("cd /var/lib/weft; ls peer-cache/*.json")?;
    let relearnt = format!(
        "names.json peers.json peer-addresses.json underlay.json identity/members.json {cache}"
    );
    h1.sh(&format!("cd /var/lib/weft; for file in {relearnt}; do echo '[1,' >$file; done"))?;
    h1.start_agent()?;
    lab.wait_all_alive(TIMEOUT)?;
    h1.weft(&format!("node admit {removed}"))?.refused(1, &["was removed"])?;
    h1.stop_agent(Stop::Gracefully)?;
    let log = h1.log_tail(200);
    for name in relearnt.split(' ') {
        ensure!(log.contains(&format!("{name} is corrupt")), "{name} is not reported:\n{log}");
        let file = h1.dir().join("lib/weft").join(name);
        serde_json::from_slice::<serde_json::Value>(&fs::read(file)?).context(name.to_owned())?;
    }
    lab.finish();
    Ok(())
}

/// Lets one Docker container on h2 fail its check and another exit, between the scripts `fault` and
/// `repair`.
fn check_failed_backends(lab: &Lab, fault: &str, repair: &str) -> anyhow::Result<()> {
    let host = lab.host(2);
    let docker = Docker::start(lab, 2)?;
    docker.create_network("app")?;
    host.weft("service create web --network app --check engine")?.ok()?;
    host.weft("network update app --docker-api traefik.")?.ok()?;

    for name in ["sick", "crashed", "well"] {
        let options = format!("run -d --name {name} --network app --label weft.service=web");
        let mut arguments: Vec<_> = options.split(' ').collect();
        arguments.extend(["--health-cmd", "test ! -e /sick", "--health-interval", "1s"]);
        arguments.extend([IMAGE, "sleep", "1000"]);
        docker.run_args(&arguments)?;
    }
    wait_until_used(lab, &["crashed", "sick", "well"])?;
    let pid = docker.run("inspect -f {{.State.Pid}} crashed")?;

    host.sh(fault)?;
    docker.run("exec sick touch /sick")?;
    host.sh(&format!("kill -KILL {pid}"))?;
    wait_until_used(lab, &["well"])?;
    docker.run("exec sick rm /sick")?;
    wait_until_used(lab, &["sick", "well"])?;

    host.sh(repair)?;
    eventually(TIMEOUT, "the exited container is detached", || {
        let endpoints = lab.host(1).weft("ps")?.ok()?;
        ensure!(!endpoints.contains("crashed"), "{endpoints}");
        Ok(())
    })
}

/// Waits until every host has exactly the `expected` backends in `web` and in the Docker API.
fn wait_until_used(lab: &Lab, expected: &[&str]) -> anyhow::Result<()> {
    for host in lab.hosts() {
        eventually(TIMEOUT, &format!("{} uses {expected:?}", host.name()), || {
            let service = api_call(host, "GET", "/v1/services/web?network=app", "")?.body;
            let backends = service["backends"].as_array().context("the service is missing")?;
            let ready = backends.iter().filter(|backend| backend["state"] == "ready");
            let mut names: Vec<_> = ready.filter_map(|backend| backend["name"].as_str()).collect();
            names.sort_unstable();
            ensure!(names == expected, "{service}");

            let healthy = healthy_in_docker_api(host)?;
            ensure!(healthy == expected, "{healthy:?}");
            Ok(())
        })?;
    }
    Ok(())
}

/// Returns the containers that a proxy would use. Like Docker, the API also lists unhealthy ones.
fn healthy_in_docker_api(host: &Host) -> anyhow::Result<Vec<String>> {
    let api = DockerApi::of(host, "app")?;

    let mut healthy = Vec::new();
    for name in api.names()? {
        if api.get(&format!("/containers/{name}/json"))?["State"]["Health"]["Status"] == "healthy" {
            healthy.push(name);
        }
    }
    Ok(healthy)
}

fn compile_stall(dir: &Path) -> anyhow::Result<String> {
    let library = dir.join("stall.so").display().to_string();
    let source = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/cluster/disk/stall.c");
    let arguments = ["-shared", "-fPIC", &format!("-DGATE={GATE:?}"), "-o", &library, source];
    let status = Command::new("cc").args(arguments).status().context("cannot run cc")?;
    ensure!(status.success(), "cannot compile {source}");
    Ok(library)
}

/// Restarts the agent on `host` with a disk that stalls until [`GATE`] is deleted.
fn restart_stalled(host: &Host, library: &str) -> anyhow::Result<()> {
    host.stop_agent(Stop::Killed)?;
    let (wrapper, binary) = (host.dir().join("bin/weft"), host.dir().join("weft"));
    fs::rename(&wrapper, &binary)?;
    let script = format!("#!/bin/sh\nLD_PRELOAD={library} exec {} \"$@\"\n", binary.display());
    fs::write(&wrapper, script)?;
    fs::set_permissions(&wrapper, fs::Permissions::from_mode(0o755))?;
    host.sh(&format!("touch {GATE}; cd /var/lib/weft; rm -rf peers.json peer-cache"))?;
    host.start_agent()
}

/// Waits until a write of each of `files` has stalled.
fn wait_stalled(host: &Host, files: &str) -> anyhow::Result<()> {
    eventually(TIMEOUT, &format!("{} writes its state files", host.name()), || {
        let stalled = host.sh(&format!("cat {GATE}"))?;
        let missing: Vec<_> = files.split(' ').filter(|file| !stalled.contains(file)).collect();
        ensure!(missing.is_empty(), "{missing:?}\n{}", host.sh("cat /run/commands.log || :")?);
        Ok(())
    })
}
