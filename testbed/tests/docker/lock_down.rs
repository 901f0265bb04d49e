//! Locks a Compose application down from its own traffic: audit, `suggest` and `apply`.
//!
//! ```text
//! client ── proxy (h1) ── app (h1, h2) ══ db (h2) ── job (h3)
//!                          └──── api.example.com ────┘
//! ```

use std::{
    fs,
    io::{BufRead as _, BufReader, Write as _},
    net::{TcpListener, UdpSocket},
    time::Duration,
};

use anyhow::{Context as _, ensure};
use weft_test_support::server::Server;
use weft_testbed::{Docker, Engine as _, Host, Lab, Stop, eventually, in_network_namespace};

const TIMEOUT: Duration = Duration::from_mins(1);

/// Each `app` keeps one connection to `db`, which it opens before the audit starts. With `dns`,
/// Docker's resolver sends its queries from inside the container.
const COMPOSE: &str = r#"
x-common: &common
  image: weft-test
  init: true
  stop_signal: SIGKILL
  working_dir: /tmp
  dns_opt: ["timeout:15", "attempts:1"]
services:
  proxy:
    <<: *common
    ports: ["8080:80"]
    command:
      - sh
      - -c
      - |
        mkdir cgi-bin
        printf '#!/bin/sh\necho; wget -qO- http://app/cgi-bin/page' >cgi-bin/page
        chmod +x cgi-bin/page; exec httpd -f
  app:
    <<: *common
    dns: [ROUTER]
    command:
      - sh
      - -c
      - |
        mkdir cgi-bin; mkfifo queries rows
        printf '#!/bin/sh\necho; echo row >/tmp/queries; timeout 50 head -n1 /tmp/rows\n' >cgi-bin/page
        echo 'wget -qO- http://api.example.com/' >>cgi-bin/page
        chmod +x cgi-bin/page; httpd; exec 3<>queries 4<>rows
        while sleep 0.1; do nc db 5432 <&3 >&4; done
  db:
    <<: *common
    command: [sh, -c, "echo dump >index.html; httpd; exec nc -ll -p 5432 -e cat"]
  job:
    <<: *common
    command: [wget, -qO-, "http://db/", "http://api.example.com/"]
networks:
  default: {name: appnet, external: true}
"#;

