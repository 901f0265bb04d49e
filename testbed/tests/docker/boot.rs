//! Containers that Docker restarts before it serves its API.

use std::{fs, os::unix::net::UnixListener, time::Duration};

use anyhow::ensure;
use weft_testbed::{Docker, Engine as _, IMAGE, Lab, Stop, eventually};

const TIMEOUT: Duration = Duration::from_mins(1);

/// The agent never reaches the API after the boot, so the result cannot depend on timing.
#[test]
fn containers_have_their_identity_without_the_api() -> anyhow::Result<()> {
    let lab = Lab::cluster(2)?;
    let (host, docker) = (lab.host(1), Docker::start(&lab, 1)?);
    host.weft("network create app --docker")?.ok()?;
    let db = lab.host(2).container("db")?;
    eventually(TIMEOUT, "h2 has the network", || db.attach("app", ""))?;
    host.weft("policy deny app --from role=guest --to db --force")?.ok()?;
    let start = |name: &str, options: &str| {
        docker.container(name, &format!("--network app --restart always {options}"))
    };
    start("web-1", "-l com.docker.compose.service=web --network-alias www -p 8080:80")?;
    start("web-2", "-l weft.service=web --health-cmd true --health-interval 1s")?;
    start("swapped", "-l role=staff")?;
    start("owner", "")?;
    docker.container(
        "member",
        "--network container:owner --restart always --stop-timeout -1 -l role=guest",
    )?;
    docker.run("network create abridge")?;
    docker.container("local", "--network abridge --network-alias db --restart always")?;
    docker.run("network connect abridge web-2")?;
    let replicas = [docker.address("web-1", "app")?, docker.address("web-2", "app")?];
    docker.finds("owner", "web", &replicas)?;

    // Another container takes a name while the agent is stopped.
    start("spare", "-l role=guest")?;
    host.stop_agent(Stop::Gracefully)?;
    docker.script("docker rename swapped renamed; docker rename spare swapped")?.ok()?;
    // Docker skips a damaged container, and one of another storage driver.
    let [damaged, foreign] = ["", "--network container:renamed -l role=guest"]
        .map(|options| docker.run(&format!("create {options} {IMAGE} true")));
    let root = docker.run("info -f {{.DockerRootDir}}")?;
    host.power_off()?;
    lab.power_on(1)?;
    host.sh(&format!(
        r#"cd {root}/containers && : >{}/config.v2.json &&
        sed -i 's/"Driver":"[^"]*"/"Driver":"other"/' {}/config.v2.json"#,
        damaged?, foreign?
    ))?;
    let silent = lab.dir().join("silent.sock");
    let _listener = UnixListener::bind(&silent)?;
    host.configure(&format!("docker_socket = {silent:?}"))?;
    host.start_agent()?;
    docker.start_daemon(&[])?;

    let web = docker.address("web-1", "app")?;
    for name in ["web-1", "www"] {
        eventually(TIMEOUT, name, || {
            let found = db.resolve(name)?;
            ensure!(found == [web], "{found:?}");
            Ok(())
        })?;
    }
    docker.finds("owner", "web", &[web, docker.address("web-2", "app")?])?;
    ensure!(host.weft("port web-1 80/tcp")?.ok()?.contains("0.0.0.0:8080"));
    docker.finds("web-2", "db", &[docker.address("local", "abridge")?])?;
    docker.reaches("renamed", "db")?;
    for denied in ["swapped", "owner"] {
        docker.reaches(denied, "renamed")?;
        ensure!(docker.ping(denied, "db").is_err(), "{denied} reaches db");
    }
    lab.finish();
    Ok(())
}

