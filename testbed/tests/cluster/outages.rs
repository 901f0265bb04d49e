//! Long outages, expired certificates, the loss of every issuer, and node renames.

use std::{fs, sync::Arc, time::Duration};

use anyhow::{Context as _, ensure};
use serde_json::Value;
use weft_testbed::{Container, Host, Lab, Stop, eventually, holds_for, set_clock};

const TIMEOUT: Duration = Duration::from_mins(1);

#[test]
fn cluster_returns_after_400_days() -> anyhow::Result<()> {
    let lab = Lab::builder().hosts(5).build()?;
    lab.form_cluster_of(4)?;
    let [h1, h2, h3, h4, h5] = [1, 2, 3, 4, 5].map(|index| lab.host(index));
    h1.weft("network create vault --encrypted")?.ok()?;
    let old = [attach(&lab, 2, "old2")?, attach(&lab, 3, "old3")?];
    old[0].reaches("old3", TIMEOUT)?;
    let backup = save_backup(&lab)?;
    eventually(TIMEOUT, "h3 has the member list", || all_listed(h3))?;
    // An agent reports the list before it has written it.
    let file = "/var/lib/weft/identity/members.json";
    let is_stored = format!("for name in h1 h2 h3 h4; do grep -qw $name {file}; done");
    for host in [h1, h2, h3, h4] {
        let what = format!("{} has stored the member list", host.name());
        eventually(TIMEOUT, &what, || host.sh(&is_stored))?;
    }

    // h3 is down for so long that the others forget its records. It misses a removal and a rotation.
    h3.power_off()?;
    for host in [h1, h2, h4] {
        host.stop_agent(Stop::Killed)?;
        host.sh("rm -r /var/lib/weft/peer-cache")?;
    }
    h4.power_off()?;
    h1.start_agent()?;
    h2.start_agent()?;
    has_members(h1, "h1=alive h2=alive h3=absent h4=absent")?;
    ensure!(h1.weft("nodes")?.ok()?.contains("absent"), "`weft nodes` hides absent members");
    h1.weft("node rm h4")?.ok()?;
    h1.weft("authority replace")?.ok()?;
    has_one_authority(h1)?;
    has_one_authority(h2)?;
    h1.power_off()?;
    h2.power_off()?;

    // The issuer stays down at first, so every certificate is expired, and that of h3 also retired.
    for index in [2, 4, 3] {
        set_clock(lab.host(index), "+400d")?;
        lab.power_on(index)?;
        lab.host(index).start_agent()?;
    }
    has_one_authority(h3)?;
    let new = [attach(&lab, 2, "web")?, attach(&lab, 3, "db")?];
    new[0].reaches("db", TIMEOUT)?;
    new[1].reaches("web", TIMEOUT)?;
    eventually(TIMEOUT, "h2 reports the issuer", || h2.finding("no-issuer", &[]))?;
    ensure!(h2.findings("clock-differs")?.is_empty(), "the expiry is blamed on the clocks");

    eventually(TIMEOUT, "h4 is refused", || h4.finding("node-removed", &[]))?;
    ensure!(members(h3)?.iter().all(|member| member["name"] != "h4"), "h3 still knows h4");
    // h4 still trusts the retired CA, and would accept h5.
    h4.power_off()?;

    // h5 has a new key, with a valid certificate and a list entry from the retired CA.
    set_clock(h5, "+400d")?;
    let (own, peer) = (h5.address(), h3.address());
    h5.weft(&format!("init --restore {backup} --advertise {own} --peer {peer}"))?.ok()?;
    h5.start_agent()?;
    set_clock(h1, "+400d")?;
    lab.power_on(1)?;
    h1.start_agent()?;
    eventually(TIMEOUT, "h5 is refused", || h5.finding("node-isolated", &["wrong-authority"]))?;
    for host in [h1, h2, h3] {
        has_members(host, "h1=alive h2=alive h3=alive")?;
        eventually(TIMEOUT, "the certificate is renewed", || {
            let findings = [host.findings("certificate-not-renewed")?, host.findings("no-issuer")?];
            ensure!(findings.iter().all(Vec::is_empty), "{findings:?}");
            Ok(())
        })?;
    }
    new[0].reaches("db", TIMEOUT)?;
    lab.finish();
    Ok(())
}

