//! weft beside the host's own firewall. `make test-firewalls` runs the ignored tests.

mod nat_addresses;
mod differential;
mod forwarding;
mod products;
mod purge;
mod reopening;
mod scene;
mod shared_port;
mod upgrade;

use anyhow::{Context as _, ensure};
use serde_json::Value;
use weft_testbed::{Host, Lab, eventually};

use self::{
    products::{FIREWALLD_1, FIREWALLD_2, Firewall, IPTABLES_LEGACY, IPTABLES_NFT, NFTABLES, UFW},
    scene::{Outside, Scene, TIMEOUT, blocked, connect},
};

#[test]
fn works_beside_nftables() -> anyhow::Result<()> {
    works_beside(&NFTABLES)
}

#[test]
#[ignore = "slow: run `make test-firewalls`"]
fn works_beside_iptables_nft() -> anyhow::Result<()> {
    works_beside(&IPTABLES_NFT)
}

#[test]
#[ignore = "slow: run `make test-firewalls`"]
fn works_beside_iptables_legacy() -> anyhow::Result<()> {
    works_beside(&IPTABLES_LEGACY)
}

#[test]
#[ignore = "needs ufw: run `make test-firewalls`"]
fn works_beside_ufw() -> anyhow::Result<()> {
    works_beside(&UFW)
}

#[test]
#[ignore = "needs firewalld: run `make test-firewalls`"]
fn works_beside_firewalld_1() -> anyhow::Result<()> {
    works_beside(&FIREWALLD_1)
}

#[test]
#[ignore = "needs firewalld: run `make test-firewalls`"]
fn works_beside_firewalld_2() -> anyhow::Result<()> {
    works_beside(&FIREWALLD_2)
}

/// Takes a host with `firewall` from its first `weft check` to a purge.
fn works_beside(firewall: &Firewall) -> anyhow::Result<()> {
    let lab = Lab::builder().hosts(2).build()?;
    let host = lab.host(2);
    firewall.start(host)?;
    let mut steps = firewall_steps(host)?;
    steps.retain(|step| step["outcome"] != "passed");
    ensure!(steps.iter().any(|step| step["outcome"] == "failed"), "{steps:?}");
    for step in steps {
        ensure!(step["evidence"].to_string().contains(firewall.name), "{step}");
        host.sh(step["remedy"].as_str().context("the step has no remedy")?)?;
    }
    let steps = firewall_steps(host)?;
    ensure!(steps.iter().all(|step| step["outcome"] == "passed"), "{steps:?}");

    lab.form_cluster()?;
    let outside = Outside::start(&lab)?;
    let scene = Scene::create(&lab)?;
    scene.works(&outside)?;
    scene.policy_applies()?;
    let client = scene.client()?;
    scene::listen(&host.namespace()?, 7000)?;
    let exposed = connect(&client, None, (host.address(), 7000));
    ensure!(exposed.is_err(), "a container reaches a host port that the firewall closes");

    eventually(TIMEOUT, "egress works before the ban", || {
        connect(&client, None, outside.banned())
    })?;
    host.sh(firewall.ban)?;
    for reload in ["true", firewall.reload] {
        host.sh(reload)?;
        scene.works(&outside)?;
        blocked("banned egress", || connect(&client, None, outside.banned()))?;
        if firewall.bans_clients {
            let (from, to) = (Some(outside.banned().0), (host.address(), scene::PUBLISHED));
            blocked("a banned client", || connect(&lab.underlay_namespace(), from, to))?;
        }
    }
    // The firewall's service loads a saved ruleset before any interface exists.
    host.sh(firewall.boot)?;
    host.weft("status --wait 30s")?.ok()?;

    purge::purge(host, purge::UNINSTALL)?;
    let left = host.sh(&format!("{}; ls -R /etc/firewalld 2>&1 || true", purge::RULES))?;
    ensure!(
        !["wfu", "weft.xml", "169.254.192", "10.119.0.0"].iter().any(|it| left.contains(it)),
        "{left}"
    );
    lab.finish();
    Ok(())
}

