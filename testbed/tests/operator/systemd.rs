//! Runs the binary under the shipped unit on systemd hosts. Run with `make test-systemd`.

mod full_disk;
mod home;
mod logins;
mod node_upgrade;
mod process_unit;
mod restarts;
mod upgrade_guide;

use std::{env, fs, path::PathBuf, time::Duration};

use anyhow::{Context as _, ensure};
use weft_testbed::{Lab, Machine, eventually, previous_release};

const TIMEOUT: Duration = Duration::from_mins(1);

/// Boots a system on each host, with `weft` and `busybox` in /root.
fn boot(lab: &Lab) -> anyhow::Result<Vec<Machine>> {
    let (tree, given) = (tree()?, given(lab)?);
    lab.hosts().iter().map(|host| Machine::boot(host, &tree, &given)).collect()
}

fn tree() -> anyhow::Result<PathBuf> {
    let tree = env::var_os("WEFT_SYSTEMD_TREE");
    Ok(tree.context("WEFT_SYSTEMD_TREE is not set: run `make test-systemd`")?.into())
}

/// Returns a directory with `weft` and `busybox`.
fn given(lab: &Lab) -> anyhow::Result<PathBuf> {
    let given = lab.dir().join("given");
    fs::create_dir_all(&given)?;
    let copy = "strip -o weft $(command -v weft); cp $(command -v busybox) .";
    lab.host(1).sh(&format!("cd {}; {copy}", given.display()))?;
    Ok(given)
}

fn succeeds(machine: &Machine, script: &str) -> anyhow::Result<String> {
    eventually(TIMEOUT, &format!("`{script}` succeeds"), || machine.sh(script))
}

fn has_no_warnings(machine: &Machine) -> anyhow::Result<()> {
    machine.sh("journalctl --sync; journalctl -q -u weft -p info | grep ready")?;
    // Loading the firewalld policy takes seconds, during which the agent reports it as missing.
    let warnings =
        machine.sh("journalctl -q -u weft -p warning | sed '/the agent is adding it/d'")?;
    ensure!(warnings.is_empty(), "the journal has warnings:\n{warnings}");
    Ok(())
}

/// Starts a web server in a container, and returns its process ID.
fn serve(machine: &Machine, options: &str) -> anyhow::Result<String> {
    machine.sh(&format!("weft run {options} -d -- /root/busybox httpd -f -h /srv"))
}

