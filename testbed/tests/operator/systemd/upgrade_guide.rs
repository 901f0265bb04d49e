//! Runs the commands of the upgrade guide, and checks the output that it shows.

use std::process::Command;

use anyhow::ensure;
use weft_testbed::{Block, Lab, previous_release};

use super::{boot, given};

#[test]
#[ignore = "needs a systemd image and the previous release: run `make test-systemd`"]
fn guide_upgrades_and_rolls_back() -> anyhow::Result<()> {
    let lab = Lab::builder().hosts(3).build()?;
    let (old, previous) = (given(&lab)?.join("old"), previous_release()?);
    ensure!(Command::new("strip").arg("-o").arg(old).arg(previous).status()?.success());
    let machines = boot(&lab)?;
    let one = &machines[0];
    machines[1..].iter().try_for_each(|machine| machine.accept_ssh_from(one))?;
    one.sh("./old install; weft up; weft node add root@h2 root@h3; weft status --all --wait 60s")?;
    let version = one.sh("./old --version | cut -d ' ' -f 2")?;

    let mut blocks = Block::read("../docs/guides/upgrades.md".as_ref())?;
    blocks.retain(|block| block.language == "sh");
    // The binary that the agents run after each step: an upgrade and a rollback, with dry runs.
    let binaries = ["old", "weft", "weft", "old"];
    ensure!(blocks.len() == binaries.len(), "the guide has other steps: {blocks:#?}");
    for (block, binary) in blocks.iter().zip(binaries) {
        let script = block.text.replace("0.9.0", &version);
        let printed = one.sh(&format!("exec 2>&1\n{script}"))?;
        block.check_output(&printed)?;
        for machine in &machines {
            machine.sh(&format!("cmp {binary} /proc/$(systemctl show -P MainPID weft)/exe"))?;
        }
    }
    lab.finish();
    Ok(())
}
