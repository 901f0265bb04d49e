//! Checks a local container from inside its network namespace.

use std::{
    fs,
    net::{IpAddr, SocketAddr},
    path::{Path, PathBuf},
    time::Duration,
};

use tokio::task::spawn_blocking;
use weft_api::types::{Attached, Step};
use weft_control::{Snapshot, refusal::Refusal, request::Sandbox};
use weft_dns::{ask_server, resolv_conf, why_never_asked};
use weft_host::{checks::Steps, text_file};
use weft_inspect::netns_state::NetnsState;
use weft_model::{Chain, EndpointId, Label, NodeId};
use weft_shell::command;
use weft_vxlan::{Namespace, NamespaceError};

use super::{Diagnosis, Port, in_query, last_seen::unexplained, milliseconds, sandbox_of};
use crate::{
    health::connections::listening,
    host::echo::{Echo, echo},
};

/// The timeout of a test DNS query.
const DNS_TIMEOUT: Duration = Duration::from_secs(3);
/// The remedy for a DNS query that gets no response.
pub(super) const UNANSWERED_QUERY: &str = "run `weft status` to see whether the container's DNS \
    listener is down, and `tcpdump -ni any udp` inside the container to follow the query";
/// The maximum number of symlinks to follow when resolving a path in a container.
const MAX_SYMLINKS: usize = 8;

impl Diagnosis {
    /// Checks a local endpoint's interface, default route, gateway and DNS server, and whether a
    /// process listens on `port`.
    ///
    /// # Errors
    ///
    /// Fails if the endpoint is not on this host, or its container has exited.
    pub async fn look(&self, id: EndpointId, port: Option<Port>) -> Result<Vec<Step>, Refusal> {
        let snapshot = self.report.snapshot();
        let mut steps = self.steps(&snapshot);
        let attached = self.report.attached(id)?;
        let sandbox = sandbox_of(&snapshot, id)?;

        let path = sandbox.path().to_owned();
        match spawn_blocking(move || NetnsState::read(&path)).await {
            Ok(Ok(inside)) => interface(&mut steps, &attached, &inside),
            Ok(Err(error)) => steps.unknown("interface", Chain(&error).to_string()),
            Err(_) => steps.unknown("interface", "failed to read the container's interfaces"),
        }
        if steps.has_failed() {
            return Ok(steps.into_inner());
        }

        // Ping the gateway. `gateway_resolver` is set only if weft provides the gateway.
        if attached.gateway_resolver.is_some()
            && let Some(&gateway) = attached.gateways.first()
        {
            let network = snapshot.cluster.network(attached.endpoint.network_id);
            let last_seen = async {
                let Some(network) = network else { return String::new() };
                self.last_seen(&sandbox, network, gateway, None).await
            };
            check_gateway(&mut steps, &attached, &sandbox, gateway, last_seen).await;
        }

        // The host's own endpoint has no container whose DNS settings could be checked.
        if attached.reference != Some(Sandbox::Host) {
            resolver(&mut steps, &attached, &sandbox).await;
        }

        if let Some((protocol, port)) = port {
            let sockets = sandbox.run_async(move || Ok::<_, NamespaceError>(listening(protocol)));
            match sockets.await {
                Ok(Ok(sockets)) => socket(&mut steps, &attached, (protocol, port), &sockets),
                Ok(Err(error)) => steps.unknown("socket", format!("cannot list sockets: {error}")),
                Err(error) => steps.unknown("socket", Chain(&error).to_string()),
            }
        }
        Ok(steps.into_inner())
    }

    /// Checks an endpoint on any node. A remote endpoint is checked by its own agent.
    pub(super) async fn check_endpoint(
        &self,
        snapshot: &Snapshot,
        node: NodeId,
        id: EndpointId,
        port: Option<Port>,
    ) -> Result<Vec<Step>, Refusal> {
        if node == snapshot.me {
            self.look(id, port).await
        } else {
            let path = format!("/v1/look?endpoint={id}{}", in_query(port));
            self.read(snapshot, node, &path).await
        }
    }
}