#[test]
#[ignore = "needs a systemd image: run `make test-systemd`"]
fn up_joins_through_a_stateless_firewall_and_waits_for_a_member() -> anyhow::Result<()> {
    let lab = Lab::builder().hosts(2).build()?;
    let machines = boot(&lab)?;
    let [one, two] = &machines[..] else { unreachable!() };
    one.sh("./weft install; weft up")?;
    two.sh("./weft install
        echo 'table inet filter { chain input { type filter hook input priority 0; policy drop; }; }' >rules
        nft -f rules")?;
    // The join leaves from the address in the issuer's subnet, but the agent takes this one.
    two.sh("ip address add 10.19.0.2/24 dev eth0
        ip route replace default via 10.19.0.1 src 10.19.0.2")?;

    let up =
        format!("echo {} | weft up --open-firewall --token-file -", one.sh("weft token create")?);
    two.exec(&["sh", "-c", &up])?.refused(1, &["has joined", "10.19.0.2", "`advertise`"])?;
    two.exec(&["sh", "-c", &up])?.refused(1, &["has joined", "10.19.0.2", "`advertise`"])?;
    let without_token = two.sh("weft up")?;
    ensure!(!without_token.contains("weft node add"), "{without_token}");

    // The remedy works, and the agent can open the ports under its unit.
    two.sh(&format!(
        "systemctl is-active weft; nft flush chain inet filter input
         echo 'advertise = \"{}\"' >>/etc/weft/weft.toml; systemctl restart weft",
        lab.host(2).address()
    ))?;
    eventually(Duration::from_mins(1), "h2 reaches h1", || {
        two.sh("weft nodes | grep 'h1 .*alive'")
    })?;

    // A host that has met the cluster starts without it.
    one.sh("systemctl stop weft")?;
    two.sh("systemctl stop weft; weft up")?;
    lab.finish();
    Ok(())
}

#[test]
#[ignore = "needs a systemd image: run `make test-systemd`"]
fn features_work_under_the_unit_without_warnings() -> anyhow::Result<()> {
    let lab = Lab::builder().hosts(2).build()?;
    let machines = boot(&lab)?;
    let [one, two] = &machines[..] else { unreachable!() };
    for machine in &machines {
        machine.sh("./weft install; echo hello >/srv/index.html")?;
    }
    one.sh("weft up")?;
    two.sh(&format!("echo {} | weft up --token-file -", one.sh("weft token create")?))?;
    one.sh("weft network create app --subnet 10.44.0.0/24 --subnet fd00:44::/64 \
              --aux-address vip=10.44.0.200
        weft network create vault --encrypted
        weft network create lan --driver macvlan -o parent=eth0 --subnet 10.45.0.0/24
        mkdir -p /etc/weft/checks; printf '#!/bin/sh\\nexec /root/busybox wget -qO- 127.0.0.1\\n' >check
        install check /etc/weft/checks/ready
        weft service create web --network app --port 80 --vip auto --check http:80/
        weft service create db --network vault --port 80 --vip auto --check exec:ready
        weft publish web 80 --port 8080
        weft run --network app --name echo -d -- /root/busybox nc -ll -p 7 -e /bin/cat
        weft publish echo 7 --port 8081 --proxy-protocol v2")?;
    serve(one, "--network app --name web -p 8082:80")?;
    serve(one, "--network vault --name db")?;
    serve(one, "--network lan --name printer")?;
    let client = serve(two, "--network app --network vault --name client")?;
    let inside = |command: &str| format!("nsenter -t {client} -n -m {command}");
    let get = |url: &str| format!("timeout 3 /root/busybox wget -qO- {url} | grep hello");
    let first = lab.host(1).address();
    let features = [
        inside(&get("web")),
        inside(&get("db")),
        inside("ping -6 -c1 -W1 tasks.web"),
        inside(&format!("ping -c1 -W1 {}", lab.router())),
        get(&format!("{}:8080", lab.host(2).address())),
        get(&format!("{first}:8082")),
        // The server returns the PROXY header, whose signature contains this word.
        format!("echo | timeout 3 ./busybox nc {first} 8081 | grep -a QUIT"),
    ];
    for script in &features {
        succeeds(two, script)?;
    }
    two.sh("weft expose app; weft network update app --docker-api traefik.")?;
    let socket = "/run/weft/docker-api/app/docker.sock";
    let list = format!("curl -fsS --unix-socket {socket} http://weft/containers/json");
    succeeds(two, &list)?;
    succeeds(two, "weft trace client web:80")?;
    let policy = two.sh("weft policy deny app --from client --to web")?;
    succeeds(two, &format!("! {}", features[0]))?;
    succeeds(two, "weft flows | grep -i den")?;
    two.sh(&format!("weft policy rm app {policy}"))?;

    // The second container takes the address from the first, whose MAC the client has cached.
    for name in ["active", "standby"] {
        let pid =
            serve(one, &format!("--network app --name {name} --label weft.floating=10.44.0.200"))?;
        one.sh(&format!("nsenter -t {pid} -n ip address add 10.44.0.200/32 dev eth0"))?;
        let announce = format!("nsenter -t {pid} -n ./busybox arping -U -c1 -I eth0 10.44.0.200");
        eventually(TIMEOUT, &format!("{name} has the floating address"), || {
            one.exec(&["sh", "-c", &announce])?;
            two.sh(&inside("ping -c1 -W1 10.44.0.200"))
        })?;
        one.sh(&format!("kill -KILL {pid}"))?;
    }

    // The restart of a peer may cause a connection failure, which deserves its warning.
    has_no_warnings(one)?;
    two.sh("systemctl restart weft")?;
    for script in &features {
        succeeds(two, script)?;
    }
    for machine in &machines {
        succeeds(machine, "weft check")?;
        let status = machine.sh("weft status --format json")?;
        let status: serde_json::Value = serde_json::from_str(&status)?;
        let off = &status["flow_cache_off"];
        ensure!(off.as_object().is_none_or(|networks| networks.is_empty()), "{off}");
    }
    has_no_warnings(two)?;
    lab.finish();
    Ok(())
}

#[test]
#[ignore = "needs a systemd image: run `make test-systemd`"]
fn agent_runs_firewall_programs_under_the_unit() -> anyhow::Result<()> {
    let lab = Lab::builder().hosts(2).build()?;
    let layers = env::var("WEFT_FIREWALLS").context("WEFT_FIREWALLS is not set")?;
    let archive = format!("{}/given/firewalld2.tar", lab.dir().display());
    lab.host(1).sh(&format!(
        "mkdir $(dirname {archive}); tar -cf {archive} -C {layers}/firewalld2 usr etc"
    ))?;
    let machines = boot(&lab)?;
    let firewalls = [
        "tar -xf firewalld2.tar --keep-directory-symlink -C /
         systemctl daemon-reload; systemctl start firewalld; firewall-cmd --version | grep ^2
         firewall-cmd --permanent --add-interface=eth0; firewall-cmd --reload",
        "iptables-legacy -P FORWARD DROP",
    ];
    for (machine, firewall) in machines.iter().zip(firewalls) {
        machine.sh(firewall)?;
        machine.sh("./weft install; weft up --open-firewall; weft network create app")?;
        let client = serve(machine, "--network app --name client")?;
        let egress = format!("nsenter -t {client} -n ping -c1 -W1 {}", lab.router());
        eventually(TIMEOUT * 4, "egress passes the firewall", || machine.sh(&egress))?;
        succeeds(machine, "weft check")?;
        has_no_warnings(machine)?;
    }
    lab.finish();
    Ok(())
}

#[test]
#[ignore = "needs a systemd image: run `make test-systemd`"]
fn node_add_handles_sudo_banners_and_other_clusters() -> anyhow::Result<()> {
    let lab = Lab::builder().hosts(2).build()?;
    let machines = boot(&lab)?;
    let [one, two] = &machines[..] else { unreachable!() };
    let key = one.sh("./weft install >/dev/null; weft up >/dev/null
        mkdir -p .ssh; ssh-keygen -q -t ed25519 -N '' -f .ssh/id_ed25519
        echo StrictHostKeyChecking accept-new >.ssh/config
        cat .ssh/id_ed25519.pub")?;
    two.sh(&format!(
        "useradd -m -s /bin/bash -p '*' admin
         for home in /root /home/admin; do
           mkdir -p $home/.ssh; echo '{key}' >$home/.ssh/authorized_keys
           printf '%s\\n' 'umask 077' 'printf \"[] Welcome [\\374\"' >$home/.bashrc
         done
         systemctl start ssh; ./weft install; weft up"
    ))?;
    let add = |user: &str| {
        one.exec(&["weft", "node", "add", &format!("{user}@{}", lab.host(2).address())])
    };
    add("admin")?.refused(1, &["sudo", "password"])?;

    two.sh("echo 'admin ALL=NOPASSWD: ALL' >/etc/sudoers.d/admin")?;
    let state = "systemctl show -P MainPID weft; stat -c %i /usr/local/bin/weft";
    let before = two.sh(state)?;
    add("admin")?.refused(1, &["another cluster", "`weft uninstall --purge`"])?;
    ensure!(two.sh(state)? == before, "the host of the other cluster was changed");

    two.sh("weft uninstall --purge")?;
    two.sh("mv /usr/sbin/nft /root")?;
    let both = ["admin", "root"].map(|user| format!("{user}@{}", lab.host(2).address()));
    let summary = format!("cannot add {};", both.join(", "));
    one.exec(&["weft", "node", "add", &both[0], &both[1]])?.refused(1, &["nftables", &summary])?;

    two.sh("mv /root/nft /usr/sbin")?;
    for user in ["admin", "root"] {
        let output = add(user)?.ok()?;
        ensure!(output.contains("h2: joined the cluster"), "{output}");
    }
    let tokens = one.sh("weft token ls --format json")?;
    ensure!(tokens == "[]", "unused tokens remain: {tokens}");
    lab.finish();
    Ok(())
}

#[test]
#[ignore = "needs a systemd image: run `make test-systemd`"]
fn node_add_keeps_a_packaged_previous_release() -> anyhow::Result<()> {
    let lab = Lab::builder().hosts(2).build()?;
    let copy = format!("cp {} {}/previous", previous_release()?.display(), given(&lab)?.display());
    lab.host(1).sh(&copy)?;
    let machines = boot(&lab)?;
    let [one, two] = &machines[..] else { unreachable!() };
    two.accept_ssh_from(one)?;
    one.sh("./weft install; weft up")?;
    two.sh("./previous install --prefix /usr")?;

    one.sh("nft 'add table inet closed
        add chain inet closed input { type filter hook input priority 0; }
        add rule inet closed input udp dport 6790 drop'")?;
    one.exec(&["weft", "node", "add", "h2"])?.refused(1, &["upgrade its weft package"])?;

    one.sh("nft delete table inet closed; weft node add h2")?;
    two.sh("cmp previous /usr/bin/weft; test ! -e /usr/local/bin/weft")?;
    lab.finish();
    Ok(())
}

#[test]
#[ignore = "needs a systemd image: run `make test-systemd`"]
fn up_before_install_creates_no_cluster() -> anyhow::Result<()> {
    let lab = Lab::builder().hosts(1).build()?;
    let machine = boot(&lab)?.remove(0);

    machine.exec(&["/root/weft", "up"])?.refused(1, &["`weft install`"])?;
    machine.sh("test ! -e /var/lib/weft/identity")?;

    machine.sh("./weft install; weft up; test -e /var/lib/weft/identity")?;
    lab.finish();
    Ok(())
}

#[test]
#[ignore = "needs a systemd image: run `make test-systemd`"]
fn only_an_invalid_configuration_stops_the_restarts() -> anyhow::Result<()> {
    let lab = Lab::builder().hosts(1).build()?;
    let machine = boot(&lab)?.remove(0);
    machine.sh("./weft install; weft up")?;
    let restart_with = |text| {
        machine
            .sh(&format!("echo '{text}' >/etc/weft/weft.toml; systemctl restart --no-block weft"))
    };
    for (text, message) in
        [("metrics = [", "invalid configuration"), ("vxlan_port = 6790", "both use")]
    {
        restart_with(text)?;
        let count = format!("journalctl -u weft | grep -c '{message}'");
        succeeds(&machine, &format!("{count} && systemctl is-failed weft"))?;
        ensure!(machine.sh(&count)? == "1", "{text} was reported more than once");
    }
    restart_with("advertise = \"late0\"\ndns_upstream = [\"fe80::1%late0\"]")?;
    succeeds(&machine, "test $(systemctl show -P NRestarts weft) -gt 1")?;
    machine.sh("ip link add late0 up type bridge")?;
    succeeds(&machine, "journalctl -u weft | grep 'no address on late0'")?;
    machine.sh("ip addr add 192.0.2.1/24 dev late0")?;
    succeeds(&machine, "systemctl is-active weft")?;
    lab.finish();
    Ok(())
}
