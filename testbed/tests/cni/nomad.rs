//! Replays the CNI calls of a Nomad allocation through go-cni, the library that Nomad uses.

use std::{net::IpAddr, process::Command};

use anyhow::{Context as _, ensure};
use weft_testbed::{Lab, eventually};

use crate::TIMEOUT;

const ALLOCATION: &str = "6f1af7f3-a2c1-4f0e-8d7b-2f3c4d5e6f70";

#[test]
#[ignore = "needs Go and go-cni: run `make test-clients`"]
fn nomad_allocation_lifecycle() -> anyhow::Result<()> {
    let lab = Lab::cluster(2)?;
    let program = lab.dir().join("nomad").display().to_string();
    let source = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/cni/nomad.go");
    let built = Command::new("go")
        .args(["build", "-o", &program, source])
        // Debian installs the go-cni source under /usr/share/gocode.
        .envs([("GO111MODULE", "off"), ("GOPATH", "/usr/share/gocode")])
        .env("GOCACHE", lab.dir().join("go-cache"))
        .status()
        .context("cannot start go: run `make test-clients` to install it")?;
    ensure!(built.success(), "failed to build {source}");

    let host = lab.host(1);
    let plugins = host.dir().join("bin").display().to_string();
    host.sh(&format!("ln -sf weft {plugins}/weft-cni; ip netns add alloc"))?;
    let conflist = concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/cni/weft.conflist");
    let call = |verb: &str| {
        let path = format!("CNI_PATH={plugins}");
        let netns = "/run/netns/alloc";
        host.exec(&["env", &path, &program, verb, ALLOCATION, netns, conflist, "8080:80"])?.ok()
    };
    let address: IpAddr = call("setup")?.trim().parse()?;
    call("check")?;
    let client = lab.host(2).container("client")?;
    client.attach("app", "")?;
    for name in ["web", "web.shop"] {
        eventually(TIMEOUT, &format!("{name} resolves to the allocation"), || {
            let found = client.resolve(name)?;
            ensure!(found == [address], "got {found:?}, expected {address}");
            Ok(())
        })?;
    }
    let ports = || host.weft("port web-6f1af7f3");
    ensure!(ports()?.ok()?.contains("8080"), "{}", ports()?);
    // Teardown must be idempotent, because Nomad retries it after an interruption.
    for _ in 0..2 {
        call("teardown")?;
    }
    ensure!(ports()?.code != 0, "{}", ports()?);
    lab.finish();
    Ok(())
}
