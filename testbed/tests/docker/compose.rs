//! Docker Compose on real daemons, using the example in `deploy/examples/compose`.

use std::{
    collections::BTreeMap,
    fs,
    net::IpAddr,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context as _, ensure};
use weft_testbed::{Docker, Engine as _, IMAGE, Lab, eventually};

const TIMEOUT: Duration = Duration::from_mins(1);
const SHOP: &str = include_str!("../../../deploy/examples/compose/compose.yaml");

/// The `networks` section of a Compose file that uses an existing network.
const EXTERNAL: &str = "networks: {default: {name: blog, external: true}}";

/// A container of a Compose project.
struct Replica<'a> {
    docker: &'a Docker,
    name: String,
    service: String,
    address: IpAddr,
}

#[test]
fn services_resolve_across_hosts_within_their_project() -> anyhow::Result<()> {
    let (lab, dockers) = Docker::on_cluster(2)?;
    let [one, two] = &dockers[..] else { unreachable!() };
    let shop = project(&lab, "shop", SHOP)?;
    one.compose("shop", &shop, "up -d --scale web=2 --scale api=1")?;
    two.compose("shop", &shop, "up -d --scale web=2 --scale api=1 --scale db=0")?;
    lab.host(1).weft("docker network create blog")?.ok()?;
    let own_network = SHOP.split("networks:").next().unwrap_or_default();
    let blog = project(&lab, "blog", &format!("{own_network}\n{EXTERNAL}\n"))?;
    for docker in &dockers {
        docker.compose("blog", &blog, "up -d web")?;
    }

    let shops = replicas(&dockers, "shop", "shop_default")?;
    let of_shop = by_service(&shops);
    let count = |service: &str| of_shop.get(service).map_or(0, Vec::len);
    ensure!([count("web"), count("api"), count("db")] == [4, 2, 1], "{of_shop:?}");
    let blogs = replicas(&dockers, "blog", "blog")?;
    // The replicas of a service on one host are alike, so one of them stands for all.
    let clients: BTreeMap<_, _> =
        shops.iter().map(|it| ((it.docker.host().name(), &it.service), it)).collect();
    for Replica { docker, name, .. } in clients.into_values() {
        for (service, addresses) in &of_shop {
            docker.finds(name, service, addresses)?;
        }
        docker.finds(name, "web.shop", &of_shop["web"])?;
        docker.finds(name, "tasks.api", &of_shop["api"])?;
        docker.finds(name, "db.shop_default", &of_shop["db"])?;
    }
    // Each web replica's address reaches that replica, from every other service.
    let (mut pages, mut hostnames) = (String::new(), Vec::new());
    for web in shops.iter().filter(|replica| replica.service == "web") {
        pages.push_str(&format!("wget -qO- http://{}/\n", web.address));
        hostnames.push(web.docker.sh(&web.name, "hostname")?);
    }
    for client in shops.iter().filter(|replica| replica.service != "web") {
        let output = client.docker.sh(&client.name, &pages)?;
        ensure!(output.lines().eq(&hostnames), "got {output:?}, expected {hostnames:?}");
    }
    // Each host numbers its replicas from 1. A name shared by several containers resolves to all of
    // their addresses.
    let first: Vec<_> =
        shops.iter().filter(|r| r.name == shops[0].name).map(|r| r.address).collect();
    ensure!(first.len() == 2, "expected a container named {} on both hosts", shops[0].name);
    for docker in &dockers {
        docker.finds(&shops[0].name, &shops[0].name, &first)?;
    }

    // The blog project has its own `web` service, and can neither resolve nor reach the shop.
    let of_blog = by_service(&blogs);
    ensure!(of_blog["web"].len() == 2, "{of_blog:?}");
    for Replica { docker, name, .. } in &blogs {
        docker.finds(name, "web", &of_blog["web"])?;
        for other in ["db", "api", "web.shop", "tasks.api", &shops[0].name] {
            docker.misses(name, other)?;
        }
        let reached = docker.ping(name, &of_shop["web"][0].to_string());
        ensure!(reached.is_err(), "{name} reaches the other project");
    }
    one.misses(&shops[0].name, "web.blog")?;

    // Killed and scaled-down replicas are removed from DNS.
    two.compose("shop", &shop, "up -d --scale web=1 --scale api=1 --scale db=0")?;
    one.run(&format!("kill {}", shops[0].name))?;
    let shops = replicas(&dockers, "shop", "shop_default")?;
    let of_shop = by_service(&shops);
    ensure!(of_shop["web"].len() == 2, "{of_shop:?}");
    for Replica { docker, name, .. } in &shops {
        docker.finds(name, "web", &of_shop["web"])?;
    }

    only_separate_data_is_reported(&dockers)?;
    for docker in &dockers {
        docker.compose("shop", &shop, "down")?;
        docker.compose("blog", &blog, "down")?;
        docker.leaves_nothing()?;
        let networks = docker.run("network ls --format {{.Name}}")?;
        ensure!(!networks.contains("shop_default"), "{networks}");
    }
    lab.finish();
    Ok(())
}

