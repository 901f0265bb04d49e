//! Runs one scenario on two hosts and compares what it exposes with the released snapshots.

use std::{fs, time::Duration};

use anyhow::{Context as _, ensure};
use serde_json::{Value, json};
use weft_testbed::{
    DockerApi, Echo, Flow, Host, Lab, Stop, Upstream, api_call, eventually, pace, plugin_call,
};

use crate::{
    shapes,
    snapshot::{self, Lines},
    stored_state,
};

const TIMEOUT: Duration = Duration::from_secs(60);

/// Commands that build the cluster's state. Together they use every stored record type.
const SETUP: &[&str] = &[
    "network create lan -d bridge --icc=false --internal",
    "service create web --network app --port 80 --check tcp:80 --affinity 1m -p 8080:80 \
     --label a=b --reset-after 9s",
    "policy deny app --to db",
    "policy allow app --from web --to db --port 5432",
    "policy deny app --from db --to-cidr 192.0.2.0/24 --port 443",
    "policy deny app --to web --audit",
    "network update app --label-ports 9000-9009 --docker-api traefik.",
    "service create pair --network app --port 80 --prefer standby \
     -p published=8082,target=80,allow-from=192.0.2.0/24",
    "policy allow app --from db --to-domain *.example.com --port 443",
    "service create media --network app --port 80 -p 7000-7009:7000-7009/udp",
    "network update secret --docker",
    "network create locked --subnet 10.43.0.0/24",
    "network create monitored --subnet 10.44.0.0/24 --metrics",
    "service create db.shop --network locked --port 5432",
    "policy deny locked",
    "policy allow locked --from api.shop --to db.shop --port 5432-5439",
    "policy allow locked --from api.shop --to-host --port 25",
    "policy allow locked --from api.shop --resolve example.org",
    "policy deny locked --from api.shop --resolve example.net",
    "policy allow locked --from job,weft.project= --to db.shop --port 5432",
    "expose app",
    "token create --uses 2",
    "issuer add h2",
];

/// Commands that change nothing, so they can be repeated until the cluster has converged.
const QUERIES: &[&str] = &[
    "authority ls",
    "events",
    "flows",
    "inspect web1",
    "issuer ls",
    "network inspect app --verbose",
    "network ls",
    "node members",
    "nodes",
    "policy ls",
    "policy suggest app",
    "port web1",
    "ps",
    "resolve web2",
    "service inspect web",
    "service ls",
    "status",
    "token ls",
    "version",
    "why web2",
];

/// Commands that run once, in this order, after the queries.
const CHANGES: &[&str] = &[
    "ping h2",
    "trace web1 web2:80",
    "policy deny app --to web --dry-run",
    "network create tmp --opt mtu=1400 --opt multicast=true --opt transient=false",
    "attach /run/netns/box --network tmp --name box -p 9200:80",
    "service create box --network tmp --port 80",
    "service update box --spread random",
    "publish box 80 --port 9201",
    "unpublish box 80",
    "service rm box",
    "attach /run/netns/idle --network tmp --name idle",
    "drain idle --timeout 30s",
    "drain idle --undo",
    "drain h2 --timeout 30s",
    "drain h2 --undo",
    "drain h9",
    "detach idle",
    "detach box",
    "network rm tmp",
    "apply -f /run/shop.toml --dry-run",
    "apply -f /run/shop.toml",
    "apply -f /run/empty.toml --prune",
    "apply -f /run/missing.toml",
    "export",
    "node rename h2 other",
    "node rename other h2",
    "hide app",
    "issuer rm h2",
    "network inspect missing",
    "network create app",
    "no-such-command",
    "nodes --socket /run/missing.sock",
];

/// Creates the namespaces and files that `CHANGES` use.
const PREPARE_CHANGES: &str = r#"
ip netns add box
ip netns add idle
echo 'owner = "shop"' | tee /run/empty.toml >/run/shop.toml
echo '[network.store]
service.cart.port = 80
policy = [{ action = "deny", to = "cart" }]' >>/run/shop.toml
"#;

const LIST_KERNEL_OBJECTS: &str = r#"
list() {
  for link in $($1 ls /sys/class/net); do
    case $link in wf* | v* | br0 | up0) ;; *) continue ;; esac
    echo "$2 link $link $($1 cat /sys/class/net/$link/ifalias)"
  done
  $1 nft list ruleset | awk -v place="$2" '
    $1 == "table" { table = $2 " " $3 }
    table ~ /weft/ && $1 ~ /^(chain|set|map)$/ && $2 ~ /^[a-z-]+[46]?$/ { print place, table, $1, $2 }'
}
list "" host
for name in $(ls /run/netns | grep ^weft-); do list "ip netns exec $name" "$name"; done
"#;