#[test]
fn compose_application_is_locked_down_from_its_flows() -> anyhow::Result<()> {
    let lab = Lab::builder().hosts(3).build()?;
    serve_api(&lab)?;
    lab.form_cluster()?;
    let dockers = (1..=3).map(|index| Docker::start(&lab, index));
    let dockers: Vec<_> = dockers.collect::<Result<_, _>>()?;
    let (host, shop) = (lab.host(1), Shop::new(&lab, &dockers)?);
    host.weft("docker network create appnet -o weft.gateway=true")?.ok()?;
    for docker in &dockers {
        eventually(TIMEOUT, "Docker has the network", || docker.run("network inspect appnet"))?;
    }
    shop.deploy()?;

    let audit = host.weft("policy deny appnet --audit")?.ok()?;
    for host in lab.hosts() {
        eventually(TIMEOUT, "the audit starts", || lists(host, "policy ls", "audit"))?;
    }
    // Each reading starts a kernel pass on every host, and the next reading waits for that pass.
    for _ in 0..2 {
        host.weft("flows")?.ok()?;
    }
    shop.serves()?;
    let expected = [
        "app.shop api.example.com 80",
        "app.shop db.shop 5432",
        "job.shop api.example.com 80",
        "job.shop db.shop 80",
        "proxy.shop app.shop 80",
    ];
    let file = lab.dir().join("policies.toml").display().to_string();
    let apply = |options: &str| host.weft(&format!("apply -f {file} {options}"))?.ok();
    let suggest = || host.sh(&format!("weft policy suggest appnet | tee {file}"));
    let text = suggest()?;
    ensure!(allowed(&text) == expected && text.contains("No host's flows are missing"), "{text}");
    ensure!(text.contains("did not see the start of app.shop, db.shop, proxy.shop;"), "{text}");
    lists(host, "policy deny appnet --dry-run", "app.shop db.shop 5432/tcp denied")?;
    let preview = apply("--dry-run")?;
    ensure!(preview.contains("no flow that was observed"), "{preview}\n{text}");
    ensure!(preview.contains(&format!("ends the audit {audit}")), "{preview}");
    apply("")?;
    only_the_first_audit_has_ended(host, &audit, || apply(""))?;
    for host in lab.hosts() {
        eventually(TIMEOUT, "the policies arrive", || lists(host, "policy ls", "0.0.0.0/0,::/0"))?;
    }
    shop.serves().context("after the lock-down")?;

    shop.deploy()?;
    shop.serves().context("after replacing every container")?;
    for host in lab.hosts() {
        host.stop_agent(Stop::Gracefully)?;
        host.start_agent()?;
    }
    lab.wait_all_alive(TIMEOUT)?;
    shop.serves().context("after restarting the agents")?;

    let app = replica(&dockers[0], "app")?;
    dockers[2].compose("blog", &shop.dir, "up -d app")?;
    ensure!(dockers[0].sh(&app, "getent hosts other.example.com").is_err());
    eventually(TIMEOUT, "the other project and the other domain are denied", || {
        lists(host, "flows --denied", "app.blog db.shop 5432/tcp denied")?;
        lists(host, "flows --denied", "app.shop other.example.com dns denied")
    })?;
    let text = suggest()?;
    ensure!(allowed(&text) == expected && !text.contains("No flow was seen"), "{text}");
    ensure!(!text.contains("did not see the start"), "{text}");
    ensure!(apply("--prune")? == "no changes");

    let trace = host.weft(&format!("trace {app} other.example.com:80"))?.stdout;
    let remedy = trace.split('`').find_map(|text| text.strip_prefix("weft policy "));
    host.weft(&format!("policy {}", remedy.context(trace.clone())?))?.ok()?;
    eventually(TIMEOUT, "the remedy admits the domain", || {
        dockers[0].sh(&app, "timeout 2 wget -qO- http://other.example.com/")
    })?;
    lab.finish();
    Ok(())
}

fn only_the_first_audit_has_ended(
    host: &Host,
    audit: &str,
    apply: impl Fn() -> anyhow::Result<String>,
) -> anyhow::Result<()> {
    let remove = || host.weft(&format!("policy rm appnet {audit}"))?.ok();
    ensure!(lists(host, "policy ls", audit).is_err());
    remove()?;
    ensure!(host.weft("policy deny appnet --audit")?.ok()? == audit);
    apply()?;
    lists(host, "policy ls", audit)?;
    remove()?;
    ensure!(remove().is_err());
    Ok(())
}

struct Shop<'a> {
    lab: &'a Lab,
    dockers: &'a [Docker],
    dir: std::path::PathBuf,
}

impl<'a> Shop<'a> {
    fn new(lab: &'a Lab, dockers: &'a [Docker]) -> anyhow::Result<Self> {
        let dir = lab.dir().join("shop");
        fs::create_dir(&dir)?;
        fs::write(dir.join("compose.yaml"), COMPOSE.replace("ROUTER", &lab.router().to_string()))?;
        Ok(Self { lab, dockers, dir })
    }

    /// Creates or replaces every container, and waits until the services resolve.
    fn deploy(&self) -> anyhow::Result<()> {
        let [one, two, _] = self.dockers else { unreachable!() };
        for (docker, services) in [(two, "db"), (two, "app"), (one, "app proxy")] {
            docker.compose("shop", &self.dir, &format!("up -d --force-recreate {services}"))?;
        }
        let address = |docker: &Docker| docker.address(&replica(docker, "app")?, "appnet");
        let (apps, db) = ([address(one)?, address(two)?], replica(two, "db")?);
        one.finds(&replica(one, "proxy")?, "app", &apps)?;
        eventually(TIMEOUT, "both replicas have connected to the database", || {
            let sockets = two.sh(&db, "ss -Htn state established sport = :5432")?;
            ensure!(apps.iter().all(|ip| sockets.contains(&format!("{ip}"))), "{sockets}");
            Ok(())
        })
    }

