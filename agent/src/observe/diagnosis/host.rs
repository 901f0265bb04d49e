//! Checks the host's kernel, ports, firewall, underlay and DNS servers. These checks do not need a
//! running agent.

use std::{
    collections::BTreeSet,
    fs,
    net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket},
    process::Command,
    time::Duration,
};

use serde_json::Value;
use weft_dns::{ask_server, resolv_conf};
use weft_model::Chain;
use weft_vxlan::{Namespace, Underlay, advertise_address, probe};

use super::Steps;
use crate::config::{AGENT_PORT, Config};

const TIMEOUT: Duration = Duration::from_secs(2);

/// Runs all host checks, blocking for up to a few seconds. If the agent is `running`, it holds the
/// UDP ports, so the port check is skipped.
pub fn examine(steps: &mut Steps, config: &Config, running: bool) {
    let missing = probe();
    for what in &missing {
        steps.failed(
            "kernel",
            format!("{} not available: {}", what.feature, what.reason),
            what.remedy,
        );
    }
    if missing.is_empty() {
        steps.passed("kernel", "the kernel supports all required features");
    }
    let agent = config.listen.map_or(AGENT_PORT, |listen| listen.port());
    let mut ports = vec![agent, config.vxlan_port];
    ports.extend(config.encryption.then_some(config.sealed_port));
    if !running {
        check_ports_free(steps, &ports);
    }
    firewall(steps, &ports);
    underlay(steps, config);
    resolvers(steps);
}

/// Checks that no other process is using the UDP ports.
fn check_ports_free(steps: &mut Steps, ports: &[u16]) {
    let bound = |port: &u16| UdpSocket::bind((Ipv4Addr::UNSPECIFIED, *port));
    let taken: Vec<String> =
        ports.iter().filter_map(|port| Some(format!("{port} ({})", bound(port).err()?))).collect();
    if taken.is_empty() {
        steps.passed("ports", format!("UDP ports {} are free", list(ports)))
    } else {
        steps.failed(
            "ports",
            format!("cannot bind UDP ports: {}", taken.join(", ")),
            "run `ss -lunp` to find the process that uses them and stop it, or configure the \
             same alternative ports on all hosts",
        )
    }
}

/// Reports input chains whose policy is `drop`. The rules in those chains are not evaluated.
fn firewall(steps: &mut Steps, ports: &[u16]) {
    let listed = Command::new("nft").args(["--json", "list", "chains"]).output();
    let listed = listed.ok().filter(|output| output.status.success());
    let Some(listed) = listed.and_then(|output| serde_json::from_slice(&output.stdout).ok()) else {
        return steps.unknown("firewall", "cannot list the firewall chains with `nft list chains`");
    };
    let closed = closed_chains(&listed);
    if closed.is_empty() {
        steps.passed("firewall", "no input chain has a drop policy")
    } else {
        steps.unknown(
            "firewall",
            format!(
                "drop policy in {}; make sure that UDP ports {} are allowed from the other hosts",
                closed.into_iter().collect::<Vec<_>>().join(", "),
                list(ports)
            ),
        )
    }
}

/// Returns the input chains with policy `drop` from the output of `nft --json list chains`.
fn closed_chains(listed: &Value) -> BTreeSet<String> {
    let objects = listed["nftables"].as_array().into_iter().flatten();
    let chains = objects.map(|object| &object["chain"]);
    let closed = chains.filter(|chain| chain["hook"] == "input" && chain["policy"] == "drop");
    let name = |chain: &Value| {
        let word = |key: &str| chain[key].as_str().unwrap_or_default().to_owned();
        format!("chain {} {} {}", word("family"), word("table"), word("name"))
    };
    closed.map(name).collect()
}

/// Checks that this host has an underlay address to advertise.
fn underlay(steps: &mut Steps, config: &Config) {
    let found = Namespace::current().map_err(|error| Chain(&error).to_string()).and_then(|host| {
        let vtep = match config.advertise {
            Some(ip) => Ok(ip.into()),
            None => advertise_address(&host),
        };
        let found = vtep.and_then(|vtep| Ok((vtep, Underlay::of(vtep, &[], &host)?)));
        found.map_err(|error| Chain(&error).to_string())
    });
    match found {
        Ok((vtep, underlay)) => {
            steps.passed(
                "underlay",
                format!("this host's underlay address is {vtep}, MTU {}", underlay.mtu),
            );
        }
        Err(why) => {
            steps.failed("underlay", why, "pass one of this host's addresses with --advertise")
        }
    }
}

/// Checks that the host's DNS servers respond. Containers' queries for external names are forwarded
/// to them.
fn resolvers(steps: &mut Steps) {
    let text = fs::read_to_string("/etc/resolv.conf").unwrap_or_default();
    let index_of = |name: &str| nix::net::if_::if_nametoindex(name).ok();
    let servers = resolv_conf::parse(&text, index_of).servers;
    if servers.is_empty() {
        return steps.unknown(
            "resolvers",
            "/etc/resolv.conf lists no DNS server, so containers can resolve only cluster names",
        );
    }
    for server in servers {
        check_dns_server(steps, server);
    }
}

fn check_dns_server(steps: &mut Steps, server: SocketAddr) {
    let ip: IpAddr = server.ip();
    // Any response is enough. A server can answer `localhost` without recursion (RFC 6761 §6.3).
    match ask_server(server, "localhost", TIMEOUT) {
        Ok(_) => steps.passed("resolvers", format!("DNS server {ip} responds")),
        Err(error) => steps.failed(
            "resolvers",
            format!("DNS server {ip} from /etc/resolv.conf does not respond: {error}"),
            "start the server or remove it from /etc/resolv.conf; until then, it delays \
             containers' queries for external names",
        ),
    }
}

fn list(ports: &[u16]) -> String {
    ports.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn input_chain_with_drop_policy_is_found() {
        let listed = serde_json::json!({"nftables": [
            {"metainfo": {"version": "1.0.9"}},
            {"chain": {"family": "inet", "table": "fw", "name": "in", "hook": "input", "policy": "drop"}},
            {"chain": {"family": "inet", "table": "fw", "name": "out", "hook": "output", "policy": "drop"}},
            {"chain": {"family": "inet", "table": "ok", "name": "in", "hook": "input", "policy": "accept"}},
        ]});
        assert_eq!(closed_chains(&listed), BTreeSet::from(["chain inet fw in".to_owned()]));
    }
}
