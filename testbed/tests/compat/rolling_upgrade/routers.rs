//! Follows the changelog's step for backends whose route to their clients leads through a
//! `weft.forward` container.

use std::{fs, net::Ipv4Addr};

use anyhow::{Context as _, ensure};
use weft_testbed::{By, Container, Echo, Lab, eventually, previous_release};

use super::{PORT, TIMEOUT, install, replace_agent};

/// The address of a machine behind the router.
const LAN: Ipv4Addr = Ipv4Addr::new(192, 168, 77, 50);
const PUBLISHED_PORT: u16 = 8080;

#[test]
#[ignore = "needs the previous release: run `make test-upgrade`"]
fn snat_port_of_routed_backends_survives_upgrade_and_rollback() -> anyhow::Result<()> {
    let previous = previous_release()?;
    let lab = Lab::builder().hosts(2).build()?;
    let current = fs::read_link(lab.host(1).dir().join("bin/weft"))?;
    lab.hosts().iter().try_for_each(|host| install(host, &previous))?;
    lab.form_cluster()?;
    lab.create_network("app")?;

    let router = lab.host(1).container("vpn")?;
    let next_hop = router.attach("app", "--label weft.forward=true")?.ip4.context("no address")?;
    // Keep the address out of ARP requests, which the network would drop as spoofed.
    router.sh("sysctl -w net.ipv4.conf.all.arp_announce=2")?;
    router.sh(&format!("ip link set lo up; ip address add {LAN} dev lo"))?;
    let mut servers = vec![Echo::start(&router, PORT)?];
    let mut backends = Vec::new();
    for host in lab.hosts() {
        let backend = host.container(&format!("web-{}", host.name()))?;
        backend.attach("app", "--service web")?;
        backend.sh(&format!("ip route replace default via {next_hop}"))?;
        servers.push(Echo::start(&backend, PORT)?);
        backends.push(backend);
    }
    let port = format!("web {PUBLISHED_PORT}:{PORT}");
    let publish = format!("publish {port} --allow-from {}", lab.router());
    lab.host(1).weft(&publish)?.ok()?;

    lab.host(1).weft(&format!("unpublish {port}"))?.ok()?;
    lab.host(1).weft(&format!("{publish} --source snat"))?.ok()?;
    wait_until_published(&lab, &backends)?;

    for host in lab.hosts() {
        replace_agent(host, &current)?;
        wait_until_published(&lab, &backends)?;
    }
    for backend in &backends {
        let answer = By::Tcp.request(&backend.namespace()?, (LAN, PORT).into())?;
        ensure!(answer.name == router.name(), "{answer:?}");
    }
    let published = (lab.host(2).address(), PUBLISHED_PORT).into();
    let unlisted = By::Tcp.ask(&lab.host(1).namespace()?, published);
    ensure!(unlisted.is_err(), "a client outside --allow-from got {unlisted:?}");

    for host in lab.hosts() {
        replace_agent(host, &previous)?;
        wait_until_published(&lab, &backends)?;
    }
    lab.finish();
    Ok(())
}

#[test]
#[ignore = "needs the previous release: run `make test-upgrade`"]
fn replacement_of_a_container_port_opens_no_other_host() -> anyhow::Result<()> {
    let previous = previous_release()?;
    let lab = Lab::builder().hosts(2).build()?;
    let current = fs::read_link(lab.host(1).dir().join("bin/weft"))?;
    lab.hosts().iter().try_for_each(|host| install(host, &previous))?;
    lab.form_cluster()?;
    lab.create_network("app")?;
    let host = lab.host(1);
    let router = host.container("vpn")?;
    let next_hop = router.attach("app", "--label weft.forward=true")?.ip4.context("no address")?;
    let db = host.container("db")?;
    db.attach("app", &format!("-p {PUBLISHED_PORT}:{PORT}"))?;
    let _server = Echo::start(&db, PORT)?;

    db.detach("app")?;
    db.attach("app", "")?;
    db.sh(&format!("ip route replace default via {next_hop}"))?;
    host.weft(&format!("publish db {PUBLISHED_PORT}:{PORT} --source snat --mode host"))?.ok()?;
    lab.hosts().iter().try_for_each(|host| replace_agent(host, &current))?;
    lab.wait_all_alive(TIMEOUT)?;

    let client = lab.underlay_namespace();
    let answer = By::Tcp.request(&client, (host.address(), PUBLISHED_PORT).into())?;
    ensure!(answer.name == db.name(), "{answer:?}");
    let elsewhere = By::Tcp.ask(&client, (lab.host(2).address(), PUBLISHED_PORT).into());
    ensure!(elsewhere.is_err(), "the other host answered with {elsewhere:?}");
    lab.finish();
    Ok(())
}

/// Waits until the port of every host has led to every backend.
fn wait_until_published(lab: &Lab, backends: &[Container]) -> anyhow::Result<()> {
    for host in lab.hosts() {
        let port = (host.address(), PUBLISHED_PORT).into();
        for backend in backends {
            eventually(TIMEOUT, &format!("{port} leads to {}", backend.name()), || {
                let answer = By::Tcp.ask(&lab.underlay_namespace(), port)?;
                ensure!(answer.name == backend.name(), "{answer:?}");
                Ok(())
            })?;
        }
    }
    Ok(())
}
