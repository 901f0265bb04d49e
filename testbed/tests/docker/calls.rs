//! Compares a real daemon's plugin calls with those that the driver's model must make.

use std::{env, fs, path::Path, time::Duration};

use anyhow::ensure;
use weft_testbed::{Daemon, Docker, Engine as _, Lab, Stop, eventually};

const TIMEOUT: Duration = Duration::from_mins(1);
const RECORDINGS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../agent/engines/docker/src/model");
/// The calls that change nothing.
const QUERIES: [&str; 4] = ["Activate", ".Get", "OperInfo", "Discover"];

/// `WEFT_RECORD_CALLS=1` writes the recording instead.
#[test]
fn daemon_makes_the_recorded_calls() -> anyhow::Result<()> {
    let lab = Lab::cluster(1)?;
    let (host, log) = (lab.host(1), lab.dir().join("calls.log"));
    host.stop_agent(Stop::Gracefully)?;
    let agent = format!(
        "WEFT_LOG=weft_daemon::engines::docker::plugin=debug exec weft agent 2>{}",
        log.display()
    );
    let _agent = Daemon::start(host, "logging-agent", &["sh", "-c", &agent])?;
    eventually(TIMEOUT, "the agent responds", || host.status())?;
    let docker = Docker::start(&lab, 1)?;
    docker.create_network("-o weft.gateway=true app")?;
    docker.run(
        "create --init --name web --network app --restart always -p 8080:80 weft-test sleep 1d",
    )?;

    let (mut text, mut seen) = (String::new(), calls(&log)?.len());
    for event in [
        "start",
        "stop",
        "start",
        "shutdown",
        "boot",
        "crash",
        "boot",
        "crash",
        "boot with live restore",
        "stop",
    ] {
        match event {
            // The inspection waits for the last call.
            "start" | "stop" => {
                drop(docker.script(&format!("docker {event} web; docker inspect web"))?.ok()?)
            }
            "shutdown" => docker.stop_daemon("TERM")?,
            "crash" => docker.stop_daemon("KILL")?,
            "boot" => docker.start_daemon(&[])?,
            _ => docker.start_daemon(&["--live-restore"])?,
        }
        let all = calls(&log)?;
        text += &format!("{event}\n{}", all[seen..].concat());
        seen = all.len();
    }
    let release = match docker.run("version -f {{.Server.Version}}")?[..2].parse()? {
        ..28 => 20,
        28 => 28,
        29.. => 29,
    };
    let path = format!("{RECORDINGS}/calls-{release}.txt");
    if env::var_os("WEFT_RECORD_CALLS").is_some() {
        fs::write(&path, &text)?;
    }
    ensure!(text == fs::read_to_string(&path)?, "the calls differ from {path}:\n{text}");
    lab.finish();
    Ok(())
}

fn calls(log: &Path) -> anyhow::Result<Vec<String>> {
    let call = |line: &str| {
        let method = line.split_once("Docker plugin call method=")?.1.split(' ').next()?;
        let is_named = method.ends_with("RequestAddress") && line.contains("endpoint.name");
        let name = if is_named { " with the name" } else { "" };
        QUERIES.iter().all(|it| !method.contains(it)).then(|| format!("  {method}{name}\n"))
    };
    Ok(fs::read_to_string(log)?.lines().filter_map(call).collect())
}
