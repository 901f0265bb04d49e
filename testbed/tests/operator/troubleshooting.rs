//! The diagnostic commands: `weft trace`, `ping`, `check` and `bundle`.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use serde_json::Value;
use weft_testbed::{Echo, Host, Lab, eventually};

const TIMEOUT: Duration = Duration::from_mins(1);

#[test]
fn trace_names_a_port_without_ipv6() -> anyhow::Result<()> {
    let lab = Lab::cluster(1)?;
    lab.create_network("app")?;
    let (host, web) = (lab.host(1), lab.host(1).container("web")?);
    host.sh("ip address add 2001:db8::11/64 dev eth0 nodad")?;
    web.attach("app", "-p 8080:80")?;
    eventually(TIMEOUT, "the trace has the cause", || {
        let ran = host.weft("trace web [2001:db8::11]:8080")?;
        ensure!(ran.stdout.contains("network app has no IPv6 subnet"), "{ran}");
        Ok(())
    })?;
    lab.finish();
    Ok(())
}

#[test]
fn diagnostics_name_the_failing_step() -> anyhow::Result<()> {
    let lab = Lab::cluster(2)?;
    let (one, two) = (lab.host(1), lab.host(2));
    lab.create_network("app --subnet 10.40.0.0/24")?;
    lab.create_network("other --subnet 10.41.0.0/24")?;
    let client = one.container("client")?;
    client.attach("app", "")?;
    let web = two.container("web")?;
    web.attach("app", "--ip 10.40.0.80 -p 8080:80 -p 8081:81")?;
    let foreign = two.container("foreign")?;
    foreign.attach("other", "--ip 10.41.0.9")?;
    let _program = Echo::start(&web, 80)?;
    client.reaches("web", TIMEOUT)?;
    one.weft("service create shop --network app --vip 10.40.0.100 --port 80:80")?.ok()?;
    one.weft("publish shop 8082:80")?.ok()?;
    two.weft("publish foreign 8083-8084:83-84")?.ok()?;

    let healthy = [
        (one, "trace client h2:8080"),
        (two, "trace h1 h2:8080"),
        (one, "trace client web:80"),
        (one, "ping h2"),
        (one, "ping web --from client"),
        (one, "check"),
        (two, "check"),
        (two, "trace client web"),
    ];
    for (host, command) in healthy {
        eventually(TIMEOUT, &format!("`weft {command}` succeeds on {}", host.name()), || {
            let failed = failed(host, command)?;
            ensure!(failed.is_empty(), "{failed:?}");
            Ok(())
        })?;
    }
    ensure!(failed(one, "trace h1 h2:8081")? == ["socket", "probe"]);
    ensure!(failed(one, "trace h2 127.0.0.1:80")? == ["address"]);
    eventually(TIMEOUT, "`weft ps` shows the ports of h2 on a terminal", || {
        let table = one.sh("script -qec 'weft ps' /dev/null")?;
        let cells = ["8080-8081->80-81/tcp", "8083-8084->83-84/tcp"];
        ensure!(cells.iter().all(|it| table.contains(it)), "{table}");
        Ok(())
    })?;
    ensure!(!one.weft("ps")?.ok()?.contains("PORTS"), "a script gets a new column");
    let bundle = one.sh("weft bundle - | tar -t")?;
    ensure!(bundle.contains("weft/h2/events.json") && !bundle.contains(".error"), "{bundle}");

    let in_web = |script: &str| web.sh(script).map(drop);
    let on_two = |script: &str| two.sh(script).map(drop);
    let drop_udp = "nft 'add table inet t; add chain inet t i { type filter hook input priority 0; }; \
                    add rule inet t i udp dport 4789 drop'";
    let drop_tcp = "nft 'add table inet t; add chain inet t i { type filter hook input priority 0; }; \
                    add rule inet t i tcp dport 80 drop'";
    let undo = "nft delete table inet t";
    let narrow = |bytes: &str| lab.narrow(2, bytes.parse().ok());
    let nothing = "true";
    // Each case: where to run the scripts, the injection, the repair, the trace target, and the
    // first step that should fail.
    type Act<'a> = &'a dyn Fn(&str) -> anyhow::Result<()>;
    let deny = "weft policy deny app --from client --to web >/run/policy";
    let faults: [(Act<'_>, &str, &str, &str, &str); 14] = [
        (&on_two, nothing, nothing, "10.99.0.12:8081", "socket"),
        (&on_two, nothing, nothing, "10.99.0.11:8082", "backend"),
        (&on_two, nothing, nothing, "10.99.0.11:8084", "socket"),
        (&on_two, nothing, nothing, "nosuch:80", "name"),
        (&on_two, nothing, nothing, "10.40.0.99:80", "address"),
        (&on_two, nothing, nothing, "10.41.0.9:80", "network"),
        (&on_two, nothing, nothing, "web:81", "socket"),
        (&on_two, nothing, nothing, "shop:81", "service"),
        (&on_two, nothing, nothing, "shop:80", "backend"),
        (
            &in_web,
            "ip addr del 10.40.0.80/24 dev eth0",
            "ip addr add 10.40.0.80/24 dev eth0",
            "web:80",
            "interface",
        ),
        (&in_web, drop_tcp, undo, "web:80", "probe"),
        (&on_two, deny, "weft policy rm app $(cat /run/policy)", "web:80", "policy"),
        (&on_two, drop_udp, undo, "web:80", "vxlan"),
        (&narrow, "1400", "", "web:80", "underlay"),
    ];
    for (act, inject, repair, target, expected) in faults {
        act(inject)?;
        eventually(
            TIMEOUT,
            &format!("{inject}: the trace to {target} fails at step {expected}"),
            || {
                let failed = failed(one, &format!("trace client {target}"))?;
                ensure!(failed.first().is_some_and(|part| part == expected), "{failed:?}");
                Ok(())
            },
        )?;
        act(repair)?;
    }
    lab.finish();
    Ok(())
}

/// Runs a diagnostic command and returns the `part` of each failed step.
fn failed(host: &Host, command: &str) -> anyhow::Result<Vec<String>> {
    let ran = host.weft(&format!("{command} --format json"))?;
    let steps: Vec<Value> = serde_json::from_str(&ran.stdout)
        .with_context(|| format!("the output is not a JSON list of steps: {ran}"))?;
    let failed = steps.iter().filter(|step| step["outcome"] == "failed");
    let failed: Vec<String> =
        failed.filter_map(|step| step["part"].as_str().map(str::to_owned)).collect();
    ensure!(ran.code == if failed.is_empty() { 0 } else { 5 }, "{ran}");
    Ok(failed)
}
