//! Network policies that allow or deny connections between containers.

use std::{
    net::{IpAddr, SocketAddr, TcpListener, TcpStream},
    time::Duration,
};

use anyhow::{Context as _, ensure};
use weft_testbed::{Container, Lab, eventually};

const TIMEOUT: Duration = Duration::from_secs(10);

fn connect(from: &Container, to: IpAddr, port: u16) -> anyhow::Result<()> {
    from.inside(|| {
        TcpStream::connect_timeout(&SocketAddr::new(to, port), Duration::from_millis(500))?;
        Ok(())
    })
}

#[test]
fn policies_apply_cluster_wide_and_count_drops() -> anyhow::Result<()> {
    let lab = Lab::cluster(2)?;
    lab.create_network("app --subnet 10.40.0.0/24")?;
    let attached = |host: u8, name: &str| {
        let container = lab.host(host).container(name)?;
        container.attach("app", &format!("--label role={name}"))?;
        anyhow::Ok(container)
    };
    let (db, api, cron) = (attached(2, "db")?, attached(1, "api")?, attached(2, "cron")?);
    let ip = IpAddr::from(db.on("app")?.ip4.context("no IPv4 address")?);
    let _listeners = db.inside(|| Ok([80, 81].map(|port| TcpListener::bind(("0.0.0.0", port)))))?;
    api.reaches("db", TIMEOUT)?;

    let host = lab.host(1);
    let denied = host.weft("policy deny app --to role=db")?.ok()?;
    host.weft("policy allow app --from role=api --to db --port 80")?.ok()?;
    eventually(TIMEOUT, "the deny rule blocks connections to db", || {
        ensure!(connect(&cron, ip, 80).is_err() && connect(&api, ip, 81).is_err());
        Ok(())
    })?;
    eventually(TIMEOUT, "the allow rule lets api connect to port 80", || connect(&api, ip, 80))?;
    ensure!(connect(&cron, ip, 80).is_err() && api.ping(&ip.to_string()).is_err());
    db.ping("api")?;

    let listed = lab.host(2).weft_json("policy ls app")?;
    let listed = listed.as_array().context("the policy list is not an array")?;
    let counted = listed.iter().find(|policy| policy["name"] == denied.trim());
    let refused = counted.and_then(|policy| policy["refused"].as_u64());
    ensure!(listed.len() == 2 && refused.is_some_and(|packets| packets > 0), "{listed:?}");

    lab.host(2).weft(&format!("policy rm app {denied}"))?.ok()?;
    eventually(TIMEOUT, "connections to db are allowed again", || connect(&cron, ip, 81))?;
    lab.finish();
    Ok(())
}
