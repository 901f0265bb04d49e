//! Commands that ask on a terminal refuse without one, and succeed with `--force`.

use std::time::Duration;

use anyhow::ensure;
use weft_testbed::{Host, Lab, Ran, eventually};

use crate::snapshot::{self, Lines};

/// Command N closes the port 900N, which a label of the container `siteN` publishes.
const CLOSING: [&str; 7] = [
    "service create site0 --network app",
    "publish other 9001:80 --network app",
    "service update other --publish-add 9002:80",
    "apply -f /run/site3.toml",
    "run --network app --name job -p 9004:80 -- true",
    "attach /run/netns/box --network app --name box -p 9005:80",
    "network update app --label-ports 9007",
];

#[test]
fn exit_statuses_of_side_effects_are_kept() -> anyhow::Result<()> {
    let lab = Lab::cluster(2)?;
    let (one, two) = (lab.host(1), lab.host(2));
    lab.create_network("app --label-ports 9000-9007")?;
    one.sh("ip netns add box; echo '[network.app.service.site3]' >/run/site3.toml")?;

    let mut lines = Lines::default();
    for (index, command) in CLOSING.into_iter().enumerate() {
        let site = one.container(&format!("site{index}"))?;
        site.attach("app", &format!("--label weft.publish=900{index}:80"))?;
        let is_open = || {
            let service = one.weft_json(&format!("service inspect site{index}"))?;
            ensure!(service[0]["published"][0]["here"] == "open", "{service}");
            Ok(())
        };
        eventually(TIMEOUT, "the port is open", is_open)?;

        record(one, command, &mut lines)?
            .refused(1, &[&format!("port 900{index}/tcp"), "--force"])?;
        is_open()?;
        record(one, &forced(command), &mut lines)?.ok()?;
    }

    one.weft("issuer add h2")?.ok()?;
    eventually(TIMEOUT, "h2 is an issuer", || two.weft("token create")?.ok())?;
    record(two, "node rm h1", &mut lines)?.refused(1, &["CA key", "--force"])?;
    record(two, &forced("node rm h1"), &mut lines)?.ok()?;

    snapshot::check("side-effects", &lines)?;
    lab.finish();
    Ok(())
}

/// Runs `command` without a terminal, and adds its exit status to `lines`.
fn record(host: &Host, command: &str, lines: &mut Lines) -> anyhow::Result<Ran> {
    let ran = host.weft(command)?;
    lines.insert(format!("weft {command} exits {}", ran.code));
    Ok(ran)
}

fn forced(command: &str) -> String {
    match command.split_once(" -- ") {
        Some((options, program)) => format!("{options} --force -- {program}"),
        None => format!("{command} --force"),
    }
}

const TIMEOUT: Duration = Duration::from_mins(1);
