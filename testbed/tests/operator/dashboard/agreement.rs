//! Compares the dashboard with the commands, for real Docker containers. The second host runs the
//! previous release.

use std::{fs, os::unix::fs::symlink};

use anyhow::{Context as _, ensure};
use weft_testbed::{Docker, Engine as _, Host, Lab, eventually, previous_release};

use super::{
    ARROWS, BOXES, CHIPS, SERVICES, TIMEOUT,
    browser::Browser,
    commands::{map_agrees, overview_agrees},
    start,
};

const ALL_CHIPS: [&str; 6] = ["db", "web-1", "web-2", "proxy", "on-host host", "offline none"];
/// The services that are listed below the maps, because they have no arrow.
const MAP_CHIPS: &str = ".map a.chip";
const POLICIES: &str = "[aria-label=Policies] td.policy";
const WEB_ARROW: &str = "Outside clients to web, 8081/tcp: published";

#[test]
#[ignore = "needs Chromium: run `make test-dashboard`"]
fn dashboard_agrees_with_the_commands() -> anyhow::Result<()> {
    let lab = Lab::builder().hosts(2).build()?;
    let binary = lab.host(2).dir().join("bin/weft");
    fs::remove_file(&binary)?;
    symlink(previous_release()?, binary)?;
    lab.form_cluster()?;
    let dockers = [Docker::start(&lab, 1)?, Docker::start(&lab, 2)?];
    start_containers(&lab, &dockers)?;
    let host = lab.host(1);

    // A web terminal shows the URL on another site, which `localhost` is for 127.0.0.1.
    let (_dashboard, address) = start(host)?;
    let mut browser = Browser::start(host)?;
    let (page, _) = address.split_once('?').context(address.clone())?;
    browser.open(&page.replace("127.0.0.1", "localhost"))?;
    browser.shows("body", &["unauthorised"])?;
    browser.follow(&address)?;

    browser.lists(CHIPS, &ALL_CHIPS)?;
    browser.shows("header", &["2 hosts, 6 containers"])?;
    overview_agrees(host, &mut browser)?;
    check_ports(host, &mut browser)?;
    check_search(&mut browser)?;
    check_restart(&dockers[1], &mut browser)?;
    check_flows(host, &dockers, &mut browser)?;
    check_drain(&lab, &mut browser)?;
    check_failures(&lab, &dockers[0], &mut browser)?;
    drop(browser);
    lab.finish();
    Ok(())
}

fn start_containers(lab: &Lab, dockers: &[Docker]) -> anyhow::Result<()> {
    lab.create_network("front --docker")?;
    lab.create_network("back --docker")?;
    for docker in dockers {
        eventually(TIMEOUT, "Docker has the networks", || {
            docker.run("network inspect front back")
        })?;
    }

    dockers[0].container(
        "db",
        "--network back -p 127.0.0.1:5432:80 --label weft.service=store --label frontier=canary",
    )?;
    dockers[0]
        .container("web-1", "--network front --label weft.service=web --label tier=canary2")?;
    dockers[0].run("network connect back web-1")?;
    dockers[1]
        .container("web-2", "--network front --label weft.service=web --label tier=canary")?;
    dockers[1].container("proxy", "--network front -p 9443:80")?;
    dockers[1].run("network connect back proxy")?;

    let host = lab.host(1);
    host.weft("run -d --network host --name on-host -- sleep 1000")?.ok()?;
    host.weft("run -d --network none --name offline -- sleep 1000")?.ok()?;
    host.weft("service create store --network back")?.ok()?;
    host.weft("publish web 8081:80 --network front --allow-from 192.0.2.0/24")?.ok().map(drop)
}

fn check_ports(host: &Host, browser: &mut Browser) -> anyhow::Result<()> {
    let published =
        [("db", "127.0.0.1:5432->80/tcp"), ("web-2", "8081->80/tcp"), ("proxy", "9443->80/tcp")];
    for (name, ports) in published {
        browser.activate(CHIPS, name)?;
        browser.shows("aside", &[name, "Stateup", ports])?;

        let table = host.weft_on_terminal("ps", "")?.ok()?;
        let is_listed = table.lines().any(|row| row.contains(name) && row.contains(ports));
        ensure!(is_listed, "{table}");
    }
    browser.shows("aside [aria-label='On front']", &["Stateup"])?;
    browser.shows("aside [aria-label='On back']", &["Stateup"])?;

    browser.search("8081")?;
    browser.activate(&format!("{SERVICES} a"), "web")?;
    browser.shows("aside", &["*:8081->80/tcp from 192.0.2.0/24"])?;
    browser.search("")?;

    browser.activate("nav a", "Service map")?;
    browser.lists(ARROWS, &[WEB_ARROW, "Outside clients to proxy, 9443/tcp: published"])?;
    browser.activate(".box", "web")?;
    browser.shows("aside", &["*:8081->80/tcp from 192.0.2.0/24"])?;
    browser.activate("nav a", "Overview")
}

