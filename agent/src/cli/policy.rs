use clap::{Args, Subcommand};
use weft_model::{Cidr, Domain, Family, Label, PolicyAction, PolicyPort, Resolvable, Selector};

use super::{
    Client,
    agent_support::require_for_policy,
    broken_flows,
    client::encode,
    findings::Changed,
    output::{self, Output},
    parse, selectors,
    suggest::Suggest,
};
use crate::api::types::{CreatePolicy, NetworkStatus, PolicyStatus};

/// Manage network policies
///
/// Policies allow or deny connections between the containers of a network. With --to-cidr or
/// --to-domain, they apply to connections from containers to outside addresses instead. An allow
/// policy overrides a deny policy. Connections that match no policy are allowed, as are clients
/// outside the network. Established connections are not affected.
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
  weft policy allow appnet --from role=api --to role=db --port 5432
  weft policy allow appnet --from role=api --to-cidr 192.0.2.0/24 --port 443
  weft policy allow appnet --from role=api --to-domain api.example.com --port 443")]
    Allow(Rule),
    /// Deny connections, unless an allow policy matches them
    #[command(after_help = "Examples:
  weft policy deny appnet --from web.shop --to db.shop --dry-run
  weft policy deny appnet --to env=prod,role=db --audit
  weft policy deny appnet --from role=api --to-cidr 0.0.0.0/0 --to-cidr ::/0
  weft policy deny appnet    # deny all connections, like --icc=false")]
    Deny {
        #[command(flatten)]
        rule: Rule,
        /// Record the connections that the policy would deny, without blocking them. List them with
        /// `weft flows --denied`
        #[arg(long)]
        audit: bool,
        /// List the observed flows that the policy would break, without adding it
        #[arg(long, conflicts_with = "audit")]
        dry_run: bool,
    },
    Suggest(Suggest),
    /// List policies, the containers that they match and the packets denied on this host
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
pub(super) struct Rule {
    /// Network name or ID
    network: String,
    /// Select source containers by name, service, SERVICE.PROJECT or label. Repeat the option or
    /// separate conditions with commas; all must match (default: all containers)
    #[arg(long, value_name = "KEY=VALUE|NAME")]
    from: Vec<String>,
    /// Select destination containers, in the same way as --from
    #[arg(long, value_name = "KEY=VALUE|NAME")]
    to: Vec<String>,
    /// Match egress to this IPv4 or IPv6 range instead of connections to containers. Repeatable
    #[arg(long, value_name = "CIDR", value_delimiter = ',', conflicts_with = "to")]
    to_cidr: Vec<Cidr>,
    /// Allow egress to the addresses that DNS returns for this name. `*.example.com` matches all
    /// names below example.com. Not valid in a deny policy. Repeatable
    #[arg(long, value_name = "DOMAIN", value_delimiter = ',', conflicts_with_all = ["to", "to_cidr"])]
    to_domain: Vec<Domain>,
    /// Allow only DNS queries for this name, and no connections. '*' lets the sources resolve all
    /// names despite their domain policies. Not valid in a deny policy. Repeatable
    #[arg(long, value_name = "DOMAIN", value_delimiter = ',', conflicts_with_all = ["to", "to_cidr", "to_domain", "port"])]
    resolve: Vec<Resolvable>,
    /// Destination port (default: all ports and protocols). Repeatable
    #[arg(long, value_name = "PORT[/udp]", value_delimiter = ',', value_parser = port)]
    port: Vec<PolicyPort>,
}

