//! Podman containers as systemd units, using the files in `deploy/examples/quadlet`.

use std::{env, fs, path::Path};

use anyhow::Context as _;
use weft_testbed::{IMAGE, Lab, Machine, eventually, make_image};

const NETWORK: &str = include_str!("../../../deploy/examples/quadlet/app.network");
const CONTAINER: &str = include_str!("../../../deploy/examples/quadlet/web.container");

/// Podman settings for a system that is itself a container and has no cgroup controllers.
const PODMAN: &str =
    "[containers]\npids_limit = 0\n[engine]\nruntime = \"runc\"\nenable_port_reservation = false\n";
const POLICY: &str = r#"{"default":[{"type":"insecureAcceptAnything"}]}"#;

#[test]
#[ignore = "needs a newer Podman and systemd: run `make test-engines-next`"]
fn quadlet_units_connect_across_hosts() -> anyhow::Result<()> {
    let tree = env::var_os("WEFT_ENGINES_TREE")
        .context("WEFT_ENGINES_TREE is not set: run `make test-engines-next`")?;
    let lab = Lab::builder().hosts(2).build()?;
    let given = lab.dir().join("given");
    fs::create_dir(&given)?;
    fs::copy(make_image(lab.dir())?, given.join("image.tar"))?;
    fs::copy(lab.host(1).dir().join("bin/weft"), given.join("weft"))?;
    fs::write(given.join("containers.conf"), PODMAN)?;
    fs::write(given.join("policy.json"), POLICY)?;
    fs::write(given.join("app.network"), NETWORK)?;
    let machines = [(1, "web"), (2, "client")].map(|(index, name)| {
        let container = CONTAINER
            .replace("ContainerName=web", &format!("ContainerName={name}"))
            .replace("docker.io/library/busybox", &format!("localhost/{IMAGE}"));
        fs::write(given.join("web.container"), container)?;
        Machine::boot(lab.host(index), Path::new(&tree), &given)
    });
    let [one, two] = machines;
    let (one, two) = (one?, two?);
    for machine in [&one, &two] {
        machine.sh("mount -t tmpfs tmpfs /var/lib/containers
             mkdir -p /etc/containers/systemd /etc/containers/containers.conf.d
             cp containers.conf /etc/containers/containers.conf.d/weft.conf
             cp policy.json /etc/containers/
             podman import -q image.tar weft-test
             ./weft install")?;
    }
    one.sh("weft up")?;
    let token = one.sh("weft token create")?;
    two.sh(&format!("echo {token} | weft up --token-file -"))?;
    for machine in [&one, &two] {
        machine.sh("cp app.network web.container /etc/containers/systemd/
             systemctl daemon-reload
             systemctl start web || { journalctl --no-pager --lines=40 >&2; exit 1; }")?;
    }
    let reached = || two.sh("podman exec client timeout 3 wget -qO- http://web/passwd");
    eventually(std::time::Duration::from_secs(20), "web is reachable", reached)?;

    // The sandboxed agent runs Podman in a unit of its own, and reads the member's labels from it.
    one.sh(&format!(
        "weft policy deny app --to role=db --force
         podman run -d --network container:web --label role=db localhost/{IMAGE} sleep 1d"
    ))?;
    eventually(std::time::Duration::from_mins(1), "the policy applies", || {
        reached().err().context("it does not")
    })?;
    only_a_crash_is_reported(&one)?;
    lab.finish();
    Ok(())
}

fn only_a_crash_is_reported(machine: &Machine) -> anyhow::Result<()> {
    machine.sh(r"for name in stopped crashed looping; do
          sed -e s/NetworkAlias=.*/Label=weft.service=$name/ \
            -e 's/^ContainerName=.*/ContainerName='$name'\nStopTimeout=1/' \
            web.container >/etc/containers/systemd/$name.container
        done
        sed -i /^Restart=/d /etc/containers/systemd/crashed.container
        sed -i 's/^Exec=.*/Exec=timeout 2 sleep 9/' /etc/containers/systemd/looping.container
        systemctl daemon-reload
        systemctl start stopped crashed looping
        systemctl stop stopped
        kill -KILL $(podman inspect -f {{.State.Pid}} crashed)")?;
    let reports = |expected: [bool; 3]| {
        eventually(std::time::Duration::from_secs(90), &format!("{expected:?}"), || {
            let status = machine.sh("weft status --format json || true")?;
            let found = ["stopped", "crashed", "looping"]
                .map(|it| status.contains(&format!("journalctl -u {it}.service")));
            anyhow::ensure!(found == expected, "{status}");
            Ok(())
        })
    };
    reports([false, true, true])?;
    machine.sh("journalctl -u crashed.service; systemctl start crashed; systemctl stop looping")?;
    // A stop between two runs, or after the start limit, leaves the unit failed.
    machine.sh("systemctl reset-failed")?;
    reports([false; 3])
}
