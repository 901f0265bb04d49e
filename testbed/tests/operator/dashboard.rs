//! Loads `weft dashboard` in Chromium. Run with `make test-dashboard`.

mod agreement;
mod browser;
mod commands;
mod outages;

use std::{fs, sync::Arc, time::Duration};

use anyhow::{Context as _, ensure};
use weft_testbed::{Daemon, Host, Lab, eventually};

use self::browser::Browser;

const TIMEOUT: Duration = Duration::from_mins(1);
/// The tooltips of the map's arrows and boxes, which are also their accessible names.
const ARROWS: &str = ".link > title";
const BOXES: &str = ".box > title";
const CHIPS: &str = ".host .chip";
const SERVICES: &str = "[aria-label=Services] td.name";
/// True if each project's frame surrounds that project's boxes, and no others.
const FRAMES_MATCH_PROJECTS: &str = "[...document.querySelectorAll('.project')].every((frame) =>
    [...document.querySelectorAll('.box')].every((box) => {
        const [outer, inner] = [frame, box].map((it) => it.getBoundingClientRect());
        const isInside = outer.left < inner.left && inner.right < outer.right
            && outer.top < inner.top && inner.bottom < outer.bottom;
        return isInside === box.getAttribute('href').endsWith('.' + frame.firstChild.textContent);
    }))";
/// True if no word of a finding's code spans two lines, however narrow the list is.
const CODE_WRAPS_AT_SPACES: &str = "(document.querySelector('.findings').style.width = '1px',
    [...document.querySelectorAll('.findings code span')]
        .every((word) => word.getClientRects().length === 1))";

#[test]
#[ignore = "needs Chromium: run `make test-dashboard`"]
fn dashboard_renders_only_with_key() -> anyhow::Result<()> {
    let lab = Lab::cluster(2)?;
    lab.create_network("shop --subnet 10.40.0.0/24")?;
    let web = lab.host(2).container("web-on-h2")?;
    web.attach("shop", "--service storefront --label tier=<b>front</b> -p 8000:80")?;
    let host = lab.host(1);

    let (dashboard, address) = start(host)?;
    let (page, _) = address.split_once('?').context(address.clone())?;
    let code = |options: &str, url: &str| {
        let get = format!("curl -s -o /dev/null -w '%{{http_code}}' {options} '{url}'");
        host.sh(&get)
    };
    for hidden in ["", "app.js", "cluster.json", "v1/flows", "?key=0"] {
        ensure!(
            code("", &format!("{page}{hidden}"))? == "401",
            "{hidden:?} is served without the key"
        );
    }

    let endpoints = host.weft_json("ps")?;
    let id = endpoints[0]["node_id"].as_str().context("the endpoint has no node")?;
    let mut browser = Browser::start(host)?;
    browser.open(&format!("{address}#/container/{id}/web-on-h2"))?;
    browser.shows("body", &["No problems", "h2", "web-on-h2", "storefront", "10.40.0.0/24"])?;
    // The label's markup is shown as text.
    browser.shows("aside", &["tier=<b>front</b>", "Path", "8000->80/tcp"])?;
    ensure!(code("", &address)? == "401", "the one-time key was accepted twice");

    browser.activate("nav a", "Service map")?;
    browser.shows(".map", &["weft policy deny shop --audit", "storefront"])?;

    // A drained service is down only if it has a port, a VIP or clients.
    host.weft("service create storefront --network shop")?.ok()?;
    lab.host(2).weft("drain web-on-h2")?.ok()?;
    lab.host(2).weft("drain h2")?.ok()?;
    browser.activate("nav a", "Overview")?;
    browser.lists(".host small.warn", &["drained"])?;
    browser
        .shows(".findings", &["on h2: this host is drained", "on h1, h2: service storefront"])?;

    // One click selects a remedy's whole command.
    browser.wait_until("!document.querySelector('.findings').textContent.includes('`')")?;
    browser.click_selects(".findings code", "weft drain h2 --undo")?;
    browser.shows(".findings code span", &["weft"])?;
    browser.wait_until(CODE_WRAPS_AT_SPACES)?;

    // A lost host comes first, with its services below it.
    lab.host(2).weft("drain h2 --undo")?.ok()?;
    lab.host(2).weft("drain web-on-h2 --undo")?.ok()?;
    browser.shows("body", &["No problems"])?;
    lab.host(2).power_off()?;
    browser.shows(".findings > li:first-child > p", &["node h2", "is unreachable"])?;
    browser.shows(".consequences", &["As a result", "service storefront", "start a replica"])?;
    browser.shows("header", &["2 errors"])?;
    drop((browser, dashboard));
    lab.finish();
    Ok(())
}