impl Policy {
    pub(super) async fn run(self, agent: &Client, out: &mut Output<'_>) -> anyhow::Result<()> {
        match self.command {
            Command::Allow(rule) => rule.add(PolicyAction::Allow, false, agent, out).await,
            Command::Deny { mut rule, dry_run: true, .. } => {
                let policy = rule.resolve(PolicyAction::Deny, false, agent).await?;
                broken_flows::of_policy(agent, &rule.network, policy, out).await
            }
            Command::Deny { rule, audit, .. } => {
                rule.add(PolicyAction::Deny, audit, agent, out).await
            }
            Command::Suggest(suggest) => suggest.run(agent, out).await,
            Command::Ls { network } => {
                let policies = list(agent, network.as_deref()).await?;
                out.show_all(&policies, HEADINGS, row)?;
                warn_of_selectors(agent, &policies).await;
                Ok(())
            }
            Command::Rm { network, policies } => {
                let path = path(&network);
                let remove = async |name: &Label| agent.delete(&format!("{path}/{name}")).await;
                let before = list(agent, Some(&network)).await.unwrap_or_default();
                out.remove_each(&policies, remove).await?;
                let mut removed = before.iter().filter(|status| policies.contains(&status.name));
                if let Some(egress) = removed.find(|status| status.policy.is_egress()) {
                    Changed::default().network(&egress.network).warn_of_findings(agent).await;
                }
                Ok(())
            }
        }
    }
}

impl Rule {
    pub(super) fn to_policy(
        &self,
        action: PolicyAction,
        audit: bool,
    ) -> anyhow::Result<weft_model::Policy> {
        let (from, to) = (selector("--from", &self.from)?, selector("--to", &self.to)?);
        let (ports, to_cidr) = (self.port.clone(), self.to_cidr.clone());
        let policy = weft_model::Policy { action, from, to, ports, to_cidr, audit };
        Ok(policy.with_domains(self.to_domain.clone()).with_lookups(self.resolve.clone()))
    }

    /// Like [`to_policy`](Self::to_policy), but also accepts the names that only DNS knows.
    async fn resolve(
        &mut self,
        action: PolicyAction,
        audit: bool,
        agent: &Client,
    ) -> anyhow::Result<weft_model::Policy> {
        for text in self.from.iter_mut().chain(&mut self.to) {
            selectors::resolve(agent, &self.network, text).await?;
        }
        let policy = self.to_policy(action, audit)?;
        require_for_policy(agent, &policy).await?;
        Ok(policy)
    }

    async fn add(
        mut self,
        action: PolicyAction,
        audit: bool,
        agent: &Client,
        out: &mut Output<'_>,
    ) -> anyhow::Result<()> {
        let (policy, network) = (self.resolve(action, audit, agent).await?, self.network);
        let name: Label = agent.post(&path(&network), &CreatePolicy(policy)).await?;
        out.show_line(&name, &name)?;
        // The policy exists now, so a failure to look for warnings must not fail the command.
        let all = list(agent, Some(&network)).await.unwrap_or_default();
        let Some(added) = all.iter().find(|status| status.name == name) else { return Ok(()) };
        warn_of_selectors(agent, std::slice::from_ref(added)).await;
        if let Some((family, range)) = open_family(&added.policy, &all)
            && let Ok(status) =
                agent.get::<NetworkStatus>(&format!("/v1/networks/{}", added.network_id)).await
            && status.network.pool(family).is_some()
        {
            output::warn(format_args!(
                "policy {name} does not cover {family} egress from network {}; add a policy with \
                 --to-cidr {range}",
                added.network
            ));
        }
        if added.policy.is_egress() {
            Changed::default().network(&added.network).warn_of_findings(agent).await;
        }
        Ok(())
    }
}

async fn list(agent: &Client, network: Option<&str>) -> anyhow::Result<Vec<PolicyStatus>> {
    let query = network.map(|network| format!("?network={}", encode(network)));
    Ok(agent.get(&format!("/v1/policies{}", query.unwrap_or_default())).await?)
}

fn path(network: &str) -> String {
    format!("/v1/networks/{}/policies", encode(network))
}

fn selector(option: &str, texts: &[String]) -> anyhow::Result<Selector> {
    if texts.is_empty() {
        return Ok(Selector::default());
    }
    let text = texts.join(",");
    text.parse().map_err(|error| {
        let is_range = option == "--to" && text.split(',').any(|one| one.parse::<Cidr>().is_ok());
        let hint = if is_range { "; use --to-cidr for addresses outside the network" } else { "" };
        anyhow::anyhow!("{option}: {error}{hint}")
    })
}

fn port(text: &str) -> Result<PolicyPort, String> {
    let port = parse::service_port(text)?;
    if port.port == port.target {
        Ok(PolicyPort { protocol: port.protocol, port: port.port })
    } else {
        Err("expected a single port, such as 80 or 53/udp".into())
    }
}

