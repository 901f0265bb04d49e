//! Draining, which removes a backend from its service without breaking any connection.

use std::{
    io::{BufRead as _, BufReader, Write as _},
    net::{IpAddr, Ipv6Addr, Shutdown, SocketAddr, TcpListener, TcpStream},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
        mpsc::{self, Receiver},
    },
    thread,
    time::Duration,
};

use anyhow::{Context as _, ensure};
use serde_json::{Value, json};
use weft_test_support::server::{Server, greet_and_echo};
use weft_testbed::{
    Container, Host, Lab, Stop, WebServer, api_call, eventually, holds_for, in_network_namespace,
    pace,
};

const TIMEOUT: Duration = Duration::from_mins(1);
const PORT: u16 = 7000;

#[test]
fn drain_blocks_only_new_connections() -> anyhow::Result<()> {
    let lab = Lab::cluster(2)?;
    lab.create_network("app --subnet 10.52.0.0/24")?;
    let vip = declare(&lab, &Value::Null)?;
    let (one, two) = (backend(lab.host(1), "one")?, backend(lab.host(2), "two")?);
    let servers = [Lines::start(&one)?, Lines::start(&two)?];
    let client = lab.host(2).container("client")?;
    client.attach("app", "")?;
    let target = SocketAddr::new(vip, PORT);
    let mut held = eventually(TIMEOUT, "a connection reaches the backend `one`", || {
        let line = Line::open(&client, target)?;
        ensure!(line.name == "one", "{}", line.name);
        Ok(line)
    })?;

    let host = lab.host(1);
    // A status check right after the drain starts must report it as in progress, never as finished.
    for _ in 0..8 {
        host.weft("drain one --timeout 1ms")?.refused(4, &["one on app"])?;
        host.weft("drain one --undo")?.ok()?;
    }
    let left = eventually(TIMEOUT, "the drain waits only for the open connection", || {
        let left = host.weft("drain one --timeout 500ms")?;
        ensure!(left.stdout.contains("1 connection is open"), "{left}");
        Ok(left)
    })?;
    left.refused(
        4,
        &["timed out after 500ms", "one on app", "1 connection is open, from client", "--ignore"],
    )?;
    lab.host(2).weft("drain one --node h1 --ignore client --timeout 1h")?.ok()?;
    all_see(&lab, "one", "draining")?;
    let only_two = || {
        let name = Line::open(&client, target)?.name;
        ensure!(name == "two", "{name}");
        anyhow::Ok(())
    };
    eventually(TIMEOUT, "h2 applies the drain", || (0..40).try_for_each(|_| only_two()))?;
    for _ in 0..40 {
        only_two()?;
    }
    held.ask("during drain")?;

    // The drain persists across a restart of either agent, and the command keeps waiting.
    let progress = lab.dir().join("progress");
    let waiting = thread::spawn({
        let (host, file) = (Arc::clone(lab.host(2)), progress.display().to_string());
        move || host.sh(&format!("weft drain one --node h1 --timeout 1h --format json >{file}"))
    });
    let last_report = || -> anyhow::Result<Value> {
        let text = std::fs::read_to_string(&progress)?;
        Ok(serde_json::from_str(text.lines().last().context("`weft drain` printed nothing")?)?)
    };
    eventually(TIMEOUT, "the command has begun its drain", last_report)?;
    host.weft("drain one --ignore client --timeout 1h")?.ok()?;
    host.stop_agent(Stop::Killed)?;
    held.ask("agent down")?;
    host.start_agent()?;
    lab.host(2).stop_agent(Stop::Killed)?;
    lab.host(2).start_agent()?;
    holds_for(Duration::from_secs(2), "the backend stays drained", || {
        held.ask("agent restarted")?;
        only_two()
    })?;

    ensure!(!waiting.is_finished(), "`weft drain` has exited: {:?}", waiting.join());
    drop(held);
    waiting.join().expect("the drain thread should not panic")?;
    let last = last_report()?;
    ensure!(last["drained"] == true && last["connections"] == 0, "{last}");

    lab.host(2).weft("drain one --node h1 --undo")?.ok()?;
    eventually(TIMEOUT, "the backend gets new connections again", || {
        let name = Line::open(&client, target)?.name;
        ensure!(name == "one", "{name}");
        Ok(())
    })?;
    lab.host(2).weft("drain one")?.refused(1, &["one", "--node h1"])?;
    lab.host(2).weft("drain two --node h1")?.refused(1, &["two", "--node h2"])?;
    for command in ["drain h1 --stop", "drain one --node h1 --stop"] {
        lab.host(2).weft(command)?.refused(1, &["--stop", "on h1"])?;
    }
    ensure!(state(host, "one")? == "ready");
    lab.host(2).weft("drain h1 --timeout 1h")?.ok()?;
    let undone = host.weft("drain one --undo")?;
    ensure!(undone.code == 0 && undone.stderr.contains("`weft drain h1 --undo`"), "{undone}");
    for _ in 0..20 {
        only_two()?;
    }
    // The connection of a health check stays open, because this listener never accepts it.
    let silent = one.inside(|| Ok(TcpListener::bind("0.0.0.0:7001")?))?;
    host.weft("service update web --check http:7001/ --check-timeout 1h")?.ok()?;
    eventually(TIMEOUT, "the check is connected", || {
        one.sh("ss --tcp --numeric state established | grep :7001")
    })?;
    host.weft("drain one")?.ok()?;
    // Close the test's sockets, which would keep the container's namespace alive.
    drop((servers, silent));
    host.weft("drain one --stop")?.ok()?;
    eventually(TIMEOUT, "the stopped backend is removed", || match state(lab.host(2), "one") {
        Ok(state) => Err(state),
        Err(_) => Ok(()),
    })?;
    lab.finish();
    Ok(())
}