/// Checks that the container has its addresses and, if it should have one, a default route.
fn interface(steps: &mut Steps, attached: &Attached, inside: &NetnsState) {
    let name = &attached.endpoint.name;
    let interface_with = |ip: IpAddr| {
        let mut interfaces = inside.interfaces.iter();
        interfaces.find(|(_, interface)| interface.addresses.iter().any(|net| net.addr() == ip))
    };
    for address in &attached.endpoint.addresses {
        match interface_with(address.addr()) {
            Some((interface, _)) => {
                steps.passed("interface", format!("{interface} in {name} has address {address}"))
            }
            None => steps.failed(
                "interface",
                format!("address {address} is missing from the interfaces of {name}"),
                "restart the container, or detach it and repeat its `weft attach` command",
            ),
        }
    }

    if !attached.default_route {
        return;
    }
    let routes: Vec<&str> =
        inside.default_routes.iter().map(|(_, interface)| interface.as_str()).collect();
    if routes.is_empty() {
        steps.failed(
            "route",
            format!("{name} has no default route, so it can reach only its own networks"),
            format!(
                "run `ip route add default via {}` inside the container",
                attached.gateways.first().map_or_default(ToString::to_string)
            ),
        );
    } else {
        steps.passed("route", format!("the default route uses {}", routes.join(", ")));
    }
}

/// Pings the gateway from the container with packets up to the MTU. Awaits `last_seen` only if
/// there is no reply.
async fn check_gateway(
    steps: &mut Steps,
    attached: &Attached,
    sandbox: &Namespace,
    gateway: IpAddr,
    last_seen: impl Future<Output = String>,
) {
    let name = &attached.endpoint.name;
    let mtu = attached.mtu;

    match echo(sandbox, gateway, mtu).await {
        Ok(echo) if echo.largest == Some(mtu) => {
            let time = echo.round_trip.map_or_default(milliseconds);
            steps.passed("gateway", format!("gateway {gateway} replies to {name} in {time}"));
        }
        Ok(Echo { largest: Some(largest), .. }) => steps.failed(
            "gateway",
            format!(
                "gateway {gateway} replies to {name} up to {largest} bytes, but the MTU is {mtu}"
            ),
            "run `ip link` and `ip route` inside the container to compare its MTU",
        ),
        Ok(_) => steps.failed(
            "gateway",
            format!("gateway {gateway} does not reply to pings from {name}{}", last_seen.await),
            unexplained(gateway),
        ),
        Err(error) => steps.failed(
            "gateway",
            format!("{name} cannot send to gateway {gateway}: {}", Chain(&error)),
            "run `ip route` inside the container to check its routes",
        ),
    }
}

/// Checks that the container is configured to use weft's DNS server, and that the server answers.
async fn resolver(steps: &mut Steps, attached: &Attached, sandbox: &Namespace) {
    let name = &attached.endpoint.name;
    let reference = attached.reference.clone();
    let namespace = sandbox.clone();
    let text = spawn_blocking(move || {
        let root = root_of(reference.as_ref(), &namespace)?;
        text_file::read_lossy(inside(&root, "etc/resolv.conf")).ok()
    });
    let Ok(Some(text)) = text.await else {
        return steps.unknown(
            "resolver",
            format!("cannot read /etc/resolv.conf through any process of {name}"),
        );
    };

    // Find the first of the container's DNS servers that belongs to weft.
    let servers = resolv_conf::parse(&text, |_| None).servers;
    let weft_servers: Vec<IpAddr> =
        attached.name_servers().chain(attached.gateways.clone()).collect();
    let Some(&server) = servers.iter().find(|server| weft_servers.contains(&server.ip())) else {
        let servers: Vec<String> = servers.iter().map(|server| server.ip().to_string()).collect();
        let evidence = if servers.is_empty() {
            format!("/etc/resolv.conf in {name} lists no DNS server")
        } else {
            format!(
                "{name} uses DNS server {}, which cannot resolve container names",
                servers.join(", ")
            )
        };
        let suggested = weft_servers.first().map_or_default(ToString::to_string);
        return steps.failed(
            "resolver",
            evidence,
            format!("add `nameserver {suggested}` to the container's /etc/resolv.conf"),
        );
    };

    // Skip the test query if clients would never send this name to a DNS server.
    if why_never_asked(name.as_str()).is_some() {
        return steps.passed("resolver", format!("{name} uses DNS server {}", server.ip()));
    }
    resolve_own_name(steps, name, sandbox, server).await;
}

