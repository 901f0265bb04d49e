//! LXC containers, using the configuration from the documentation.

use std::{path::Path, time::Duration};

use anyhow::{Context as _, ensure};
use weft_testbed::{Block, Lab, eventually, make_image};

const TIMEOUT: Duration = Duration::from_mins(1);

#[test]
fn lxc_hooks_attach_and_detach() -> anyhow::Result<()> {
    let lab = Lab::cluster(2)?;
    let host = lab.host(1);
    lab.create_network("appnet")?;
    let web = lab.host(2).container("web")?;
    web.attach("appnet", "")?;

    let recipes = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/guides/other-runtimes.md");
    let recipe = Block::read(&recipes)?.into_iter().find(|block| block.text.contains("lxc.hook"));
    let recipe = recipe.context("the page has no LXC configuration block")?.text;
    let image = make_image(lab.dir())?.display().to_string();
    // Name the container's cgroup after the lab, so that it is removed with the lab's other
    // cgroups.
    let group = lab
        .dir()
        .file_name()
        .context("the lab directory has no name")?
        .to_string_lossy()
        .into_owned();
    host.sh(&format!(
        "mkdir -p /var/lib/lxc/box/rootfs
         cd /var/lib/lxc/box
         tar -C rootfs -xf {image}
         echo nameserver 127.0.0.11 >rootfs/etc/resolv.conf
         cat >config <<'END'\n{recipe}
lxc.cgroup.dir = {group}-lxc
lxc.init.cmd = /bin/sleep 1000000\nEND
         lxc-start -n box"
    ))?;
    eventually(TIMEOUT, "web reaches the LXC container by name", || {
        web.exec(&["ping", "-c1", "-W1", "box"])?.ok()
    })?;
    host.sh("lxc-attach -n box -- ping -c 1 -W 5 web")?;
    host.sh("lxc-stop --kill -n box")?;
    eventually(TIMEOUT, "the container is detached", || {
        let known = host.weft("ps")?.ok()?;
        ensure!(!known.contains("box"), "{known}");
        Ok(())
    })?;
    // LXC leaves empty cgroups behind. If the test fails earlier, the next engine test removes
    // them. `find` complains of the cgroups that other tests remove meanwhile.
    let groups =
        format!("find /sys/fs/cgroup -depth -type d -path '*/{group}-lxc*' | xargs -r rmdir");
    host.sh(&groups)?;
    lab.finish();
    Ok(())
}
