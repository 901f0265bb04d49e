//! Every command prints only JSON with `--format json`.

use std::{collections::BTreeSet, fs, time::Duration};

use anyhow::{Context as _, ensure};
use serde_json::Value;
use weft_testbed::{Daemon, Docker, Host, Lab, eventually};

/// Commands that print no result: two servers, a shell script, and another program's output.
const WITHOUT_RESULT: [&str; 4] = ["agent", "docker relay", "completion", "compose exec"];

/// Each command and its arguments, in an order in which all succeed. `$DIR` is a scratch directory.
const COMMANDS: &[(&str, &str)] = &[
    ("up", ""),
    ("init", "--name solo --state-dir $DIR/solo"),
    ("backup", ""),
    ("token create", ""),
    ("token ls", ""),
    ("token rm", "$(weft token ls | awk 'NR == 2 { print $1 }')"),
    ("node add", "--ssh \"sh $DIR/ssh\" h2"),
    ("nodes", ""),
    ("node ls", ""),
    ("network create", "app"),
    ("network update", "app --label-ports 8000"),
    ("network ls", ""),
    ("network inspect", "app"),
    ("docker setup", ""),
    ("docker network create", "shop"),
    ("attach", "/run/netns/box --network app --name box -p 8080:80"),
    ("run", "--network app --name job -d -- sleep 600"),
    ("expose", "app"),
    ("ps", ""),
    ("inspect", "box"),
    ("version", ""),
    ("port", "box"),
    ("resolve", "box"),
    ("why", "box"),
    ("ping", "box"),
    ("trace", "box job"),
    ("check", ""),
    ("status", ""),
    ("top", "--interval 200ms"),
    ("flows", ""),
    ("events", ""),
    ("flows", ""),
    ("bundle", "$DIR/bundle.tar"),
    ("service create", "web --network app"),
    ("service update", "web --spread random"),
    ("service ls", ""),
    ("service inspect", "web"),
    ("publish", "web 81"),
    ("unpublish", "web 81"),
    ("service rm", "web"),
    ("policy deny", "app"),
    ("policy allow", "app --to box"),
    ("policy learn", "app --from box"),
    ("policy ls", ""),
    ("policy suggest", "app"),
    ("export", ""),
    ("apply", "-f $(weft export >$DIR/all.toml; echo $DIR/all.toml)"),
    ("policy rm", "app $(weft policy ls | awk 'NR > 1 { print $1 }')"),
    ("drain", "job"),
    ("hide", "app"),
    ("detach", "box"),
    ("network rm", "--force app"),
    ("issuer add", "h2"),
    ("issuer ls", ""),
    ("issuer rm", "h2"),
    ("node members", ""),
    ("node connect", "10.99.0.12"),
    ("node admit", "$(cat $DIR/h2.id)"),
    ("node rename", "h2 db"),
    ("node block", "$(cat $DIR/h2.id)"),
    ("node unblock", "$(cat $DIR/h2.id)"),
    ("node rm", "$(cat $DIR/h2.id)"),
    ("join", "$(weft token create) --name spare --state-dir $DIR/spare"),
    ("authority ls", ""),
    ("authority replace", ""),
    ("install", "--root $DIR/root"),
];

#[test]
fn every_command_prints_json() -> anyhow::Result<()> {
    let lab = Lab::cluster(2)?;
    let host = lab.host(1);
    let _docker = Docker::start(&lab, 1)?;
    // A stand-in for `ssh` that reports h2, which is already a member, as the added host.
    let nodes = lab.host(2).weft_json("nodes")?;
    fs::write(host.dir().join("ssh"), format!("cat <<'END'\n{nodes}\nEND\n"))?;
    let status = lab.host(2).status()?;
    fs::write(host.dir().join("h2.id"), status["node"]["id"].as_str().context("no node ID")?)?;
    host.sh("ip netns add box")?;

    let mut wrong: Vec<anyhow::Error> = Vec::new();
    let mut tested = BTreeSet::from(WITHOUT_RESULT);
    let mut run = |command: &'static str, arguments: &str| {
        tested.insert(command);
        wrong.extend(check_json(host, command, arguments).err());
    };
    for (command, arguments) in COMMANDS {
        run(command, arguments);
    }
    let all = installed_commands(host)?;
    run("uninstall", "--root $DIR/root");

    let dashboard = Daemon::start(host, "dashboard", &["weft", "dashboard", "--format", "json"])?;
    eventually(Duration::from_mins(1), "the dashboard prints its URL as JSON", || {
        let printed: Value = serde_json::from_str(&dashboard.log())?;
        printed["url"].as_str().map(drop).context("no URL")
    })?;
    tested.insert("dashboard");
    // `firewalls::purge` checks this command's output on a host with private files.
    tested.insert("purge");
    // `docker::compose` checks this one, which needs Compose 2.
    tested.insert("compose check");
    // `docker::deploy` checks these, which also need SSH.
    tested.extend([
        "compose deploy",
        "compose down",
        "compose logs",
        "compose ps",
        "compose restart",
    ]);
    // `systemd::node_upgrade` checks this one, which needs systemd.
    tested.insert("node upgrade");

    ensure!(wrong.is_empty(), "{wrong:#?}");
    let tested: BTreeSet<String> = tested.iter().map(|name| name.replace(' ', "-")).collect();
    let differing: Vec<_> = all.symmetric_difference(&tested).collect();
    ensure!(differing.is_empty(), "COMMANDS must list every command; it differs in {differing:?}");
    drop(dashboard);
    lab.finish();
    Ok(())
}

fn check_json(host: &Host, command: &str, arguments: &str) -> anyhow::Result<()> {
    let script = format!("DIR={}; weft --format json {command} {arguments}", host.dir().display());
    let ran = host.exec(&["sh", "-c", &script])?;
    // Diagnostic commands exit with status 5 if they find a problem.
    ensure!(matches!(ran.code, 0 | 5), "{ran}");
    let values = serde_json::Deserializer::from_str(&ran.stdout).into_iter();
    let values: Vec<Value> = values.collect::<Result<_, _>>().with_context(|| ran.to_string())?;
    let is_stream = command == "drain" && !values.is_empty();
    ensure!(values.len() == 1 || is_stream, "expected one JSON value: {ran}");
    Ok(())
}

/// Returns the leaves of the command tree, such as `network-create`. `weft install` walks that tree
/// to write one man page for each command.
fn installed_commands(host: &Host) -> anyhow::Result<BTreeSet<String>> {
    let pages = host.sh(&format!("ls {}/root/usr/local/share/man/man1", host.dir().display()))?;
    let names = || pages.lines().filter_map(|page| page.strip_circumfix("weft-", ".1"));
    let is_leaf = |name: &&str| !names().any(|other| other.starts_with(&format!("{name}-")));
    Ok(names().filter(is_leaf).map(str::to_owned).collect())
}
