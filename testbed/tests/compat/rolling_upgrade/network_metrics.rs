//! Rolls a network with `--metrics` back to a release that lacks the option.

use std::fs;

use anyhow::ensure;
use weft_testbed::{Lab, Stop, eventually, release_binary};

use super::{TIMEOUT, install};

const SCRAPE: &str = "curl -fsS -m 10 --noproxy '*' 10.40.0.1:9480/metrics";

#[test]
#[ignore = "needs release 0.6.0: run `make test-upgrade`"]
fn older_agent_serves_nothing_and_keeps_the_option() -> anyhow::Result<()> {
    let lab = Lab::cluster(2)?;
    let host = lab.host(2);
    let current = fs::read_link(host.dir().join("bin/weft"))?;
    lab.create_network("monitornet --subnet 10.40.0.0/24 --metrics")?;
    let scraper = host.container("scraper")?;
    scraper.attach("monitornet", "")?;
    eventually(TIMEOUT, "the container reads the metrics", || scraper.sh(SCRAPE))?;

    install(host, &release_binary("WEFT_0_6_0")?)?;
    host.stop_agent(Stop::Gracefully)?;
    host.start_agent()?;
    eventually(TIMEOUT, "h1 reports the older agent", || {
        lab.host(1).finding("node-outdated", &["h2"])
    })?;
    ensure!(scraper.sh(SCRAPE).is_err(), "the older agent serves metrics");

    let refused = lab.host(1).weft("network create second --metrics")?;
    ensure!(refused.stderr.contains("not support --metrics"), "{refused}");
    ensure!(lab.host(1).weft("network inspect second")?.code != 0, "the refused network exists");

    // This makes the older agent write the settings again.
    host.weft("network update monitornet --label-ports 9000")?.ok()?;
    install(host, &current)?;
    host.stop_agent(Stop::Gracefully)?;
    host.start_agent()?;
    eventually(TIMEOUT, "the metrics return", || scraper.sh(SCRAPE))?;

    lab.finish();
    Ok(())
}
