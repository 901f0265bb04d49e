//! Status and diagnostics on links that are imperfect, but work.

use std::time::Duration;

use anyhow::ensure;
use weft_testbed::{Lab, Pair, eventually};

const TIMEOUT: Duration = Duration::from_secs(60);

#[test]
#[ignore = "waits for many probes: run `make test-paths`"]
fn lasting_loss_is_shown() -> anyhow::Result<()> {
    for (options, step, metric) in [
        ("", "VXLAN to h2", "weft_vxlan_peer_loss_ratio"),
        ("--encrypted", "tunnel to h2", "weft_sealed_peer_loss_ratio"),
    ] {
        let lab = Lab::cluster(2)?;
        let host = lab.host(1);
        lab.create_network(&format!("app {options}"))?;
        let _pair = Pair::attach(&lab, "app", "web")?;

        lab.lose(2, 20)?;

        eventually(3 * TIMEOUT, "status has a note, and no finding", || {
            let status = host.weft("status")?.ok()?;
            ensure!(status.contains("packet loss") && status.contains("weft ping h2"), "{status}");
            Ok(())
        })?;
        eventually(TIMEOUT, "the commands and metrics show the loss", || {
            let ping = host.weft("ping h2")?.ok()?;
            let line = ping.lines().find(|line| line.contains(step)).unwrap_or_default();
            ensure!(line.contains("% loss") && !line.contains(" 0% loss"), "{ping}");

            let nodes = host.weft_on_terminal("node ls", "")?.ok()?;
            ensure!(nodes.contains("% loss"), "{nodes}");
            ensure!(host.metrics()?.sum(metric, &[r#"peer="h2""#]) > 0.0, "{metric} is zero");
            Ok(())
        })?;
        ensure!(!host.weft("node ls")?.ok()?.contains("loss"), "a script gets other columns");
        lab.finish();
    }
    Ok(())
}
