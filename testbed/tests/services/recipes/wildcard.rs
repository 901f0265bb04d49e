//! Each of three Traefiks obtains its own wildcard certificate.
//!
//! The DNS provider deletes the whole challenge record after each request, so of two simultaneous
//! requests, one would fail.

use anyhow::ensure;
use weft_testbed::{Site, eventually};

use super::TIMEOUT;
use crate::tutorial::block_with;

/// Enables the example's wildcard labels, and shortens the pause between its two challenges.
const CONFIGURE: &str = r"sed -i '/tls\.domains/s/# //' compose.yaml
    printf '%s\n' DELETE_TXT=true EXEC_SEQUENCE_INTERVAL=1 >>acme.env";

#[test]
#[ignore = "needs Traefik and pebble; run `make test-recipes`"]
fn proxies_added_in_turn_obtain_wildcard_certificates() -> anyhow::Result<()> {
    let site = Site::prepare("ingress")?;
    site.run(1, CONFIGURE)?;
    for (index, command) in Site::commands("ingress.md", 0)? {
        if command.starts_with("weft network create") {
            site.run(index, &command)?;
        }
    }

    for (index, command) in block_with("guides/ingress.md", "acme.json; do")?.commands() {
        site.run(index, &format!("timeout 5m sh -e <<'END'\n{command}\nEND"))?;
    }

    for (index, host) in (1..).zip(site.hosts()) {
        site.wait_for_backends(host, 3)?;
        eventually(TIMEOUT, "the certificate covers a new name", || {
            site.verify_certificate(host, "blog.shop.test")
        })?;

        let stored = site.run(index, "docker compose exec -T traefik cat /data/acme.json")?;
        ensure!(stored.contains("*.shop.test"), "h{index} has no wildcard certificate of its own");
        let log = site.run(index, "docker compose logs traefik")?;
        ensure!(!log.contains("Unable to obtain"), "a challenge of h{index} failed: {log}");
    }
    site.finish();
    Ok(())
}
