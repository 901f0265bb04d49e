//! Compares `weft policy suggest` with that of release 0.5.0, on the same journal and containers.

use std::{collections::BTreeSet, fs, path::Path, time::Duration};

use anyhow::{Context as _, ensure};
use serde_json::Value;
use weft_testbed::{Docker, Engine as _, Host, Stop, eventually, pace, release_binary};

use super::{TIMEOUT, install};

/// Each container's service, project, command, ports and calls. A call with `+` stays open.
const CONTAINERS: [[&str; 5]; 13] = [
    ["web", "shop", "a", "70", "admin:70"],
    ["admin", "shop", "b", "70", "web:70"],
    ["kv1", "kv", "a", "70", "+kv2:70 tool:70"],
    ["kv2", "kv", "b", "70", "+kv1:70"],
    ["tool", "kv", "c", "70", "kv1:70"],
    ["zoo1", "zoo", "a", "70 71", "+zoo2:70"],
    ["zoo2", "zoo", "a", "70", "+zoo1:71"],
    ["zoo3", "zoo", "a", "70", "+zoo1:71 +zoo2:70"],
    ["db1", "", "a", "70", "+db2:70"],
    ["db2", "", "a", "70", "+db1:70"],
    ["mq1", "one", "a", "70", "+mq2:70"],
    ["mq2", "two", "a", "70", "+mq1:70"],
    ["client", "blog", "a", "", "web:70 kv1:70 zoo2:70 db1:70 mq1:70"],
];

#[test]
#[ignore = "needs release 0.5.0: run `make test-upgrade`"]
fn suggestion_allows_no_more_than_that_of_0_5_0() -> anyhow::Result<()> {
    let previous = release_binary("WEFT_0_5_0")?;
    let (lab, dockers) = Docker::on_cluster(1)?;
    let (host, current) = (lab.host(1), fs::read_link(lab.host(1).dir().join("bin/weft"))?);
    host.sh("weft network create app --docker; weft policy deny app --audit")?;
    start(&dockers[0])?;
    for policy in [
        "deny app --audit",
        "deny app --from tool --port 22",
        "deny app --to admin",
        "allow app --from client --to kv1.kv --port 70",
    ] {
        host.weft(&format!("policy {policy}"))?.ok()?;
        let (old, new) = (allowed_by(host, &previous)?, allowed_by(host, &current)?);
        ensure!(new.is_subset(&old), "after `{policy}`: {:?}", &new - &old);
        if policy.ends_with("--audit") {
            let (member, guess) = ("client.blog kv2.kv 70", "client.blog admin.shop 70");
            ensure!(new.contains(member) && !new.contains(guess), "{new:?}");
            ensure!(old.contains(guess), "{old:?}");
        }
    }
    lab.finish();
    Ok(())
}

fn start(docker: &Docker) -> anyhow::Result<()> {
    for [name, project, command, ports, _] in CONTAINERS {
        let label = if project.is_empty() { "other" } else { "com.docker.compose.project" };
        let script = format!(
            "docker run -d --network app --name {name} -l {label}={project} -e PORTS='{ports}' \
             weft-test sh -c 'for p in $PORTS; do nc -ll -p $p -e cat & done; sleep 3600' {command}"
        );
        docker.script(&script)?.ok()?;
    }
    for [name, .., calls] in CONTAINERS {
        for call in calls.split(' ') {
            let to = call.trim_start_matches('+').replace(':', " ");
            eventually(TIMEOUT, call, || docker.sh(name, &format!("nc {to} -e true")))?;
            if call.starts_with('+') {
                docker.run(&format!("exec -d {name} nc {to} -e sleep 3600"))?;
            }
        }
    }
    Ok(())
}

/// Returns the connections that the suggestion of `binary` allows, as `FROM TO PORT`.
fn allowed_by(host: &Host, binary: &Path) -> anyhow::Result<BTreeSet<String>> {
    install(host, binary)?;
    host.stop_agent(Stop::Gracefully)?;
    host.start_agent()?;
    // A restarted agent inspects the containers one by one, and its clusters change meanwhile.
    let suggestion = eventually(TIMEOUT, "the agent knows the images", || {
        let earlier = host.weft_json("policy suggest app")?["clusters"].to_string();
        pace(Duration::from_secs(2));
        let suggestion = host.weft_json("policy suggest app")?;
        let clusters = suggestion["clusters"].to_string();

        let is_complete = clusters.contains("kv2") && clusters.contains("tool");
        ensure!(is_complete && !clusters.contains("unknown image"), "{clusters}");
        ensure!(clusters == earlier, "{earlier} became {clusters}");
        Ok(suggestion)
    })?;
    let mut all = BTreeSet::new();
    let policies = suggestion["policies"].as_array().context("no policies")?;
    for policy in policies.iter().filter(|it| it["action"] == "allow") {
        ensure!(policy["port_ranges"].is_null(), "cannot compare {policy}");
        let [from, to] = ["from", "to"].map(|end| text(&policy[end]));
        let listed: &[Value] = policy["ports"].as_array().map_or(&[], Vec::as_slice);
        let covers = |port: &u16| listed.is_empty() || listed.iter().any(|it| it["port"] == *port);
        all.extend(
            [22, 70, 71].into_iter().filter(covers).map(|port| format!("{from} {to} {port}")),
        );
    }
    Ok(all)
}

/// Joins the name and the label values of a selector with dots.
fn text(selector: &Value) -> String {
    let labels = selector["labels"].as_object().into_iter().flat_map(|all| all.values());
    let parts = [&selector["name"]].into_iter().chain(labels);
    Vec::from_iter(parts.map(|it| it.as_str().unwrap_or("*"))).join(".")
}
