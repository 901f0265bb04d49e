//! Generates a Compose project over the keys that affect networking and storage.

use rand::{RngExt as _, SeedableRng as _, rngs::StdRng, seq::IndexedRandom as _};
use serde_json::{Value, json};

pub(super) const SERVICES: [&str; 5] = ["sa", "sb", "sc", "sd", "se"];
pub(super) const SECRET: &str = "not-for-the-file";
/// The names and addresses that a service can have, besides its own name.
pub(super) const TARGETS: &str = "alias named linked 10.71.0.17";

/// Each service serves its name on port 80, and leaves a file with its name in `/data`.
pub(super) fn generate(seed: u64) -> Value {
    let mut random = StdRng::seed_from_u64(seed);
    let mut services = json!({"debug": {"image": "weft-test", "command": "sleep 1d", "init": true, "profiles": ["debug"], "depends_on": ["sa"]}});
    for (at, name) in SERVICES.into_iter().enumerate() {
        services[name] = service(&mut random, at);
    }
    let mut any = || *SERVICES.choose(&mut random).expect("there are services");
    services[any()]["container_name"] = json!("named");
    services[any()]["networks"]["default"]["aliases"] = json!(["alias"]);
    services[any()]["networks"]["back"]["ipv4_address"] = json!("10.71.0.17");
    services["sidecar"] = json!({
        "image": "weft-test", "command": "sleep 1d", "stop_signal": "KILL",
        "network_mode": format!("service:{}", any()),
    });
    services["store"] = json!({
        "image": "weft-test", "pull_policy": "never", "command": "httpd -f", "stop_signal": "KILL",
        "volumes": ["orders:/data"],
    });
    services["client"] = json!({
        "image": "weft-test", "command": "sleep 1d", "stop_signal": "KILL", "depends_on": ["store"],
    });
    services["built"] = json!({"build": ".", "command": "sleep 1d", "stop_signal": "KILL"});
    services["job"] = json!({"image": "weft-test", "command": "true"});
    services["sa"]["depends_on"] = json!({"job": {"condition": "service_completed_successfully"}});
    services["se"]["links"] = json!(["sd:linked"]);
    let mut options = json!({"com.docker.network.driver.mtu": "1300"});
    for (key, value) in [("host_binding_ipv4", "127.0.0.1"), ("enable_icc", "true")] {
        if random.random() {
            options[format!("com.docker.network.bridge.{key}")] = json!(value);
        }
    }
    json!({
        "services": services,
        "volumes": {"shared": {}, "orders": {}},
        "networks": {
            "default": {"driver_opts": options, "enable_ipv6": random.random_bool(0.4)},
            "back": {"internal": true, "ipam": {"config": [{"subnet": "10.71.0.0/24"}]}},
        },
    })
}

fn service(random: &mut StdRng, at: usize) -> Value {
    let (name, port) = (SERVICES[at], 8000 + at);
    let script =
        format!("mkdir -p /data; touch /data/{name}; echo {name} >index.html; exec httpd -f");
    let mut service = json!({
        "image": if at == 0 { "with-volume" } else { "weft-test" },
        "command": ["sh", "-c", script], "stop_signal": "KILL", "restart": "always",
        "environment": {"PASSWORD": "${PASSWORD}"},
        "healthcheck": {"test": ["CMD", "true"], "interval": "3s"},
    });
    let networks =
        [json!({"default": {}}), json!({"back": {}}), json!({"default": {}, "back": {}})];
    service["networks"] = json!(networks.choose(random));
    match random.random_range(0..5) {
        0 => service["ports"] = json!([format!("{port}:80")]),
        1 => service["ports"] = json!([format!("127.0.0.1:{port}:80")]),
        _ => {}
    }
    let Some(earlier) = SERVICES[..at].choose(random) else { return service };
    match random.random_range(0..9) {
        0 | 1 => service["volumes"] = json!(["shared:/data"]),
        2 => service["volumes"] = json!(["/var/lib/files:/data"]),
        3 => service["volumes_from"] = json!([earlier]),
        _ => {}
    }
    match random.random_range(0..4) {
        0 => service["depends_on"] = json!([earlier]),
        1 => service["depends_on"] = json!({*earlier: {"condition": "service_healthy"}}),
        _ => {}
    }
    service
}