#[test]
fn released_surface_is_kept() -> anyhow::Result<()> {
    let lab = Lab::builder().hosts(2).build()?;
    let _upstream = Upstream::start(&lab, |_| vec![[198, 51, 100, 7].into()])?;
    lab.form_cluster()?;
    let host = lab.host(1);
    lab.create_network("app --ipv6 --label a=b --subnet 10.40.0.0/24 --aux-address nas=10.40.0.9")?;
    lab.create_network("secret --encrypted --subnet 10.42.0.0/24")?;
    let mut containers = Vec::new();
    for (index, host) in (1..).zip(lab.hosts()) {
        let container = host.container(&format!("web{index}"))?;
        container.attach(
            "app",
            "--service web --alias www --label weft.scrape=true -p 8081:80 \
             --label traefik.enable=true --label weft.port=80",
        )?;
        container.attach("secret", "")?;
        containers.push((Echo::start(&container, 80)?, container));
    }
    let (local, remote) = (&containers[0].1, &containers[1].1);
    let mut seen = Observed::default();
    for command in SETUP {
        ensure!(seen.run(host, command, "")? == 0, "`weft {command}` failed");
    }
    lab.host(2).weft("policy deny secret --from web2 --to db")?.ok()?;
    create_docker_network(host)?;
    local.reaches("web2.secret", TIMEOUT)?;
    eventually(TIMEOUT, "the service answers", || {
        local.exec(&["bash", "-c", "cat </dev/tcp/web.app/80"])?.ok()
    })?;
    // The service may have chosen the client itself, and such a connection leaves no flow.
    eventually(TIMEOUT, "the other backend answers", || {
        local.exec(&["bash", "-c", "cat </dev/tcp/web2.app/80"])?.ok()
    })?;
    let labelled = host.container("labelled")?;
    labelled.attach("app", "--service blog --label weft.publish=9000:80")?;
    let drained = host.container("drained")?;
    drained.attach("app", "--service blog --label weft.publish=9000:80")?;
    host.weft("drain drained")?.ok()?;
    // An unknown destination creates the drop counter, and a detached name creates `names.json`.
    ensure!(local.ping("10.42.0.200").is_err(), "an unused address answers");
    let former = host.container("former")?;
    former.attach("app", "")?;
    former.detach("app")?;
    host.weft("status --wait 50s")?.ok()?;

    if snapshot::recording().is_some() {
        // Lets health checks, path probes and the peer cache settle.
        pace(Duration::from_secs(15));
    }
    eventually(TIMEOUT, "the queries show the released surface", || {
        seen.query(host)?;
        snapshot::check("metrics", &seen.metrics)?;
        snapshot::check("kernel", &seen.kernel)?;
        snapshot::check("docker-api", &seen.docker_api)?;
        snapshot::check("state-files", &seen.state_files)?;
        snapshot::check("queries", &seen.queries)
    })?;
    let document = api_call(host, "GET", "/v1/openapi.json", "")?.body;
    snapshot::check("http-api", &shapes::openapi(&document))?;
    if let Some(release) = snapshot::recording() {
        ensure!(!local.resolve("www.example.com")?.is_empty(), "no lookup is stored");
        stored_state::record(host, &release)?;
    }

    host.sh(PREPARE_CHANGES)?;
    for command in CHANGES {
        seen.run(host, command, "")?;
    }
    let address = local.on("app")?.ip4.context("no IPv4 address")?;
    let flow = Flow::start(remote, local, address.into(), Duration::from_millis(100))?;
    seen.run(host, "drain web1 --timeout 1s", " (open connection)")?;
    seen.run(host, "drain h1 --timeout 1s", " (open connection)")?;
    seen.run(host, "drain h1 --undo", "")?;
    flow.stop()?;
    lab.host(2).stop_agent(Stop::Killed)?;
    eventually(TIMEOUT, "a finding appears", || {
        host.status()?["findings"].get(0).map(drop).context("no findings")
    })?;
    let status = host.weft("status --format json")?;
    seen.commands.insert(format!("weft status (node down) exits {}", status.code));
    let status: Value = serde_json::from_str(&status.stdout)?;
    for field in ["findings", "unknown_nodes"] {
        let name = format!("weft status (node down) .{field}");
        shapes::json(&name, &status[field], &mut seen.commands);
    }
    for command in ["node block h2", "node unblock h2", "node rm h2"] {
        seen.run(host, command, "")?;
    }
    snapshot::check("commands", &seen.commands)?;
    lab.finish();
    Ok(())
}

