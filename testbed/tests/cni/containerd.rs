//! The CNI plugin called by containerd's client, with an agent on each host.

use std::time::Duration;

use anyhow::ensure;
use weft_testbed::{Containerd, Lab, Stop, eventually};

const TIMEOUT: Duration = Duration::from_mins(1);
const CONFLIST: &str = include_str!("../../../deploy/cni/weft.conflist");

#[test]
fn containerd_containers_connect_across_hosts() -> anyhow::Result<()> {
    let lab = Lab::cluster(2)?;
    lab.create_network("app --subnet 10.40.0.0/24")?;
    let one = Containerd::start(&lab, 1, CONFLIST)?;
    let two = Containerd::start(&lab, 2, CONFLIST)?;
    let web = one.container("web", "10.40.0.1")?;
    let client = two.container("client", "10.40.0.1")?;
    // containerd passes only its container id, `NAMESPACE-NAME`, which becomes the DNS name.
    client.reaches("default-web", TIMEOUT)?;
    web.reaches("default-client", TIMEOUT)?;
    web.reaches("default-client.app", TIMEOUT)?;
    let routes = web.sh("ip route")?;
    ensure!(routes.contains("default via 10.40.0.1 dev eth0"), "{routes}");
    web.pings(&lab.router().to_string())?;

    // Removing a container removes its endpoint, even if its namespace still exists.
    one.remove("web")?;
    eventually(TIMEOUT, "the name no longer resolves", || match client.resolve("default-web") {
        Ok(found) => anyhow::bail!("{found:?}"),
        Err(_) => Ok(()),
    })?;
    let again = one.container("web", "10.40.0.1")?;
    client.reaches("default-web", TIMEOUT)?;
    again.reaches("default-client", TIMEOUT)?;

    // While the agent is down, running containers stay connected and new ones fail to start.
    lab.host(1).stop_agent(Stop::Killed)?;
    let address = again.sh("ip -o -4 addr show eth0 | awk '{print $4}' | cut -d/ -f1")?;
    client.pings(&address)?;
    ensure!(
        one.container("late", "10.40.0.1").is_err(),
        "a container started while the agent was down"
    );
    // A container that exits right after the agent restarts is still cleaned up.
    lab.host(1).start_agent()?;
    one.remove("web")?;
    two.remove("client")?;
    for host in lab.hosts() {
        eventually(TIMEOUT, &format!("{} lists no endpoints", host.name()), || {
            let endpoints = host.weft_json("ps")?;
            ensure!(endpoints.as_array().is_some_and(Vec::is_empty), "{endpoints}");
            Ok(())
        })?;
    }
    lab.finish();
    Ok(())
}
