//! Floating addresses, which containers add and remove as keepalived does.

use std::{net::SocketAddr, time::Duration};

use anyhow::ensure;
use weft_testbed::{By, Container, Echo, Lab, Stop, eventually};

const TIMEOUT: Duration = Duration::from_mins(1);
const PORT: u16 = 7000;
const V4: &str = "10.44.0.200";
const V6: &str = "fd00:44::200";

fn assign(container: &Container) -> anyhow::Result<()> {
    // keepalived's `label` option lists the address under another interface name.
    let script = format!(
        "ip address add {V4}/24 dev eth0 label eth0:vip
         ip address add {V6}/64 dev eth0 nodad preferred_lft 0"
    );
    container.sh(&script).map(drop)
}

/// Makes the gateway learn the addresses, as it does from a gratuitous ARP.
fn announce(container: &Container) -> anyhow::Result<()> {
    for (own, gateway) in [(V4, "10.44.0.1"), (V6, "fd00:44::1")] {
        let ping = format!("ip neigh flush dev eth0; ping -n -c 1 -W 1 -I {own} {gateway}");
        eventually(TIMEOUT, &format!("{own} is announced"), || container.sh(&ping))?;
    }
    Ok(())
}

fn release(container: &Container) -> anyhow::Result<()> {
    container.sh(&format!("ip address del {V4}/24 dev eth0; ip address del {V6}/64 dev eth0"))?;
    Ok(())
}

#[test]
fn floating_address_follows_the_container_that_has_it() -> anyhow::Result<()> {
    let lab = Lab::cluster(2)?;
    let subnets = "--subnet 10.44.0.0/24 --subnet fd00:44::/64";
    lab.create_network(&format!("app {subnets} --aux-address a={V4} --aux-address b={V6}"))?;
    let (primary, standby) = (lab.host(1).container("lb1")?, lab.host(2).container("lb2")?);
    let clients = [lab.host(1).container("c1")?, lab.host(2).container("c2")?];
    let mut servers = Vec::new();
    for (balancer, client) in [&primary, &standby].into_iter().zip(&clients) {
        balancer.attach("app", &format!("--label weft.floating={V4},{V6}"))?;
        servers.push(Echo::start(balancer, PORT)?);
        client.attach("app", "")?;
    }
    let reaches = |clients: &[Container], holder: &str| {
        for (client, ip) in clients.iter().flat_map(|client| [(client, V4), (client, V6)]) {
            eventually(TIMEOUT, &format!("{} reaches {holder} at {ip}", client.name()), || {
                let answer =
                    By::Tcp.ask(&client.namespace()?, SocketAddr::new(ip.parse()?, PORT))?;
                ensure!(answer.name == holder, "{answer:?}");
                Ok(())
            })?;
        }
        anyhow::Ok(())
    };
    // The primary never announces the addresses.
    assign(&primary)?;
    reaches(&clients, "lb1")?;

    // The standby takes over during a partition, and releases the addresses afterwards.
    lab.partition(&[1], &[2])?;
    assign(&standby)?;
    announce(&standby)?;
    reaches(&clients[1..], "lb2")?;
    lab.heal()?;
    reaches(&clients, "lb2")?;
    release(&standby)?;
    reaches(&clients, "lb1")?;

    // A restarted agent notices a release that it has missed.
    assign(&standby)?;
    announce(&standby)?;
    reaches(&clients, "lb2")?;
    lab.host(2).stop_agent(Stop::Killed)?;
    release(&standby)?;
    lab.host(2).start_agent()?;
    reaches(&clients, "lb1")?;

    // A holder whose host has failed cannot release the addresses.
    assign(&standby)?;
    announce(&standby)?;
    reaches(&clients, "lb2")?;
    lab.host(2).power_off()?;
    reaches(&clients[..1], "lb1")?;
    lab.finish();
    Ok(())
}

/// A local route stands in for a virtual machine: it uses an address that no interface has.
#[test]
fn unassigned_address_follows_announcements() -> anyhow::Result<()> {
    let lab = Lab::cluster(2)?;
    lab.create_network(&format!("app --subnet 10.44.0.0/24 --aux-address a={V4}"))?;
    let (client, host) = (lab.host(1).container("client")?, lab.host(2));
    client.attach("app", "")?;
    let guests = [host.container("vm1")?, host.container("vm2")?];
    for guest in &guests {
        guest.attach("app", &format!("--label weft.floating={V4}"))?;
    }
    let demotions = || host.log_tail(usize::MAX).matches("is_assigned=false").count();
    for guest in [&guests[0], &guests[1], &guests[0]] {
        let before = demotions();
        guest.sh(&format!("ip route add local {V4} dev lo"))?;
        let ping = format!("ip neigh flush dev eth0; ping -n -c 1 -W 1 -I {V4} 10.44.0.1");
        eventually(TIMEOUT, "the agent finds the announced address on no interface", || {
            guest.sh(&ping)?;
            ensure!(demotions() > before, "the claim has not been demoted");
            Ok(())
        })?;
        client.reaches(V4, TIMEOUT)?;
        guest.sh(&format!("ip route del local {V4} dev lo"))?;
    }
    lab.finish();
    Ok(())
}