fn check_search(browser: &mut Browser) -> anyhow::Result<()> {
    for (text, found) in [
        ("store", &["db"][..]),
        ("tier=canary", &["web-2"]),
        ("8081/udp", &[]),
        ("9443/tcp", &["proxy"]),
        ("8081/tcp", &["web-1", "web-2"]),
    ] {
        browser.search(text)?;
        browser.lists(CHIPS, found)?;
    }
    browser.lists(SERVICES, &["web"])?;

    browser.activate("nav a", "Service map")?;
    for (text, arrows, chips) in [
        ("8081/tcp", &[WEB_ARROW][..], &[][..]),
        ("frontier=canary", &[], &["store"]),
        ("tier=canary", &[WEB_ARROW], &[]),
    ] {
        browser.search(text)?;
        browser.lists(ARROWS, arrows)?;
        browser.lists(MAP_CHIPS, chips)?;
    }

    // This is a field name in the API's responses.
    browser.activate("nav a", "Overview")?;
    browser.search("node_id")?;
    browser.shows("main", &["Nothing matches"])?;
    browser.search("")?;
    browser.lists(CHIPS, &ALL_CHIPS)
}

/// An open panel follows a container, although a restart gives it new endpoints.
fn check_restart(docker: &Docker, browser: &mut Browser) -> anyhow::Result<()> {
    browser.activate(CHIPS, "proxy")?;
    docker.run("stop proxy")?;
    browser.shows("aside", &["proxy", "This container has stopped"])?;

    docker.run("restart proxy")?;
    browser.shows("aside", &["proxy", "9443->80/tcp"])?;
    browser.shows("aside [aria-label='On front']", &["Stateup"])?;
    browser.shows("aside [aria-label='On back']", &["Stateup"])
}

fn check_flows(host: &Host, dockers: &[Docker], browser: &mut Browser) -> anyhow::Result<()> {
    host.weft("policy deny front --audit")?.ok()?;
    let labels = "--label com.docker.compose.project=shop --label com.docker.compose.service=job";
    dockers[1].container("shop-job-1", &format!("--network front {labels}"))?;
    let job = dockers[1].process("shop-job-1")?;
    let address = dockers[1].address("web-2", "front")?.to_string();
    eventually(TIMEOUT, "the flow is recorded", || {
        job.ping(&address)?;
        let flows = host.weft("flows")?.ok()?;
        ensure!(flows.contains("job.shop"), "{flows}");
        Ok(())
    })?;

    // Traffic on another host counts for its service.
    eventually(TIMEOUT, "the page shows the service's traffic", || {
        job.ping(&address)?;
        let rows = browser.cells("Services", &["Name", "Traffic"])?;
        let is_busy = |rate: &str| rate.ends_with("B/s") && rate != "0 B/s";
        ensure!(rows.iter().any(|row| row[0] == "web" && is_busy(&row[1])), "{rows:?}");
        Ok(())
    })?;

    // The flow of an exited container keeps its project, and outlasts a newer recording.
    dockers[1].run("rm --force shop-job-1")?;
    let range = host.weft("policy deny back --from frontier=canary --port 7000-7003")?.ok()?;
    map_agrees(host, browser)?;
    browser.shows("[aria-label=Policies]", &["7000-7003/tcp"])?;
    browser.lists(".project > title", &["shop"])?;
    browser.shows(".toolbar", &["Seen in the last hour"])?;
    browser.shows(".notice", &["has recorded for only"])?;

    for (text, found) in [("7002/tcp", &[range.as_str()][..]), ("7004/tcp", &[])] {
        browser.search(text)?;
        browser.lists(POLICIES, found)?;
    }
    browser.search("")
}

/// A drain marks all containers of a host, including those that back no service.
fn check_drain(lab: &Lab, browser: &mut Browser) -> anyhow::Result<()> {
    browser.activate("nav a", "Overview")?;
    lab.host(2).weft("drain h2")?.ok()?;
    browser.lists(".host .chip.draining", &["web-2 draining", "proxy draining"])?;
    overview_agrees(lab.host(1), browser)?;

    lab.host(2).weft("drain h2 --undo")?.ok()?;
    browser.lists(CHIPS, &ALL_CHIPS)
}

fn check_failures(lab: &Lab, docker: &Docker, browser: &mut Browser) -> anyhow::Result<()> {
    browser.activate(CHIPS, "db")?;
    docker.run("rm --force db")?;
    browser.shows("aside", &["db", "This container has stopped"])?;
    browser.lists("td.health .bad", &["no backends"])?;

    // An open panel follows the loss of its host.
    let proxy = lab.host(1).weft_json("resolve proxy --network front")?;
    let address = proxy["answers"][0]["address"].as_str().context("proxy has no address")?;
    browser.activate(CHIPS, "proxy")?;
    browser.shows("aside", &[&format!("DNS answer{address}")])?;
    lab.host(2).power_off()?;
    browser.shows("aside", &["Statehidden", "its host does not respond"])?;
    browser.shows("aside [aria-label='On front']", &["DNS answernone"])?;
    overview_agrees(lab.host(1), browser)?;

    browser.activate("nav a", "Service map")?;
    browser.lists(MAP_CHIPS, &["proxy down", "proxy down", "web"])?;
    ensure!(browser.texts(BOXES)?.contains(&"web, 1 of 2 ready".to_owned()));
    Ok(())
}
