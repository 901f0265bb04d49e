//! Runs the manual's systemd unit, which keeps a plain process on a network.

use anyhow::{Context as _, ensure};
use weft_testbed::{Block, Lab, Machine};

use super::{boot, given, succeeds, tree};

const MAIN_PID: &str = "systemctl show -P MainPID files";

#[test]
#[ignore = "needs a systemd image: run `make test-systemd`"]
fn process_returns_after_a_crash_and_a_reboot() -> anyhow::Result<()> {
    let lab = Lab::builder().hosts(2).build()?;
    let mut machines = boot(&lab)?;
    let mut server = machines.remove(0);
    let client = machines.remove(0);
    server.sh("./weft install; weft up; weft network create appnet")?;
    let token = server.sh("weft token create")?;
    client.sh(&format!("./weft install; echo {token} | weft up --token-file -"))?;

    let pid = succeeds(&client, "weft run --network appnet --name client -d -- sleep 1000000")?;
    let get = format!("nsenter -t {pid} -n -m curl -fsS -m 3 http://files:8000/ | grep hello");
    install_unit(&server)?;
    succeeds(&client, &get)?;
    server.sh("./busybox ps -o user,args | grep '^www-data *busybox httpd'")?;

    let started = server.sh(MAIN_PID)?;
    server.sh("systemctl restart weft")?;
    succeeds(&client, &get)?;
    ensure!(server.sh(MAIN_PID)? == started, "the agent's restart also restarted the process");

    server.sh("systemctl kill --signal KILL files")?;
    succeeds(&server, "test $(systemctl show -P NRestarts files) -ge 1")?;
    succeeds(&client, &get)?;

    drop(server);
    lab.host(1).power_off()?;
    lab.power_on(1)?;
    server = Machine::boot(lab.host(1), &tree()?, &given(&lab)?)?;
    let boot_id = "cat /proc/sys/kernel/random/boot_id";
    ensure!(server.sh(boot_id)? == lab.host(1).sh(boot_id)?, "the system has the old boot ID");
    succeeds(&client, &get)?;

    stop_waits_for_a_request(&server)?;
    lab.finish();
    Ok(())
}

fn install_unit(machine: &Machine) -> anyhow::Result<()> {
    let blocks = Block::read("../docs/guides/other-runtimes.md".as_ref())?;
    let unit = blocks.iter().find(|block| block.text.contains("[Service]"));
    let unit = &unit.context("the guide has no systemd unit")?.text;

    machine.sh(&format!(
        "install busybox /usr/local/bin; echo hello >/srv/index.html
         cat >/etc/systemd/system/files.service <<'END'\n{unit}\nEND
         systemctl enable --now files"
    ))?;
    Ok(())
}

/// Stops the unit in the middle of a request, and checks that the request still gets its response.
fn stop_waits_for_a_request(machine: &Machine) -> anyhow::Result<()> {
    let response = machine.sh(r#"weft run --network appnet --name slow -- bash -ec '
        exec 3<>/dev/tcp/files/8000
        printf "GET / HTTP/1.0\r\n" >&3
        systemctl stop --no-block files
        sleep 2
        printf "\r\n" >&3
        cat <&3'"#)?;
    ensure!(response.ends_with("hello"), "the stop interrupted the request: {response:?}");

    succeeds(machine, "test $(systemctl show -P MainPID files) = 0")?;
    Ok(())
}
