//! `weft flows`: recording, filters, watching and incomplete reports.

use std::{
    net::{IpAddr, TcpListener, TcpStream, UdpSocket},
    time::Duration,
};

use anyhow::{Context as _, ensure};
use serde_json::Value;
use weft_testbed::{Container, Daemon, Host, Lab, Stop, eventually};

const TIMEOUT: Duration = Duration::from_mins(1);

#[test]
fn flows_are_reported_across_hosts_with_their_gaps() -> anyhow::Result<()> {
    let lab = Lab::cluster(2)?;
    lab.create_network("app --subnet 10.40.0.0/24")?;
    let host = lab.host(1);
    let (web, db) = (host.container("web")?, lab.host(2).container("db")?);
    web.attach("app", "")?;
    let ip = db.attach("app", "")?.ips().next().context("db has no address")?;
    let _listener = db.inside(|| Ok(TcpListener::bind((ip, 80))?))?;
    web.reaches("db", TIMEOUT)?;

    host.weft("flows nonesuch")?.refused(1, &["nonesuch"])?;
    host.weft("flows app")?.refused(0, &["`weft policy deny app --audit`"])?;
    let audit = host.weft("policy deny app --audit")?.ok()?;
    let deny = host.weft("policy deny app --to db --port 53/udp")?.ok()?;
    let allow = host.weft("policy allow app --from web --port 80")?.ok()?;
    let connect = || web.inside(|| Ok(TcpStream::connect((ip, 80))?));
    let allowed = format!("app web db 80/tcp allowed {allow}");
    let audited = format!("app web db icmp audited {audit}");
    let denied = format!("app web db 53/udp denied {deny}");
    eventually(TIMEOUT, "h1 lists the flows that h2 recorded", || {
        connect()?;
        web.pings("db")?;
        send(&web, ip, 53..54)?;
        let table = host.weft("flows")?.ok()?;
        [&allowed, &audited, &denied].into_iter().try_for_each(|row| count(&table, row).map(drop))
    })?;
    let table = host.weft("flows app --denied")?.ok()?;
    ensure!(count(&table, &audited)? > 0 && count(&table, &denied)? > 0, "{table}");
    ensure!(!table.contains("allowed"), "{table}");

    let watch = Daemon::start(host, "watch", &["weft", "flows", "--watch"])?;
    let before = eventually(TIMEOUT, "the watch starts", || count(&watch.log(), &allowed))?;
    (0..3).try_for_each(|_| connect().map(drop))?;
    eventually(TIMEOUT, "the watch counts three more connections", || {
        let log = watch.log();
        ensure!(count(&log, &allowed)? == before + 3, "{log}");
        ensure!(log.lines().filter(|line| line.contains(&deny)).count() == 1, "{log}");
        Ok(())
    })?;
    drop(watch);

    // A peer has 5 s to respond, and an unoptimised agent computes for a second on a full table.
    for host in lab.hosts() {
        eventually(TIMEOUT, "the agent's threads have priority over other tests", || {
            host.sh("renice -20 $(ls /proc/$(pgrep --oldest --exact weft)/task)")
        })?;
    }
    eventually(TIMEOUT, "a port scan fills the table on h2", || {
        send(&web, ip, 1000..6000)?;
        has_gap(host, "full")
    })?;
    lab.host(2).stop_agent(Stop::Killed)?;
    eventually(TIMEOUT, "h2 is reported as unreachable", || has_gap(host, "unreachable"))?;
    host.weft("flows")?.refused(0, &["flows from h2 are missing"])?;
    lab.finish();
    Ok(())
}

/// The rules record only a flow's first packet.
#[test]
fn flows_that_predate_the_audit_are_listed() -> anyhow::Result<()> {
    let lab = Lab::cluster(2)?;
    lab.create_network("app --subnet 10.40.0.0/24")?;
    let host = lab.host(1);
    let (web, db) = (host.container("web")?, lab.host(2).container("db-1")?);
    web.attach("app", "")?;
    let ip = db.attach("app", "--service db")?.ips().next().context("db has no address")?;
    let vip = "10.40.0.200";
    host.weft(&format!("service create db --network app --vip {vip} --port 80:5432"))?.ok()?;
    let _servers =
        db.inside(|| Ok((TcpListener::bind((ip, 5432))?, UdpSocket::bind((ip, 8125))?)))?;
    let outside = lab.host(2).address();
    let _api = lab.host(2).inside(|| Ok(TcpListener::bind((outside, 443))?))?;
    let connect = |ip: IpAddr, port| {
        eventually(TIMEOUT, &format!("web connects to {ip}"), || {
            web.inside(|| Ok(TcpStream::connect_timeout(&(ip, port).into(), TIMEOUT / 20)?))
        })
    };
    let _open = [connect(ip, 5432)?, connect(vip.parse()?, 80)?, connect(outside, 443)?];
    send(&web, ip, 8125..8126)?;

    let audit = host.weft("policy deny app --audit")?.ok()?;
    eventually(TIMEOUT, "the open flows are listed", || {
        let table = host.weft("flows")?.ok()?;
        let rows =
            table.lines().skip(1).map(|line| line.split_whitespace().collect::<Vec<_>>().join(" "));
        let expected = [
            format!("app web {outside} 443/tcp allowed - 0 1 now"),
            format!("app web db 5432/tcp audited {audit} 0 2 now"),
            format!("app web db 8125/udp audited {audit} 0 1 now"),
        ];
        ensure!(rows.eq(expected), "{table}");
        Ok(())
    })?;
    let broken = host.weft("policy deny app --to db.app --port 5432 --dry-run")?.ok()?;
    ensure!(broken.contains("5432/tcp") && !broken.contains("8125"), "{broken}");
    ensure!(host.weft("policy ls")?.ok()?.lines().count() == 2, "the dry run added a policy");
    lab.finish();
    Ok(())
}

fn send(from: &Container, to: IpAddr, mut ports: std::ops::Range<u16>) -> anyhow::Result<()> {
    let socket = from.inside(|| Ok(UdpSocket::bind("0.0.0.0:0")?))?;
    Ok(ports.try_for_each(|port| socket.send_to(b"x", (to, port)).map(drop))?)
}

/// Returns the count in the last line of `table` that starts with the cells in `row`.
fn count(table: &str, row: &str) -> anyhow::Result<u64> {
    let lines = table.lines().map(|line| line.split_whitespace().collect::<Vec<_>>().join(" "));
    let found = lines
        .rev()
        .find_map(|line| line.strip_prefix(row)?.split_whitespace().next()?.parse().ok());
    found.with_context(|| format!("no row {row:?} in:\n{table}"))
}

fn has_gap(host: &Host, reason: &str) -> anyhow::Result<()> {
    let gaps = host.weft_json("flows")?["gaps"].take();
    let is_expected = |gap: &Value| gap["node"] == "h2" && gap["reason"] == reason;
    ensure!(gaps.as_array().is_some_and(|gaps| gaps.iter().any(is_expected)), "{gaps}");
    Ok(())
}