#[test]
fn cluster_without_issuer_blocks_nodes_and_is_restored() -> anyhow::Result<()> {
    let lab = Lab::builder().hosts(5).build()?;
    lab.form_cluster_of(1)?;
    let [h1, h2, h4, h5] = [1, 2, 4, 5].map(|index| lab.host(index));
    // The backup predates every other node.
    let backup = save_backup(&lab)?;
    lab.join(2)?;
    lab.join(3)?;
    h1.weft("network create vault --encrypted")?.ok()?;
    let (web, db) = (attach(&lab, 2, "web")?, attach(&lab, 3, "db")?);
    web.reaches("db", TIMEOUT)?;
    let address = db.on("vault")?.ip4.context("no IPv4 address")?.to_string();
    h1.power_off()?;

    h2.weft("node block h2")?.refused(1, &["this node"])?;
    h2.weft("node block h3")?.ok()?;
    let is_cut_off = || {
        ensure!(web.ping("db").is_err() && web.ping(&address).is_err(), "db is reachable");
        Ok(())
    };
    eventually(TIMEOUT, "h3 is cut off", is_cut_off)?;
    h2.stop_agent(Stop::Killed)?;
    h2.start_agent()?;
    holds_for(Duration::from_secs(2), "the block survives a restart", is_cut_off)?;
    h2.sh(&remedy(&h2.finding("node-blocked", &["h3"])?, "weft node unblock")?)?;
    web.reaches("db", TIMEOUT)?;

    let finding = eventually(TIMEOUT, "h2 reports the issuer", || h2.finding("no-issuer", &[]))?;
    h4.sh(&remedy(&finding, "weft init")?.replace("FILE", &backup))?;
    h4.start_agent()?;
    has_members(h4, "h1=suspect h2=alive h3=alive h4=alive")?;
    h4.weft("node rm h1")?.ok()?;
    eventually(TIMEOUT, "h2 has an issuer", || is_cleared(h2, "no-issuer"))?;

    // Without a peer, a restored node reports that it is alone.
    let restored = h5.weft(&format!("init --restore {backup}"))?;
    ensure!(restored.code == 0 && restored.stderr.contains("weft node connect"), "{restored:?}");
    h5.start_agent()?;
    let command = remedy(&h5.finding("node-isolated", &[])?, "weft node connect")?;
    h5.sh(&command.replace("ADDRESS", &h2.address().to_string()))?;
    has_members(h5, "h2=alive h3=alive h4=alive h5=alive")?;
    is_cleared(h5, "node-isolated")?;
    lab.finish();
    Ok(())
}

#[test]
fn hosts_reconnect_after_all_addresses_changed() -> anyhow::Result<()> {
    let lab = Lab::cluster(2)?;
    let [h1, h2] = [1, 2].map(|index| lab.host(index));
    eventually(TIMEOUT, "h1 has cached its peer", || h1.sh("ls /var/lib/weft/peer-cache/*.json"))?;
    for (host, address) in [(h1, "10.99.0.61"), (h2, "10.99.0.62")] {
        host.stop_agent(Stop::Killed)?;
        host.sh(&format!("ip addr flush dev eth0; ip addr add {address}/24 dev eth0"))?;
    }
    h1.start_agent()?;
    h2.start_agent()?;
    has_members(h1, "h1=alive h2=suspect")?;
    h1.weft("node connect 10.99.0.61")?.refused(1, &["another host"])?;
    let finding = eventually(TIMEOUT, "h1 reports h2", || h1.finding("node-silent", &["h2"]))?;
    h1.sh(&remedy(&finding, "weft node connect")?.replace("ADDRESS", "10.99.0.62"))?;
    has_members(h2, "h1=alive h2=alive")?;
    lab.finish();
    Ok(())
}

#[test]
fn expired_node_needs_list_entry_and_lenient_peer() -> anyhow::Result<()> {
    let lab = Lab::cluster(3)?;
    let [h1, h2, h3] = [1, 2, 3].map(|index| lab.host(index));
    let discarded = h3.status()?["node"]["id"].as_str().context("no node ID")?.to_owned();
    eventually(TIMEOUT, "h1 has cached its peers", || {
        h1.sh("test $(ls /var/lib/weft/peer-cache | wc -l) = 2")
    })?;
    // Leave the state of an earlier release: no member list, and h3 long forgotten.
    for host in [h1, h2, h3] {
        host.stop_agent(Stop::Killed)?;
        host.sh(&format!("cd /var/lib/weft; rm -f identity/members.json peer-cache/{discarded}*"))?;
        set_clock(host, "+40d")?;
    }
    h1.configure("strict_expiry = true")?;
    h1.start_agent()?;
    h2.start_agent()?;
    eventually(TIMEOUT, "h2 is refused", || h2.finding("certificate-expired", &["strict_expiry"]))?;
    has_members(h1, "h1=alive h2=suspect")?;

    h1.stop_agent(Stop::Killed)?;
    h1.configure("strict_expiry = false")?;
    h1.start_agent()?;
    h3.start_agent()?;
    let is_refused = || h1.finding("certificate-expired", &[&discarded, "member list"]);
    let finding = eventually(TIMEOUT, "h3 is refused", is_refused)?;
    has_members(h1, "h1=alive h2=alive")?;
    h2.weft(&format!("node admit {discarded}"))?.refused(1, &["not an issuer"])?;
    h1.sh(&remedy(&finding, "weft node admit")?)?;
    has_members(h1, "h1=alive h2=alive h3=alive")?;

    // A wrong clock is reported, but does not disconnect a listed node.
    h3.stop_agent(Stop::Killed)?;
    set_clock(h3, "-100d")?;
    h3.start_agent()?;
    eventually(TIMEOUT, "h3 reports its clock", || h3.finding("clock-differs", &["ahead"]))?;
    has_members(h3, "h1=alive h2=alive h3=alive")?;
    lab.finish();
    Ok(())
}