#[test]
#[ignore = "needs Chromium: run `make test-dashboard`"]
fn service_map_draws_each_dependency_once() -> anyhow::Result<()> {
    let lab = Lab::builder().hosts(3).build()?;
    let host = lab.host(1);
    // The upstream DNS server resolves every name to the lab's router.
    fs::write(host.dir().join("resolv.conf"), format!("nameserver {}\n", lab.host(2).address()))?;
    let answer = format!("--address=/#/{}", lab.router());
    let dnsmasq = ["dnsmasq", "-k", "--conf-file=", "--no-resolv", "--user=root", "--pid-file="];
    let _upstream = Daemon::start(lab.host(2), "dnsmasq", &[&dnsmasq[..], &[&answer]].concat())?;
    lab.form_cluster()?;
    lab.create_network("shop --subnet 10.40.0.0/24")?;
    let attach = |host: u8, name: &str, options: &str| {
        let container = lab.host(host).container(name)?;
        container.attach("shop", options)?;
        anyhow::Ok(container)
    };
    let web = [attach(1, "web-1", "--service web")?, attach(2, "web-2", "--service web")?];
    let (api, db, _idle) = (attach(1, "api", "")?, attach(2, "db", "")?, attach(3, "idle", "")?);
    host.weft("service create web --network shop")?.ok()?;
    host.weft("publish web 80 --port 8080")?.ok()?;
    let policy = |args: &str| host.weft(&format!("policy {args}"))?.ok();
    let deny = policy("deny shop --from web --to db --force")?;
    let audit = policy("deny shop --from db --audit")?;
    let allow = policy("allow shop --from api --to-domain pay.example.com")?;
    let egress = policy("deny shop --from api --to-cidr 0.0.0.0/0 --to-cidr ::/0")?;

    let (_dashboard, address) = start(host)?;
    let mut browser = Browser::start(host)?;
    browser.open(&format!("{address}#/map"))?;
    // The dependencies include a cycle and one within a service.
    let pairs =
        [(&web[0], "api"), (&web[1], "api"), (&web[0], "web-2"), (&api, "db"), (&db, "api")];
    eventually(TIMEOUT, "every flow is recorded", || {
        pairs.iter().try_for_each(|(from, to)| from.ping(to).map(drop))?;
        api.ping("pay.example.com")?;
        ensure!(api.resolve("ads.example.net.").is_err(), "api resolves another name");
        ensure!(web[0].ping("db").is_err(), "web-1 reaches db");
        let flows = host.weft("flows --containers")?.ok()?;
        // The heading, the pairs, the two names and the denial.
        ensure!(flows.contains("audited") && flows.lines().count() >= pairs.len() + 4, "{flows}");
        Ok(())
    })?;
    let denied = format!("web to db, icmp: denied by {deny}");
    let audited = format!("db to api, icmp: audited by {audit}");
    let admitted = format!("api to pay.example.com, icmp: allowed by {allow}");
    let refused = format!("api to ads.example.net, DNS: denied by {egress}");
    let mut arrows = vec![
        "Outside clients to web, 8080/tcp: published",
        "web to web, icmp: allowed",
        "web to api, icmp: allowed",
        "api to db, icmp: allowed",
        &audited,
        &admitted,
        &refused,
        &denied,
    ];
    browser.lists(ARROWS, &arrows)?;
    let boxes = [
        "Outside clients, 1 published port",
        "web, 2 containers",
        "api, 1 container",
        "db, 1 container",
        "pay.example.com, 1 address",
        "ads.example.net, name refused",
    ];
    browser.lists(BOXES, &boxes)?;
    browser.lists(".map a.chip", &["idle"])?;
    browser.lists("[aria-label=Policies] td.policy", &[&deny, &audit, &allow, &egress])?;
    browser.shows("[aria-label=Policies]", &["pay.example.com", "0.0.0.0/0,::/0"])?;

    // The filter applies to the map and the table.
    browser.activate(".filter button", "Denied")?;
    browser.lists(ARROWS, &[&denied, &refused])?;
    browser.lists("[aria-label=Flows] td.to", &["db", "ads.example.net"])?;
    browser.activate(".filter button", "All")?;

    // Selecting a box hides the other arrows, and lists its flows by container.
    browser.activate(".box", "db")?;
    browser.lists(ARROWS, &[&denied, &audited, "api to db, icmp: allowed"])?;
    browser.shows("aside", &["Incoming", "web-1 → db", "Outgoing", "audited"])?;
    // The allow would cancel the deny, so the remedy removes that first.
    let removal = format!("weft policy rm shop {deny}");
    let exception = "weft policy allow shop --from web,weft.project= --to db,weft.project=";
    browser.shows("aside", &[&format!("{removal} && {exception}"), "which opens all ports"])?;
    browser.press("Escape", 27)?;
    browser.wait_until("document.activeElement.matches('.box[href$=db]')")?;
    browser.activate("[aria-label=Policies] a", &deny)?;
    browser.lists(ARROWS, &[&denied])?;
    browser.activate("aside a", "Close")?;

    // A new policy changes the arrow without new traffic, and an exited container keeps its name.
    host.sh(&removal)?;
    let fixed = format!("web to db, icmp: allowed by {}", host.sh(exception)?);
    arrows.pop();
    arrows.push(&fixed);
    api.kill();
    browser.wait_until("document.querySelector('svg').textContent.includes('api, not running')")?;
    browser.lists(ARROWS, &arrows)?;

    // On a phone, the same arrows fit without scrolling sideways or shrinking.
    browser.resize(390, 844)?;
    browser.wait_until(
        "document.querySelector('svg').viewBox.baseVal.width <= 390
        && [...document.querySelectorAll('html, .drawing, .scroll')]
            .every((it) => it.scrollWidth <= it.clientWidth)",
    )?;
    browser.lists(ARROWS, &arrows)?;
    browser.wait_until("!document.querySelector('svg').outerHTML.includes('NaN')")?;

    lab.cut(3)?;
    browser.shows(".notice", &["flows from h3 are missing"])?;
    drop(browser);
    lab.finish();
    Ok(())
}

