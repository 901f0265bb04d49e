//! Static addresses, requested on the host that owns their block and on other hosts.

use std::{net::IpAddr, time::Duration};

use anyhow::{Context as _, ensure};
use serde_json::Value;
use weft_testbed::{Host, Lab, NetworkView, Stop, eventually};

const TIMEOUT: Duration = Duration::from_mins(1);

/// Three hosts on one network, each owning an address block.
struct Site {
    lab: Lab,
    /// For each host, a free address in its block: the successor of its first allocation.
    free: Vec<IpAddr>,
}

impl Site {
    fn build() -> anyhow::Result<Self> {
        let lab = Lab::cluster(3)?;
        lab.create_network("app --subnet 10.40.0.0/24")?;
        let mut free = Vec::new();
        for host in lab.hosts() {
            let first = host.container(&format!("first-{}", host.name()))?.attach("app", "")?;
            free.push(next(first.ips().next().context("the container has no address")?));
        }
        Ok(Self { lab, free })
    }

    /// Returns a free address from the block of host `index`.
    fn of(&self, index: u8) -> IpAddr {
        self.free[usize::from(index) - 1]
    }
}

/// Returns the next address. Blocks start at multiples of eight here, so it is in the same block.
fn next(ip: IpAddr) -> IpAddr {
    match ip {
        IpAddr::V4(ip) => IpAddr::V4((u32::from(ip) + 1).into()),
        IpAddr::V6(ip) => IpAddr::V6((u128::from(ip) + 1).into()),
    }
}

fn vips(host: &Host, service: &str) -> anyhow::Result<Value> {
    let found = host.weft_json(&format!("service inspect {service}"))?;
    Ok(found[0]["vips"].clone())
}

/// Waits until `host` no longer lists `service`.
fn is_gone(host: &Host, service: &str) -> anyhow::Result<()> {
    eventually(TIMEOUT, &format!("{service} is removed on {}", host.name()), || {
        let all = host.weft_json("service ls")?;
        let found = all
            .as_array()
            .context("the service list is not an array")?
            .iter()
            .any(|one| one["name"] == service);
        ensure!(!found, "{all}");
        Ok(())
    })
}

#[test]
fn static_address_from_remote_block_is_granted() -> anyhow::Result<()> {
    let site = Site::build()?;
    let (one, three) = (site.lab.host(1), site.lab.host(3));
    let client = three.container("asker")?;
    client.attach("app", "")?;

    // Request unused addresses from other hosts' blocks, through `weft attach` and `weft run`.
    let (of_one, of_two) = (site.of(1), site.of(2));
    let attached = three.container("attached")?;
    let attachment = attached.attach("app", &format!("--ip {of_one}"))?;
    ensure!(attachment.ips().eq([of_one]), "{attachment:?}");
    let run = format!("run --network app --name once --ip {of_two} -- ip -4 -o address show eth0");
    let shown = three.weft(&run)?.ok()?;
    ensure!(shown.contains(&of_two.to_string()), "{shown}");

    // The block's owner knows which container has the address, and does not allocate it again.
    eventually(TIMEOUT, "h1 lists the container", || {
        let app = NetworkView::read(one, "app")?;
        ensure!(app.endpoints.iter().any(|name| name == "attached"), "{app:?}");
        Ok(())
    })?;
    let thief = one.container("thief")?;
    let refused = thief.try_attach("app", &format!("--ip {of_one}"))?;
    refused.refused(1, &[&of_one.to_string(), "attached", "h3"])?;
    for count in 0..8 {
        let attachment = one.container(&format!("any-{count}"))?.attach("app", "")?;
        ensure!(
            !attachment.ips().any(|ip| ip == of_one),
            "the address was allocated twice: {attachment:?}"
        );
    }

    // A recently released address can be requested explicitly. Move it from the container on h3 to
    // a service on h1, then to a container on h2.
    attached.detach("app")?;
    let declared = one.weft(&format!("service create web --network app --vip {of_one}"))?;
    declared.ok().context("failed to claim an address that h3 just released")?;
    ensure!(vips(one, "web")?[0] == of_one.to_string(), "{}", vips(one, "web")?);
    let two = site.lab.host(2);
    eventually(TIMEOUT, "h2 has the service web", || vips(two, "web"))?;
    two.weft("service rm web")?.ok()?;
    for host in [one, two] {
        is_gone(host, "web")?;
    }
    let last = two.container("last")?;
    last.attach("app", &format!("--ip {of_one}"))
        .context("failed to claim an address that h1 just released")?;
    client.reaches(&of_one.to_string(), TIMEOUT)?;
    site.lab.finish();
    Ok(())
}

/// A restarted agent keeps its addresses until it has synced with the cluster. A request made in
/// the meantime succeeds once the address is released.
#[test]
fn pending_request_gets_released_address() -> anyhow::Result<()> {
    let site = Site::build()?;
    let (one, two, three) = (site.lab.host(1), site.lab.host(2), site.lab.host(3));
    let ip = site.of(1);
    one.weft(&format!("service create web --network app --vip {ip}"))?.ok()?;
    eventually(TIMEOUT, "h2 has the service web", || vips(two, "web"))?;
    one.stop_agent(Stop::Killed)?;
    two.weft("service rm web")?.ok()?;
    is_gone(three, "web")?;

    one.start_agent()?;
    site.lab.wait_all_alive(TIMEOUT)?;
    let ran = three.weft(&format!("service create other --network app --vip {ip}"))?;
    ran.ok()?;
    ensure!(vips(three, "other")?[0] == ip.to_string(), "{}", vips(three, "other")?);
    site.lab.finish();
    Ok(())
}

#[test]
fn unreachable_block_owner_is_named_in_error() -> anyhow::Result<()> {
    let site = Site::build()?;
    let three = site.lab.host(3);
    let ip = site.of(1);
    let container = three.container("asker")?;
    site.lab.cut(1)?;
    eventually(TIMEOUT, "h3 no longer sees h1 as alive", || {
        let states = site.lab.node_states(3)?;
        ensure!(states["h1"] != "alive", "{states:?}");
        Ok(())
    })?;
    let words = [&*ip.to_string(), "node h1", "unreachable", "weft node ls"];
    container.try_attach("app", &format!("--ip {ip}"))?.refused(1, &words)?;
    three.weft(&format!("service create web --network app --vip {ip}"))?.refused(1, &words)?;
    let run = format!("run --network app --name once --ip {ip} -- true");
    three.weft(&run)?.refused(1, &words)?;

    site.lab.mend(1)?;
    site.lab.wait_all_alive(TIMEOUT)?;
    container.attach("app", &format!("--ip {ip}"))?;
    site.lab.finish();
    Ok(())
}
