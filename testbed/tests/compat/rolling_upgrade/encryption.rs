//! Encrypts a Compose project's network under a default deny and steady requests, then rolls back.
//!
//! ```text
//! outside ── :8080 (h1) ──┐
//! client (Docker, h1) ────┼── VIP ── web (Docker, h2)
//! client (Podman, h3) ────┘
//! ```
//!
//! h3 runs the previous release. h4 has no container, and is cut off during the switch.

use std::{
    fs,
    io::{Read as _, Write as _},
    net::{SocketAddr, TcpStream},
    path::PathBuf,
    sync::mpsc::{self, RecvTimeoutError},
    thread,
    time::Duration,
};

use anyhow::ensure;
use weft_testbed::{
    Capture, Container, Docker, Engine, Host, Lab, Podman, Stop, eventually, in_network_namespace,
    pace, previous_release,
};

use super::{TIMEOUT, install};

const SECRET: &str = "customer-record";
const SWITCH: &str = "network update shop_default --encrypted";
const COMPOSE: &str = r#"
x-common: &common {image: weft-test, init: true, stop_signal: SIGKILL, working_dir: /tmp}
services:
  web:
    <<: *common
    command: [sh, -c, "for i in $$(seq 500); do echo customer-record; done >index.html; exec httpd -f"]
  client: {<<: *common, command: [sleep, "9999"]}
networks:
  default: {driver: weft, driver_opts: {weft.gateway: "true"}, ipam: {driver: weft}}
"#;
const CONFLIST: &str = r#"{"cniVersion": "1.0.0", "name": "shop",
    "plugins": [{"type": "weft-cni", "network": "shop_default"}]}"#;

/// A client's network namespace, and the address that it requests.
type Route = (PathBuf, SocketAddr);

#[test]
#[ignore = "needs the previous release: run `make test-upgrade`"]
fn running_network_is_encrypted_for_good() -> anyhow::Result<()> {
    let previous = previous_release()?;
    let lab = Lab::builder().hosts(4).build()?;
    install(lab.host(3), &previous)?;
    lab.form_cluster()?;
    let (host, dockers) = (lab.host(1), [Docker::start(&lab, 1)?, Docker::start(&lab, 2)?]);
    let podman = Podman::start(&lab, 3, &[("shop.conflist", CONFLIST)])?;
    let routes = deploy(&lab, &dockers, &podman)?;
    ensure!(readable_packets(&lab, &routes)? > 0, "the capture must show a plain network");

    let create =
        "network create -d weft --ipam-driver weft -o encrypted -o weft.network=blog_default";
    dockers[1].refuses(&format!("{create} blog"), &["update blog_default --encrypted"])?;

    under_requests(&routes, || {
        refuses_blocked_port(&lab)?;
        lab.partition(&[4], &[1, 2, 3])?;
        host.weft(SWITCH)?.refused(1, &["h4", "6790", "--force"])?;
        ensure!(!is_encrypted(host, "shop_default")?);
        let forced = host.weft(&format!("{SWITCH} --force"))?;
        ensure!(forced.stderr.matches("has not switched").count() == 1, "{forced}");
        ensure!(forced.stderr.contains("h4 has not switched"), "{forced}");
        forced.ok()?;
        routes.iter().try_for_each(request)
    })?;
    // A capture starts and ends on a quiet link, so the clients must have stopped.
    ensure!(readable_packets(&lab, &routes)? == 0);
    dockers[0].container("stranger", "--network shop_default")?;
    let denied = (namespace(&dockers[0], "stranger")?, routes[1].1);
    ensure!(request(&denied).is_err(), "the default deny has ended");
    ensure!(!is_encrypted(host, "blog_default")?);

    lab.heal()?;
    let through_h4 = (lab.underlay_namespace(), (lab.host(4).address(), 8080).into());
    eventually(TIMEOUT, "h4 has switched", || request(&through_h4))?;
    ensure!(readable_packets(&lab, &[through_h4])? == 0);

    host.weft("network update blog_default --encrypted")?.ok()?;
    for host in lab.hosts() {
        host.stop_agent(Stop::Gracefully)?;
        install(host, &previous)?;
        host.start_agent()?;
    }
    ensure!(readable_packets(&lab, &routes)? == 0);

    // Unlike the shop's network, the blog's has no service or policy that would keep it.
    dockers[0].compose("blog", &project(&lab), "down")?;
    pace(Duration::from_mins(1));
    dockers[1].compose("blog", &project(&lab), "up -d web")?;
    ensure!(is_encrypted(lab.host(2), "blog_default")?);
    host.weft("status --all --wait 60s")?.ok()?;
    drop((dockers, podman));
    lab.finish();
    Ok(())
}

