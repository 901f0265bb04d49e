//! Runs the example that connects a QEMU guest, with a stand-in for QEMU.

use anyhow::{Context as _, ensure};
use weft_testbed::{Daemon, Lab, eventually};

use crate::TIMEOUT;

const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/examples/qemu/run-vm.sh");
const QEMU: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/cni/qemu.py");

#[test]
fn guest_joins_the_network_until_qemu_exits() -> anyhow::Result<()> {
    let lab = Lab::cluster(2)?;
    lab.create_network("appnet")?;
    let client = lab.host(2).container("client")?;
    client.attach("appnet", "")?;

    let host = lab.host(1);
    let dir = host.dir().display().to_string();
    host.sh(&format!("cd {dir}; echo guest >index.html; ln -s {QEMU} bin/qemu-system-x86_64"))?;
    let script = Daemon::start(host, "vm", &[SCRIPT, "appnet", "vm1", &dir])?;

    let page = eventually(TIMEOUT, "the guest serves its page", || {
        client.sh("curl -fsS -m 3 http://vm1/").with_context(|| script.log())
    })?;
    ensure!(page == "guest", "{page}");

    host.sh(&format!("touch {dir}/power-off"))?;
    eventually(TIMEOUT, "the guest is detached", || {
        let endpoints = host.weft("ps")?.ok()?;
        ensure!(!endpoints.contains("vm1"), "{endpoints}");
        Ok(())
    })?;
    lab.finish();
    Ok(())
}
