//! Rolls port ranges, `--to-host` and learning back to release 0.3.0, which has none of them.

use std::{
    fs,
    net::{IpAddr, SocketAddr, TcpListener, TcpStream},
    time::Duration,
};

use anyhow::{Context as _, ensure};
use weft_testbed::{Lab, Stop, eventually, release_binary};

use super::install;

const TIMEOUT: Duration = Duration::from_secs(45);

#[test]
#[ignore = "needs release 0.3.0: run `make test-upgrade`"]
fn older_release_allows_less_and_keeps_the_policies() -> anyhow::Result<()> {
    let previous = release_binary("WEFT_0_3_0")?;
    let lab = Lab::cluster(1)?;
    let (host, current) = (lab.host(1), fs::read_link(lab.host(1).dir().join("bin/weft"))?);
    lab.create_network("app --icc=false")?;
    let (api, db) = (host.container("api")?, host.container("db")?);
    api.attach("app", "--label stack=shop")?;
    let ip = db.attach("app", "--label stack=shop")?.ips().next().context("no address")?;
    let _servers = db.inside(|| Ok([80, 2100, 3100].map(|port| TcpListener::bind((ip, port)))))?;
    let _relay = host.inside(|| Ok(TcpListener::bind((host.address(), 2525))?))?;
    for command in [
        "deny app --from api --to-cidr 0.0.0.0/0",
        "allow app --from api --to-host --port 2525",
        "deny app --to db --port 2000-2199",
        "allow app --from api --to db --port 3000-3199",
        "learn app --from stack=shop",
    ] {
        host.weft(&format!("policy {command}"))?.ok()?;
    }
    let connects = |(ip, port): (IpAddr, u16)| {
        let (to, limit) = (SocketAddr::new(ip, port), Duration::from_millis(500));
        api.inside(|| Ok(TcpStream::connect_timeout(&to, limit)?)).is_ok()
    };
    let expect = |is_open: bool| {
        eventually(TIMEOUT, &format!("the new policies allow: {is_open}"), || {
            let allowed = [(ip, 80), (ip, 3100), (host.address(), 2525)].map(connects);
            ensure!(allowed == [is_open; 3] && !connects((ip, 2100)), "{allowed:?}");
            Ok(())
        })
    };
    let restart = |binary| {
        install(host, binary)?;
        host.stop_agent(Stop::Gracefully)?;
        host.start_agent()
    };
    expect(true)?;
    restart(&previous)?;
    expect(false)?;
    // Release 0.3.0 now writes all records again.
    host.weft("policy deny app --port 25")?.ok()?;
    restart(&current)?;
    expect(true)?;
    lab.finish();
    Ok(())
}
