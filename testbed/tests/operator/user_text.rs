//! Text that users supply: names in any spelling, control characters and credentials.

use std::{fs, os::unix::fs::PermissionsExt as _, time::Duration};

use anyhow::ensure;
use weft_testbed::{Lab, eventually};

const TIMEOUT: Duration = Duration::from_mins(1);

#[test]
fn names_and_ids_resolve_alike_in_every_command() -> anyhow::Result<()> {
    let lab = Lab::cluster(2)?;
    let host = lab.host(1);
    lab.create_network("back")?;
    let (web, client) = (host.container("web")?, host.container("client")?);
    web.attach("Back", "-p 8080:80")?;
    client.attach("BACK", "--alias cli.example")?;
    let listed = host.weft_json("ps")?;
    let short = |field: &str| listed[0][field].as_str().unwrap_or_default()[..12].to_uppercase();

    for filter in [
        "--network Back".to_owned(),
        "--node H1".to_owned(),
        format!("--network {} --node {}", short("network_id"), short("node_id")),
    ] {
        ensure!(
            host.weft_json(&format!("ps {filter}"))? == listed,
            "{filter} lists other endpoints"
        );
    }
    for empty in ["ps --node H2", "ps --network Host"] {
        ensure!(host.weft_json(empty)? == serde_json::json!([]), "`{empty}` lists endpoints");
    }
    for unknown in [
        "ps --network nowhere",
        "ps --network container:nowhere",
        "ps --node nowhere",
        "service ls --network nowhere",
        "policy ls nowhere",
        "port nowhere",
        "ping nowhere",
        "ping web.nowhere",
        "drain nowhere",
    ] {
        host.weft(unknown)?.refused(1, &["nowhere"])?;
    }
    for command in [
        "network inspect Back None",
        "resolve Web --network Back",
        "port Web",
        "ping H2",
        "ping Web.Back --from CLI.example",
        "trace Client Web",
        "drain Web --undo",
        "issuer add H2",
        "detach Web --network Back",
        "node rm H2",
    ] {
        eventually(TIMEOUT, command, || host.weft(command)?.ok())?;
    }
    lab.finish();
    Ok(())
}

#[test]
fn control_characters_and_credentials_do_not_leak() -> anyhow::Result<()> {
    let lab = Lab::cluster(1)?;
    let host = lab.host(1);
    let text = "k=secret\nLINE\u{1b}[2J\u{9b}";
    host.weft_args(&["network", "create", "app", "--label", text])?.ok()?;
    let web = host.container("web")?;
    web.attach("app", "--label name=secret")?;
    let create = "service create web --network app --check http:80/?key=secret --check-fall 1 \
        --check-header Authorization:secret --check-body secret --label";
    host.weft_args(&create.split_whitespace().chain([text]).collect::<Vec<_>>())?.ok()?;

    for command in ["network inspect app", "service inspect web", "service ls --format json"] {
        let printed = host.weft(command)?.ok()?;
        let has_control = printed.contains(|c: char| c.is_control() && c != '\n');
        let has_line = printed.lines().any(|line| line.starts_with("LINE"));
        ensure!(printed.contains("LINE") && !has_control && !has_line, "{command}: {printed:?}");
    }
    for option in ["--dns-search", "--hostname", "--add-host", "--alias"] {
        let run =
            ["run", "--network", "app", "--name", "job", option, "a\nb:10.0.0.1", "--", "true"];
        host.weft_args(&run)?.refused(2, &[option])?;
    }

    let file = host.dir().join("bundle.tar");
    fs::write(&file, "")?;
    fs::set_permissions(&file, fs::Permissions::from_mode(0o644))?;
    eventually(TIMEOUT, "the health check fails", || host.finding("service-down", &[]))?;
    let content = host.sh(&format!("weft bundle {0} >/dev/null; tar -xOf {0}", file.display()))?;
    ensure!(content.contains("authorization") && content.contains("service-down"), "{content}");
    ensure!(!content.contains("secret"), "{content}");
    ensure!(fs::metadata(&file)?.permissions().mode() & 0o777 == 0o600, "the bundle is readable");
    lab.finish();
    Ok(())
}