/// Checks that `server` resolves the container's own `name` from inside its sandbox.
async fn resolve_own_name(
    steps: &mut Steps,
    name: &Label,
    sandbox: &Namespace,
    server: SocketAddr,
) {
    let query = name.to_string();
    let response =
        sandbox.run_async(move || Ok::<_, NamespaceError>(ask_server(server, &query, DNS_TIMEOUT)));

    match response.await {
        Ok(Ok(response)) if !response.addresses.is_empty() => {
            steps.passed(
                "resolver",
                format!("DNS server {} resolves the container's own name, {name}", server.ip()),
            );
        }
        Ok(Ok(response)) => steps.failed(
            "resolver",
            format!(
                "DNS server {} does not resolve the container's own name, {name}: {}",
                server.ip(),
                response.code
            ),
            format!("run `{}` to see why the name is hidden", command!("weft why {}", name)),
        ),
        Ok(Err(error)) => steps.failed(
            "resolver",
            format!("DNS server {} does not respond to {name}: {error}", server.ip()),
            UNANSWERED_QUERY,
        ),
        Err(error) => steps.unknown("resolver", Chain(&error).to_string()),
    }
}

/// Checks that a process in the container listens on the port, at an address that other containers
/// can reach.
fn socket(steps: &mut Steps, attached: &Attached, (protocol, port): Port, sockets: &[SocketAddr]) {
    let name = &attached.endpoint.name;
    let addresses: Vec<IpAddr> = attached.endpoint.addresses.iter().map(|net| net.addr()).collect();
    let bound: Vec<IpAddr> = sockets
        .iter()
        .filter(|socket| socket.port() == port)
        .map(|socket| socket.ip().to_canonical())
        .collect();
    if let Some(ip) = bound.iter().find(|ip| ip.is_unspecified() || addresses.contains(ip)) {
        return steps
            .passed("socket", format!("{name} is listening on {ip} port {port}/{protocol}"));
    }

    match bound.first() {
        Some(ip) => steps.failed(
            "socket",
            format!(
                "{name} is listening on port {port}/{protocol} only at {ip}, which other \
                 containers cannot reach"
            ),
            "configure the application to listen on 0.0.0.0 or ::",
        ),
        None => steps.failed(
            "socket",
            format!("no process in {name} is listening on port {port}/{protocol}"),
            closed_port_remedy(sockets),
        ),
    }
}

/// Returns the remedy for a port without a listener, with the first few ports that have one.
fn closed_port_remedy(sockets: &[SocketAddr]) -> String {
    let reachable = sockets.iter().filter(|socket| !socket.ip().to_canonical().is_loopback());
    let mut ports: Vec<u16> = reachable.map(SocketAddr::port).collect();
    if ports.is_empty() {
        return "start the application".to_owned();
    }

    ports.sort_unstable();
    ports.dedup();
    let ports: Vec<String> = ports.iter().take(8).map(ToString::to_string).collect();
    format!("start the application, or use one of the listening ports: {}", ports.join(", "))
}

/// Resolves `path` inside a container's `root`. Absolute symlinks are followed relative to `root`,
/// not to the host's root.
fn inside(root: &Path, path: &str) -> PathBuf {
    let mut path = root.join(path);
    for _ in 0..MAX_SYMLINKS {
        let Ok(target) = fs::read_link(&path) else { break };
        path = match target.strip_prefix("/") {
            Ok(below) => root.join(below),
            Err(_) => path.parent().unwrap_or(root).join(&target),
        };
    }
    path
}

