//! A purge leaves the host as it was.

use anyhow::ensure;
use weft_testbed::{By, Echo, Host, Lab, Stop, eventually};

use super::{
    products::NFTABLES,
    scene::{self, TIMEOUT},
};

pub(super) const UNINSTALL: &str = "weft uninstall --purge";
const POSTRM: &str =
    concat!("sh ", env!("CARGO_MANIFEST_DIR"), "/../deploy/package/debian/weft.postrm purge");

/// Lists the rules of all firewalls, without counters.
pub(super) const RULES: &str =
    "nft -s list ruleset; iptables-legacy-save | sed '/^#/d; s/ \\[.*//'";

/// Lists the rest of the state that weft changes.
const STATE: &str = "
    ip -o link | cut -d ' ' -f 2; ip -o address | cut -d ' ' -f 2-7; ip netns list
    ip route show table all; ip rule; ss -Hlntu
    grep -r '' /proc/sys/net/ipv4/conf /proc/sys/net/ipv6/conf/*/forwarding \
      /proc/sys/net/ipv6/conf/*/accept_ra
    conntrack -L -p udp --dport 8080 2>/dev/null
    find /etc/weft /run/weft /run/docker /var/lib/weft ! -type d 2>/dev/null || true";

/// Stops the agent, as the service manager would, and runs `command`. The host must have started a
/// firewall, which makes its files private.
pub(super) fn purge(host: &Host, command: &str) -> anyhow::Result<()> {
    host.stop_agent(Stop::Gracefully)?;
    host.sh(command).map(drop)
}

#[test]
fn uninstall_restores_host() -> anyhow::Result<()> {
    restores_host(UNINSTALL)
}

#[test]
#[ignore = "runs the same script as `uninstall_restores_host`: run `make test-firewalls`"]
fn purge_command_restores_host() -> anyhow::Result<()> {
    restores_host("weft purge --format json | grep '\"purged\": *true'")
}

#[test]
#[ignore = "runs the same script as `uninstall_restores_host`: run `make test-firewalls`"]
fn package_purge_restores_host() -> anyhow::Result<()> {
    restores_host(POSTRM)
}

fn restores_host(command: &str) -> anyhow::Result<()> {
    let lab = Lab::builder().hosts(1).build()?;
    let host = lab.host(1);
    NFTABLES.start(host)?;
    host.sh("sysctl -qw net.ipv4.ip_forward=0 net.ipv6.conf.all.forwarding=0
             nft add table inet weft-operator
             nft add rule inet filter input tcp dport 8080 accept
             for iptables in iptables-nft iptables-legacy; do
               $iptables -P INPUT DROP; $iptables -P FORWARD DROP; $iptables -A INPUT -p tcp -j ACCEPT
             done")?;
    // Wait for duplicate address detection, which adds a route.
    let state = || host.sh(&format!("[ -z \"$(ip address show tentative)\" ]; {RULES}; {STATE}"));
    let before = eventually(TIMEOUT, "the host has settled", state)?;

    lab.form_cluster()?;
    host.weft("up --open-firewall")?.ok()?;
    let steps = super::firewall_steps(host)?;
    ensure!(steps.len() == 3 && steps.iter().all(|it| it["outcome"] == "passed"), "{steps:?}");
    lab.create_network("app --ipv6")?;
    host.weft("expose app")?.ok()?;
    let web = host.container("web")?;
    web.attach("app", "-p 8080:80 -p 8080:80/udp")?;
    let echo = Echo::start(&web, 80)?;
    let (outside, port) = (lab.underlay_namespace(), (host.address(), 8080));
    for protocol in [By::Tcp, By::Udp] {
        eventually(TIMEOUT, "the port is published", || protocol.ask(&outside, port.into()))?;
    }
    host.weft("uninstall --purge")?.refused(1, &["stop it first"])?;
    drop((echo, web));

    purge(host, command)?;
    let after = state()?;
    let missing = |all: &str, from: &str| -> Vec<String> {
        all.lines().filter(|line| !from.lines().any(|it| it == *line)).map(Into::into).collect()
    };
    let (added, removed) = (missing(&after, &before), missing(&before, &after));
    ensure!(added.is_empty() && removed.is_empty(), "added {added:#?}, removed {removed:#?}");
    scene::listen(&host.namespace()?, port.1)?;
    eventually(TIMEOUT, "the host's own server responds", || scene::connect(&outside, None, port))?;
    lab.finish();
    Ok(())
}
