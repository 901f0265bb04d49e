//! Runs the commands of the manual's section on Podman, and checks the output that it shows.

use std::{env, time::Duration};

use anyhow::{Context as _, ensure};
use weft_testbed::{Block, Engine as _, IMAGE, Lab, Podman, eventually, make_image};

const TIMEOUT: Duration = Duration::from_mins(1);
const PAGE: &str = "Welcome to nginx!";

#[test]
#[ignore = "needs WEFT_ENGINES_TREE: run `make test-engines-next`"]
fn guide_connects_containers_across_hosts() -> anyhow::Result<()> {
    let lab = Lab::cluster(2)?;
    let podmans = [start(&lab, 1)?, start(&lab, 2)?];
    let mut transcript = String::new();
    let blocks = Block::read("../docs/guides/other-runtimes.md".as_ref())?;
    for block in blocks.iter().filter(|block| block.text.contains("# podman ")) {
        let mut printed = String::new();
        for (index, command) in block.commands() {
            let (podman, cgroup) = &podmans[usize::from(index) - 1];
            let command = command.replace(" run ", &format!(" run --cgroup-parent {cgroup} "));
            let run = || match command.strip_prefix("podman ") {
                Some(arguments) => podman.run(arguments),
                None => podman.host().sh(&command),
            };
            // The server's name may not have reached the client's host yet.
            let is_client = command.contains("--rm");
            let output = if is_client { eventually(TIMEOUT, &command, run)? } else { run()? };
            printed.extend([&output, "\n"]);
        }
        block.check_output(&printed)?;
        transcript += &printed;
    }
    ensure!(transcript.contains(PAGE), "no command fetched the page:\n{transcript}");
    drop(podmans);
    lab.finish();
    Ok(())
}

/// Starts Podman with stand-ins for the guide's images, and returns the cgroup that it cleans up.
fn start(lab: &Lab, index: u8) -> anyhow::Result<(Podman, String)> {
    let tree = env::var_os("WEFT_ENGINES_TREE").context("WEFT_ENGINES_TREE is not set")?;
    let podman = Podman::start_in(tree.as_ref(), lab, index)?;
    let tar = make_image(lab.dir())?.display().to_string();
    let server = format!(r#"CMD ["/bin/sh", "-c", "echo {PAGE} >/index.html; exec httpd -f"]"#);
    podman.run_args(&["import", "-c", &server, &tar, "docker.io/library/nginx"])?;
    podman.run(&format!("tag {IMAGE} docker.io/library/alpine"))?;
    podman.container("idle", "--network host")?;
    let cgroup = podman.run("inspect -f {{.HostConfig.CgroupParent}} idle")?;
    Ok((podman, cgroup))
}
