//! The findings of a cluster in which one host runs the previous release.

use std::{fs, net::TcpListener};

use anyhow::ensure;
use weft_testbed::{Lab, eventually, previous_release};

use super::{TIMEOUT, install, replace_agent};

#[test]
#[ignore = "needs the previous release: run `make test-upgrade`"]
fn both_releases_show_each_others_findings_once() -> anyhow::Result<()> {
    let previous = previous_release()?;
    let lab = Lab::builder().hosts(3).build()?;
    let [upgraded, waiting, lost] = [1, 2, 3].map(|index| lab.host(index));
    let current = fs::read_link(upgraded.dir().join("bin/weft"))?;
    lab.hosts().iter().try_for_each(|host| install(host, &previous))?;
    lab.form_cluster()?;
    lab.create_network("app")?;

    replace_agent(upgraded, &current)?;

    let web = waiting.container("web")?;
    web.attach("app", "--service web")?;
    let database = lost.container("db")?;
    database.attach("app", "--service db")?;

    // Each host has one finding of its own, and both report the lost host.
    let _first = upgraded.inside(|| Ok(TcpListener::bind("0.0.0.0:8081")?))?;
    let _second = waiting.inside(|| Ok(TcpListener::bind("0.0.0.0:8082")?))?;
    for port in [8081, 8082] {
        eventually(TIMEOUT, "the port is published", || {
            lost.weft(&format!("publish web 80 --port {port}"))?.ok()
        })?;
    }
    web.reaches("db", TIMEOUT)?;
    lab.cut(3)?;

    for host in [upgraded, waiting] {
        eventually(TIMEOUT, "status has the findings of both releases", || {
            // Only a terminal gets the findings grouped by cause.
            let status = host.weft_on_terminal("status --all", "")?.stdout;
            for expected in [
                "error on h1: published port 0.0.0.0:8081/tcp",
                "error on h2: published port 0.0.0.0:8082/tcp",
                "error on h1, h2: node h3",
                "- error on h1, h2: service db",
            ] {
                ensure!(status.contains(expected), "{} lacks {expected:?}: {status}", host.name());
            }
            Ok(())
        })?;
    }

    lab.finish();
    Ok(())
}