/// The lines collected for each snapshot.
#[derive(Default)]
struct Observed {
    commands: Lines,
    queries: Lines,
    docker_api: Lines,
    metrics: Lines,
    kernel: Lines,
    state_files: Lines,
}

impl Observed {
    fn run(&mut self, host: &Host, command: &str, note: &str) -> anyhow::Result<i32> {
        run(host, command, note, &mut self.commands)
    }

    fn query(&mut self, host: &Host) -> anyhow::Result<()> {
        for command in QUERIES {
            run(host, command, "", &mut self.queries)?;
        }
        for path in ["/v1/ready", "/v1/sd/prometheus", "/v1/networks/missing"] {
            let response = api_call(host, "GET", path, "")?;
            let name = format!("GET {path} {} ", response.status);
            shapes::json(&name, &response.body, &mut self.queries);
        }
        let docker = DockerApi::of(host, "app")?;
        for path in ["/version", "/info", "/containers/json", "/containers/web1/json", "/networks"]
        {
            shapes::json(&format!("GET {path} "), &docker.get(path)?, &mut self.docker_api);
        }
        shapes::metrics(host.metrics()?.text(), &mut self.metrics);
        let objects = host.sh(LIST_KERNEL_OBJECTS)?;
        self.kernel.extend(objects.lines().map(|line| shapes::mask(line.trim_end())));
        // Timers write the two histories, so only the recorded state has them reliably.
        let list = "find * -type f ! -name '.*' ! -name flows.json ! -name lookups.json";
        for file in host.sh(&format!("cd /var/lib/weft; {list}"))?.lines() {
            let name = shapes::mask(file.trim_end_matches(".json"));
            if file.ends_with(".json") {
                let bytes = fs::read(host.dir().join("lib/weft").join(file))?;
                let name = format!("{name}.json ");
                shapes::json(&name, &serde_json::from_slice(&bytes)?, &mut self.state_files);
            } else {
                self.state_files.insert(name);
            }
        }
        let backup = serde_json::from_str(&host.weft("backup")?.ok()?)?;
        shapes::json("weft backup ", &backup, &mut self.state_files);
        Ok(())
    }
}

/// Adds a command's exit code and the shape of its JSON output to `lines`.
fn run(host: &Host, command: &str, note: &str, lines: &mut Lines) -> anyhow::Result<i32> {
    let ran = host.weft(&format!("{command} --format json"))?;
    let words = command.split(' ').take_while(|word| !word.starts_with('-'));
    let name = format!("weft {}{note}", words.collect::<Vec<_>>().join(" "));
    lines.insert(format!("{name} exits {}", ran.code));
    for value in serde_json::Deserializer::from_str(&ran.stdout).into_iter().map_while(Result::ok) {
        shapes::json(&format!("{name} "), &value, lines);
    }
    Ok(ran.code)
}

/// Calls the Docker plugin as the daemon would, so that the agent writes `docker.json`.
fn create_docker_network(host: &Host) -> anyhow::Result<()> {
    let (network, endpoint) = ("a".repeat(64), "b".repeat(64));
    let options = json!({"weft.network": "shop", "weft.keep": "true", "weft.bandwidth": "10mbit",
        "com.docker.network.driver.mtu": "1400", "weft.gateway": "true",
        "com.docker.network.host_ipv4": host.address(),
        "com.docker.network.bridge.host_binding_ipv4": "127.0.0.1"});
    let create_network = json!({
        "NetworkID": network,
        "Options": {"com.docker.network.generic": options},
        "IPv4Data": [{"AddressSpace": "weft", "Pool": "10.41.0.0/24", "Gateway": "10.41.0.1/24"}],
    });
    for (method, body) in [
        ("IpamDriver.RequestPool", json!({"AddressSpace": "weft", "Pool": "10.41.0.0/24"})),
        ("NetworkDriver.CreateNetwork", create_network),
        (
            "NetworkDriver.CreateEndpoint",
            json!({"NetworkID": network, "EndpointID": endpoint,
                "Interface": {"Address": "10.41.0.7/24"}}),
        ),
    ] {
        let response = plugin_call(host, method, &body.to_string())?.body;
        ensure!(response.get("Err").or_else(|| response.get("Error")).is_none(), "{response}");
    }
    Ok(())
}
