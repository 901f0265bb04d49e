//! Tests the messages about ports, on a host or for a user that cannot see them directly.

use std::time::Duration;

use anyhow::ensure;
use serde_json::{Value, json};
use weft_testbed::{Lab, Stop, eventually};

const TIMEOUT: Duration = Duration::from_mins(1);

#[test]
fn commands_name_the_ports_of_other_hosts() -> anyhow::Result<()> {
    let lab = Lab::cluster(2)?;
    let one = lab.host(1);
    let two = lab.host(2);
    lab.create_network("app")?;
    let web = two.container("web")?;
    web.attach("app", "-p 8000:80")?;

    let expected = json!([{"host_port": 8000, "container_port": 80, "protocol": "tcp"}]);
    eventually(TIMEOUT, "h1 shows the port of h2", || {
        for command in ["ps", "inspect web"] {
            let entry = &one.weft_json(command)?[0];
            ensure!(entry["host_ports"] == expected && entry.get("ports").is_none(), "{entry}");
        }
        one.weft("port web")?.refused(1, &["on h2", "8000->80/tcp"])
    })?;
    let local = &two.weft_json("ps")?[0];
    ensure!(local["host_ports"] == expected && local["ports"] == expected, "{local}");

    let mistyped = one.weft("publish wbe 80 --port 8080 --network app")?;
    let warning = "service wbe matches no container on network app";
    ensure!(mistyped.code == 0 && mistyped.stderr.contains(warning), "{mistyped}");
    let correct = one.weft("publish web 80 --port 8081 --network app")?;
    ensure!(correct.code == 0 && !correct.stderr.contains("matches no"), "{correct}");

    two.stop_agent(Stop::Killed)?;
    let entry = &one.weft_json("ps")?[0];
    ensure!(entry.get("host_ports") == Some(&Value::Null), "{entry}");
    one.weft("port web")?.refused(1, &["on h2", "did not report"])?;
    lab.finish();
    Ok(())
}

#[test]
fn check_without_root_does_not_blame_the_agent() -> anyhow::Result<()> {
    let lab = Lab::cluster(1)?;
    let host = lab.host(1);
    // The user may be unable to enter the build directory.
    host.sh("install -m 755 $(command -v weft) /run/unprivileged-weft")?;

    let command = "setpriv --reuid 65534 --regid 65534 --clear-groups /run/unprivileged-weft check";
    let ran = host.exec(&["sh", "-c", command])?;

    let ports = ran.stdout.lines().find(|line| line.contains(" ports "));
    ensure!(ports.is_some_and(|line| line.starts_with('-') && line.contains("root")), "{ran}");
    ensure!(ran.code == 5 && !ran.stdout.contains("stop it"), "{ran}");
    lab.finish();
    Ok(())
}
