//! Follows `deploy/examples/move-network` while clients send requests to every host.

use std::{
    io::{Read as _, Write as _},
    net::{IpAddr, SocketAddr, TcpStream},
    os::unix::fs::symlink,
    path::Path,
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::Duration,
};

use anyhow::{Context as _, ensure};
use weft_testbed::{
    Block, Docker, Engine as _, IMAGE, Lab, eventually, in_network_namespace, pace,
};

const EXAMPLE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/examples/move-network");
const SOON: Duration = Duration::from_mins(1);
const PORT: u16 = 8080;
/// The prefixes of the two networks' addresses.
const OLD: &str = "10.40.";
const NEW: &str = "10.42.";
/// The delays between connecting and sending a request, one for each client of a host. The slow
/// client always has a connection open, including when the port moves.
const DELAYS: [Duration; 2] = [Duration::ZERO, Duration::from_secs(3)];

/// A CGI program that responds with the container's address, but only if `db` responds too.
const WEB: &str = r#"#!/bin/sh
export RES_OPTIONS=timeout:15
wget -qO /dev/null http://db/ || exec printf 'Status: 502 Bad Gateway\r\n\r\n'
printf 'Content-Type: text/plain\r\n\r\n'
hostname -i
"#;

#[test]
fn guide_loses_no_request() -> anyhow::Result<()> {
    let blocks = Block::read(&Path::new(EXAMPLE).join("README.md"))?;
    let lab = Lab::cluster(3)?;
    let _dockers = [docker(&lab, 1)?, docker(&lab, 2)?];
    start_application(&lab)?;

    let (underlay, stop) = (&lab.underlay_namespace(), &AtomicBool::new(false));
    thread::scope(|scope| {
        let mut clients = Vec::new();
        for (host, delay) in lab.hosts().iter().flat_map(|host| DELAYS.map(|delay| (host, delay))) {
            let address = host.address();
            let send = move || in_network_namespace(underlay, || client(address, delay, stop));
            clients.push((host.name(), delay, scope.spawn(send)));
        }
        let followed = follow(&lab, &blocks);
        stop.store(true, Ordering::Relaxed);
        followed?;
        for (host, delay, client) in clients {
            let what = format!("the client of {host} with a delay of {delay:?}");
            let replies = client.join().expect("a client does not panic").context(what.clone())?;
            let moved = matches!(&replies[..], [first, .., last]
                if first.starts_with(OLD) && last.starts_with(NEW));
            ensure!(moved, "{what} did not move from the old network to the new: {replies:?}");
        }
        Ok(())
    })?;

    let networks = lab.host(1).weft("network ls")?.ok()?;
    ensure!(!networks.contains("appnet"), "the old network remains: {networks}");
    lab.finish();
    Ok(())
}

/// Starts the application that the guide describes, and waits until every host serves it.
fn start_application(lab: &Lab) -> anyhow::Result<()> {
    let (h1, h2) = (lab.host(1), lab.host(2));
    h1.weft("network create appnet --docker --subnet 10.40.0.0/24")?.ok()?;
    eventually(SOON, "Docker on h2 has the network", || h2.sh("docker network inspect appnet"))?;
    h2.sh("docker run -d --network appnet --name db shop-db")?;
    h1.sh("docker run -d --network appnet --name web1 --label weft.service=web shop-web")?;
    h2.sh("docker run -d --network appnet --name web2 --label weft.service=web shop-web")?;
    h1.weft("service create web --network appnet --check http:80/ --publish 8080:80")?.ok()?;
    for host in lab.hosts() {
        let address = host.address();
        eventually(SOON, &format!("{} serves the application", host.name()), || {
            in_network_namespace(&lab.underlay_namespace(), || request(address, Duration::ZERO))
        })?;
    }
    Ok(())
}

/// Runs each command of the guide once, except the checks that it tells the reader to repeat.
fn follow(lab: &Lab, blocks: &[Block]) -> anyhow::Result<()> {
    for host in lab.hosts() {
        host.sh(&format!("cp {EXAMPLE}/move.nft /run"))?;
    }
    blocks.iter().filter(|block| block.language == "sh").try_for_each(|block| run_block(lab, block))
}

fn run_block(lab: &Lab, block: &Block) -> anyhow::Result<()> {
    let mut printed = Vec::new();
    for (index, command) in block.commands() {
        if command.starts_with("weft network rm ") {
            eventually(SOON, "the host lists no container on the old network", || {
                let listed = lab.host(index).weft_json("ps --network appnet")?;
                ensure!(listed.as_array().is_some_and(Vec::is_empty), "{listed}");
                Ok(())
            })?;
        }
        // Bound the guide's `until` loops.
        let run = || lab.host(index).exec(&["timeout", "150", "sh", "-ec", &command])?.ok();
        if command.starts_with("curl ") || command.starts_with("docker network inspect ") {
            printed.push(eventually(SOON, &command, run)?);
        } else {
            printed.push(run()?);
        }
    }
    block.check_output(&printed.join("\n"))
}

/// Sends requests until `stop`, and one more after that. Fails on the first request that is lost.
fn client(host: IpAddr, delay: Duration, stop: &AtomicBool) -> anyhow::Result<Vec<String>> {
    let mut replies = Vec::new();
    loop {
        let is_last = stop.load(Ordering::Relaxed);
        let reply = request(host, delay);
        replies
            .push(reply.with_context(|| format!("lost the request after {:?}", replies.last()))?);
        if is_last {
            return Ok(replies);
        }
        pace(Duration::from_millis(20));
    }
}

/// Sends one request on a new connection, and returns the address of the backend that served it.
fn request(host: IpAddr, delay: Duration) -> anyhow::Result<String> {
    let mut stream = TcpStream::connect_timeout(&SocketAddr::new(host, PORT), SOON)?;
    stream.set_read_timeout(Some(SOON))?;
    pace(delay);
    stream.write_all(b"GET / HTTP/1.0\r\n\r\n")?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    let (head, body) = response.split_once("\r\n\r\n").unwrap_or_default();
    let is_complete = head.contains(" 200 ") && body.ends_with('\n');
    ensure!(is_complete, "unexpected response {response:?}");
    Ok(body.trim().to_owned())
}

/// Starts Docker, and builds the images `shop-web` and `shop-db`.
fn docker(lab: &Lab, index: u8) -> anyhow::Result<Docker> {
    let docker = Docker::start(lab, index)?;
    let files = r#"mkdir -p /shop-db /shop-web/cgi-bin
        echo data >/shop-db/index.html
        printf %s "$0" >/shop-web/cgi-bin/index.cgi
        chmod +x /shop-web/cgi-bin/index.cgi"#;
    let build = ["run", "--name", "files", "--network", "none", IMAGE, "sh", "-ec", files, WEB];
    docker.run_args(&build)?;
    for image in ["shop-web", "shop-db"] {
        let server = format!(r#"CMD ["sh", "-c", "trap exit TERM; httpd -f -h /{image} & wait"]"#);
        docker.run_args(&["commit", "--change", &server, "files", image])?;
    }
    // If several clients are installed, use the one that matches the daemon.
    let client = Path::new("/usr/bin/docker");
    if client.exists() {
        symlink(client, docker.host().dir().join("bin/docker"))?;
    }
    Ok(docker)
}
