//! One status for all hosts and their applications. Each test follows the remedy of its finding.

use std::{
    net::{TcpListener, UdpSocket},
    os::unix::net::UnixStream,
    thread,
    time::Duration,
};

use anyhow::{Context as _, ensure};
use serde_json::{Value, json};
use weft_testbed::{Host, Lab, Question, api_call, eventually, query};

const TIMEOUT: Duration = Duration::from_mins(1);

#[test]
fn every_host_shows_the_findings_of_the_others() -> anyhow::Result<()> {
    let lab = Lab::cluster(3)?;
    let [one, two, three] = [1, 2, 3].map(|index| lab.host(index));
    lab.create_network("app")?;
    let web = one.container("web")?;
    web.attach("app", "--service web")?;
    let hold = |host: &Host| host.inside(|| Ok(TcpListener::bind("0.0.0.0:8080")?));
    let _listener = hold(two)?;

    eventually(TIMEOUT, "the command prints the finding that it causes on h2", || {
        let ran = one.weft("publish web 80 --port 8080")?;
        ensure!(ran.code == 0 && ran.stderr.contains("error on h2: published port"), "{ran}");
        Ok(())
    })?;
    eventually(TIMEOUT, "only --all counts the finding of h2 on h1", || {
        let (text, status) = (one.weft("status")?.ok()?, one.status()?);
        ensure!(text.starts_with("Found 1 error.") && text.contains("! error on h2:"), "{text}");
        let other = &status["other_findings"][0];
        ensure!(status["findings"] == json!([]) && other["id"] == "port-taken", "{status}");
        let all = one.weft("status --all --format json")?;
        let listed: Value = serde_json::from_str(&all.stdout)?;
        ensure!(all.code == 5 && listed["findings"] == json!([other]), "{all}");
        Ok(())
    })?;
    one.weft("unpublish web 80")?.ok()?;
    one.weft("status --all --wait 60s")?.ok()?;

    three.freeze_agent(true)?;
    prints(one, &["? the findings of h3 are unknown"])?;
    three.freeze_agent(false)?;
    lab.cut(3)?;
    prints(two, &["error on h1, h2: node h3", "h3 are unknown: the host is unreachable"])?;
    lab.mend(3)?;
    two.weft("status --all --wait 60s")?.ok()?;
    lab.finish();
    Ok(())
}

#[test]
fn undeclared_service_is_down_without_its_only_host() -> anyhow::Result<()> {
    let lab = Lab::cluster(2)?;
    let (one, two) = (lab.host(1), lab.host(2));
    lab.create_network("app")?;
    let database = two.container("shop-db-1")?;
    database.attach("app", "--service db")?;

    let ran = two.weft("drain h2 --timeout 60s")?;
    ensure!(ran.code == 0 && ran.stderr.contains("so it keeps serving"), "{ran}");
    prints(one, &["1 alive, 1 drained", "Found 1 warning."])?;
    let client = one.container("client")?;
    client.attach("app", "")?;
    client.reaches("db", TIMEOUT)?;
    let ran = two.weft("drain shop-db-1 --timeout 60s")?;
    ensure!(ran.code == 0 && ran.stderr.contains("service db of network app is left"), "{ran}");
    eventually(TIMEOUT, "a failed lookup makes the drain an outage", || {
        ensure!(client.resolve("db").is_err(), "db still resolves");
        one.finding("service-down", &["its host is drained", "weft drain h2 --undo"])
    })?;
    ensure!(one.weft("nodes")?.ok()?.contains(" drained "));
    two.weft("drain h2 --undo")?.ok()?;
    two.weft("drain shop-db-1 --undo")?.ok()?;
    one.weft("status --all --wait 60s")?.ok()?;

    two.power_off()?;
    lab.power_on(2)?;
    two.start_agent()?;
    let job = two.weft("run --network app --name import-1 --service import -- false")?;
    ensure!(job.code == 1, "{job}");
    prints(one, &["error on h2: service db of network app", "shop-db-1 did not return"])?;
    prints(one, &["import-1 exited with status 1", "weft detach import-1"])?;
    two.weft("detach import-1")?.ok()?;
    let database = two.container("shop-db-2")?;
    database.attach("app", "--service db")?;
    one.weft("status --all --wait 60s")?.ok()?;

    eventually(TIMEOUT, "h1 has the new backend", || one.weft("inspect shop-db-2")?.ok())?;
    lab.cut(2)?;
    finding(one, "service-down", &["its host is unreachable", "weft node rm h2"])?;
    one.weft("node rm h2")?.ok()?;
    one.weft("status --all --wait 60s")?.ok()?;
    lab.finish();
    Ok(())
}