/// Returns the root directory of a process in the sandbox.
fn root_of(reference: Option<&Sandbox>, sandbox: &Namespace) -> Option<PathBuf> {
    if let Some(Sandbox::Pid(pid)) = reference {
        return Some(format!("/proc/{pid}/root").into());
    }
    let processes = fs::read_dir("/proc").ok()?.flatten().filter_map(|entry| {
        let pid: u32 = entry.file_name().to_str()?.parse().ok()?;
        Some((pid, Namespace::of_process(pid).ok()?))
    });
    let mut inside = processes.filter(|(_, namespace)| namespace.is(sandbox));
    inside.next().map(|(pid, _)| format!("/proc/{pid}/root").into())
}

#[cfg(test)]
mod tests {
    use weft_api::types::Outcome;
    use weft_model::Protocol;

    use super::*;

    fn web() -> Attached {
        serde_json::from_value(serde_json::json!({
            "id": "07".repeat(16), "name": "web", "aliases": [], "network": "app",
            "network_id": "09".repeat(16), "node": "h1", "node_id": "01".repeat(16),
            "mac": "02:00:00:00:00:07", "addresses": ["10.1.0.8/24"], "reachable": true,
            "gateways": ["10.1.0.1"], "resolvers": ["127.0.0.11"], "mtu": 1450,
            "domain": "weft.internal", "default_route": true, "sandbox": "1",
        }))
        .unwrap()
    }

    fn results(look: impl FnOnce(&mut Steps, &Attached)) -> Vec<(Outcome, String)> {
        let mut steps = Steps::new("h1".parse().unwrap());
        look(&mut steps, &web());
        steps.into_inner().into_iter().map(|step| (step.outcome, step.evidence)).collect()
    }

    #[test]
    fn loopback_listener_differs_from_no_listener() {
        let at = |sockets: &[&str]| {
            let sockets: Vec<SocketAddr> =
                sockets.iter().map(|text| text.parse().unwrap()).collect();
            results(|steps, web| socket(steps, web, (Protocol::Tcp, 80), &sockets)).remove(0)
        };
        for open in ["0.0.0.0:80", "[::]:80", "10.1.0.8:80", "[::ffff:10.1.0.8]:80"] {
            assert_eq!(at(&["127.0.0.1:80", open]).0, Outcome::Passed, "{open}");
        }
        let (outcome, evidence) = at(&["127.0.0.1:80", "0.0.0.0:81"]);
        assert!(outcome == Outcome::Failed && evidence.contains("127.0.0.1"), "{evidence}");
        let (outcome, evidence) = at(&["0.0.0.0:81"]);
        assert!(outcome == Outcome::Failed && evidence.starts_with("no process"), "{evidence}");
    }

    #[test]
    fn symlinks_resolve_inside_container_root() {
        let root = tempfile::tempdir().unwrap();
        fs::create_dir_all(root.path().join("etc")).unwrap();
        std::os::unix::fs::symlink("/run/resolv.conf", root.path().join("etc/resolv.conf"))
            .unwrap();
        assert_eq!(inside(root.path(), "etc/resolv.conf"), root.path().join("run/resolv.conf"));
    }

    #[test]
    fn missing_address_and_route_are_detected() {
        let outcomes = |inside: &NetnsState| -> Vec<Outcome> {
            let steps = results(|steps, web| interface(steps, web, inside));
            steps.into_iter().map(|(outcome, _)| outcome).collect()
        };
        let mut inside = NetnsState::default();
        assert_eq!(outcomes(&inside), [Outcome::Failed; 2]);
        let eth0 = inside.interfaces.entry("eth0".into()).or_default();
        eth0.addresses.insert("10.1.0.8/24".parse().unwrap());
        inside.default_routes.insert((weft_model::Family::V4, "eth0".into()));
        assert_eq!(outcomes(&inside), [Outcome::Passed; 2]);
    }
}