#[test]
fn stateful_allow_rules_match_tunnel_traffic() -> anyhow::Result<()> {
    let lab = Lab::cluster(2)?;
    let (outside, scene) = (Outside::start(&lab)?, Scene::create(&lab)?);
    let host = lab.host(2);
    let bypasses = || anyhow::Ok(host.sh("nft list table inet weft")?.contains("notrack"));
    ensure!(bypasses()?, "tunnel traffic is tracked without a firewall");
    host.sh("for chain in INPUT OUTPUT; do
               iptables-nft -A $chain -m conntrack --ctstate ESTABLISHED,RELATED -j ACCEPT
               iptables-nft -A $chain -p udp -m multiport --dports 4789,6790:6794 \
                 -m conntrack --ctstate NEW -j ACCEPT
               iptables-nft -A $chain -p tcp -j ACCEPT
               iptables-nft -P $chain DROP
             done")?;
    scene.works(&outside)?;
    host.sh("iptables-nft -P INPUT ACCEPT; iptables-nft -P OUTPUT ACCEPT")?;
    eventually(TIMEOUT, "tunnel traffic bypasses conntrack again", || {
        ensure!(bypasses()?);
        Ok(())
    })?;
    lab.finish();
    Ok(())
}

#[test]
fn open_firewall_keeps_explicit_denials() -> anyhow::Result<()> {
    let lab = Lab::cluster(1)?;
    let host = lab.host(1);
    NFTABLES.start(host)?;
    host.sh("nft insert rule inet filter input udp dport 4789 drop")?;
    host.weft("up --open-firewall")?.refused(1, &["4789", "inet filter input"])?;

    // The command that `weft check` prints does override them.
    let remedies = || {
        let steps: Vec<Value> = serde_json::from_str(&host.weft("check --format json")?.stdout)?;
        let steps = steps.iter().filter(|step| step["part"] == "firewall");
        anyhow::Ok(
            steps.filter_map(|it| it["remedy"].as_str().map(String::from)).collect::<Vec<_>>(),
        )
    };
    host.sh("iptables-nft -A INPUT -s 192.0.2.9 -j DROP; iptables-nft -A INPUT -p udp -j DROP
        iptables-legacy -N own; iptables-legacy -A own -p udp --dport 4789 -j REJECT
        iptables-legacy -A OUTPUT -j own")?;
    let commands = remedies()?;
    ensure!(commands.len() == 3, "{commands:?}");
    host.sh(&commands.join(" && "))?;
    ensure!(remedies()?.is_empty(), "a port is closed after {commands:?}");
    host.sh("iptables-nft -S INPUT 1 | grep 192.0.2.9").context("the ban is no longer first")?;
    lab.finish();
    Ok(())
}

#[test]
#[ignore = "needs ufw and firewalld: run `make test-firewalls`"]
fn purge_closes_ports_that_up_opened() -> anyhow::Result<()> {
    for firewall in [&UFW, &FIREWALLD_1] {
        let lab = Lab::builder().hosts(1).build()?;
        let host = lab.host(1);
        firewall.start(host)?;
        lab.form_cluster()?;
        host.weft("up --open-firewall")?.ok()?;
        host.sh(firewall.reload)?;
        ensure!(host.sh(purge::RULES)?.contains("4789"), "{}", firewall.name);
        purge::purge(host, purge::UNINSTALL)?;
        for command in ["true", firewall.reload] {
            host.sh(command)?;
            let rules = host.sh(purge::RULES)?;
            ensure!(!rules.contains("4789"), "{rules}");
        }
        lab.finish();
    }
    Ok(())
}

#[test]
#[ignore = "needs firewalld: run `make test-firewalls`"]
fn firewalld_reload_keeps_runtime_settings() -> anyhow::Result<()> {
    let lab = Lab::builder().hosts(1).build()?;
    let host = lab.host(1);
    FIREWALLD_2.start(host)?;
    let ban = "--zone=drop --query-source=192.0.2.1";
    let podman = "--zone=trusted --query-source=10.88.0.0/16";
    let [add_ban, add_podman] = [ban, podman].map(|query| query.replace("query", "add"));
    host.sh(&format!("firewall-cmd {add_ban}; firewall-cmd {add_podman}"))?;
    lab.form_cluster()?;
    lab.create_network("app")?;
    let client = host.container("client")?;
    client.attach("app", "")?;
    let remedy = ["drop sources 192.0.2.1", "firewall-cmd --permanent"];
    eventually(TIMEOUT, "status explains the remedy", || host.finding("kernel-table", &remedy))?;
    host.sh(&format!("firewall-cmd {ban}; firewall-cmd --permanent {add_ban}"))?;
    let outside = Outside::start(&lab)?;
    // The agent retries after a minute.
    let egress = || connect(&client.namespace()?, None, outside.allowed());
    eventually(3 * TIMEOUT, "egress works", egress)?;
    for binding in [ban, podman] {
        eventually(TIMEOUT, "the source is bound", || host.sh(&format!("firewall-cmd {binding}")))?;
    }
    let saved = host.sh(&format!("firewall-cmd --permanent {podman}"));
    ensure!(saved.is_err(), "Podman's subnet is trusted permanently");
    host.weft("status --wait 30s")?.ok()?;
    lab.finish();
    Ok(())
}

#[test]
#[ignore = "needs firewalld: run `make test-firewalls`"]
fn nat_addresses_follow_the_default_zone_of_firewalld() -> anyhow::Result<()> {
    let lab = Lab::builder().hosts(1).build()?;
    let host = lab.host(1);
    FIREWALLD_2.start(host)?;
    lab.form_cluster()?;
    lab.create_network("app")?;
    let container = host.container("client")?;
    container.attach("app", "")?;
    let (client, outside) = (container.namespace()?, Outside::start(&lab)?);
    let egress = || eventually(3 * TIMEOUT, "egress", || connect(&client, None, outside.allowed()));
    let ssh = || connect(&client, None, (host.address(), 22));
    let records = |zone: &str| {
        let grep = format!("grep 'Default zone: {zone}<' /etc/firewalld/policies/weft.xml");
        eventually(3 * TIMEOUT, "the policy records the zone", || host.sh(&grep))
    };
    scene::listen(&host.namespace()?, 22)?;
    egress()?;
    eventually(TIMEOUT, "the zone public admits SSH", ssh)?;

    // Release 0.3.0 recorded no zone.
    host.sh("sed -i 's/ Default zone: public//' /etc/firewalld/policies/weft.xml")?;
    records("public")?;
    host.sh("firewall-cmd --set-default-zone=drop")?;
    records("drop")?;
    for command in ["true", FIREWALLD_2.reload] {
        host.sh(command)?;
        egress()?;
        ensure!(ssh().is_err(), "the former zone applies after `{command}`");
    }

    // The operator's own binding stays. A change of the default zone reloads firewalld.
    host.sh("firewall-cmd --permanent --zone=work --change-source=10.119.0.0/16
             firewall-cmd --set-default-zone=block")?;
    records("block")?;
    ensure!(host.sh("firewall-cmd --get-zone-of-source=10.119.0.0/16")? == "work");
    host.weft("status --wait 60s")?.ok()?;
    lab.finish();
    Ok(())
}

fn firewall_steps(host: &Host) -> anyhow::Result<Vec<Value>> {
    let ran = host.weft("check --format json")?;
    let mut steps: Vec<Value> = serde_json::from_str(&ran.stdout).context(ran.to_string())?;
    steps.retain(|step| step["part"] == "firewall");
    ensure!(!steps.is_empty(), "{ran}");
    Ok(steps)
}
