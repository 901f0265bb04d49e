//! CNI calls that are interrupted, repeated or made while the agent is down.

use std::thread;

use anyhow::ensure;
use serde_json::json;
use weft_testbed::{Stop, eventually};

use crate::{
    TIMEOUT,
    call::{Call, cluster, conf, in_namespace, local_endpoints},
};

#[test]
fn interrupted_calls_leak_no_endpoints() -> anyhow::Result<()> {
    let lab = cluster(1)?;
    lab.create_network("app --subnet 10.40.0.0/24")?;
    lab.create_network("db --subnet 10.41.0.0/24")?;
    let host = lab.host(1);
    let (app, db) = (conf("1.1.0", "app"), conf("1.1.0", "db"));
    host.sh("ip netns add a; ip netns add b; ip netns add c")?;

    // ADD is idempotent, because the runtime may retry after losing the result.
    let first = Call::new(host, "ADD", &app, "a").ok()?;
    let again = Call::new(host, "ADD", &app, "a").ok()?;
    ensure!(first == again, "{first} {again}");
    ensure!(local_endpoints(host)? == 1, "a repeated ADD created a second endpoint");

    // A container restarts with the same id in a new namespace.
    host.sh("ip netns delete a; ip netns add a")?;
    let result = Call::new(host, "ADD", &app, "a").ok()?;
    Call::new(host, "CHECK", &app, "a").prev(&result).ok()?;
    eventually(TIMEOUT, "only one endpoint remains", || match local_endpoints(host)? {
        1 => Ok(()),
        n => Err(anyhow::anyhow!("{n}")),
    })?;

    // CHECK reports differences between `prevResult` and the actual state.
    let mut other = result.clone();
    other["ips"][0]["address"] = json!("10.40.0.99/24");
    Call::new(host, "CHECK", &app, "a").prev(&other).refused(101, "10.40.0.99")?;
    Call::new(host, "CHECK", &app, "a").refused(7, "prevResult")?;
    Call::new(host, "CHECK", &app, "b").prev(&result).refused(101, "not attached")?;
    host.sh("ip -n a route delete default")?;
    Call::new(host, "CHECK", &app, "a").prev(&result).refused(101, "default route")?;
    host.sh("ip -n a address flush dev eth0")?;
    Call::new(host, "CHECK", &app, "a").prev(&result).refused(101, "lost")?;

    // containerd calls DEL after deleting the namespace, with an empty CNI_NETNS.
    host.sh("ip netns delete a")?;
    Call::new(host, "DEL", &app, "a").without_namespace().ok()?;
    ensure!(local_endpoints(host)? == 0, "an endpoint was not removed");

    // GC removes only CNI attachments of its own network that the runtime does not list as valid.
    host.weft("attach /run/netns/c --network app --name mine")?.ok()?;
    Call::new(host, "ADD", &app, "a").refused(3, "/run/netns/a")?;
    host.sh("ip netns add a")?;
    for id in ["a", "b"] {
        Call::new(host, "ADD", &app, id).ok()?;
    }
    Call::new(host, "ADD", &db, "a").ifname("eth1").ok()?;
    ensure!(local_endpoints(host)? == 4, "expected four endpoints");
    Call::new(host, "GC", &app, "").ok()?;
    ensure!(local_endpoints(host)? == 4, "GC without a list removed an endpoint");
    let mut keep = app.clone();
    keep["cni.dev/valid-attachments"] = json!([{"containerID": "b", "ifname": "eth0"}]);
    ensure!(Call::new(host, "GC", &keep, "").ok()?.is_null(), "GC should print nothing");
    let left = host.weft_json("ps")?;
    let names: Vec<_> = left.as_array().into_iter().flatten().map(|e| &e["name"]).collect();
    let kept = ["b", "mine"].iter().all(|kept| names.iter().any(|name| *name == kept));
    ensure!(local_endpoints(host)? == 3 && kept, "{left}");
    ensure!(
        in_namespace(host, "a", "ip -o link")?.contains("eth1"),
        "GC removed the interface of another network"
    );
    ensure!(!in_namespace(host, "a", "ip -o link")?.contains("eth0"), "GC did not remove eth0");

    // STATUS and DEL with and without a running agent.
    Call::new(host, "STATUS", &app, "").ok()?;
    Call::new(host, "STATUS", &conf("1.1.0", "nowhere"), "").refused(50, "nowhere")?;
    host.stop_agent(Stop::Killed)?;
    Call::new(host, "STATUS", &app, "").refused(50, "weft.sock")?;
    host.sh("ip netns delete b")?;
    Call::new(host, "DEL", &app, "b").ok()?;
    // Calls made while the agent is down wait for it to start.
    thread::scope(|scope| {
        let add = scope.spawn(|| Call::new(host, "ADD", &app, "a").ok());
        let del = scope.spawn(|| Call::new(host, "DEL", &db, "a").ifname("eth1").ok());
        eventually(TIMEOUT, "both plugin processes are waiting", || {
            host.sh("[ $(pgrep -xc weft-cni) = 2 ]")
        })?;
        host.start_agent()?;
        add.join().expect("the ADD thread should not panic")?;
        del.join().expect("the DEL thread should not panic")
    })?;
    eventually(TIMEOUT, "the agent removes the endpoint whose namespace was deleted", || {
        match local_endpoints(host)? {
            2 => Ok(()),
            n => Err(anyhow::anyhow!("{n}")),
        }
    })?;
    Call::new(host, "DEL", &db, "a").ifname("eth1").ok()?;
    Call::new(host, "VERSION", &app, "").ok()?;
    lab.finish();
    Ok(())
}
