//! Loads `weft dashboard` in Chromium. Run with `make test-dashboard`.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use weft_testbed::{Daemon, Lab, eventually};

const TIMEOUT: Duration = Duration::from_secs(30);

#[test]
#[ignore = "needs Chromium: run `make test-dashboard`"]
fn dashboard_renders_only_with_key() -> anyhow::Result<()> {
    let lab = Lab::cluster(2)?;
    lab.create_network("shop --subnet 10.40.0.0/24")?;
    let web = lab.host(2).container("web-on-h2")?;
    web.attach("shop", "--service storefront --label tier=front")?;
    let host = lab.host(1);

    let dashboard = Daemon::start(host, "dashboard", &["weft", "dashboard"])?;
    let address = eventually(TIMEOUT, "the dashboard prints its URL", || {
        dashboard.log().lines().next().map(str::to_owned).context("no output yet")
    })?;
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

    // Dump the DOM after five seconds of the browser's virtual time.
    let endpoints = host.weft_json("ps")?;
    let id = endpoints[0]["id"].as_str().context("the endpoint has no id")?;
    let url = format!("{address}#/container/{id}");
    let profile = host.dir().join("browser").display().to_string();
    let options = "--headless --no-sandbox --disable-gpu --disable-quic --no-first-run \
        --disable-background-networking --disable-component-update --disable-sync \
        --virtual-time-budget=5000 --dump-dom";
    let shown =
        host.sh(&format!("chromium {options} --user-data-dir={profile} '{url}' 2>/dev/null"))?;
    for text in [
        "No problems",
        "h2",
        "web-on-h2",
        "storefront",
        "10.40.0.0/24",
        "tier=front",
        "<dt>Path</dt>",
    ] {
        ensure!(shown.contains(text), "the page does not contain {text:?}: {shown}");
    }

    ensure!(code("", &address)? == "401", "the one-time key was accepted twice");
    lab.finish();
    Ok(())
}
