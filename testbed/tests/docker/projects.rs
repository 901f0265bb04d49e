//! Several projects on one network.

use std::{fs, net::IpAddr, time::Duration};

use anyhow::{Context as _, ensure};
use weft_testbed::{Docker, Engine as _, IMAGE, Stop, eventually};

const TIMEOUT: Duration = Duration::from_mins(1);

#[test]
fn name_stays_in_its_project() -> anyhow::Result<()> {
    let (lab, dockers) = Docker::on_cluster(2)?;
    let [one, two] = &dockers[..] else { unreachable!() };
    lab.host(1).weft("docker network create app")?.ok()?;
    eventually(TIMEOUT, "h2 has the network", || two.run("network inspect app"))?;
    container(one, "create", "staging", "db")?;
    let prod = [start(two, "prod", "db")?];
    let api = [start(two, "staging", "api")?];
    start(two, "blog", "web")?;

    // Staging's database has never run, and is on the other host.
    two.finds("blog-web", "db", &prod)?;
    two.loses("staging-api", "db")?;
    two.finds("staging-api", "db.prod", &prod)?;
    one.run("start staging-db")?;
    let staging = [one.address("staging-db", "app")?];
    two.finds("staging-api", "db", &staging)?;
    eventually(TIMEOUT, "the shared name is reported", || {
        two.resolve("blog-web", "db")?;
        lab.host(2).finding("name-ambiguous", &["blog-web", "db.prod or db.staging"])
    })?;

    let file = lab.host(1).dir().join("projects.toml");
    fs::write(&file, "[network.app]\ndocker = true\n[network.app.service.\"db.staging\"]\n")?;
    lab.host(1).weft(&format!("apply -f {}", file.display()))?.ok()?;
    let service = lab.host(1).weft_json("service inspect db.staging")?;
    let vip: IpAddr = service[0]["vips"][0].as_str().context("no VIP")?.parse()?;
    two.finds("staging-api", "db", &[vip])?;
    two.finds("blog-web", "db.staging", &[vip])?;
    two.finds("prod-db", "db", &prod)?;
    let table = lab.host(2).weft("service ls")?.ok()?;
    ensure!(table.contains("db.prod") && table.contains("db.staging"), "{table}");
    ensure!(lab.host(2).weft("export")?.ok()?.contains("service.\"db.staging\"]"));
    lab.host(2).weft("service rm db.staging")?.ok()?;
    two.finds("staging-api", "db", &staging)?;

    one.run("rm -f staging-db")?;
    two.loses("staging-api", "db")?;
    for how in [Stop::Killed, Stop::Gracefully] {
        lab.host(2).stop_agent(how)?;
        // This saves the 10 s until Docker's DNS server takes over.
        for container in ["staging-api", "blog-web"] {
            two.sandbox_sh(container, "nft flush set ip weft_dns alive")?;
        }
        two.finds("staging-api", "api", &api)?;
        two.misses("staging-api", "db")?;
        two.finds("blog-web", "db", &prod)?;
        lab.host(2).start_agent()?;
        two.finds("staging-api", "db.prod", &prod)?;
        // The peer cache of a killed agent can list staging's database until h1 responds.
        let mut seen: Vec<IpAddr> = Vec::new();
        eventually(TIMEOUT, "db no longer resolves", || {
            let found = two.resolve("staging-api", "db").unwrap_or_default();
            seen.extend(&found);
            ensure!(found.is_empty(), "{found:?}");
            Ok(())
        })?;
        ensure!(!seen.contains(&prod[0]), "db has resolved to the database of another project");
    }

    // The project moves to the shared database.
    two.run("rm -f staging-api")?;
    start(two, "staging", "api")?;
    two.finds("staging-api", "db", &prod)?;
    lab.finish();
    Ok(())
}

fn start(docker: &Docker, project: &str, service: &str) -> anyhow::Result<IpAddr> {
    container(docker, "run -d", project, service)?;
    docker.address(&format!("{project}-{service}"), "app")
}

fn container(docker: &Docker, verb: &str, project: &str, service: &str) -> anyhow::Result<String> {
    docker.run(&format!(
        "{verb} --name {project}-{service} --network app --network-alias {service} --dns-option \
         timeout:1 --dns-option attempts:1 --label com.docker.compose.project={project} --label \
         com.docker.compose.service={service} {IMAGE} sleep 1000"
    ))
}
