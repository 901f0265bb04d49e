//! Networks created by the CNI plugin, and the choice of the default route.

use anyhow::{Context as _, ensure};
use serde_json::json;
use weft_testbed::eventually;

use crate::{
    TIMEOUT,
    call::{Call, cluster, conf, in_namespace},
};

#[test]
fn create_option_and_default_route_selection() -> anyhow::Result<()> {
    let lab = cluster(2)?;
    let host = lab.host(1);
    host.sh("ip netns add a; ip netns add b")?;
    let mut made = conf("1.0.0", "made");
    made["create"] = json!(true);
    made["subnet"] = json!("10.50.0.0/24");
    made["mtu"] = json!(1300);
    let first = Call::new(host, "ADD", &made, "a").ok()?;
    ensure!(
        first["ips"][0]["address"].as_str().is_some_and(|a| a.starts_with("10.50.0.")),
        "{first}"
    );
    let mut second = conf("1.0.0", "other-name");
    second["network"] = json!("second");
    second["create"] = json!(true);
    second["internal"] = json!(true);
    let result = Call::new(host, "ADD", &second, "a").ifname("net1").ok()?;
    ensure!(result["routes"] == json!([]), "{result}");
    in_namespace(host, "a", "ip link show net1")?;
    let routes = in_namespace(host, "a", "ip route")?;
    ensure!(routes.matches("default").count() == 1, "{routes}");

    let mut none = made.clone();
    none["isDefaultGateway"] = json!(false);
    let result = Call::new(host, "ADD", &none, "b").ok()?;
    ensure!(result["routes"] == json!([]), "{result}");
    ensure!(!in_namespace(host, "b", "ip route")?.contains("default"), "unexpected default route");
    second["isDefaultGateway"] = json!(true);
    Call::new(host, "ADD", &second, "b").ifname("net1").refused(100, "isDefaultGateway")?;
    ensure!(!in_namespace(host, "b", "ip -o link")?.contains("net1"), "net1 was not removed");

    // On the second host, ADD reuses the existing network.
    let other = lab.host(2);
    other.sh("ip netns add a")?;
    eventually(TIMEOUT, "h2 has the network", || other.weft("network inspect made")?.ok())?;
    Call::new(other, "ADD", &made, "a").ok()?;
    let target = first["ips"][0]["address"].as_str().and_then(|a| a.split('/').next());
    let target = target.context("the result has no address")?.to_owned();
    eventually(TIMEOUT, "the containers reach each other", || {
        in_namespace(other, "a", &format!("ping -n -c 1 -W 1 {target}"))
    })?;

    for (call, ifname) in [(&made, "eth0"), (&second, "net1")] {
        Call::new(host, "DEL", call, "a").ifname(ifname).ok()?;
    }
    lab.finish();
    Ok(())
}

/// An explicit priority decides the default route, regardless of the order of attachment.
#[test]
fn default_route_follows_gateway_priority() -> anyhow::Result<()> {
    let lab = cluster(1)?;
    let host = lab.host(1);
    host.sh("ip netns add a")?;
    for n in 1..=4 {
        lab.create_network(&format!("net{n} --subnet 10.5{n}.0.0/24"))?;
    }
    let mut confs: Vec<_> = (1..=4).map(|n| conf("1.0.0", &format!("net{n}"))).collect();
    confs[1]["isDefaultGateway"] = json!(true);
    confs[2]["isDefaultGateway"] = json!(true);
    confs[3]["gatewayPriority"] = json!(7);
    let default_route_via = |n: u8| {
        let route = format!("default via 10.5{n}.0.1 dev eth{n}");
        eventually(TIMEOUT, &route, || {
            let routes = in_namespace(host, "a", "ip route")?;
            ensure!(routes.contains(&route) && routes.matches("default").count() == 1, "{routes}");
            Ok(())
        })
    };
    let add = |n: usize| Call::new(host, "ADD", &confs[n - 1], "a").ifname(IFNAMES[n - 1]);
    let via = |n: u8| json!([{"dst": "0.0.0.0/0", "gw": format!("10.5{n}.0.1")}]);
    ensure!(add(1).ok()?["routes"] == via(1), "the first network did not get the default route");
    default_route_via(1)?;
    let second = add(2).ok()?;
    ensure!(second["routes"] == via(2), "{second}");
    default_route_via(2)?;
    add(3).refused(100, "gatewayPriority")?;
    default_route_via(2)?;
    let fourth = add(4).ok()?;
    ensure!(fourth["routes"] == via(4), "{fourth}");
    default_route_via(4)?;
    for (n, left) in [(4, 2), (2, 1)] {
        Call::new(host, "DEL", &confs[n - 1], "a").ifname(IFNAMES[n - 1]).ok()?;
        default_route_via(left)?;
    }
    lab.finish();
    Ok(())
}

const IFNAMES: [&str; 4] = ["eth1", "eth2", "eth3", "eth4"];
