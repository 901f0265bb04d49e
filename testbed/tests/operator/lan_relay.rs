//! Follows the manual's recipe for a NAS that only one host of the cluster can reach.

use std::{path::Path, time::Duration};

use anyhow::{Context as _, ensure};
use weft_testbed::{Block, Container, Daemon, Docker, Engine as _, IMAGE, Lab, eventually};

const TIMEOUT: Duration = Duration::from_secs(60);
const NAS: &str = "192.168.1.20";
/// The address of h2 in the LAN that it shares with the NAS.
const RELAY_HOST: &str = "192.168.1.12";

/// Builds the image `alpine/socat` from the image `$base` and this machine's program.
const SOCAT_IMAGE: &str = r#"
program=$(command -v socat)
docker create --name base $base
tar -ch $program $(ldd $program | grep -oE '/lib[^ ]+' | sort -u) | docker cp - base:/
docker commit --change "ENTRYPOINT [\"$program\"]" base alpine/socat
docker rm base"#;

#[test]
fn relay_reaches_the_nas_and_policies_cover_it() -> anyhow::Result<()> {
    let page = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/guides/outside-access.md");
    let mut blocks = Block::read(&page)?;
    blocks.retain(|block| block.text.contains(" nas"));
    let [relay, policies] = &blocks[..] else {
        anyhow::bail!("the guide has other blocks: {blocks:#?}")
    };

    let lab = Lab::builder().hosts(3).build()?;
    lab.form_cluster_of(2)?;
    let _nas = start_nas(&lab)?;
    let docker = Docker::start(&lab, 2)?;
    docker.script(&format!("set -e; base={IMAGE}{SOCAT_IMAGE}"))?.ok()?;
    lab.host(1).weft("network create appnet --docker")?.ok()?;
    eventually(TIMEOUT, "Docker has appnet", || {
        docker.script("docker network inspect appnet")?.ok()
    })?;

    let backup = client(&lab, 1, "backup")?;
    let other = client(&lab, 1, "other")?;
    let neighbour = client(&lab, 2, "neighbour")?;
    ensure!(connect(&backup, NAS).is_err(), "h1 reaches the NAS without a relay");

    follow(&lab, &docker, relay)?;
    for container in [&backup, &other, &neighbour] {
        reaches(container, "nas")?;
    }

    follow(&lab, &docker, policies)?;
    is_denied(&other, "nas")?;
    is_denied(&neighbour, "nas")?;
    reaches(&backup, "nas")?;

    // As the guide warns, only an egress policy closes the direct path from the relay's host.
    reaches(&neighbour, NAS)?;
    lab.host(1).weft(&format!("policy deny appnet --from neighbour --to-cidr {NAS}/32"))?.ok()?;
    is_denied(&neighbour, NAS)?;
    reaches(&backup, "nas")?;

    lab.finish();
    Ok(())
}

/// Moves h3 into a LAN with h2, and starts a server there that sends each client its address.
fn start_nas(lab: &Lab) -> anyhow::Result<Daemon> {
    let host = lab.host(2);
    let nas = lab.host(3);
    lab.underlay_sh(&format!("ip link set p3 netns {}", host.namespace()?.display()))?;
    host.sh(&format!("ip link set p3 up; ip addr add {RELAY_HOST}/24 dev p3"))?;
    nas.sh(&format!("ip addr flush dev eth0; ip addr add {NAS}/24 dev eth0"))?;

    Daemon::start(nas, "nas", &["socat", "TCP4-LISTEN:445,fork", "SYSTEM:echo $SOCAT_PEERADDR"])
}

fn client(lab: &Lab, host: u8, name: &str) -> anyhow::Result<Container> {
    let container = lab.host(host).container(name)?;
    container.attach("appnet", "")?;
    Ok(container)
}

fn follow(lab: &Lab, docker: &Docker, block: &Block) -> anyhow::Result<()> {
    for (index, command) in block.commands() {
        let host = lab.host(index);
        if host.name() == docker.host().name() {
            docker.script(&command)?.ok()?;
        } else {
            host.sh(&command)?;
        }
    }
    Ok(())
}

/// Connects to the NAS's port at `target`, and returns the address that the NAS sees.
fn connect(container: &Container, target: &str) -> anyhow::Result<String> {
    container.exec(&["socat", "-u", &format!("TCP4:{target}:445,connect-timeout=3"), "-"])?.ok()
}

fn reaches(container: &Container, target: &str) -> anyhow::Result<()> {
    eventually(TIMEOUT, &format!("{} reaches {target}", container.name()), || {
        let source = connect(container, target)?;
        ensure!(source == RELAY_HOST, "the NAS saw {source:?}");
        Ok(())
    })
}

fn is_denied(container: &Container, target: &str) -> anyhow::Result<()> {
    eventually(TIMEOUT, &format!("a policy keeps {} from {target}", container.name()), || {
        let error = connect(container, target).err().context("it connects")?;
        ensure!(format!("{error:#}").contains("timed out"), "{error:#}");
        Ok(())
    })
}