    /// Uses every dependency of every container once. No request is retried.
    fn serves(&self) -> anyhow::Result<()> {
        let url = format!("http://{}:8080/cgi-bin/page", self.lab.host(1).address());
        let mut pages = vec![self.lab.underlay_sh(&format!("timeout 60 busybox wget -qO- {url}"))?];
        for docker in &self.dockers[..2] {
            pages.push(docker.sh(&replica(docker, "app")?, "timeout 60 /tmp/cgi-bin/page")?);
        }
        ensure!(pages.iter().all(|page| page.split_whitespace().eq(["row", "api"])), "{pages:?}");
        let job = self.dockers[2].compose("shop", &self.dir, "run --rm -T job")?;
        ensure!(job.split_whitespace().eq(["dump", "api"]), "{job}");
        Ok(())
    }
}

/// Returns the name of a host's container for `service`. Compose 1 and 2 name it differently.
fn replica(docker: &Docker, service: &str) -> anyhow::Result<String> {
    docker.run(&format!("ps --filter name=shop.{service}.1 --format {{{{.Names}}}}"))
}

/// Runs the hosts' DNS server, which returns another address for every query, and a web server on
/// all of those addresses.
fn serve_api(lab: &Lab) -> anyhow::Result<()> {
    lab.underlay_sh("ip route add local 203.0.113.0/24 dev lo")?;
    let router = lab.router();
    for host in lab.hosts() {
        fs::write(host.dir().join("resolv.conf"), format!("nameserver {router}\n"))?;
    }
    let (dns, web) = in_network_namespace(&lab.underlay_namespace(), || {
        Ok((UdpSocket::bind((router, 53))?, TcpListener::bind("0.0.0.0:80")?))
    })?;

    let mut last_bytes = (1..255).cycle();
    Server::udp(dns, move |query, _| answer(query, last_bytes.next()?)).detach();
    Server::tcp(web, |mut stream, _| {
        // Closing a socket with unread data would reset the connection.
        let _ = BufReader::new(&stream).lines().map_while(Result::ok).find(String::is_empty);
        stream.write_all(b"HTTP/1.0 200 OK\r\n\r\napi\n")
    })
    .detach();
    Ok(())
}

/// Answers a query for an IPv4 address below `example.com` with `203.0.113.LAST`, and any other
/// query with no record.
fn answer(query: &[u8], last: u8) -> Option<Vec<u8>> {
    let name_end = 12 + query.get(12..)?.iter().position(|byte| *byte == 0)?;
    let mut reply = query.get(..name_end + 5)?.to_vec();
    let is_known = reply.ends_with(b"\x07example\x03com\0\0\x01\0\x01");
    reply[2..12].copy_from_slice(&[0x81, 0x80, 0, 1, 0, is_known.into(), 0, 0, 0, 0]);
    if is_known {
        reply.extend([0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 0, 0, 4, 203, 0, 113, last]);
    }
    Some(reply)
}

/// Returns the source, destination and ports of each allow policy in a file, sorted.
fn allowed(file: &str) -> Vec<String> {
    let policies = file.split("\naction = \"allow\"\n").skip(1).map(|rest| {
        let values = rest.lines().map_while(|line| Some(line.split_once(" = ")?.1));
        values.into_iter().collect::<Vec<_>>().join(" ").replace(['"', '[', ']'], "")
    });
    let mut policies: Vec<_> = policies.collect();
    policies.sort();
    policies
}

/// Checks that `weft COMMAND` prints a row with `cells`.
fn lists(host: &Host, command: &str, cells: &str) -> anyhow::Result<()> {
    let table = host.weft(command)?.ok()?;
    ensure!(table.split_whitespace().collect::<Vec<_>>().join(" ").contains(cells), "{table}");
    Ok(())
}