#[test]
fn drained_host_serves_until_another_replica_can() -> anyhow::Result<()> {
    let lab = Lab::cluster(2)?;
    lab.create_network("app")?;
    let (host, vip) = (lab.host(1), SocketAddr::new(declare(&lab, &Value::Null)?, PORT));
    let replica = "--service web --label com.docker.compose.project=shop";
    let (one, two) = (host.container("one")?, lab.host(2).container("two")?);
    let address = one
        .attach("app", &format!("{replica} --label weft.engine.volume=/data"))?
        .ips()
        .next()
        .context("it has no address")?;
    let _servers = [Lines::start(&one)?, Lines::start(&two)?];
    let client = lab.host(2).container("client")?;
    client.attach("app", "")?;
    let reach = |from, to, name: &str| {
        eventually(TIMEOUT, name, || {
            let line = Line::open(from, to)?;
            ensure!(line.name == name, "{}", line.name);
            Ok(line)
        })
    };

    let held = reach(&client, vip, "one")?;
    let ran = host.weft("drain h1 --timeout 1ms")?;
    let is_advised = |line: &str| line.contains("members") && line.ends_with("with --ignore web");
    ensure!(ran.stderr.lines().any(is_advised) && !ran.stderr.contains("replica"), "{ran}");
    ran.refused(4, &["keeps serving web"])?;
    lab.host(2).weft("drain h1 --ignore web")?.ok()?;
    let later = Line::open(&client, vip)?;
    ensure!(api_call(host, "GET", "/v1/ready", "")?.status == 503);
    drop(held);
    eventually(TIMEOUT, "a later connection does not hold the drain", || {
        let left = api_call(host, "GET", "/v1/drain", "")?.body;
        ensure!(left[0]["connections"] == 0, "{left}");
        Ok(())
    })?;
    drop(later);
    two.attach("app", replica)?;
    all_see(&lab, "one", "draining")?;
    reach(&client, vip, "two")?;

    // Of a replica's connections, only the one through the VIP holds the drain.
    host.weft("drain h1 --undo")?.ok()?;
    let (_direct, balanced) =
        (reach(&two, (address, PORT).into(), "one")?, reach(&two, vip, "one")?);
    eventually(TIMEOUT, "the drain waits for one connection", || {
        let left = host.weft("drain h1 --timeout 1s")?;
        ensure!(left.code == 4 && left.stdout.contains("1 connection is open"), "{left}");
        Ok(())
    })?;
    drop(balanced);
    let done = lab.host(2).weft("drain h1 --timeout 60s")?.ok()?;
    ensure!(done.contains("not waiting for its replicas, from two"), "{done}");
    // Only the replica's host can tell that the remaining connection is direct.
    lab.host(2).freeze_agent(true)?;
    let unknown = host.weft("drain h1 --timeout 1ms")?;
    lab.host(2).freeze_agent(false)?;
    unknown.refused(4, &["1 connection is open", "could not ask h2"])?;
    lab.wait_all_alive(TIMEOUT)?;
    host.weft("drain one --timeout 1s")?.refused(4, &["one on app"])?;
    host.weft("drain one --undo")?.ok()?;

    lab.host(2).weft("detach two")?.ok()?;
    eventually(TIMEOUT, "the drained backend stays withdrawn", || {
        lab.host(2).finding("service-down", &["took over", "`weft drain h1 --undo`"])
    })?;
    host.weft("drain h1 --undo")?.ok()?;
    reach(&client, vip, "one")?;
    lab.finish();
    Ok(())
}

