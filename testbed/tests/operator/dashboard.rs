//! Loads `weft dashboard` in Chromium. Run with `make test-dashboard`.

use std::{sync::Arc, time::Duration};

use anyhow::{Context as _, ensure};
use weft_testbed::{Daemon, Host, Lab, eventually};

const TIMEOUT: Duration = Duration::from_secs(60);

#[test]
#[ignore = "needs Chromium: run `make test-dashboard`"]
fn dashboard_renders_only_with_key() -> anyhow::Result<()> {
    let lab = Lab::cluster(2)?;
    lab.create_network("shop --subnet 10.40.0.0/24")?;
    let web = lab.host(2).container("web-on-h2")?;
    web.attach("shop", "--service storefront --label tier=front")?;
    let host = lab.host(1);

    let (dashboard, address) = start(host)?;
    let (page, _) = address.split_once('?').context(address.clone())?;
    let code = |options: &str, url: &str| {
        let get = format!("curl -s -o /dev/null -w '%{{http_code}}' {options} '{url}'");
        host.sh(&get)
    };
    for hidden in ["", "app.js", "v1/status", "metrics", "?key=0"] {
        ensure!(
            code("", &format!("{page}{hidden}"))? == "401",
            "{hidden:?} is served without the key"
        );
    }

    let endpoints = host.weft_json("ps")?;
    let id = endpoints[0]["id"].as_str().context("the endpoint has no id")?;
    let shown = render(host, &format!("{address}#/container/{id}"))?;
    for text in [
        "No problems",
        "h2",
        "web-on-h2",
        "storefront",
        "10.40.0.0/24",
        "tier=front",
        "<dt>Path</dt>",
        "weft policy deny NETWORK --audit",
    ] {
        ensure!(shown.contains(text), "the page does not contain {text:?}: {shown}");
    }

    ensure!(code("", &address)? == "401", "the one-time key was accepted twice");

    drop(dashboard);
    lab.host(2).weft("drain h2")?.ok()?;
    let (_dashboard, address) = start(host)?;
    let shown = render(host, &address)?;
    for text in [">drained</small>", "on h2: this host is drained", "on h1, h2: service storefront"]
    {
        ensure!(shown.contains(text), "the page does not contain {text:?}: {shown}");
    }
    lab.finish();
    Ok(())
}

#[test]
#[ignore = "needs Chromium: run `make test-dashboard`"]
fn service_map_shows_flows_by_service() -> anyhow::Result<()> {
    let lab = Lab::cluster(3)?;
    lab.create_network("shop --subnet 10.40.0.0/24")?;
    let attach = |host: u8, name: &str, options: &str| {
        let container = lab.host(host).container(name)?;
        container.attach("shop", options)?;
        anyhow::Ok(container)
    };
    let web = [attach(1, "web-1", "--service web")?, attach(2, "web-2", "--service web")?];
    let (api, db, _idle) = (attach(1, "api", "")?, attach(2, "db", "")?, attach(3, "idle", "")?);
    let host = lab.host(1);
    let deny = host.weft("policy deny shop --from web --to db")?.ok()?;
    host.weft("policy deny shop --from db --audit")?.ok()?;
    // The links include a cycle and one within a service.
    let pairs =
        [(&web[0], "api"), (&web[1], "api"), (&web[0], "web-2"), (&api, "db"), (&db, "api")];
    eventually(TIMEOUT, "every flow is recorded", || {
        pairs.iter().try_for_each(|(from, to)| from.ping(to).map(drop))?;
        ensure!(web[0].ping("db").is_err(), "web-1 reaches db");
        let flows = host.weft("flows")?.ok()?;
        ensure!(flows.contains("audited") && flows.lines().count() > pairs.len() + 1, "{flows}");
        Ok(())
    })?;
    lab.cut(3)?;
    eventually(TIMEOUT, "h3 is unreachable", || {
        ensure!(lab.node_states(1)?["h3"] != "alive");
        Ok(())
    })?;

    let (dashboard, address) = start(host)?;
    let shown = render(host, &address)?;
    for text in [
        r#"<g class="link good"><title>web to api, icmp: "#,
        r#"<g class="link good"><title>api to db, icmp: "#,
        r#"<g class="link warn"><title>db to api, icmp: "#,
        r#"<g class="link bad"><title>web to db, icmp: "#,
        &format!("denied by {deny}"),
        "allowed within web",
        "flows from h3 are missing",
    ] {
        ensure!(shown.contains(text), "the page does not contain {text:?}: {shown}");
    }
    ensure!(shown.matches("<rect ").count() == 3 && !shown.contains("NaN"), "{shown}");
    drop(dashboard);

    // Selecting a box hides the other links, and lists its flows by container.
    let (_dashboard, address) = start(host)?;
    let shown = render(host, &format!("{address}#/flows/shop/container/db"))?;
    let (map, details) = shown.split_once("<aside").context("the page has no details")?;
    ensure!(map.contains("api to db") && !map.contains("web to api"), "{map}");
    for text in ["Incoming", ">web-1</a>", &deny, "Outgoing", "audited"] {
        ensure!(details.contains(text), "the details do not contain {text:?}: {details}");
    }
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

/// Returns the DOM of `url` after five seconds of the browser's virtual time.
fn render(host: &Host, url: &str) -> anyhow::Result<String> {
    let profile = host.dir().join("browser").display().to_string();
    let options = "--headless --no-sandbox --disable-gpu --disable-quic --no-first-run \
        --disable-background-networking --disable-component-update --disable-sync \
        --virtual-time-budget=5000 --dump-dom";
    host.sh(&format!("chromium {options} --user-data-dir={profile} '{url}' 2>/dev/null"))
}
