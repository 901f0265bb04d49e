//! The last step of a trace: attempts the connection, and collects evidence if it fails.

use std::{
    io,
    net::{IpAddr, SocketAddr, TcpStream},
    time::Instant,
};

use weft_api::types::Step;
use weft_host::checks::Cause;
use weft_model::{Chain, Network, Node, Protocol};
use weft_vxlan::NamespaceError;

use super::{Port, SMALL, TIMEOUT, Trace, access, echo, in_query, milliseconds};
use crate::observe::diagnosis::{Question, last_seen::unexplained};

impl Trace<'_> {
    /// Attempts the traced connection: a TCP handshake if a TCP port is given, otherwise a ping.
    pub(super) async fn connect(&mut self, ip: IpAddr, port: Option<Port>) {
        match tcp_port(port) {
            Some(number) => self.handshake(ip, number).await,
            None => self.ping(ip, port).await,
        }
    }

    /// Pings `ip` from the container. A missing reply is no failure, because many hosts ignore
    /// pings.
    async fn ping(&mut self, ip: IpAddr, port: Option<Port>) {
        let from = &self.local.endpoint.name;
        match echo(&self.sandbox, ip, SMALL).await {
            Ok(echo) if echo.largest.is_some() => {
                let time = echo.round_trip.map_or_default(milliseconds);
                self.steps.passed("probe", format!("{ip} replies to a ping from {from} in {time}"));
            }
            Ok(_) => {
                let seen = self.investigate(ip, port).await;
                let evidence = format!(
                    "{ip} does not reply to pings from {from}{seen}; append :PORT to test a TCP \
                     connection"
                );
                self.steps.unknown("probe", evidence);
            }
            Err(error) => self.steps.failed(
                "probe",
                format!("{from} cannot send to {ip}: {}", Chain(&error)),
                "run `ip route` inside the container to check its routes",
            ),
        }
    }

    /// Attempts a TCP connection from the container to port `number`, and investigates a failure.
    async fn handshake(&mut self, ip: IpAddr, number: u16) {
        let from = &self.local.endpoint.name;
        let target = SocketAddr::new(ip, number);
        let started = Instant::now();
        let connect = move || -> Result<io::Result<()>, NamespaceError> {
            Ok(TcpStream::connect_timeout(&target, TIMEOUT).map(drop))
        };

        match self.sandbox.run_async(connect).await {
            Ok(Ok(())) => {
                let time = milliseconds(started.elapsed());
                self.steps.passed("probe", format!("{from} connects to {target} in {time}"));
            }
            Ok(Err(error)) => {
                let seen = self.investigate(ip, Some((Protocol::Tcp, number))).await;
                let evidence = format!("{from} cannot connect to {target}: {error}");
                if error.kind() == io::ErrorKind::ConnectionRefused {
                    let remedy = format!(
                        "the destination or a rule on the path rejected the connection; run `ss \
                         -ltn` at the destination to see whether a process listens on port {number}"
                    );
                    self.steps.lost("probe", evidence, remedy);
                } else {
                    self.steps.lost("probe", evidence + &seen, unexplained(ip));
                }
            }
            Err(error) => self.steps.unknown("probe", Chain(&error).to_string()),
        }
    }

    /// Adds steps with evidence about a failed connection to `ip`. If no step explains the loss,
    /// sends another probe and returns a clause that says where that probe was last seen. Otherwise
    /// returns an empty string.
    async fn investigate(&mut self, ip: IpAddr, port: Option<Port>) -> String {
        let attachments = self.attachments();
        let direct = attachments.iter().find(|attachment| attachment.network.pool_of(ip).is_some());
        let default = attachments.iter().find(|attachment| attachment.local.default_route);
        let network = direct.or(default).map(|attachment| attachment.network);
        if direct.is_none() {
            self.investigate_outside(network, ip, port).await;
        }

        match network {
            Some(network) if !self.steps.explains_loss() => {
                self.diagnosis.last_seen(&self.sandbox, network, ip, tcp_port(port)).await
            }
            Some(_) | None => String::new(),
        }
    }

    /// Checks the egress of the container's `default` network. If `ip` belongs to a peer, also asks
    /// that peer about its rules for `port`.
    async fn investigate_outside(
        &mut self,
        default: Option<&Network>,
        ip: IpAddr,
        port: Option<Port>,
    ) {
        let Self { diagnosis, snapshot, .. } = *self;
        let has_ip = |node: &Node| access::addresses(node).any(|address| address == ip);
        let host =
            snapshot.cluster.members().find(|member| member.node.as_ref().is_some_and(has_ip));
        if host.is_some_and(|host| host.id == snapshot.me) {
            return;
        }

        if let Some(network) = default {
            match self.missing_ipv4(network, ip) {
                Some(cause) => self.steps.caused("egress", cause),
                None => diagnosis.explain_egress(&mut self.steps, network.id, ip).await,
            }
        }

        if let Some(peer) = host
            && port.is_some()
        {
            let path = format!("/v1/underlay?node={}{}", snapshot.me, in_query(port));
            match diagnosis.ask::<Vec<Step>>(snapshot, peer.id, &Question::new(path)).await {
                Ok(steps) => self.steps.extend(steps),
                Err(silence) => {
                    let name = snapshot.cluster.node_name(peer.id);
                    self.steps
                        .unknown("firewall", format!("the rules of {name} are unknown: {silence}"));
                }
            }
        }
    }

    /// Returns the cause if `network` cannot reach `ip` because this host has only IPv6.
    fn missing_ipv4(&self, network: &Network, ip: IpAddr) -> Option<Cause> {
        let node = self.snapshot.cluster.node(self.snapshot.me)?;
        let has_ipv4_route =
            ip.is_ipv4() && node.routes.main.iter().any(|route| route.contains(&ip));
        if !node.routes.is_ipv6_only || has_ipv4_route {
            return None;
        }
        Cause::ipv6_only(node.name.as_str(), network)
    }
}

fn tcp_port(port: Option<Port>) -> Option<u16> {
    let (protocol, number) = port?;
    (protocol == Protocol::Tcp).then_some(number)
}
