use std::io::Write;

use clap::{Args, Subcommand};
use weft_model::{Label, Labels, PolicyAction, PolicyPort, Selector};

use super::{
    Client,
    client::encode,
    output::{self, Output},
    parse,
};
use crate::api::types::PolicyStatus;

/// Manage network policies
///
/// Policies allow or deny connections between the containers of a network. An allow policy
/// overrides a deny policy. Connections that match no policy are allowed, as are clients outside
/// the network. Established connections are not affected.
#[derive(Args, Debug)]
pub(super) struct Policy {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Allow connections that would otherwise be denied
    #[command(after_help = "Examples:
  weft policy deny appnet --to role=db
  weft policy allow appnet --from role=api --to role=db --port 5432")]
    Allow(Rule),
    /// Deny connections, unless an allow policy matches them
    #[command(after_help = "Examples:
  weft policy deny appnet --from web --to db
  weft policy deny appnet    # deny all connections, like --icc=false")]
    Deny(Rule),
    /// List policies and the packets that each has denied on this host
    #[command(after_help = "Examples:
  weft policy ls
  weft policy ls appnet")]
    Ls {
        /// Network name or ID (default: all networks)
        network: Option<String>,
    },
    /// Remove one or more policies
    #[command(after_help = "Examples:
  weft policy rm appnet deny-1b9d2c07")]
    Rm {
        /// Network name or ID
        network: String,
        /// Policy names, as shown by `weft policy ls`
        #[arg(required = true, value_name = "POLICY")]
        policies: Vec<Label>,
    },
}

#[derive(Args, Debug)]
struct Rule {
    /// Network name or ID
    network: String,
    /// Select source containers by label, container name or service name. All selectors must match
    /// (default: all containers)
    #[arg(long, value_name = "KEY=VALUE|NAME")]
    from: Vec<String>,
    /// Select destination containers, in the same way as --from
    #[arg(long, value_name = "KEY=VALUE|NAME")]
    to: Vec<String>,
    /// Destination port (default: all ports and protocols)
    #[arg(long, value_name = "PORT[/udp]", value_parser = port)]
    port: Vec<PolicyPort>,
}

impl Policy {
    pub(super) async fn run(self, agent: &Client, out: &mut Output<'_>) -> anyhow::Result<()> {
        let (action, rule) = match self.command {
            Command::Allow(rule) => (PolicyAction::Allow, rule),
            Command::Deny(rule) => (PolicyAction::Deny, rule),
            Command::Ls { network } => {
                let network = network.map(|network| format!("?network={}", encode(&network)));
                let path = format!("/v1/policies{}", network.unwrap_or_default());
                let policies: Vec<PolicyStatus> = agent.get(&path).await?;
                let headings = ["POLICY", "NETWORK", "ACTION", "FROM", "TO", "PORTS", "DENIED"];
                return Ok(out.show_all(&policies, headings, row)?);
            }
            Command::Rm { network, policies } => {
                for policy in &policies {
                    let () = agent.delete(&format!("{}/{policy}", path(&network))).await?;
                    writeln!(out, "{policy}")?;
                }
                return Ok(());
            }
        };
        let policy = weft_model::Policy {
            action,
            from: selector("--from", &rule.from)?,
            to: selector("--to", &rule.to)?,
            ports: rule.port,
        };
        let name: Label = agent.post(&path(&rule.network), &policy).await?;
        Ok(out.show_line(&name, &name)?)
    }
}

fn path(network: &str) -> String {
    format!("/v1/networks/{}/policies", encode(network))
}

fn selector(option: &str, texts: &[String]) -> anyhow::Result<Selector> {
    let mut selector = Selector::default();
    for text in texts {
        match text.split_once('=') {
            Some((key, value)) if !key.is_empty() => {
                let before = selector.labels.insert(key.into(), value.into());
                anyhow::ensure!(
                    before.is_none(),
                    "{option}: label {key} is specified more than once"
                );
            }
            _ => {
                anyhow::ensure!(
                    selector.name.is_none(),
                    "{option} accepts at most one container or service name"
                );
                let name = text.parse();
                selector.name = Some(
                    name.map_err(|error| anyhow::anyhow!("invalid {option} {text}: {error}"))?,
                );
            }
        }
    }
    Ok(selector)
}

fn port(text: &str) -> Result<PolicyPort, String> {
    let port = parse::service_port(text)?;
    if port.port == port.target {
        Ok(PolicyPort { protocol: port.protocol, port: port.port })
    } else {
        Err("expected a single port, such as 80 or 53/udp".into())
    }
}

fn row(status: &PolicyStatus) -> [String; 7] {
    let weft_model::Policy { action, from, to, ports } = &status.policy;
    [
        status.name.to_string(),
        status.network.to_string(),
        action.as_str().into(),
        group(from),
        group(to),
        output::list(ports.iter().map(|item| format!("{}/{}", item.port, item.protocol))),
        match action {
            PolicyAction::Allow => "-".into(),
            PolicyAction::Deny => status.refused.to_string(),
        },
    ]
}

fn group(Selector { name, labels }: &Selector) -> String {
    let pairs = |labels: &Labels| -> Vec<String> {
        labels.iter().map(|(key, value)| format!("{key}={value}")).collect()
    };
    let all: Vec<_> = name.iter().map(ToString::to_string).chain(pairs(labels)).collect();
    if all.is_empty() { "*".into() } else { all.join(",") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn selector_round_trips() {
        let read = |texts: &[&str]| {
            selector("--to", &texts.iter().map(|text| (*text).to_owned()).collect::<Vec<_>>())
        };
        for (texts, shown) in [
            (&[][..], "*"),
            (&["db"], "db"),
            (&["role=db", "tier="], "role=db,tier="),
            (&["role=a=b", "db"], "db,role=a=b"),
        ] {
            assert_eq!(group(&read(texts).unwrap()), shown);
        }
        for bad in [&["a", "b"][..], &["=b"], &["a=1", "a=2"], &["no name"]] {
            assert!(read(bad).is_err(), "{bad:?}");
        }
        assert!(port("53/udp").is_ok() && port("80:81").is_err() && port("80/icmp").is_err());
    }
}
