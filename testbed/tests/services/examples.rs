//! Runs the examples in `deploy/examples` as written. `deploy/deps.sh web` installs the required
//! programs.

use std::{
    collections::BTreeSet,
    fs,
    io::Write as _,
    net::{IpAddr, TcpStream},
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context as _, ensure};
use weft_testbed::{Block, Daemon, Host, Lab, eventually};

const TIMEOUT: Duration = Duration::from_mins(1);

#[test]
fn web_example_balances_from_every_host() -> anyhow::Result<()> {
    let blocks = Block::read(&example("web/README.md"))?;
    let [once, each, dig] = &blocks[..] else {
        anyhow::bail!("expected three code blocks, found {}", blocks.len())
    };
    let lab = three_hosts()?;
    lab.host(1).sh(&once.text)?;
    for host in lab.hosts() {
        eventually(TIMEOUT, "the host has the network", || {
            host.weft("network inspect appnet")?.ok()
        })?;
        host.sh(&each.text)?;
    }
    let all: BTreeSet<String> = ["h1", "h2", "h3"].map(str::to_owned).into();
    for host in lab.hosts() {
        for from in lab.hosts() {
            let url = format!("http://{}:8080/", host.address());
            eventually(
                TIMEOUT,
                &format!("{url} balances requests from {} across all backends", from.name()),
                || {
                    let seen = (0..20).map(|_| get(from, &url)).collect::<anyhow::Result<_>>();
                    let seen: BTreeSet<String> = seen?;
                    ensure!(seen == all, "{seen:?}");
                    Ok::<_, anyhow::Error>(())
                },
            )?;
        }
    }

    let client = lab.host(2).container("client")?;
    client.attach("appnet", "")?;
    let targets = eventually(TIMEOUT, "the SRV records list three backends", || {
        let output = client.sh(&dig.text)?;
        let answers = output.lines().filter(|line| !line.starts_with(';') && line.contains("SRV"));
        let targets: Vec<String> =
            answers.filter_map(|line| line.split_whitespace().last()).map(str::to_owned).collect();
        ensure!(targets.len() == 3, "{output}");
        ensure!(
            output.lines().filter(|line| line.contains("SRV\t0 1 80 ")).count() == 3,
            "{output}"
        );
        Ok::<_, anyhow::Error>(targets)
    })?;
    let own: BTreeSet<IpAddr> = client.resolve("tasks.web")?.into_iter().collect();
    let named = targets.iter().map(|name| client.resolve(name));
    let named: Vec<Vec<IpAddr>> = named.collect::<anyhow::Result<_>>()?;
    ensure!(own.len() == 3 && named.into_iter().flatten().collect::<BTreeSet<_>>() == own);
    let vips = client.resolve("web")?;
    ensure!(vips.len() == 1 && !own.contains(&vips[0]), "{vips:?}");

    lab.host(3).weft("drain web-h3 --stop")?.ok()?;
    let rest: BTreeSet<String> = ["h1", "h2"].map(str::to_owned).into();
    for _ in 0..20 {
        let name = get(lab.host(3), &format!("http://{}:8080/", lab.host(3).address()))?;
        ensure!(rest.contains(&name), "{name}");
    }
    lab.finish();
    Ok(())
}

#[test]
fn proxy_examples_coexist_on_one_cluster() -> anyhow::Result<()> {
    let lab = three_hosts()?;
    let host = lab.host(1);
    let blocks = Block::read(&example("web/README.md"))?;
    host.sh(&blocks[0].text)?;
    for each in lab.hosts() {
        eventually(TIMEOUT, "the host has the network", || {
            each.weft("network inspect appnet")?.ok()
        })?;
        each.sh(&blocks[1].text)?;
    }
    let all: BTreeSet<String> = ["h1", "h2", "h3"].map(str::to_owned).into();
    let answers = |url: &str| {
        eventually(TIMEOUT, &format!("{url} balances across all backends"), || {
            let seen = (0..20).map(|_| get(host, url)).collect::<anyhow::Result<_>>();
            let seen: BTreeSet<String> = seen?;
            ensure!(seen == all, "{seen:?}");
            Ok::<_, anyhow::Error>(())
        })
    };
    answers(&format!("http://{}:8080/", host.address()))?;

    let (nginx, haproxy) = (example("nginx/nginx.conf"), example("haproxy/haproxy.cfg"));
    commands(&nginx)?.iter().try_for_each(|command| host.sh(command).map(drop))?;
    let path = nginx.display().to_string();
    let _nginx = Daemon::start(host, "nginx-proxy", &["nginx", "-c", &path])?;
    answers("http://127.0.0.1:8081/")?;
    commands(&haproxy)?.iter().try_for_each(|command| host.sh(command).map(drop))?;
    let path = haproxy.display().to_string();
    let _haproxy = Daemon::start(host, "haproxy", &["haproxy", "-db", "-f", &path])?;
    answers("http://127.0.0.1:8083/")?;
    // The earlier examples still work.
    answers("http://127.0.0.1:8081/")?;
    answers(&format!("http://{}:8080/", host.address()))?;
    lab.finish();
    Ok(())
}

/// Builds a three-host cluster in which each host's nginx serves its hostname.
fn three_hosts() -> anyhow::Result<Lab> {
    let lab = Lab::cluster(3)?;
    for host in lab.hosts() {
        // Lab hosts share the root file system, so give each its own web root and log directory.
        host.sh("mkdir -p /var/lib/nginx
             for dir in /var/www/html /var/log/nginx; do mount -t tmpfs tmpfs $dir; done
             hostname >/var/www/html/index.html")?;
    }
    Ok(lab)
}

/// Returns the `weft` commands listed in the header comment of an example file.
fn commands(path: &Path) -> anyhow::Result<Vec<String>> {
    let text = fs::read_to_string(path)?;
    let comment = text.lines().map_while(|line| line.strip_prefix('#'));
    let commands: Vec<String> = comment
        .map(str::trim)
        .filter(|line| line.starts_with("weft "))
        .map(str::to_owned)
        .collect();
    ensure!(!commands.is_empty(), "the header of {} has no weft command", path.display());
    Ok(commands)
}

fn get(from: &Host, url: &str) -> anyhow::Result<String> {
    let address = url.strip_circumfix("http://", '/');
    let address = address.context("the URL has no host and port")?.parse()?;
    let mut stream = from.inside(|| Ok(TcpStream::connect_timeout(&address, TIMEOUT)?))?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.write_all(b"GET / HTTP/1.0\r\nHost: web\r\n\r\n")?;
    let answer = std::io::read_to_string(stream)?;
    let (head, body) = answer.split_once("\r\n\r\n").context("malformed HTTP response")?;
    ensure!(head.contains(" 200 "), "{answer}");
    Ok(body.trim().to_owned())
}

pub(crate) fn example(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy/examples").join(path)
}
