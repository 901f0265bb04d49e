//! Host files, routes and inherited process settings in the forms that real hosts have.

use std::{fs, sync::Arc, time::Duration};

use anyhow::{Context as _, ensure};
use weft_testbed::{Container, Daemon, Host, Lab, Stop, eventually};

const TIMEOUT: Duration = Duration::from_mins(1);

fn run(host: &Arc<Host>, prefix: &str, name: &str, command: &str) -> anyhow::Result<Container> {
    let pid = host.sh(&format!("{prefix} weft run --network app --name {name} -d -- {command}"))?;
    Ok(Container::running(host, name, pid.parse()?))
}

#[test]
fn run_keeps_its_files_when_the_host_replaces_them() -> anyhow::Result<()> {
    let lab = Lab::cluster(1)?;
    lab.create_network("app")?;
    let host = lab.host(1);
    // Give the host its own /etc, with no hosts file and a dangling resolv.conf.
    host.sh("mkdir /run/upper /run/work
        mount -t overlay etc -o lowerdir=/etc,upperdir=/run/upper,workdir=/run/work /etc
        rm /etc/hosts /etc/resolv.conf
        ln -s /run/missing/resolv.conf /etc/resolv.conf")?;
    let web = run(host, "umask 077; TMPDIR=/missing", "web", "sleep 600")?;
    let children = host.sh(&format!("cat /proc/{}/task/*/children", web.pid()))?;
    ensure!(children.is_empty(), "the command has the child process {children}");
    run(host, "", "starter", "sh -c 'sleep 600 & echo $! >/run/daemon.pid'")?;
    let pid = eventually(TIMEOUT, "the daemon starts", || {
        anyhow::Ok(host.sh("cat /run/daemon.pid")?.parse()?)
    })?;
    let daemon = Container::running(host, "daemon", pid);
    web.sh("echo 192.0.2.9 added >>/etc/hosts")?;

    let unprivileged = "setpriv --reuid=65534 grep -q 127.0.0.11 /etc/resolv.conf";
    for change in [
        "true",
        "echo nameserver 127.0.0.9 >new; mv new resolv.conf; sed -i s/a/b/ hosts",
        "mv resolv.conf resolv.old; cp resolv.old resolv.conf",
        "rm resolv.conf; ln -s resolv.old resolv.conf",
        "sed -i s/9/8/ resolv.old",
    ] {
        host.sh(&format!("cd /etc; {change}; echo '{change}' >new; mv new renewed"))?;
        eventually(TIMEOUT, &format!("the containers have their files after `{change}`"), || {
            web.sh(&format!("{unprivileged}; getent hosts added"))?;
            daemon.resolve("web")
        })?;
        ensure!(web.sh("cat /etc/renewed")? == change, "the container has a stale /etc");
    }
    let own = host.sh("cat /etc/resolv.conf /etc/hosts")?;
    ensure!(own == "nameserver 127.0.0.8", "the host's files were changed: {own}");

    web.kill();
    daemon.kill();
    eventually(TIMEOUT, "the endpoints and the watchers are gone", || {
        let left = host.sh("pgrep -r R,S -x weft-run-files || true; weft ps --format json")?;
        ensure!(left == "[]", "{left}");
        Ok(())
    })?;
    lab.finish();
    Ok(())
}

#[test]
fn containers_resolve_what_the_host_resolves() -> anyhow::Result<()> {
    let lab = Lab::cluster(1)?;
    lab.create_network("app")?;
    let host = lab.host(1);
    let dnsmasq = "dnsmasq -k --conf-file= --no-hosts --no-resolv --user=root --pid-file= \
                   --bind-interfaces --listen-address=127.0.0.9 --address=/example/192.0.2.7";
    let _server = Daemon::start(host, "dnsmasq", &dnsmasq.split(' ').collect::<Vec<_>>())?;
    let block = "nft 'add table ip t; add chain ip t i { type filter hook input priority 0; }; \
                 add rule ip t i udp dport 53 reject'";
    host.sh(block)?;
    let file = host.dir().join("resolv.conf");
    fs::write(&file, b"# B\xfcro\nsearch corp.example\nnameserver 127.9\noptions use-vc\n")?;
    eventually(TIMEOUT, "the host resolves", || host.sh("getent ahostsv4 www.example."))?;
    let web = run(host, "", "web", "sleep 600")?;
    web.sh("grep corp.example /etc/resolv.conf")?;
    eventually(TIMEOUT, "the container resolves", || web.sh("getent ahostsv4 www.example."))?;
    let checked = step(host, "", "resolvers")?;
    ensure!(checked.contains("127.0.0.9 accepts TCP"), "{checked}");

    host.sh("nft delete table ip t")?;
    host.stop_agent(Stop::Gracefully)?;
    fs::write(&file, "nameserver 127.0.0.7\n")?;
    host.configure("dns_upstream = ['127.0.0.9']\ndns_domains = { corp = ['127.0.0.8:54'] }")?;
    let checked = step(host, &format!("--config {}/weft.toml", host.dir().display()), "resolvers")?;
    let expected = ["127.0.0.9 responds", "127.0.0.8:54 from dns_domains does not respond"];
    ensure!(expected.iter().all(|text| checked.contains(text)), "{checked}");
    ensure!(!checked.contains("127.0.0.7"), "{checked}");
    lab.finish();
    Ok(())
}

#[test]
fn underlay_address_follows_every_form_of_default_route() -> anyhow::Result<()> {
    let lab = Lab::builder().hosts(1).build()?;
    let host = lab.host(1);
    // Without a usable default route, weft would pick the first interface by name.
    host.sh("ip link add docker0 up type veth peer name other; ip link set other up
        ip address add 172.17.0.1/16 dev docker0")?;
    for route in [
        "ip route add default nexthop via 10.99.0.1 nexthop via 10.99.0.2",
        "ip -4 route add default via inet6 fe80::1 dev eth0",
        "ip -6 route add default dev other; ip address add fd00::1/64 dev other nodad
         ip route add default dev eth0 metric 2000",
        "sysctl -w net.ipv4.nexthop_compat_mode=0
         ip nexthop add id 1 via 10.99.0.1 dev eth0; ip route add default nhid 1",
        "ip route add default via 10.99.0.1 table 51820; ip rule add priority 40000 table 51820",
    ] {
        host.sh(&format!("ip route del default; {route}"))?;
        let found = step(host, "", "underlay")?;
        ensure!(found.contains(&host.address().to_string()), "{route}: {found}");
    }
    lab.finish();
    Ok(())
}

#[test]
fn agent_replaces_inherited_process_settings() -> anyhow::Result<()> {
    let lab = Lab::builder().hosts(1).build()?;
    let host = lab.host(1);
    let weft = host.dir().join("bin/weft").display().to_string();
    let start = |arguments: &str| {
        format!(
            "umask 777; echo $$ >/run/pid; exec prlimit --nofile=64:4096 \
             env -i --block-signal --ignore-signal=CHLD PATH=/missing {weft} {arguments}"
        )
    };
    host.sh(&start("init"))?;
    host.sh(&start("install --root /run/root"))?;
    let _agent = Daemon::start(host, "agent", &["sh", "-c", &start("agent")])?;
    eventually(TIMEOUT, "the agent responds", || host.weft("nodes")?.ok())?;
    lab.create_network("app")?;
    host.container("web")?.attach("app", "")?;
    host.sh("grep -E 'open files +4096 +4096' /proc/$(cat /run/pid)/limits")?;
    let modes = host.sh("stat -c %a /run/root/etc/weft /run/weft /var/lib/weft/state.json")?;
    ensure!(modes == "755\n755\n600", "{modes}");
    host.sh("env -i $(command -v weft) run --network app --name bare -- true")?;

    host.sh("kill $(cat /run/pid)")?;
    eventually(TIMEOUT, "the agent exits", || host.weft("nodes")?.refused(3, &[]))?;
    lab.finish();
    Ok(())
}

/// Returns the details of the steps of `weft check` that concern `part`.
fn step(host: &Host, options: &str, part: &str) -> anyhow::Result<String> {
    let ran = host.weft(&format!("check {options} --format json"))?;
    let steps: Vec<serde_json::Value> =
        serde_json::from_str(&ran.stdout).with_context(|| ran.to_string())?;
    let steps = steps.iter().filter(|step| step["part"] == part);
    Ok(steps.map(|step| step["evidence"].to_string()).collect())
}

#[test]
fn check_names_the_user_namespace_that_blocks_weft() -> anyhow::Result<()> {
    let lab = Lab::builder().hosts(1).build()?;
    let (host, guest) = (lab.host(1), "unshare --user --map-root-user --net --mount");
    let rewrite = "nft 'add table ip t; add chain ip t c; add rule ip t c udp dport set 53'";
    let is_forbidden = host.sh(&format!("{guest} {rewrite}")).is_err();
    let report = host.sh(&format!("{guest} weft check || true"))?;
    ensure!(report.contains("in a user namespace") == is_forbidden, "{report}");
    ensure!(!report.contains("Linux 5.10 or later"), "{report}");
    lab.finish();
    Ok(())
}