#[test]
fn renamed_node_keeps_containers_and_frees_old_name() -> anyhow::Result<()> {
    let lab = Lab::builder().hosts(3).build()?;
    lab.form_cluster_of(2)?;
    let [h1, h2, h3] = [1, 2, 3].map(|index| lab.host(index));
    h1.weft("network create vault --encrypted")?.ok()?;
    let (web, _db) = (attach(&lab, 1, "web")?, attach(&lab, 2, "db")?);
    web.reaches("db", TIMEOUT)?;

    h1.weft("node rename h2 h1")?.refused(1, &["already in use"])?;
    h2.weft("node rename h1 other")?.refused(1, &["only issuers"])?;
    h1.weft("node rename h2 db1")?.ok()?;
    has_members(h1, "db1=alive h1=alive")?;
    h2.weft("node rename db1 db2")?.ok()?;
    web.pings("db")?;
    h2.stop_agent(Stop::Killed)?;
    h2.start_agent()?;
    has_members(h2, "db2=alive h1=alive")?;

    let join = |name: &str| {
        let token = h1.weft("token create")?.ok()?;
        h3.weft(&format!("join {token} --name {name}"))?.ok()?;
        h3.start_agent()
    };
    join("h2")?;
    has_members(h1, "db2=alive h1=alive h2=alive")?;

    // `weft join` tells a host that is in a cluster to remove only its identity.
    let _container = attach(&lab, 3, "old")?;
    h3.stop_agent(Stop::Killed)?;
    eventually(TIMEOUT, "h2 is removed", || h1.weft("node rm h2")?.ok())?;
    h3.sh("rm -r /var/lib/weft/identity")?;
    join("h3")?;
    has_members(h1, "db2=alive h1=alive h3=alive")?;
    lab.finish();
    Ok(())
}

#[test]
fn name_stays_with_stopped_blocked_and_unstarted_members() -> anyhow::Result<()> {
    let lab = Lab::builder().hosts(4).build()?;
    lab.form_cluster_of(2)?;
    let [h1, h2, h3, h4] = [1, 2, 3, 4].map(|index| lab.host(index));
    let join = |issuer: &Host, host: &Host, name: &str| {
        let token = eventually(TIMEOUT, "a token is issued", || issuer.weft("token create")?.ok())?;
        host.weft(&format!("join {token} --name {name}"))
    };
    h1.weft("issuer add h2")?.ok()?;
    eventually(TIMEOUT, "h2 is an issuer", || h2.weft("token create")?.ok())?;
    h2.stop_agent(Stop::Gracefully)?;
    join(h1, h3, "h2")?.refused(1, &["already in use", "weft node rm"])?;
    h1.weft("node block h2")?.ok()?;
    join(h1, h3, "h2")?.refused(1, &["already in use"])?;
    h1.weft("node unblock h2")?.ok()?;

    // The restart drops the reservation, and h3 has published no record.
    join(h1, h3, "twin")?.ok()?;
    has_members(h1, "h1=alive h2=left twin=absent")?;
    h1.stop_agent(Stop::Gracefully)?;
    h1.start_agent()?;
    join(h1, h4, "twin")?.refused(1, &["already in use"])?;

    // The other issuer has been down, so it cannot know the name.
    h1.stop_agent(Stop::Gracefully)?;
    h2.start_agent()?;
    join(h2, h4, "twin")?.ok()?;
    [h1, h3, h4].into_iter().try_for_each(|host| host.start_agent())?;
    let is_reported = || h1.finding("node-name-conflict", &["twin"]);
    let finding = eventually(TIMEOUT, "the conflict is reported", is_reported)?;
    has_members(h1, "h1=alive h2=alive twin=alive twin=alive")?;
    let rename = remedy(&finding, "weft node rename")?.replace("NAME", "other");
    eventually(TIMEOUT, "the node is renamed", || h1.sh(&rename))?;
    has_no_finding(&[h1, h2, h3, h4], "node-name-conflict")?;
    lab.finish();
    Ok(())
}