#[test]
fn terminal_shows_a_dead_host_above_its_consequences() -> anyhow::Result<()> {
    let lab = Lab::cluster(2)?;
    let host = lab.host(1);
    lab.create_network("app --encrypted")?;
    let database = lab.host(2).container("db-1")?;
    database.attach("app", "--service db")?;
    let client = host.container("client")?;
    client.attach("app", "")?;
    client.reaches("db", TIMEOUT)?;

    lab.host(2).power_off()?;

    eventually(TIMEOUT, "the host is the only cause", || {
        let text = host.weft_on_terminal("status", "")?.stdout;
        let (cause, consequences) = text.split_once("As a result:").context(text.clone())?;
        ensure!(cause.contains("[node-silent]") && text.matches("\n! ").count() == 1, "{text}");
        ensure!(consequences.contains("[service-down]"), "{text}");
        ensure!(consequences.contains("[encrypted-node-unreachable]"), "{text}");
        Ok(())
    })?;

    let piped = host.weft("status")?.stdout;
    ensure!(piped.matches("\n! error on h1").count() == 3, "{piped}");
    lab.finish();
    Ok(())
}

#[test]
fn host_is_ready_only_while_it_can_serve() -> anyhow::Result<()> {
    let lab = Lab::cluster(2)?;
    let (one, two) = (lab.host(1), lab.host(2));
    let web = one.container("web")?;
    for (network, port) in [("plain", 8080), ("secret --encrypted", 8081)] {
        lab.create_network(network)?;
        let network = network.split(' ').next().context("no name")?;
        web.attach(network, "--service web")?;
        one.weft(&format!("service create web --network {network} --publish {port}:80"))?.ok()?;
    }
    let expect = |statuses: [u16; 3]| {
        eventually(TIMEOUT, &format!("/v1/ready on h2 returns {statuses:?}"), || {
            for (query, status) in ["", "?port=8080", "?port=8081"].into_iter().zip(statuses) {
                let answer = api_call(two, "GET", &format!("/v1/ready{query}"), "")?;
                ensure!(answer.status == status, "{query}: {answer:?}");
            }
            Ok(())
        })
    };
    expect([200, 200, 200])?;
    two.sh("nft 'add table inet t; add chain inet t i { type filter hook input priority 0; }
            add rule inet t i udp dport { 4789, 6791-6799 } drop'")?;
    expect([200, 503, 503])?;
    two.sh("nft delete table inet t")?;
    expect([200, 200, 200])?;
    one.weft("node rm h2")?.ok()?;
    expect([503, 503, 503])?;
    ensure!(two.weft("nodes")?.ok()?.contains(" removed "));
    lab.finish();
    Ok(())
}

#[test]
fn full_socket_and_dead_upstream_are_reported() -> anyhow::Result<()> {
    let lab = Lab::builder().hosts(1).build()?;
    let host = lab.host(1);
    host.configure("dns_upstream = ['127.0.0.9']")?;
    lab.form_cluster()?;
    lab.create_network("app --docker-api traefik.")?;
    let client = host.container("client")?;
    client.attach("app", "")?;

    let path = host.root()?.join("run/weft/docker-api/app/docker.sock");
    let connect =
        || eventually(TIMEOUT, "the socket exists", || anyhow::Ok(UnixStream::connect(&path)?));
    let idle = (0..64).map(|_| connect()).collect::<anyhow::Result<Vec<_>>>()?;
    finding(host, "limit-reached", &["Docker API of network app", "stop"])?;
    drop(idle);
    host.weft("status --wait 60s")?.ok()?;

    let socket = client.inside(|| Ok(UdpSocket::bind("0.0.0.0:0")?))?;
    socket.connect("127.0.0.11:53")?;
    let resolve = || query(&socket, "www.example.com", Question::A, TIMEOUT);
    eventually(TIMEOUT, "the failing queries are reported", || {
        resolve()?;
        host.finding("dns-upstream", &["127.0.0.9", "www.example.com"])
    })?;
    let upstream = host.inside(|| Ok(UdpSocket::bind("127.0.0.9:53")?))?;
    upstream.set_read_timeout(Some(TIMEOUT))?;
    let server = thread::spawn(move || {
        let mut message = [0; 512];
        let (length, from) = loop {
            let received = upstream.recv_from(&mut message)?;
            // The agent's probe may still be in progress.
            if message[12..].starts_with(b"\x03www") {
                break received;
            }
        };
        // Sets the flags of an NXDOMAIN response.
        message[2..4].copy_from_slice(&[0x81, 0x83]);
        upstream.send_to(&message[..length], from)
    });
    ensure!(resolve()?.rcode == 3);
    server.join().expect("the server does not panic")?;
    host.weft("status")?.ok()?;
    lab.finish();
    Ok(())
}

fn finding(host: &Host, id: &str, words: &[&str]) -> anyhow::Result<Value> {
    eventually(TIMEOUT, &format!("{} reports {id}", host.name()), || host.finding(id, words))
}

fn prints(host: &Host, texts: &[&str]) -> anyhow::Result<()> {
    eventually(TIMEOUT, &format!("`weft status` on {} prints {texts:?}", host.name()), || {
        let ran = host.weft("status")?;
        ensure!(texts.iter().all(|text| ran.stdout.contains(text)), "{ran}");
        Ok(())
    })
}