fn deploy(lab: &Lab, [one, two]: &[Docker; 2], podman: &Podman) -> anyhow::Result<[Route; 3]> {
    fs::create_dir(project(lab))?;
    fs::write(project(lab).join("compose.yaml"), COMPOSE)?;
    two.compose("shop", &project(lab), "up -d web")?;
    one.compose("shop", &project(lab), "up -d client")?;
    one.compose("blog", &project(lab), "up -d web")?;
    podman.container("client", "--network shop")?;
    lab.host(1).sh("weft service create web --network shop_default --port 80 --publish 8080:80
         weft policy allow shop_default --from client.shop --to web --port 80
         weft policy allow shop_default --from client,weft.project= --to web --port 80
         weft policy deny shop_default")?;
    // The versions of Compose name their containers differently.
    let client = one.compose("shop", &project(lab), "ps -q client")?;
    let web = two.compose("shop", &project(lab), "ps -q web")?;
    let vip = SocketAddr::new(one.resolve(client.trim(), "web")?[0], 80);
    ensure!(vip.ip() != two.address(web.trim(), "shop_default")?, "web has no VIP");
    let routes = [
        (lab.underlay_namespace(), (lab.host(1).address(), 8080).into()),
        (namespace(one, client.trim())?, vip),
        (namespace(podman, "client")?, vip),
    ];
    eventually(TIMEOUT, "all clients are served", || routes.iter().try_for_each(request))?;
    Ok(routes)
}

fn project(lab: &Lab) -> PathBuf {
    lab.dir().join("project")
}

fn namespace(engine: &impl Engine, container: &str) -> anyhow::Result<PathBuf> {
    let pid = engine.run_args(&["inspect", "-f", "{{.State.Pid}}", container])?;
    Container::running(engine.host(), container, pid.parse()?).namespace()
}

/// The tunnel's status still shows a working path when the command starts.
fn refuses_blocked_port(lab: &Lab) -> anyhow::Result<()> {
    lab.host(2).sh("nft 'add table inet wall
        add chain inet wall input { type filter hook input priority 0; }
        add rule inet wall input udp dport 6791-6794 drop'")?;
    lab.host(1).weft(&format!("{SWITCH} --force"))?.refused(1, &["cannot reach h2", "6791"])?;
    lab.host(2).sh("nft delete table inet wall").map(drop)
}

fn under_requests(
    routes: &[Route],
    change: impl FnOnce() -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    thread::scope(|scope| {
        let clients = routes.iter().map(|route| {
            let (stop, stopped) = mpsc::channel::<()>();
            let client = scope.spawn(move || {
                let interval = Duration::from_millis(50);
                while stopped.recv_timeout(interval) == Err(RecvTimeoutError::Timeout) {
                    request(route)?;
                }
                anyhow::Ok(())
            });
            (stop, client)
        });
        let (stops, clients): (Vec<_>, Vec<_>) = clients.unzip();
        change()?;
        drop(stops);
        clients.into_iter().try_for_each(|it| it.join().expect("the client does not panic"))
    })
}

fn request((namespace, address): &Route) -> anyhow::Result<()> {
    let (timeout, mut page) = (Duration::from_secs(10), String::new());
    let mut stream =
        in_network_namespace(namespace, || Ok(TcpStream::connect_timeout(address, timeout)?))?;
    stream.set_read_timeout(Some(timeout))?;
    stream.write_all(b"GET / HTTP/1.0\r\n\r\n")?;
    stream.read_to_string(&mut page)?;
    ensure!(page.matches(SECRET).count() == 500, "{address} sent an incomplete page");
    Ok(())
}

/// Requests each route, and counts the packets on the link of `web`'s host that show the response.
fn readable_packets(lab: &Lab, routes: &[Route]) -> anyhow::Result<usize> {
    let capture = Capture::start(&lab.underlay_namespace(), "p2", "", lab.dir().join("h2.pcap"))?;
    eventually(TIMEOUT, "all clients are served", || routes.iter().try_for_each(request))?;
    let recording = capture.record()?;
    let bytes: usize = recording.packets().iter().map(Vec::len).sum();
    ensure!(bytes > 500 * SECRET.len(), "the capture missed the responses");
    Ok(recording.holding(SECRET.as_bytes()))
}

fn is_encrypted(host: &Host, network: &str) -> anyhow::Result<bool> {
    Ok(host.weft_json(&format!("network inspect {network}"))?[0]["Weft"]["encrypted"] == true)
}