#[test]
fn brief_replica_withdraws_only_a_former_primary() -> anyhow::Result<()> {
    let lab = Lab::cluster(2)?;
    lab.create_network("app")?;
    declare(&lab, &Value::Null)?;
    let drained = lab.host(1);
    let _only = backend(drained, "only")?;
    drained.weft("drain h1 --timeout 60s")?.ok()?;

    let brief = backend(lab.host(2), "brief")?;
    all_see(&lab, "only", "draining")?;
    brief.detach("app")?;
    all_see(&lab, "only", "ready")?;

    drained.weft("service update web --prefer standby")?.ok()?;
    let standby = backend(lab.host(2), "standby")?;
    all_see(&lab, "only", "draining")?;
    standby.detach("app")?;
    eventually(TIMEOUT, "the former primary stays withdrawn", || {
        lab.host(2).finding("service-down", &["took over"])
    })?;
    lab.finish();
    Ok(())
}

#[test]
fn rolling_replacement_fails_no_request() -> anyhow::Result<()> {
    let lab = Lab::cluster(3)?;
    lab.create_network("app --subnet 10.53.0.0/24")?;
    let http = json!({"probe": {"http": {"port": 80, "path": "/"}},
                      "interval": 200, "timeout": 30_000, "rise": 2, "fall": 3});
    let vip = declare(&lab, &http)?;
    let mut serving = Vec::new();
    for index in 1..=3 {
        serving.push(web(lab.host(index), &format!("old{index}"))?);
    }
    let clients: Vec<Container> = (1..=3)
        .map(|index| {
            let client = lab.host(index).container(&format!("client{index}"))?;
            client.attach("app", "")?;
            Ok(client)
        })
        .collect::<anyhow::Result<_>>()?;
    for index in 1..=3 {
        all_see(&lab, &format!("old{index}"), "ready")?;
    }
    let target = SocketAddr::new(vip, 80);
    for client in &clients {
        eventually(TIMEOUT, "the VIP responds", || client.inside(|| get(target)))?;
    }
    let done = Arc::new(AtomicBool::new(false));
    let mut load = Vec::new();
    for client in clients.iter().flat_map(|client| [client; CONNECTIONS]) {
        let (namespace, done) = (client.namespace()?, Arc::clone(&done));
        load.push(thread::spawn(move || {
            in_network_namespace(&namespace, || browse(target, &done))
        }));
    }

    let replaced = (1..=3).try_for_each(|index| -> anyhow::Result<()> {
        let host = lab.host(index);
        serving.push(web(host, &format!("new{index}"))?);
        all_see(&lab, &format!("new{index}"), "ready")?;
        let (container, nginx) = serving.remove(0);
        let ran = host.weft(&format!("drain old{index} --timeout 50s"))?;
        let sockets = || container.sh("ss --tcp --numeric --options --info state established");
        ran.ok().with_context(|| format!("open connections: {:?}", sockets()))?;
        drop(nginx);
        container.kill();
        Ok(())
    });
    done.store(true, Ordering::Relaxed);
    replaced?;
    for client in load {
        let pages = client.join().expect("the load thread should not panic")?;
        ensure!(pages.last().is_some_and(|page| page.starts_with("new")), "{pages:?}");
    }
    lab.finish();
    Ok(())
}

