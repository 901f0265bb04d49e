//! The behaviour of particular releases and packages of Docker.

use std::{
    io::{BufRead as _, BufReader, Read as _, Write as _},
    net::SocketAddr,
    os::unix::net::{UnixListener, UnixStream},
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::Duration,
};

use anyhow::{Context as _, ensure};
use serde_json::json;
use weft_testbed::{By, Daemon, Docker, Echo, Engine as _, Lab, Stop, eventually, plugin_call};

const TIMEOUT: Duration = Duration::from_mins(1);

/// The snap's daemon has its own mount namespace, so the host does not see its sandbox files.
#[test]
fn daemon_in_its_own_mount_namespace_resolves_remote_names() -> anyhow::Result<()> {
    let lab = Lab::cluster(2)?;
    let (host, docker) = (lab.host(2), Docker::start(&lab, 2)?);
    lab.create_network("app")?;
    let web = lab.host(1).container("web")?;
    web.attach("app", "")?;
    docker.stop_daemon("TERM")?;
    let name = lab.dir().file_name().context("the lab has no name")?.to_string_lossy();
    let path = docker.script("echo $PATH")?.ok()?;
    let snap = format!(
        "PATH={path} exec unshare --mount --propagation slave dockerd --exec-root /run/snap.docker \
         --cgroup-parent /{name}-h2 --pidfile /run/docker.pid"
    );
    let _daemon = Daemon::start(host, "snap", &["sh", "-c", &snap])?;
    eventually(TIMEOUT, "Docker responds", || docker.run("version"))?;
    docker.create_network("app")?;
    docker.container("client", "--network app")?;
    docker.reaches("client", "web")?;

    host.stop_agent(Stop::Killed)?;
    host.start_agent()?;
    docker.reaches("client", "web")?;
    web.reaches("client", TIMEOUT)?;
    lab.finish();
    Ok(())
}

/// From Docker 28, such a container gets no IPv6 address.
#[test]
#[ignore = "needs Docker 28: run `make test-engines-next`"]
fn container_without_ipv6_joins_a_dual_stack_network() -> anyhow::Result<()> {
    let lab = Lab::cluster(2)?;
    let docker = Docker::start(&lab, 2)?;
    docker.create_network("--ipv6 --subnet fd00:81::/64 -o weft.gateway=true app")?;
    docker
        .container("web", "--network app --sysctl net.ipv6.conf.all.disable_ipv6=1 -p 8080:80")?;
    let _echo = Echo::start(&docker.process("web")?, 80)?;
    let client = lab.host(1).container("client")?;
    eventually(TIMEOUT, "h1 has the network", || client.attach("app", ""))?;
    client.reaches("web", TIMEOUT)?;
    ensure!(client.resolve("web")? == [docker.address("web", "app")?]);
    docker.reaches("web", "client")?;
    By::Tcp.request(&lab.underlay_namespace(), SocketAddr::new(lab.host(2).address(), 8080))?;
    lab.finish();
    Ok(())
}

/// Docker 29 passes `--subnet 0.0.0.0/22` to the plugin as it is.
#[test]
fn docker_29_gets_a_subnet_by_size() -> anyhow::Result<()> {
    let lab = Lab::cluster(1)?;
    for (asked, length) in [("0.0.0.0/22", "/22"), ("::/96", "/96")] {
        let request = json!({
            "AddressSpace": "weft", "Pool": asked, "SubPool": "", "Options": {}, "V6": asked.contains(':')
        });
        let answer = plugin_call(lab.host(1), "IpamDriver.RequestPool", &request.to_string())?;
        let pool = answer.body["Pool"].as_str().with_context(|| format!("{answer:?}"))?;
        ensure!(pool != asked && pool.ends_with(length), "{pool} for {asked}");
    }
    lab.finish();
    Ok(())
}

/// After a live restore, Docker 29 omits the calls that move published ports. A relay omits them here.
#[test]
fn docker_29_ports_follow_the_route_without_calls() -> anyhow::Result<()> {
    let lab = Lab::cluster(1)?;
    let host = lab.host(1);
    host.stop_agent(Stop::Gracefully)?;
    host.configure("docker_plugin_dir = \"/run/relayed\"")?;
    host.sh("mkdir -p /run/docker/plugins; rm -f /run/docker/plugins/weft.sock")?;
    host.start_agent()?;
    let listener = UnixListener::bind(host.root()?.join("run/docker/plugins/weft.sock"))?;
    let (plugin, is_restored) =
        (host.root()?.join("run/relayed/weft.sock"), Arc::<AtomicBool>::default());
    thread::spawn({
        let is_restored = Arc::clone(&is_restored);
        move || {
            for stream in listener.incoming().flatten() {
                let (plugin, is_restored) = (plugin.clone(), is_restored.load(Ordering::SeqCst));
                thread::spawn(move || relay(&stream, &plugin, is_restored));
            }
        }
    });
    let docker = Docker::start(&lab, 1)?;
    for network in ["early", "late"] {
        docker.create_network(&format!("-o weft.gateway=true {network}"))?;
    }
    docker.container("web", "--network early -p 8080:80")?;
    docker.run("network connect late web")?;
    let _echo = Echo::start(&docker.process("web")?, 80)?;
    let is_open = || {
        eventually(TIMEOUT, "the port is open", || {
            By::Tcp.ask(&lab.underlay_namespace(), SocketAddr::new(host.address(), 8080))
        })
    };
    is_open()?;

    is_restored.store(true, Ordering::SeqCst);
    docker.run("network disconnect early web")?;
    is_open()?;
    docker.run("network connect early web")?;
    docker.run("network disconnect late web")?;
    is_open()?;
    lab.finish();
    Ok(())
}

/// Passes one request from Docker to the plugin, unless Docker 29 would not have sent it.
fn relay(mut docker: &UnixStream, plugin: &Path, is_restored: bool) -> anyhow::Result<()> {
    let (mut reader, mut head) = (BufReader::new(docker), String::new());
    while !head.ends_with("\r\n\r\n") {
        ensure!(reader.read_line(&mut head)? > 0, "incomplete request");
    }
    let length = head.lines().find_map(|line| line.strip_prefix("Content-Length: "));
    let mut body = vec![0; length.map_or(Ok(0), str::parse)?];
    reader.read_exact(&mut body)?;
    if is_restored && head.contains("ExternalConnectivity") {
        return Ok(docker.write_all(b"HTTP/1.0 200 OK\r\n\r\n{}")?);
    }
    let mut plugin = UnixStream::connect(plugin)?;
    plugin.write_all(&[head.replacen("HTTP/1.1", "HTTP/1.0", 1).as_bytes(), &body].concat())?;
    Ok(std::io::copy(&mut plugin, &mut docker).map(drop)?)
}