#[test]
fn removals_undone_by_a_dismissal_are_reported() -> anyhow::Result<()> {
    let lab = Lab::cluster(4)?;
    let [h1, h2, h3, h4] = [1, 2, 3, 4].map(|index| lab.host(index));
    h1.weft("issuer add h2")?.ok()?;
    eventually(TIMEOUT, "h2 is an issuer", || h2.weft("token create")?.ok())?;
    [h1, h3, h4].into_iter().try_for_each(|host| host.stop_agent(Stop::Killed))?;
    h2.weft("node rm h3 h4")?.ok()?;
    h2.stop_agent(Stop::Killed)?;
    h1.start_agent()?;
    let dismissed = h1.weft("issuer rm h2")?;
    ensure!(dismissed.code == 0 && dismissed.stderr.contains("undone"), "{dismissed}");

    h2.start_agent()?;
    let reported = |host: &Host, node: &str| {
        let is_reported = || host.finding("removal-undone", &[&format!("node {node} is")]);
        eventually(TIMEOUT, "the undone removal is reported", is_reported)
    };
    reported(h2, "h3")?;
    let (lost, kept) = (reported(h1, "h3")?, reported(h1, "h4")?);
    h4.start_agent()?;
    eventually(TIMEOUT, "h2 accepts h4 again", || {
        let nodes = h2.weft("nodes")?.ok()?;
        ensure!(nodes.lines().any(|line| line.contains(" h4 ") && line.contains(" ms")), "{nodes}");
        Ok(())
    })?;
    h2.stop_agent(Stop::Gracefully)?;
    h2.start_agent()?;
    reported(h2, "h3")?;

    h1.sh(&remedy(&lost, "weft node rm")?)?;
    h1.sh(&remedy(&kept, "weft node admit")?)?;
    has_no_finding(&[h1, h2], "removal-undone")?;
    has_members(h2, "h1=alive h2=alive h4=alive")?;
    lab.finish();
    Ok(())
}

fn has_no_finding(hosts: &[&Arc<Host>], id: &str) -> anyhow::Result<()> {
    eventually(TIMEOUT, &format!("{id} is cleared"), || {
        for host in hosts {
            let left = host.findings(id)?;
            ensure!(left.is_empty(), "{}: {left:?}", host.name());
        }
        Ok(())
    })
}

fn attach(lab: &Lab, index: u8, name: &str) -> anyhow::Result<Container> {
    let container = lab.host(index).container(name)?;
    eventually(TIMEOUT, "the attach succeeds", || container.attach("vault", ""))?;
    Ok(container)
}

/// Backs up the CA of h1, and returns the path of the file.
fn save_backup(lab: &Lab) -> anyhow::Result<String> {
    let file = lab.dir().join("backup");
    fs::write(&file, lab.host(1).weft("backup")?.ok()?)?;
    Ok(file.display().to_string())
}

fn members(host: &Host) -> anyhow::Result<Vec<Value>> {
    Ok(serde_json::from_value(host.weft_json("node members")?)?)
}

/// Waits until the members of `host` are exactly `expected`, given as `NAME=STATE` words.
fn has_members(host: &Host, expected: &str) -> anyhow::Result<()> {
    eventually(TIMEOUT, &format!("{} has the members {expected}", host.name()), || {
        let word = |one: &Value| format!("{}={}", one["name"], one["state"]).replace('"', "");
        let found = members(host)?.iter().map(word).collect::<Vec<_>>().join(" ");
        ensure!(found == expected, "{found}\n{}", host.log_tail(10));
        Ok(())
    })
}

fn all_listed(host: &Host) -> anyhow::Result<()> {
    let members = members(host)?;
    ensure!(members.iter().all(|member| member["listed"] == true), "{members:?}");
    Ok(())
}

/// Waits until `host` trusts only a CA that has replaced the original one.
fn has_one_authority(host: &Host) -> anyhow::Result<()> {
    eventually(TIMEOUT, &format!("{} has retired the old CA", host.name()), || {
        host.sh("grep -q retire /var/lib/weft/identity/statements.json")?;
        let listed = host.weft("authority ls")?.ok()?;
        ensure!(listed.lines().count() == 2, "{listed}");
        Ok(())
    })
}

fn is_cleared(host: &Host, id: &str) -> anyhow::Result<()> {
    let findings = host.findings(id)?;
    ensure!(findings.is_empty(), "{findings:?}");
    Ok(())
}

/// Returns the command in the remedy of `finding` that starts with `prefix`.
fn remedy(finding: &Value, prefix: &str) -> anyhow::Result<String> {
    let mut quoted = finding["remedy"].as_str().unwrap_or_default().split('`');
    let command = quoted.find(|text| text.starts_with(prefix));
    command.map(str::to_owned).with_context(|| format!("no `{prefix}` in {finding}"))
}