#[test]
fn killed_backend_breaks_only_its_connections() -> anyhow::Result<()> {
    let lab = Lab::cluster(3)?;
    lab.create_network("app --subnet 10.54.0.0/24")?;
    let tcp = json!({"probe": {"tcp": {"port": PORT}},
                     "interval": 200, "timeout": 30_000, "rise": 1, "fall": 2});
    let vip = declare(&lab, &tcp)?;
    let backends: Vec<Container> = (1..=3)
        .map(|index| backend(lab.host(index), &format!("web{index}")))
        .collect::<anyhow::Result<_>>()?;
    let mut servers: Vec<Lines> =
        backends.iter().map(Lines::start).collect::<anyhow::Result<_>>()?;
    let client = lab.host(1).container("client")?;
    client.attach("app", "")?;
    for index in 1..=3 {
        all_see(&lab, &format!("web{index}"), "ready")?;
    }
    let target = SocketAddr::new(vip, PORT);
    let mut lines = eventually(TIMEOUT, "every backend has a connection", || {
        let lines = (0..30).map(|_| Line::open(&client, target));
        let lines = lines.collect::<anyhow::Result<Vec<_>>>()?;
        let to = |name| lines.iter().any(|line| line.name == name);
        ensure!(["web1", "web2", "web3"].into_iter().all(to), "a backend has no connection");
        Ok(lines)
    })?;

    // Imitate a crash of the server on web3 by closing all its sockets.
    drop(servers.remove(2));
    all_see(&lab, "web3", "unhealthy")?;
    eventually(TIMEOUT, "all new connections reach a live backend", || {
        (0..12).try_for_each(|_| {
            let name = Line::open(&client, target)?.name;
            ensure!(name != "web3", "{name}");
            Ok(())
        })
    })?;

    for line in &mut lines {
        let answered = line.ask("after crash").is_ok();
        ensure!(
            answered == (line.name != "web3"),
            "connection to {}: alive is {answered}",
            line.name
        );
    }
    drop(servers);
    lab.finish();
    Ok(())
}

