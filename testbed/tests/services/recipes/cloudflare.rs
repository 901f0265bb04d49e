//! Only a CDN's edge reaches the proxy, which takes the visitor's address from its header.

use anyhow::{Context as _, ensure};
use weft_testbed::eventually;

use super::scene::{Scene, TIMEOUT, recipe};
use crate::examples::example;

/// The stand-in for Cloudflare's list, which contains [`EDGE`] and not [`STRANGER`].
const RANGES: &str = "198.51.100.0/28\n\n2001:db8::/32";
const EDGE: u8 = 1;
const STRANGER: u8 = 100;
const VISITOR: &str = "203.0.113.7";

#[test]
#[ignore = "needs nginx; run `make test-recipes`"]
fn only_the_edge_connects_and_names_the_visitor() -> anyhow::Result<()> {
    let scene = Scene::new()?;
    let site = "server { listen 443; return 200 $remote_addr; }";
    scene.run(1, "proxy", "--label weft.publish=443", &scene.nginx("proxy", site)?)?;
    for host in [1, 2] {
        eventually(TIMEOUT, "the port is open to all", || seen_address(&scene, STRANGER, host))?;
        ensure!(seen_address(&scene, EDGE, host)? == "198.51.100.1");
    }

    let script = example("cloudflare/allow-ranges.sh").display().to_string();
    scene.save("cloudflare.txt", "\n")?;
    let refusal = scene.sh(1, &format!("! {script} 2>&1"))?;
    ensure!(refusal.contains("no address ranges"), "{refusal}");

    scene.save("cloudflare.txt", RANGES)?;
    scene.sh(1, &script)?;
    let real_ip = recipe("cloudflare/nginx-real-ip.conf")?;
    let nginx = scene.nginx("proxy", &format!("{real_ip}\n{site}"))?;
    scene.sh(1, &format!("{nginx} -s reload"))?;

    for host in [1, 2] {
        eventually(TIMEOUT, "only the edge connects", || {
            seen_address(&scene, STRANGER, host).err().context("a stranger connects")?;
            let address = seen_address(&scene, EDGE, host)?;
            ensure!(address == VISITOR, "nginx sees {address}");
            Ok(())
        })?;
    }
    scene.lab.finish();
    Ok(())
}

/// Sends a request with Cloudflare's header, and returns the client's address according to nginx.
fn seen_address(scene: &Scene, sender: u8, host: u8) -> anyhow::Result<String> {
    let options = format!("-f -H 'CF-Connecting-IP: {VISITOR}'");
    scene.visit(sender, host, &options, "http://shop.test:443/")
}
