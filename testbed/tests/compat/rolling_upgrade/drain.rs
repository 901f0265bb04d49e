//! Drains a backend on each release, and waits for the ack of a peer that runs the other.

use anyhow::ensure;
use weft_testbed::{Host, Lab, Stop, eventually, previous_release};

use super::{TIMEOUT, install};

#[test]
#[ignore = "needs the previous release: run `make test-upgrade`"]
fn both_releases_ack_each_others_drains() -> anyhow::Result<()> {
    let previous = previous_release()?;
    let lab = Lab::builder().hosts(2).build()?;
    let [waiting, upgraded] = [1, 2].map(|index| lab.host(index));
    install(waiting, &previous)?;
    lab.form_cluster()?;
    lab.create_network("app")?;
    waiting.weft("service create web --network app --port 80")?.ok()?;

    let old = waiting.container("old")?;
    old.attach("app", "--service web")?;
    let new = upgraded.container("new")?;
    new.attach("app", "--service web")?;
    // A drain waits only for the hosts that it knows to be on the network.
    old.reaches("new", TIMEOUT)?;
    new.reaches("old", TIMEOUT)?;

    for (host, backend, peer) in [(upgraded, "new", waiting), (waiting, "old", upgraded)] {
        drain(host, backend)?;

        peer.stop_agent(Stop::Killed)?;
        peer.start_agent()?;
        lab.wait_all_alive(TIMEOUT)?;
        drain(host, backend)?;

        host.weft(&format!("drain {backend} --undo"))?.ok()?;
    }

    lab.finish();
    Ok(())
}

/// Drains `backend`, and waits until every host has sent its ack.
fn drain(host: &Host, backend: &str) -> anyhow::Result<()> {
    eventually(TIMEOUT, &format!("the drain of {backend} finishes"), || {
        let progress = host.weft(&format!("drain {backend} --timeout 2m"))?.ok()?;
        // The last line continues after the time if the drain has finished without an ack.
        ensure!(progress.ends_with(" ms"), "{progress}");
        Ok(())
    })
}