#[test]
fn run_drains_before_forwarding_sigterm() -> anyhow::Result<()> {
    let lab = Lab::cluster(2)?;
    lab.create_network("app --subnet 10.55.0.0/24")?;
    let (host, client) = (lab.host(1), lab.host(2).container("client")?);
    client.attach("app", "")?;
    // The server creates a file when it receives SIGTERM, and then exits.
    let script = host.dir().join("serve.py");
    std::fs::write(&script, SERVE)?;
    let log = host.dir().join("said");
    let argv = ["run", "-d", "--network=app", "--name=web", "--service=web", "--drain-timeout=1h"];
    let (script, sigterm_file) = (script.display().to_string(), log.display().to_string());
    let pid =
        host.weft_args(&[&argv[..], &["--", "python3", &script, &sigterm_file]].concat())?.ok()?;
    let ip = eventually(TIMEOUT, "web resolves", || {
        let found = client.resolve("web")?;
        found.first().copied().context("the name has no address")
    })?;
    let target = SocketAddr::new(ip, PORT);
    let mut line =
        eventually(TIMEOUT, "the server accepts a connection", || Line::open(&client, target))?;

    let is_running = || -> anyhow::Result<()> { host.exec(&["kill", "-0", &pid])?.ok().map(drop) };
    host.exec(&["kill", "-TERM", &pid])?.ok()?;
    holds_for(Duration::from_secs(1), "the server runs while a connection is open", || {
        line.ask("during drain")?;
        ensure!(!log.exists(), "the server received SIGTERM");
        is_running()
    })?;
    drop(line);
    eventually(TIMEOUT, "the server receives SIGTERM", || std::fs::read_to_string(&log))?;
    eventually(TIMEOUT, "the process exits", || match is_running() {
        Ok(()) => Err("still running"),
        Err(_) => Ok(()),
    })?;
    eventually(TIMEOUT, "web no longer resolves", || {
        let found = client.resolve("web");
        ensure!(found.is_err(), "{found:?}");
        Ok(())
    })?;

    // In the foreground, `weft run` returns the command's exit code.
    let run = ["run", "--network", "app", "--name", "web", "--service", "web", "--"];
    let ran = host.weft_args(&[&run[..], &["sh", "-c", "exit 7"]].concat())?;
    ensure!(ran.code == 7, "{ran}");
    let pid =
        host.weft("run -d --network app --name web --drain-timeout 5s -- sleep 1000")?.ok()?;
    let child = eventually(TIMEOUT, "the supervisor starts the command", || {
        host.exec(&["pgrep", "-P", &pid])?.ok()
    })?;
    host.exec(&["kill", "-KILL", &pid])?.ok()?;
    eventually(TIMEOUT, "the command exits with its supervisor", || {
        let alive = host.exec(&["kill", "-0", child.trim()])?;
        ensure!(alive.code != 0, "{alive}");
        Ok(())
    })?;
    // With `--drain-timeout 0` there is no supervisor, and `weft run` execs the command.
    let pid =
        host.weft("run -d --network app --name bare --drain-timeout 0 -- sleep 1000")?.ok()?;
    eventually(TIMEOUT, "the process execs the command", || {
        let name = host.exec(&["cat", &format!("/proc/{pid}/comm")])?.ok()?;
        ensure!(name == "sleep", "{name}");
        Ok(())
    })?;
    lab.finish();
    Ok(())
}

/// The number of concurrent connections of each client.
const CONNECTIONS: usize = 4;

/// Sends requests until `done`, and one more after that. Fails on the first request that is lost.
fn browse(target: SocketAddr, done: &AtomicBool) -> anyhow::Result<Vec<String>> {
    let mut pages = Vec::new();
    loop {
        let is_last = done.load(Ordering::Relaxed);
        pages.push(get(target)?);
        if is_last {
            return Ok(pages);
        }
    }
}

/// Sends one HTTP request on a new connection, and returns the body.
fn get(target: SocketAddr) -> anyhow::Result<String> {
    let mut stream = TcpStream::connect_timeout(&target, TIMEOUT)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    // The pause keeps the connection open for most of the time, without loading the machine.
    pace(Duration::from_millis(50));
    stream.write_all(b"GET / HTTP/1.0\r\n\r\n")?;
    let response = std::io::read_to_string(stream)?;
    let (head, body) = response.split_once("\r\n\r\n").unwrap_or_default();
    ensure!(head.contains(" 200 "), "unexpected response {response:?}");
    Ok(body.to_owned())
}

/// Creates the service `web`, with a health check unless `check` is null, and returns its VIP.
fn declare(lab: &Lab, check: &Value) -> anyhow::Result<IpAddr> {
    let body = json!({"name": "web", "network": "app", "check": check});
    let answer = api_call(lab.host(1), "POST", "/v1/services", &body.to_string())?;
    ensure!(answer.status == 201, "{answer:?}");
    let mut vip = None;
    for host in lab.hosts() {
        let found = eventually(TIMEOUT, &format!("{} has the service", host.name()), || {
            let vip = service(host)?["vips"][0]
                .as_str()
                .context("the service has no VIP")?
                .parse::<IpAddr>()?;
            anyhow::Ok(vip)
        });
        vip = Some(found?);
    }
    vip.context("the lab has no hosts")
}