/// Docker 28 can also start a container on a bridge before its first call for another container.
#[test]
fn running_containers_keep_their_bridge_names_without_the_api() -> anyhow::Result<()> {
    let lab = Lab::cluster(1)?;
    let (host, docker) = (lab.host(1), Docker::start_with(&lab, 1, &["--live-restore"])?);
    host.weft("network create app --docker")?.ok()?;
    docker.container("db", "--network app")?;
    docker.run("network create abridge")?;
    docker.container("local", "--network abridge --network-alias db")?;
    let clients = ["restarted", "restored"];
    for name in clients {
        docker.container(name, "--network app --restart always")?;
        docker.run(&format!("network connect abridge {name}"))?;
    }
    docker.run("stop restarted")?;
    docker.stop_daemon("TERM")?;
    host.stop_agent(Stop::Gracefully)?;
    let silent = lab.dir().join("silent.sock");
    let _listener = UnixListener::bind(&silent)?;
    host.configure(&format!("docker_socket = {silent:?}"))?;
    host.start_agent()?;
    docker.start_daemon(&["--live-restore"])?;

    let local = docker.address("local", "abridge")?;
    for name in clients {
        // Docker's DNS server does not know this name, so weft is answering.
        docker.finds(name, "db.app.weft.internal", &[docker.address("db", "app")?])?;
        let found = docker.resolve(name, "db")?;
        ensure!(found == [local], "{name} resolves db to {found:?}");
    }
    lab.finish();
    Ok(())
}

#[test]
fn ports_wait_for_the_api_if_the_configuration_is_unknown() -> anyhow::Result<()> {
    let lab = Lab::cluster(1)?;
    let (host, config, socket) =
        (lab.host(1), lab.dir().join("daemon.json"), lab.dir().join("api.sock"));
    fs::write(&config, "{}")?;
    let docker = Docker::start_with(&lab, 1, &["--config-file", &config.display().to_string()])?;
    host.weft("network create app --docker")?.ok()?;
    fs::write(&config, "{ }")?;
    let _listener = UnixListener::bind(&socket)?;
    let restart_agent = |settings: &str| {
        host.stop_agent(Stop::Killed)?;
        host.configure(settings)?;
        host.start_agent()
    };
    restart_agent(&format!("docker_socket = {socket:?}"))?;
    docker.run(&format!(
        "run -d --name web --network app -p 8080:80 -p 127.0.0.1:8081:81 {IMAGE} sleep 1d"
    ))?;
    let ports = || host.weft("port web")?.ok();
    ensure!(ports()?.contains("127.0.0.1:8081") && !ports()?.contains("8080"), "{}", ports()?);
    host.finding("container-engine", &["ports of container web are closed"])?;
    let up = host.weft("up")?;
    ensure!(up.code == 0 && up.stderr.contains("has not added these networks"), "{up}");

    restart_agent("")?;
    eventually(TIMEOUT, "both ports are open", || {
        ensure!(ports()?.contains("0.0.0.0:8080") && ports()?.contains("127.0.0.1:8081"));
        Ok(())
    })?;
    host.weft("status --wait 60s")?.ok()?;
    lab.finish();
    Ok(())
}

#[test]
fn up_waits_for_a_slow_first_sync() -> anyhow::Result<()> {
    let lab = Lab::builder().hosts(2).build()?;
    lab.form_cluster_of(1)?;
    let (_first, docker) = (Docker::start(&lab, 1)?, Docker::start(&lab, 2)?);
    lab.host(1).weft("network create app --docker")?.ok()?;
    let token = lab.host(1).weft("token create")?.ok()?;
    lab.host(2).weft(&format!("join {token}"))?.ok()?;
    lab.host(1).freeze_agent(true)?;
    lab.host(2).start_agent()?;
    let up = lab.host(2).weft("up")?;
    ensure!(up.code == 0 && up.stderr.contains("no peer has responded"), "{up}");
    lab.host(1).freeze_agent(false)?;
    lab.host(2).weft("up")?.ok()?;
    docker.run("network inspect app")?;
    lab.finish();
    Ok(())
}

/// Docker 29 sends no `RevokeExternalConnectivity` for such a container.
#[test]
fn stopping_a_restored_container_closes_its_ports() -> anyhow::Result<()> {
    let lab = Lab::cluster(1)?;
    let docker = Docker::start_with(&lab, 1, &["--live-restore"])?;
    docker.create_network("-o weft.gateway=true app")?;
    docker.container("web", "--network app -p 8080:80")?;
    docker.stop_daemon("TERM")?;
    docker.start_daemon(&["--live-restore"])?;
    docker.run("stop web")?;
    docker.container("next", "--network app -p 8080:80")?;
    docker.run("rm -f web next")?;
    docker.leaves_nothing()?;
    lab.finish();
    Ok(())
}
