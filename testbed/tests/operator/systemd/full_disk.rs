//! Restarts under the unit, while a logger takes every block that becomes free.

use anyhow::ensure;
use weft_testbed::{Lab, eventually};

use super::{TIMEOUT, boot, serve, succeeds};

/// The agent's journal shares the small file system with its state.
const SMALL_DISK: &str = "mount -t tmpfs -o size=24m tmpfs /mnt
    for directory in /var/lib/weft /var/log/journal; do
      mkdir -p $directory /mnt$directory; mount --bind /mnt$directory $directory
    done
    systemctl restart systemd-journald; journalctl --flush";
const LOGGER: &str = "systemd-run -u logger -p StandardError=null \
    sh -c 'while :; do cat /dev/zero >>/mnt/application.log; sleep 0.05; done'";
const CRASH: &str = "pid=$(systemctl show -P MainPID weft); kill -KILL $pid
    while [ -e /proc/$pid ] || ! systemctl -q is-active weft; do sleep 0.05; done";

#[test]
#[ignore = "needs a systemd image: run `make test-systemd`"]
fn agent_restarts_while_a_logger_fills_the_disk() -> anyhow::Result<()> {
    let lab = Lab::builder().hosts(2).build()?;
    let machines = boot(&lab)?;
    let [one, two] = &machines[..] else { unreachable!() };
    two.sh(SMALL_DISK)?;
    let token = one.sh("./weft install >/dev/null; weft up >/dev/null; weft token create")?;
    two.sh(&format!("./weft install; echo {token} | weft up --token-file -"))?;
    one.sh("echo hello >/srv/index.html; weft network create app --encrypted")?;
    serve(one, "--network app --name web")?;
    let client = serve(two, "--network app --name client")?;
    let request = format!("nsenter -t {client} -n -m timeout 3 /root/busybox wget -qO- web");
    succeeds(two, &request)?;

    two.sh(LOGGER)?;
    let is_reported = "weft status | grep 'cannot store changes.*state-unwritable'";
    succeeds(one, is_reported)?;
    for restart in ["systemctl restart weft", CRASH, "systemctl restart weft", CRASH] {
        two.sh(restart)?;
        let pid = two.sh("systemctl show -P MainPID weft")?;

        succeeds(two, &request)?;
        succeeds(one, is_reported)?;
        ensure!(two.sh("systemctl show -P MainPID weft")? == pid, "the new agent has exited");
    }

    two.sh("systemctl stop logger; rm /mnt/application.log")?;
    eventually(TIMEOUT, "a container starts again", || serve(two, "--network app --name late"))?;
    one.sh("weft status --all --wait 60s")?;
    lab.finish();
    Ok(())
}