fn service(host: &Host) -> anyhow::Result<Value> {
    let answer = api_call(host, "GET", "/v1/services/web?network=app", "")?;
    ensure!(answer.status == 200, "{answer:?}");
    Ok(answer.body)
}

fn state(host: &Host, name: &str) -> anyhow::Result<String> {
    let service = service(host)?;
    let backends = service["backends"].as_array().context("backends")?;
    let backend = backends.iter().find(|backend| backend["name"] == name);
    let state = backend.and_then(|backend| backend["state"].as_str());
    state.map(str::to_owned).with_context(|| format!("no backend {name}: {service}"))
}

fn all_see(lab: &Lab, name: &str, wanted: &str) -> anyhow::Result<()> {
    lab.hosts().iter().try_for_each(|host| {
        eventually(TIMEOUT, &format!("{} reports {name} as {wanted}", host.name()), || {
            let state = state(host, name)?;
            ensure!(state == wanted, "{state}");
            Ok(())
        })
    })
}

fn backend(host: &Arc<Host>, name: &str) -> anyhow::Result<Container> {
    let container = host.container(name)?;
    container.attach("app", "--service web")?;
    Ok(container)
}

fn web(host: &Arc<Host>, name: &str) -> anyhow::Result<(Container, WebServer)> {
    let container = backend(host, name)?;
    let nginx = WebServer::start(&container)?;
    Ok((container, nginx))
}

/// A TCP server that sends its container's name, then echoes lines until the client disconnects.
struct Lines {
    _server: Server,
    clients: Receiver<TcpStream>,
}

impl Lines {
    fn start(container: &Container) -> anyhow::Result<Self> {
        let at = SocketAddr::from((Ipv6Addr::UNSPECIFIED, PORT));
        let listener = container.inside(|| Ok(TcpListener::bind(at)?))?;
        let name = container.name().to_owned();

        let (accepted, clients) = mpsc::channel();
        let server = Server::tcp(listener, move |client, _| {
            if accepted.send(client.try_clone()?).is_ok() {
                greet_and_echo(&client, &name)?;
            }
            client.shutdown(Shutdown::Both)
        });
        Ok(Self { _server: server, clients })
    }
}

impl Drop for Lines {
    fn drop(&mut self) {
        for client in self.clients.try_iter() {
            let _ = client.shutdown(Shutdown::Both);
        }
    }
}

/// A client connection to a [`Lines`] server.
struct Line {
    name: String,
    stream: TcpStream,
    lines: BufReader<TcpStream>,
}

impl Line {
    fn open(from: &Container, target: SocketAddr) -> anyhow::Result<Self> {
        let stream = from.inside(|| Ok(TcpStream::connect_timeout(&target, TIMEOUT)?))?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        let lines = BufReader::new(stream.try_clone()?);
        let mut line = Self { name: String::new(), stream, lines };
        line.name = line.read()?;
        Ok(line)
    }

    fn ask(&mut self, text: &str) -> anyhow::Result<()> {
        writeln!(self.stream, "{text}")?;
        let answer = self.read()?;
        ensure!(answer == text, "{answer:?}");
        Ok(())
    }

    fn read(&mut self) -> anyhow::Result<String> {
        let mut line = String::new();
        let length = self.lines.read_line(&mut line)?;
        ensure!(length > 0, "the connection is closed");
        Ok(line.trim_end().to_owned())
    }
}

const SERVE: &str = r#"
import signal, socketserver, sys, threading

class Handler(socketserver.StreamRequestHandler):
    def handle(self):
        self.wfile.write(b"web\n")
        for line in self.rfile:
            self.wfile.write(line)

class Server(socketserver.ThreadingTCPServer):
    allow_reuse_address = True
    daemon_threads = True

def end(number, frame):
    open(sys.argv[1], "w").write("told")
    sys.exit(0)

signal.signal(signal.SIGTERM, end)
Server(("0.0.0.0", 7000), Handler).serve_forever()
"#;
