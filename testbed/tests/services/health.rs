//! Health checks: a backend gets connections only while it is healthy.

use std::{
    collections::BTreeMap,
    fs,
    io::{Read as _, Write as _},
    net::{IpAddr, SocketAddr, TcpListener},
    os::unix::fs::PermissionsExt as _,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use anyhow::{Context as _, ensure};
use serde_json::{Value, json};
use weft_test_support::server::Server;
use weft_testbed::{By, Container, Echo, Host, Lab, Stop, api_call, eventually, holds_for};

const TIMEOUT: Duration = Duration::from_mins(1);
const PORT: u16 = 7000;
/// The probe interval and the probe timeout, in milliseconds. No probe here runs into the timeout.
/// The checker's own tests measure detection times, in virtual time.
const PROBE_INTERVAL_MS: u64 = 200;
const PROBE_TIMEOUT_MS: u64 = 30_000;
/// The number of consecutive failures, and of successes, that changes a backend's state.
const FALL: u64 = 2;
const RISE: u64 = 2;

#[test]
fn tcp_check_controls_rotation() -> anyhow::Result<()> {
    let lab = Lab::cluster(2)?;
    lab.create_network("app --subnet 10.50.0.0/24 --subnet fd00:50::/64")?;
    let vips = declare(&lab, "app", json!({"tcp": {"port": PORT}}))?;
    let (_one, _first) = serving(lab.host(1), "one")?;
    let (two, client) = (lab.host(2).container("two")?, lab.host(1).container("client")?);
    two.attach("app", "--service web")?;
    client.attach("app", "")?;
    for host in lab.hosts() {
        wait_for_state(host, "one", "ready", TIMEOUT)?;
        let reason = wait_for_state(host, "two", "unhealthy", TIMEOUT)?;
        ensure!(reason.contains("refused"), "{reason}");
    }
    eventually(TIMEOUT, "the healthy backend replies", || only(&client, &vips, "one", 12))?;
    holds_for(Duration::from_secs(1), "the unhealthy backend gets no connections", || {
        only(&client, &vips, "one", 4)
    })?;

    for _ in 0..2 {
        let second = Echo::start(&two, PORT)?;
        wait_on_all_hosts(&lab, "two", "ready")?;
        eventually(TIMEOUT, "both backends get connections", || {
            let names = names(&client, &vips, 12)?;
            ensure!(names.len() == 2, "{names:?}");
            Ok(())
        })?;
        drop(second);
        wait_on_all_hosts(&lab, "two", "unhealthy")?;
        eventually(TIMEOUT, "only the healthy backend gets connections", || {
            only(&client, &vips, "one", 12)
        })?;
    }
    lab.finish();
    Ok(())
}

#[test]
fn checks_work_on_every_network_type() -> anyhow::Result<()> {
    let lab = Lab::cluster(1)?;
    let host = lab.host(1);
    let kinds = [
        "inside --internal",
        "sealed --encrypted",
        "six --subnet fd00:51::/64",
        "alone --driver bridge",
        "apart --driver bridge --icc=false",
    ];
    for kind in kinds {
        let network =
            kind.split(' ').next().context("the arguments must start with the network name")?;
        lab.create_network(kind)?;
        declare_as(host, network, json!({"tcp": {"port": PORT}}))?;
        let backend = host.container(&format!("on-{network}"))?;
        backend.attach(network, "--service web")?;
        // The probe must not depend on the container's loopback interface.
        backend.sh("ip link set lo down")?;
        // Listen on the endpoint's address only.
        let own = backend.on(network)?.ips().next().context("the backend has no address")?;
        let listener = backend.inside(|| Ok(TcpListener::bind(SocketAddr::new(own, PORT))?))?;
        eventually(TIMEOUT, &format!("the backend on {network} is ready"), || {
            let state = backend_of(host, network, backend.name())?;
            ensure!(state.0 == "ready", "{state:?}");
            Ok(())
        })?;
        drop(listener);
        eventually(TIMEOUT, &format!("the backend on {network} is unhealthy"), || {
            let state = backend_of(host, network, backend.name())?;
            ensure!(state.0 == "unhealthy", "{state:?}");
            Ok(())
        })?;
    }
    lab.finish();
    Ok(())
}

#[test]
fn http_check_matches_status_and_body() -> anyhow::Result<()> {
    let lab = Lab::cluster(1)?;
    let host = lab.host(1);
    lab.create_network("app")?;
    declare(&lab, "app", json!({"http": {"port": PORT, "path": "/health", "body": "service ok"}}))?;
    let backend = host.container("one")?;
    backend.attach("app", "--service web")?;
    let web = Web::start(&backend)?;
    web.answer("200 OK", "service ok today");
    wait_for_state(host, "one", "ready", TIMEOUT)?;
    ensure!(web.last_request().starts_with("GET /health HTTP/1.1\r\n"), "{:?}", web.last_request());
    for (status, body, state, words) in [
        ("503 Busy", "service ok", "unhealthy", "503"),
        ("301 Moved", "service ok", "ready", ""),
        ("200 OK", "service degraded", "unhealthy", "service ok"),
        ("200 OK", "service ok", "ready", ""),
        ("nonsense", "", "unhealthy", "HTTP"),
    ] {
        web.answer(status, body);
        let reason = wait_for_state(host, "one", state, TIMEOUT)?;
        ensure!(reason.contains(words), "{status} {body}: {reason}");
    }
    web.answer("204 Nothing", "");
    let check = json!({"http": {"port": PORT, "path": "/", "status": 204}});
    update(host, &check)?;
    wait_for_state(host, "one", "ready", TIMEOUT)?;
    lab.finish();
    Ok(())
}

#[test]
fn https_check_accepts_any_certificate() -> anyhow::Result<()> {
    let lab = Lab::cluster(1)?;
    let host = lab.host(1);
    lab.create_network("app")?;
    let check = json!({"http": {"port": PORT, "path": "/", "tls": true, "body": "TLSv1"}});
    declare(&lab, "app", check)?;
    let backend = host.container("one")?;
    backend.attach("app", "--service web")?;
    ensure!(wait_for_state(host, "one", "unhealthy", TIMEOUT)?.contains("refused"));
    backend.sh(&format!(
        "cd {}
         openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=other.example -keyout key -out cert 2>&1
         openssl s_server -accept {PORT} -cert cert -key key -www >/dev/null 2>&1 &
         echo $! >server",
        lab.dir().display()
    ))?;
    wait_for_state(host, "one", "ready", TIMEOUT)?;
    backend.sh(&format!("kill $(cat {}/server)", lab.dir().display()))?;
    wait_for_state(host, "one", "unhealthy", TIMEOUT)?;
    lab.finish();
    Ok(())
}

#[test]
fn exec_check_runs_only_allowed_programs() -> anyhow::Result<()> {
    let lab = Lab::builder().hosts(1).build()?;
    let host = lab.host(1);
    let (programs, sign) = (host.dir().join("checks"), host.dir().join("sign"));
    host.configure(&format!("check_programs = {:?}\n", programs.display().to_string()))?;
    lab.form_cluster()?;
    lab.create_network("app")?;
    declare(&lab, "app", json!({"exec": {"command": ["seen", sign.display().to_string()]}}))?;
    let backend = host.container("one")?;
    backend.attach("app", "--service web")?;
    let reason = wait_for_state(host, "one", "unhealthy", TIMEOUT)?;
    ensure!(reason.contains("seen") && reason.contains("checks"), "{reason}");

    // The script verifies that it runs in the container's network namespace.
    fs::create_dir_all(&programs)?;
    let script = "#!/bin/sh\nip -o address show dev eth0 | grep -qw \"$WEFT_ADDRESS\" || exit 9\n\
                  [ \"$WEFT_NAME $WEFT_SERVICE $WEFT_NETWORK\" = 'one web app' ] || exit 8\n\
                  [ -e \"$1\" ] || { echo no sign; exit 7; }\n";
    fs::write(programs.join("seen"), script)?;
    fs::set_permissions(programs.join("seen"), fs::Permissions::from_mode(0o755))?;
    eventually(TIMEOUT, "the reason includes the program's output", || {
        let (state, reason) = backend_of(host, "app", "one")?;
        ensure!(state == "unhealthy" && reason.contains("no sign"), "{state} {reason}");
        Ok(())
    })?;
    fs::write(&sign, "")?;
    wait_for_state(host, "one", "ready", TIMEOUT)?;
    fs::remove_file(&sign)?;
    wait_for_state(host, "one", "unhealthy", TIMEOUT)?;
    update(host, &json!({"exec": {"command": ["/bin/true"]}}))?;
    eventually(TIMEOUT, "a program outside the allowed directory is rejected", || {
        let (state, reason) = backend_of(host, "app", "one")?;
        ensure!(state == "unhealthy" && reason.contains("/bin/true"), "{state} {reason}");
        Ok(())
    })?;
    lab.finish();
    Ok(())
}

#[test]
fn agent_restart_keeps_healthy_backends() -> anyhow::Result<()> {
    let lab = Lab::cluster(2)?;
    lab.create_network("app")?;
    let vips = declare(&lab, "app", json!({"tcp": {"port": PORT}}))?;
    let (_one, _echo) = serving(lab.host(1), "one")?;
    let client = lab.host(2).container("client")?;
    client.attach("app", "")?;
    for host in lab.hosts() {
        wait_for_state(host, "one", "ready", TIMEOUT)?;
    }
    eventually(TIMEOUT, "the backend replies", || only(&client, &vips, "one", 1))?;
    lab.host(1).stop_agent(Stop::Killed)?;
    lab.host(1).start_agent()?;
    holds_for(Duration::from_secs(3), "the backend stays in rotation", || {
        only(&client, &vips, "one", 4)?;
        let (state, _) = backend_of(lab.host(1), "app", "one")?;
        ensure!(state == "ready", "{state}");
        Ok(())
    })?;
    lab.finish();
    Ok(())
}

#[test]
fn dead_host_backends_leave_rotation() -> anyhow::Result<()> {
    let lab = Lab::cluster(3)?;
    lab.create_network("app")?;
    let vips = declare(&lab, "app", json!({"tcp": {"port": PORT}}))?;
    let backends: Vec<_> = (1..=3)
        .map(|index| serving(lab.host(index), &format!("web{index}")))
        .collect::<anyhow::Result<_>>()?;
    let client = lab.host(1).container("client")?;
    client.attach("app", "")?;
    eventually(TIMEOUT, "all three backends reply", || {
        let names = names(&client, &vips, 24)?;
        ensure!(names.len() == 3, "{names:?}");
        Ok(())
    })?;
    lab.host(3).power_off()?;

    eventually(TIMEOUT, "the dead host's backend is out of rotation", || {
        let names = names(&client, &vips, 24)?;
        ensure!(names.len() == 2, "{names:?}");
        Ok(())
    })?;

    holds_for(Duration::from_secs(2), "the remaining backends reply", || {
        names(&client, &vips, 12).map(drop)
    })?;
    drop(backends);
    lab.finish();
    Ok(())
}

/// Creates the service `web` with a health check, and returns its VIPs with the test port.
fn declare(lab: &Lab, network: &str, probe: Value) -> anyhow::Result<Vec<SocketAddr>> {
    declare_as(lab.host(1), network, probe)?;
    let mut vips = Vec::new();
    for host in lab.hosts() {
        vips = eventually(TIMEOUT, &format!("{} has the service", host.name()), || {
            let service = service(host, network)?;
            let vips = service.get("vips").and_then(Value::as_array).context("vips")?.clone();
            ensure!(!vips.is_empty(), "{service}");
            Ok(vips)
        })?;
    }
    let ip =
        |vip: &Value| anyhow::Ok(vip.as_str().context("a VIP is not a string")?.parse::<IpAddr>()?);
    vips.iter().map(|vip| Ok(SocketAddr::new(ip(vip)?, PORT))).collect()
}

fn declare_as(host: &Host, network: &str, probe: Value) -> anyhow::Result<()> {
    let body = json!({"name": "web", "network": network, "check": check(&probe)});
    let answer = api_call(host, "POST", "/v1/services", &body.to_string())?;
    ensure!(answer.status == 201, "{answer:?}");
    Ok(())
}

fn update(host: &Host, probe: &Value) -> anyhow::Result<()> {
    let body = json!({"check": check(probe)}).to_string();
    let answer = api_call(host, "PATCH", "/v1/services/web?network=app", &body)?;
    ensure!(answer.status == 200, "{answer:?}");
    Ok(())
}

fn check(probe: &Value) -> Value {
    json!({"probe": probe, "interval": PROBE_INTERVAL_MS, "timeout": PROBE_TIMEOUT_MS, "rise": RISE, "fall": FALL})
}

fn service(host: &Host, network: &str) -> anyhow::Result<Value> {
    let answer = api_call(host, "GET", &format!("/v1/services/web?network={network}"), "")?;
    ensure!(answer.status == 200, "{answer:?}");
    Ok(answer.body)
}

/// Returns a backend's state and the reason for it, as reported by `host`.
fn backend_of(host: &Host, network: &str, name: &str) -> anyhow::Result<(String, String)> {
    let service = service(host, network)?;
    let backends = service.get("backends").and_then(Value::as_array).context("backends")?;
    let backend = backends.iter().find(|backend| backend["name"] == name);
    let backend = backend.with_context(|| format!("no backend {name}: {service}"))?;
    let text = |field: &str| backend[field].as_str().unwrap_or_default().to_owned();
    Ok((text("state"), text("reason")))
}

/// Waits until `host` reports the backend `name` in `state`, and returns the reason.
fn wait_for_state(
    host: &Host,
    name: &str,
    state: &str,
    deadline: Duration,
) -> anyhow::Result<String> {
    eventually(deadline, &format!("{} reports {name} as {state}", host.name()), || {
        let (now, reason) = backend_of(host, "app", name)?;
        ensure!(now == state, "{now} {reason}");
        Ok(reason)
    })
}

/// Waits until all hosts report the backend `name` in `state`.
fn wait_on_all_hosts(lab: &Lab, name: &str, state: &str) -> anyhow::Result<()> {
    lab.hosts().iter().try_for_each(|host| wait_for_state(host, name, state, TIMEOUT).map(drop))
}

fn serving(host: &Arc<Host>, name: &str) -> anyhow::Result<(Container, Echo)> {
    let container = host.container(name)?;
    container.attach("app", "--service web")?;
    let echo = Echo::start(&container, PORT)?;
    Ok((container, echo))
}

/// Sends `times` requests to each target and returns the number of replies per backend.
fn names(
    from: &Container,
    targets: &[SocketAddr],
    times: usize,
) -> anyhow::Result<BTreeMap<String, usize>> {
    let namespace = from.namespace()?;
    let mut names = BTreeMap::new();
    for target in targets {
        for _ in 0..times {
            *names.entry(By::Tcp.request_without_loss(&namespace, *target)?.name).or_default() += 1;
        }
    }
    Ok(names)
}

fn only(from: &Container, targets: &[SocketAddr], name: &str, times: usize) -> anyhow::Result<()> {
    let names = names(from, targets, times)?;
    ensure!(names.keys().eq([name]), "{names:?}");
    Ok(())
}

/// An HTTP server with a configurable response, which records the last request.
struct Web {
    response: Arc<Mutex<String>>,
    last_request: Arc<Mutex<String>>,
    _server: Server,
}

impl Web {
    fn start(container: &Container) -> anyhow::Result<Self> {
        let at = SocketAddr::from(([0, 0, 0, 0], PORT));
        let listener = container.inside(|| Ok(TcpListener::bind(at)?))?;
        let response = Arc::new(Mutex::new(String::new()));
        let last_request = Arc::new(Mutex::new(String::new()));

        let server = Server::tcp(listener, {
            let response = Arc::clone(&response);
            let last_request = Arc::clone(&last_request);
            move |mut client, _| {
                client.set_read_timeout(Some(TIMEOUT))?;
                let mut request = [0; 1024];
                let length = client.read(&mut request).unwrap_or(0);
                *last_request.lock().unwrap_or_else(PoisonError::into_inner) =
                    String::from_utf8_lossy(&request[..length]).into_owned();
                client.write_all(response.lock().unwrap_or_else(PoisonError::into_inner).as_bytes())
            }
        });
        Ok(Self { response, last_request, _server: server })
    }

    fn answer(&self, status: &str, body: &str) {
        let text = format!("HTTP/1.1 {status}\r\ncontent-length: {}\r\n\r\n{body}", body.len());
        *self.response.lock().unwrap_or_else(PoisonError::into_inner) = text;
    }

    fn last_request(&self) -> String {
        self.last_request.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}
