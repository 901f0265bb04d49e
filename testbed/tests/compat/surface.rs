//! Runs one scenario on two hosts and compares what it exposes with the released snapshots.

use std::{fs, time::Duration};

use anyhow::Context as _;
use serde_json::Value;
use weft_testbed::{DockerApi, Flow, Host, Stop, api_call, eventually, pace};

use crate::{
    recording,
    scenario::Scenario,
    shapes,
    snapshot::{self, Lines},
};

const TIMEOUT: Duration = Duration::from_mins(1);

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
    if let Some(release) = snapshot::recording() {
        recording::record(&release)?;
    }

    let mut seen = Observed::default();
    let scenario = Scenario::start(|host, command| seen.run(host, command, ""))?;
    let Scenario { lab, local, remote, .. } = &scenario;
    let host = lab.host(1);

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
    scenario.finish();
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