/// Runs two services on both hosts. One has a volume, and the other only mounts that hold no data.
fn only_separate_data_is_reported(dockers: &[Docker]) -> anyhow::Result<()> {
    let harmless = "-v /etc/passwd:/app.conf -v models:/cache -v site:/site:ro";
    for (name, mounts) in [("worker", harmless), ("store", "-v store:/data")] {
        let options = format!("--network blog --label weft.service={name} {mounts}");
        dockers.iter().try_for_each(|docker| docker.container(name, &options))?;
    }
    let host = dockers[0].host();
    let words = ["service store", "h1, h2", "/data"];
    eventually(TIMEOUT, "the split is reported", || host.finding("data-split", &words))?;
    ensure!(host.findings("data-split")?.len() == 1);
    dockers.iter().try_for_each(|docker| docker.run("rm -f worker store").map(drop))
}

#[test]
#[ignore = "needs current Compose: run `make test-engines-next`"]
fn check_accepts_a_project_after_its_remedies() -> anyhow::Result<()> {
    let (lab, dockers) = Docker::on_cluster(1)?;
    let (docker, dir) = (&dockers[0], lab.dir().join("photos"));
    fs::create_dir(&dir)?;
    let check = |networks: &str, optional: &str, profiles: &str| {
        let services = format!(
            "services:
  web: {{image: {IMAGE}, init: true, command: sleep 1000, depends_on: {{db: {{condition: service_started, {optional}}}}}}}
  db: {{image: {IMAGE}, volumes: ['./db:/data'], {profiles}}}"
        );
        let file = dir.join("compose.yaml");
        fs::write(&file, format!("{services}\n{networks}\n"))?;
        let command =
            format!("weft compose check -f {} --format json && echo 0 || echo $?", file.display());
        let output = docker.script(&command)?.ok()?;
        let (report, status) = output.trim_end().rsplit_once('\n').context("no report")?;
        let report: serde_json::Value = serde_json::from_str(report)?;
        let findings = report["findings"].as_array().context("no findings")?;
        let ids: Vec<_> = findings.iter().filter_map(|it| it["id"].as_str()).collect();
        anyhow::Ok(format!("{status} {}", ids.join(" ")))
    };
    assert_eq!(check("", "", "")?, "5 stateful-dependency network-not-weft stateful-service");
    let placed = || check(EXTERNAL, "required: false", "profiles: [data]");
    assert_eq!(placed()?, "5 network-missing stateful-service");
    lab.host(1).weft("network create blog --docker")?.ok()?;
    eventually(TIMEOUT, "Docker has the network", || docker.run("network inspect blog"))?;
    assert_eq!(placed()?, "0 stateful-service");
    docker.compose("photos", &dir, "up -d web")?;
    assert_eq!(docker.run("ps -a --format {{.Names}}")?, "photos-web-1");
    lab.finish();
    Ok(())
}

/// Writes a project's Compose file, and an override file that selects the test image.
fn project(lab: &Lab, name: &str, compose: &str) -> anyhow::Result<PathBuf> {
    let dir: PathBuf = Path::new(lab.dir()).join(name);
    fs::create_dir(&dir)?;
    fs::write(dir.join("compose.yaml"), compose)?;
    let images = ["web", "api", "db"].map(|service| format!("{service}: {{image: {IMAGE}}}"));
    fs::write(dir.join("override.yaml"), format!("services: {{{}}}\n", images.join(", ")))?;
    Ok(dir)
}

fn replicas<'a>(
    dockers: &'a [Docker],
    project: &str,
    network: &str,
) -> anyhow::Result<Vec<Replica<'a>>> {
    let mut found = Vec::new();
    for docker in dockers {
        let listed = docker.run_args(&[
            "ps",
            "--filter",
            &format!("label=com.docker.compose.project={project}"),
            "--format",
            "{{.Names}} {{.Label \"com.docker.compose.service\"}}",
        ])?;
        for (name, service) in listed.lines().filter_map(|line| line.split_once(' ')) {
            let (name, service) = (name.to_owned(), service.to_owned());
            let address = docker.address(&name, network)?;
            found.push(Replica { docker, name, service, address });
        }
    }
    // Put the first web replica, whose name exists on both hosts, at the front.
    found.sort_by_key(|replica| !(replica.service == "web" && replica.name.ends_with('1')));
    Ok(found)
}

fn by_service(replicas: &[Replica<'_>]) -> BTreeMap<String, Vec<IpAddr>> {
    let mut services: BTreeMap<String, Vec<IpAddr>> = BTreeMap::new();
    for replica in replicas {
        services.entry(replica.service.clone()).or_default().push(replica.address);
    }
    services
}