#[test]
#[ignore = "needs Chromium: run `make test-dashboard`"]
fn dashboard_keeps_projects_apart() -> anyhow::Result<()> {
    let lab = Lab::cluster(1)?;
    lab.create_network("shop --subnet 10.40.0.0/24")?;
    let host = lab.host(1);
    let attach = |service: &str, project: &str, key: &str| {
        let container = host.container(&format!("{project}-{service}"))?;
        container.attach("shop", &format!("--service {service} --label {key}={project}"))?;
        anyhow::Ok(container)
    };
    let (compose, swarm) = ("com.docker.compose.project", "com.docker.stack.namespace");
    let (prod, _prod_db) = (attach("web", "prod", compose)?, attach("db", "prod", compose)?);
    let (qa, _qa_db) = (attach("web", "qa", swarm)?, attach("db", "qa", swarm)?);
    let backup = host.container("backup")?;
    backup.attach("shop", "")?;
    host.weft("service create db.prod --network shop")?.ok()?;
    host.weft("policy deny shop --from db.prod --audit")?.ok()?;
    let pairs = [(&prod, "prod-db"), (&qa, "qa-db"), (&backup, "prod-db")];
    eventually(TIMEOUT, "every flow is recorded", || {
        pairs.iter().try_for_each(|(from, to)| from.ping(to).map(drop))?;
        let flows = host.weft("flows --containers")?.ok()?;
        ensure!(flows.lines().count() > pairs.len(), "{flows}");
        Ok(())
    })?;

    let (_dashboard, address) = start(host)?;
    let mut browser = Browser::start(host)?;
    browser.open(&format!("{address}#/map"))?;
    let arrows = [
        "web.qa to db.qa, icmp: allowed",
        "web.prod to db.prod, icmp: allowed",
        "backup to db.prod, icmp: allowed",
    ];
    browser.lists(ARROWS, &arrows)?;
    browser.lists(".project > title", &["prod", "qa"])?;
    browser.wait_until(FRAMES_MATCH_PROJECTS)?;
    browser.resize(390, 844)?;
    browser.wait_until("document.querySelector('svg').viewBox.baseVal.width <= 390")?;
    browser.wait_until(FRAMES_MATCH_PROJECTS)?;

    browser.activate("nav a", "Overview")?;
    browser.lists(SERVICES, &["db.prod", "db.qa", "web.prod", "web.qa"])?;
    // A phone shows the backends without scrolling sideways.
    browser.wait_until(
        "[...document.querySelectorAll('td.health')].filter((it) =>
            it.innerText === '1 of 1 ready' && it.getBoundingClientRect().right < 390).length === 4",
    )?;

    // The filter applies to both views, and keeps the project's clients on the map.
    browser.activate("[aria-label='Filter by project'] button", "prod")?;
    browser.lists(CHIPS, &["prod-web", "prod-db"])?;
    browser.lists(SERVICES, &["db.prod", "web.prod"])?;
    browser.activate("nav a", "Service map")?;
    browser.lists(ARROWS, &arrows[1..])?;

    let service = host.weft_json("service inspect db.prod")?;
    let vip = service[0]["vips"][0].as_str().context("db.prod has no VIP")?;
    browser.activate(".box", "db.prod")?;
    browser.activate("aside dd a", "db.prod")?;
    browser.shows("aside", &["db.prod", vip, "Backends", "prod-db"])?;
    // The generated name of the service's record starts with this text.
    browser.wait_until("!document.body.innerHTML.includes('db-prod-')")?;
    drop(browser);
    lab.finish();
    Ok(())
}

/// Starts the dashboard, and returns it with its single-use URL.
fn start(host: &Arc<Host>) -> anyhow::Result<(Daemon, String)> {
    let dashboard = Daemon::start(host, "dashboard", &["weft", "dashboard"])?;
    let address = eventually(TIMEOUT, "the dashboard prints its URL", || {
        dashboard.log().lines().next().map(str::to_owned).context("no output yet")
    })?;
    Ok((dashboard, address))
}
