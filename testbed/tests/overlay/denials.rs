//! The findings about denied connections, their remedies, and the events that those cause.

use std::{
    net::{IpAddr, TcpListener, TcpStream},
    time::Duration,
};

use anyhow::{Context as _, ensure};
use serde_json::Value;
use weft_testbed::{Container, Lab, eventually};

const TIMEOUT: Duration = Duration::from_mins(1);

#[test]
fn sustained_denials_are_reported_until_allowed_or_dismissed() -> anyhow::Result<()> {
    let lab = Lab::cluster(2)?;
    let (one, two) = (lab.host(1), lab.host(2));
    lab.create_network("app --icc=false")?;
    let start = |index, service: &str| {
        let container = lab.host(index).container(&format!("shop-{service}-1"))?;
        let options = format!("--service {service} --label com.docker.compose.project=shop");
        let ip = container.attach("app", &options)?.ips().next().context("no address")?;
        anyhow::Ok((container, ip))
    };
    let [(web, _), (job, _), (db, ip)] = [start(1, "web")?, start(1, "job")?, start(2, "db")?];
    let _listener = db.inside(|| Ok(TcpListener::bind((ip, 5432))?))?;

    // h2 denies the connections, and h1 must show that.
    let [needed, unwanted] = eventually(TIMEOUT, "h1 shows both denials", || {
        let _ = [&web, &job].map(|client| connect(client, ip));
        let status = one.weft("status")?.stdout;
        let commands = |source: &str| {
            let line = status.lines().find(|line| line.contains(source)).context(status.clone())?;
            anyhow::Ok(line.split('`').skip(1).step_by(2).map(str::to_owned).collect::<Vec<_>>())
        };
        anyhow::Ok([commands("--from web.shop --to db.shop")?, commands("--from job.shop")?])
    })?;
    let allow = one.sh(&needed[0])?;
    one.sh(&unwanted[1])?;
    eventually(TIMEOUT, "only web connects, and status is clean", || {
        ensure!(connect(&job, ip).is_err());
        connect(&web, ip)?;
        one.weft("status --all")?.ok()
    })?;

    two.weft(&format!("policy rm app {}", allow.trim()))?.ok()?;
    eventually(TIMEOUT, "both hosts list the changes with their authors", || {
        for host in [one, two] {
            let events = host.weft_json("events")?;
            let subject = format!("{}.app", allow.trim());
            let own = events.as_array().into_iter().flatten().filter(|it| it["subject"] == subject);
            let own: Vec<[&Value; 2]> = own.map(|it| [&it["state"], &it["by"]]).collect();
            ensure!(own == [["added", "h1"], ["removed", "h2"]], "{events}");
        }
        Ok(())
    })?;
    two.weft("network rm --force app")?.ok()?;
    eventually(TIMEOUT, "h1 names the host that removed the network", || {
        let table = one.weft("events")?.ok()?;
        let is_listed =
            |line: &str| line.contains(" network ") && line.ends_with("removed (by h2)");
        ensure!(table.lines().any(is_listed), "{table}");
        Ok(())
    })?;
    lab.finish();
    Ok(())
}

fn connect(from: &Container, ip: IpAddr) -> anyhow::Result<TcpStream> {
    from.inside(|| Ok(TcpStream::connect_timeout(&(ip, 5432).into(), Duration::from_millis(300))?))
}
