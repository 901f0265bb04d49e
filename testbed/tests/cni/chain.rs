//! The CNI plugin chained with other plugins in one configuration list.

use anyhow::{Context as _, ensure};
use serde_json::{Value, json};
use weft_testbed::eventually;

use crate::{
    TIMEOUT,
    call::{Call, cluster, conf, in_namespace, local_endpoints, run},
};

/// `portmap` needs an interface that is routed to the host. The `bridge` plugin creates that
/// interface, and weft adds a second one.
#[test]
fn chain_supports_portmap_and_dns() -> anyhow::Result<()> {
    let lab = cluster(2)?;
    lab.create_network("app --subnet 10.40.0.0/24")?;
    let host = lab.host(1);
    host.sh("ip netns add a")?;
    let client = lab.host(2).container("client")?;
    client.attach("app", "")?;
    let chain = [
        json!({
            "type": "bridge", "bridge": "cni0", "isDefaultGateway": true, "ipMasq": true,
            "ipam": {"type": "host-local", "ranges": [[{"subnet": "172.26.0.0/24"}]]},
        }),
        json!({
            "type": "portmap", "capabilities": {"portMappings": true},
            "runtimeConfig": {"portMappings": [
                {"hostPort": 8088, "containerPort": 80, "protocol": "tcp"},
            ]},
        }),
        json!({"type": "weft-cni", "network": "app", "ifname": "weft0"}),
    ];
    let env = |verb: &str| {
        [
            ("CNI_COMMAND", verb),
            ("CNI_CONTAINERID", "a"),
            ("CNI_NETNS", "/run/netns/a"),
            ("CNI_IFNAME", "eth0"),
            ("CNI_PATH", "/usr/lib/cni"),
        ]
        .map(|(name, value)| (name.to_owned(), value.to_owned()))
    };
    let call = |verb: &str, plugin: &Value, prev: &Value| {
        let mut conf = plugin.clone();
        conf["cniVersion"] = json!("1.0.0");
        conf["name"] = json!("chain");
        if !prev.is_null() {
            conf["prevResult"] = prev.clone();
        }
        let program = match plugin["type"].as_str().context("the plugin has no `type`")? {
            "weft-cni" => "weft-cni".to_owned(),
            stock => format!("/usr/lib/cni/{stock}"),
        };
        let (code, answer) = run(host, &env(verb), &conf.to_string(), &program)?;
        ensure!(code == 0, "{verb} {program}: {answer}");
        Ok(answer)
    };
    let mut result = Value::Null;
    for plugin in &chain {
        result = call("ADD", plugin, &result)?;
    }
    let of = |ifname: &str| {
        let interfaces = result["interfaces"].as_array()?;
        let index = interfaces.iter().position(|interface| interface["name"] == ifname)?;
        result["ips"].as_array()?.iter().find(|ip| ip["interface"] == index)?["address"].as_str()
    };
    ensure!(of("eth0").is_some_and(|ip| ip.starts_with("172.26.0.")), "{result}");
    ensure!(of("weft0").is_some_and(|ip| ip.starts_with("10.40.0.")), "{result}");
    ensure!(result["dns"]["nameservers"] == json!(["127.0.0.11", "10.40.0.1"]), "{result}");
    let routes = in_namespace(host, "a", "ip route")?;
    ensure!(routes.contains("default via 172.26.0.1"), "{routes}");
    // Run CHECK only for weft. `bridge` expects every address on its own interface, and `portmap`
    // expects IPv6 rules that it never created, so such a chain needs `disableCheck`.
    call("CHECK", &chain[2], &result)?;

    // The web server exits when the host is powered off.
    in_namespace(host, "a", "setsid busybox httpd -f -p 80 -h /etc </dev/null >/dev/null 2>&1 &")?;
    let ask = "exec 3<>/dev/tcp/10.99.0.11/8088
               printf 'GET /hostname HTTP/1.0\r\n\r\n' >&3; cat <&3";
    for from in [lab.host(2), host] {
        eventually(TIMEOUT, &format!("port 8088 responds to {}", from.name()), || {
            let output = from.exec(&["timeout", "1", "bash", "-ec", ask])?.ok()?;
            ensure!(output.contains("200 OK"), "{output}");
            Ok(())
        })?;
    }
    client.reaches("a", TIMEOUT)?;

    for plugin in chain.iter().rev() {
        call("DEL", plugin, &result)?;
    }
    ensure!(local_endpoints(host)? == 0, "an endpoint was not removed");
    ensure!(
        in_namespace(host, "a", "ip -o link")?.lines().count() == 1,
        "an interface was not removed"
    );
    lab.finish();
    Ok(())
}

/// Imitates the standard `tuning` plugin, which changes the MAC address and MTU after weft's ADD.
#[test]
fn mac_change_by_later_plugin_is_followed() -> anyhow::Result<()> {
    let lab = cluster(2)?;
    lab.create_network("app")?;
    let host = lab.host(1);
    host.sh("ip netns add a")?;
    let client = lab.host(2).container("client")?;
    client.attach("app", "")?;
    let mut result = Call::new(host, "ADD", &conf("1.0.0", "app"), "a").ok()?;
    client.reaches("a", TIMEOUT)?;
    in_namespace(host, "a", "ip link set eth0 address 02:11:22:33:44:55 mtu 1300")?;
    client.reaches("a", TIMEOUT)?;
    result["interfaces"][0]["mac"] = json!("02:11:22:33:44:55");
    eventually(TIMEOUT, "CHECK accepts the new MAC address", || {
        Call::new(host, "CHECK", &conf("1.0.0", "app"), "a").prev(&result).ok()
    })?;
    let shown = in_namespace(host, "a", "ip link show eth0")?;
    ensure!(shown.contains("mtu 1300"), "{shown}");
    lab.finish();
    Ok(())
}
