//! Leaves a mixed cluster idle. It is large enough for the agents to probe their paths in turns.

use std::time::Duration;

use anyhow::ensure;
use weft_testbed::{Lab, eventually, pace, previous_release};

use super::{TIMEOUT, install};

const HOSTS: u8 = 12;
/// Long enough for every path to become idle, and then to get several probes.
const IDLE: Duration = Duration::from_mins(2);

#[test]
#[ignore = "needs the previous release: run `make test-upgrade`"]
fn idle_mixed_cluster_suspects_only_a_dead_host() -> anyhow::Result<()> {
    let previous = previous_release()?;
    let lab = Lab::builder().hosts(HOSTS).build()?;
    lab.hosts().iter().step_by(2).try_for_each(|host| install(host, &previous))?;
    lab.form_cluster()?;
    let mut networks = Vec::new();
    for (network, options) in [("plain", ""), ("sealed", "--encrypted")] {
        lab.create_network(&format!("{network} {options}"))?;
        let mut containers = Vec::new();
        for host in lab.hosts() {
            let container = host.container(&format!("{network}-{}", host.name()))?;
            container.attach(network, "")?;
            containers.push(container);
        }
        networks.push(containers);
    }

    pace(IDLE);
    for containers in &networks {
        for from in &containers[..2] {
            containers.iter().try_for_each(|to| from.pings(to.name()))?;
        }
    }
    for host in lab.hosts() {
        host.weft("status --wait 30s")?.ok()?;
        let is_zero = host.metrics()?.text().contains("\nweft_gossip_suspicions_total 0\n");
        ensure!(is_zero, "{} has suspected a peer", host.name());
    }

    let dead = [lab.host(HOSTS - 1), lab.host(HOSTS)];
    dead.iter().try_for_each(|host| host.power_off())?;
    for index in 1..HOSTS - 1 {
        eventually(TIMEOUT, "only the dead hosts are suspect", || {
            let mut states = lab.node_states(index)?;
            states.retain(|_, state| state != "alive");
            ensure!(states.keys().eq(dead.map(|host| host.name())), "{states:?}");
            Ok(())
        })?;
    }
    lab.finish();
    Ok(())
}