async fn warn_of_selectors(agent: &Client, policies: &[PolicyStatus]) {
    let endpoints = selectors::endpoints(agent).await;
    for status @ PolicyStatus { name, network, policy, .. } in policies {
        warn_of_unmatched(status);
        for (key, text) in selectors::warnings(policy, network, &endpoints) {
            output::warn(format_args!("policy {name}: --{key} {text}"));
        }
    }
}

fn warn_of_unmatched(status: &PolicyStatus) {
    let PolicyStatus { name, network, policy, sources, destinations, .. } = status;
    for (option, selector, count) in
        [("--from", &policy.from, sources), ("--to", &policy.to, destinations)]
    {
        if *count == Some(0) && !selector.is_any() {
            output::warn(format_args!(
                "policy {name}: {option} {selector} matches no container on network {network}"
            ));
        }
    }
}

/// If `policy` denies all egress of one IP family, and no policy in `all` does the same for the
/// other family, returns that family and its whole range.
pub(super) fn open_family(
    policy: &weft_model::Policy,
    all: &[PolicyStatus],
) -> Option<(Family, &'static str)> {
    let closes = |policy: &weft_model::Policy, family| {
        let is_whole = |range: &Cidr| range.family() == family && range.net().prefix_len() == 0;
        policy.action == PolicyAction::Deny && policy.to_cidr.iter().any(is_whole)
    };
    let alike = || {
        let all = all.iter().map(|status| &status.policy);
        all.filter(|other| other.from == policy.from || other.from.is_any())
    };
    [(Family::V4, Family::V6, "::/0"), (Family::V6, Family::V4, "0.0.0.0/0")]
        .into_iter()
        .find(|(own, other, _)| closes(policy, *own) && !alike().any(|it| closes(it, *other)))
        .map(|(_, other, range)| (other, range))
}

const HEADINGS: [&str; 10] = [
    "POLICY",
    "NETWORK",
    "ACTION",
    "FROM",
    "TO",
    "PORTS",
    "DENIED",
    "MODE",
    "SOURCES",
    "DESTINATIONS",
];

/// Formats selectors, ranges, domains and ports as the options accept them.
fn row(status: &PolicyStatus) -> [String; 10] {
    let weft_model::Policy { action, from, to, ports, to_cidr, audit } = &status.policy;
    let mut ranges: Vec<_> = to_cidr.iter().map(ToString::to_string).collect();
    ranges.extend(status.policy.domains().into_iter().map(String::from));
    ranges.extend(status.policy.clone().split_lookups().1.into_iter().map(String::from));
    let mut ports: Vec<_> = ports.iter().map(|it| format!("{}/{}", it.port, it.protocol)).collect();
    ports.extend(status.policy.is_lookup().then(|| "dns".to_owned()));
    [
        status.name.to_string(),
        status.network.to_string(),
        action.as_str().into(),
        from.to_string(),
        if ranges.is_empty() { to.to_string() } else { ranges.join(",") },
        if ports.is_empty() { "-".into() } else { ports.join(",") },
        output::list((*action == PolicyAction::Deny).then_some(status.refused)),
        if *audit { "audit" } else { "enforce" }.into(),
        output::list(status.sources),
        output::list(status.destinations),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_options_and_commas_mean_the_same() {
        let read = |texts: &[&str]| {
            selector("--to", &texts.iter().map(|text| (*text).to_owned()).collect::<Vec<_>>())
        };
        assert_eq!(read(&["role=db", "env=prod"]).unwrap(), read(&["env=prod,role=db"]).unwrap());
        assert!(read(&[]).unwrap().is_any());
        for bad in [&["a", "b"][..], &[""], &["a=1", "a=2"]] {
            assert!(read(bad).is_err(), "{bad:?}");
        }
        assert!(read(&["10.0.0.0/8"]).unwrap_err().to_string().contains("--to-cidr"));
        assert!(port("53/udp").is_ok() && port("80:81").is_err() && port("80/icmp").is_err());
    }
}
