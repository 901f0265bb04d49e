//! Runs `deploy/examples/redis-sentinel` as printed, and checks who can reach the store.

use std::{fs, path::Path};

use anyhow::{Context as _, ensure};
use weft_testbed::{Block, eventually};

use super::site::{Site, TIMEOUT};

/// Builds the image `redis` from this machine's programs.
const REDIS_IMAGE: &str = r"
programs='/usr/bin/redis-server /usr/bin/redis-cli'
docker create --name base --workdir /data --volume /data weft-test
tar -ch $programs $(ldd $programs | grep -oE '/lib[^ ]+' | sort -u) | docker cp - base:/
docker commit base redis && docker rm base";

#[test]
#[ignore = "needs current Compose and SSH: run `make test-deploy`"]
fn isolated_store_fails_over() -> anyhow::Result<()> {
    let example = Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy/examples/redis-sentinel");
    let page = example.join("README.md");

    let site = Site::start(3, "store")?;
    for host in 1..=3 {
        site.sh(host, REDIS_IMAGE)?;
    }
    fs::copy(example.join("compose.yaml"), site.directory(1).join("compose.yaml"))?;

    for block in Block::read(&page)? {
        let mut printed = Vec::new();
        for (host, command) in block.commands() {
            let run = || site.sh(host.into(), &command);
            let is_repeated = command.contains("| grep");
            printed.push(if is_repeated { eventually(TIMEOUT, &command, run)? } else { run()? });
        }
        block.check_output(&printed.join("\n"))?;
    }
    site.expect_running(&["redis1 sentinel", "redis2 sentinel", "redis3 sentinel"])?;

    // The container always succeeds, because `weft status` would report a failed job.
    let read = |project: &str, member: &str| {
        site.sh(1, &format!(
            "docker run --rm --init --network store_default -l com.docker.compose.project={project} \
             -l weft.service=api redis \
             sh -c 'timeout 3 redis-cli -h {member}.store get greeting || true' | grep hello"
        ))
    };
    for member in ["redis1", "redis2", "redis3"] {
        eventually(TIMEOUT, &format!("the client reads from {member}"), || read("shop", member))?;
    }
    ensure!(read("blog", "redis2").is_err(), "another project reaches the store");
    restrict_further(&site, &fs::read_to_string(page)?)?;
    site.sh(1, "weft status --all --wait 90s")?;
    site.lab.finish();
    Ok(())
}

/// Follows the last section of the `page`, and stops the second primary.
fn restrict_further(site: &Site, page: &str) -> anyhow::Result<()> {
    let options =
        page.split('`').find(|code| code.starts_with("--cluster")).context("no option")?;
    let file = site.sh(1, &format!("weft policy suggest store_default {options}"))?;
    let broad =
        file.split("\n\n").find(|policy| policy.contains("from = \"com.docker.compose.project"));
    let broad = broad.with_context(|| file.clone())?;
    let name =
        broad.split([' ', '.']).find(|word| word.starts_with("allow-")).context("no name")?;
    fs::write(site.directory(1).join("policies.toml"), file.replace(broad, ""))?;
    site.sh(1, &format!("weft apply -f policies.toml; weft policy rm store_default {name}"))?;
    eventually(TIMEOUT, "an unobserved connection is denied", || {
        site.sh(1, "! docker exec store-redis1-1 timeout 2 redis-cli -h sentinel -p 26379 ping")
    })?;

    let has = |host: usize, text: &str| {
        site.sh(host, &format!("docker exec store-redis{host}-1 redis-cli info | grep {text}"))
    };
    let (primary, replica) = if has(2, "role:master").is_ok() { (2, 3) } else { (3, 2) };
    site.sh(primary, &format!("docker compose stop redis{primary}"))?;
    eventually(TIMEOUT, "one member follows the other", || {
        has(1, "state=online").or_else(|_| has(replica, "state=online"))
    })?;
    site.sh(primary, "docker compose up -d")?;
    eventually(TIMEOUT, "the old primary follows", || has(primary, "master_link_status:up"))
        .map(drop)
}
