//! The command that would allow denied traffic.

use std::net::IpAddr;

use weft_control::{cluster::Cluster, policies::effect};
use weft_model::{
    Egress, NO_PROJECT, Network, Policy, PolicyAction, PolicyPort, PolicyPorts, PolicyTarget,
    Selector, is_admissible, project_labels,
};
use weft_shell::{ShellCommand, command};

use crate::DNS_PORT;

/// An allow policy for one source and destination.
pub(crate) struct Exception<'a> {
    pub(crate) cluster: &'a Cluster,
    pub(crate) network: &'a Network,
    /// The selector of the source containers.
    pub(crate) source: &'a str,
    pub(crate) to: Allowed<'a>,
    /// Empty for traffic other than TCP and UDP, which only a policy for all ports allows.
    pub(crate) ports: &'a [PolicyPort],
}

/// The destination of an [`Exception`].
pub(crate) enum Allowed<'a> {
    /// The containers that a selector matches.
    Containers(&'a str),
    Domain(&'a str),
    /// The source's own host.
    Host,
    Address(IpAddr),
}

impl Exception<'_> {
    /// Returns the command line, which first removes any deny that the allow would cancel.
    pub(crate) fn command(&self) -> String {
        let allow = self.allow_command();
        let removal = self.target().and_then(|to| {
            removal_before(self.cluster, self.network, &exact(self.source), to, self.ports)
        });
        match removal {
            Some(removal) => format!("{removal} && {allow}"),
            None => allow.to_string(),
        }
    }

    /// Returns the destination, if it is of a kind that a deny can have.
    fn target(&self) -> Option<PolicyTarget> {
        match self.to {
            Allowed::Containers(to) => Some(exact(to).parse::<Selector>().ok()?.into()),
            Allowed::Address(ip) => Some(Egress::Ranges(vec![ip.to_string().parse().ok()?]).into()),
            Allowed::Domain(_) | Allowed::Host => None,
        }
    }

    fn allow_command(&self) -> ShellCommand {
        let network = &self.network.name;
        let from = exact(self.source);
        let allow = match self.to {
            Allowed::Containers(to) => {
                command!("weft policy allow {} --from {} --to {}", network, from, exact(to))
            }
            Allowed::Domain(name) => {
                command!("weft policy allow {} --from {} --to-domain {}", network, from, name)
            }
            Allowed::Host => command!("weft policy allow {} --from {} --to-host", network, from),
            Allowed::Address(ip) => {
                command!("weft policy allow {} --from {} --to-cidr {}", network, from, ip)
            }
        };

        if self.ports.is_empty() { allow } else { allow.option("port", port_list(self.ports)) }
    }

    /// Returns the command behind a condition, which warns the operator of a risky destination.
    pub(crate) fn advice(&self) -> String {
        let has_dns_port = self.ports.iter().any(|denied| denied.port.get() == DNS_PORT);
        let condition = match self.to {
            Allowed::Containers(_) => "if it needs that",
            _ if has_dns_port => {
                "weft's DNS needs no policy; only if it needs this server, which opens a DNS tunnel"
            }
            Allowed::Address(ip) if !is_admissible(ip) => {
                "only if it needs this link-local, metadata or reserved address"
            }
            Allowed::Domain(_) | Allowed::Host | Allowed::Address(_) => "if it needs that",
        };

        let reach = if self.ports.is_empty() { ", which opens all ports" } else { "" };
        format!("{condition}, run `{}`{reach}", self.command())
    }
}

/// Returns the command that removes the denies which an allow from the selector `from` would cancel.
/// The agent refuses the allow until then.
pub fn removal_before(
    cluster: &Cluster,
    network: &Network,
    from: &str,
    to: PolicyTarget,
    ports: &[PolicyPort],
) -> Option<ShellCommand> {
    let mut allow = Policy::new(PolicyAction::Allow, from.parse().ok()?, to);
    allow.ports = PolicyPorts::new(ports.to_vec(), []);
    effect::removal_before(cluster, network, &allow)
}

/// Returns the text of a selector for use in a suggested command.
///
/// A bare name also matches containers with that name in any project, so this adds the label that
/// excludes projects.
pub(crate) fn exact(text: &str) -> String {
    let mut bare = match text.parse::<Selector>() {
        Ok(selector) if project_labels(&selector.labels).is_empty() => selector,
        _ => return text.to_owned(),
    };
    let (key, value) = NO_PROJECT;
    bare.labels.insert(key.into(), value.into());
    bare.to_string()
}

/// Formats `ports` as the value of `--port`.
pub(crate) fn port_list(ports: &[PolicyPort]) -> String {
    let texts = ports.iter().map(|PolicyPort { port, protocol }| format!("{port}/{protocol}"));
    texts.collect::<Vec<_>>().join(",")
}
