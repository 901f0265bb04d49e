//! The names that distinguish replicas and projects.

use std::{net::IpAddr, time::Duration};

use anyhow::{Context as _, ensure};
use weft_testbed::{Lab, eventually};

const TIMEOUT: Duration = Duration::from_mins(1);

#[test]
fn qualified_and_reverse_names_are_unambiguous() -> anyhow::Result<()> {
    let lab = Lab::cluster(2)?;
    lab.create_network("shop")?;
    let start = |host, project: &str| {
        let container = lab.host(host).container(&format!("{project}-db-1"))?;
        let options = format!(
            "--service db --label com.docker.compose.project={project} \
                 --label com.docker.compose.service=db"
        );
        let ip = container.attach("shop", &options)?.ips().next().context("it has no address")?;
        anyhow::Ok((container, ip))
    };
    let [(_one, first), (_two, second), (client, own)] =
        [start(1, "shop")?, start(2, "shop")?, start(1, "blog")?];
    for (name, ip) in [("shop-db-1-on-h1", first), ("shop-db-1-on-h2", second), ("blog-db-1", own)]
    {
        eventually(TIMEOUT, name, || {
            let (found, reverse) =
                (client.resolve(name)?, client.sh(&format!("getent hosts {ip}"))?);
            ensure!(
                found == [ip] && reverse.ends_with(&format!(" {name}.shop.weft.internal")),
                "{found:?} {reverse}"
            );
            Ok(())
        })?;
    }
    let found = client.resolve("db.shop")?;
    ensure!(found.len() == 2 && !found.contains(&own), "{found:?}");
    ensure!(client.resolve("db")? == [own]);

    let host = lab.host(1);
    for name in ["shop-db-1-on-h2", "db.shop", "tasks.db.blog", "host.docker.internal"] {
        let (shown, found) = (host.weft(&format!("resolve {name}"))?.ok()?, client.resolve(name)?);
        let ips: Vec<IpAddr> = shown.split_whitespace().flat_map(str::parse).collect();
        ensure!(ips.len() == found.len() && ips.iter().all(|ip| found.contains(ip)), "{shown}");
    }
    eventually(TIMEOUT, "a trace starts at a replica's name", || {
        let steps = host.weft_json("trace shop-db-1-on-h2.shop.weft.internal blog-db-1")?;
        ensure!(steps[0]["node"] == "h2", "{steps}");
        Ok(())
    })?;
    host.weft("policy deny shop --to shop-db-1-on-h2")?.refused(1, &["use db.shop"])?;
    host.weft("policy allow shop --to shop-db-1-on-h2.shop.weft.internal")?.refused(1, &[])?;
    let allowed = host.weft("policy allow shop --to shop-db-1-on-h2")?;
    ensure!(allowed.code == 0 && allowed.stderr.contains("use db.shop"), "{allowed}");
    lab.finish();
    Ok(())
}
