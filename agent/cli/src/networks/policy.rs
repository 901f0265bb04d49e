use std::time::SystemTime;

use clap::{Args, Subcommand};
use weft_api::types::{DryRunOutcome, PolicyFields, PolicyStatus};
use weft_control::syntax::with_protocol;
use weft_model::{
    Cidr, Domain, Egress, Family, Label, PolicyAction, PortRange, Resolvable, Selector,
};
use weft_shell::command;
use weft_terminal::{
    duration,
    findings::Changed,
    output::{self, Output},
};

use super::{broken_flows, host_access, name_refusals, policy_trial, selectors, suggest::Suggest};
use crate::{Client, common::parse::invalid_option};

/// Manage network policies
///
/// Policies allow or deny connections between the containers of a network. With --to-cidr,
/// --to-domain or --to-host, they apply to connections from containers to outside addresses instead.
/// An allow policy overrides a deny policy. Connections that match no policy are allowed, as are
/// clients outside the network. Established connections are not affected.
#[derive(Args, Debug)]
pub(crate) struct Policy {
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
    ///
    /// The command refuses a deny that would not hold: one that lies wholly within an allow, that
    /// matches no container, or that another default route would bypass.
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
        /// Add the policy although it matches no container yet, ahead of a deployment
        #[arg(long)]
        force: bool,
    },
    Learn(Learn),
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

/// Lift the default deny for one service or project for a while, to observe its flows
///
/// The selected containers can connect to each other and to outside addresses. Deny policies that
/// name a container, an address or a port still apply. Use the application, then run
/// `weft policy suggest NETWORK`. To end the learning early, remove its policy.
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  weft policy learn appnet --project wiki
  weft policy learn appnet --from api.shop --for 1d")]
struct Learn {
    /// Network name or ID
    network: String,
    /// Select the containers of this Compose project
    #[arg(long, value_name = "NAME", required_unless_present = "from")]
    project: Option<Label>,
    /// Select containers by name, service, SERVICE.PROJECT or label, as in `weft policy allow`
    #[arg(long, value_name = "KEY=VALUE|NAME")]
    from: Vec<String>,
    /// Time after which the default deny applies again, at most 7d
    #[arg(long = "for", value_name = "DURATION", default_value = "1h", value_parser = duration::flow_period)]
    seconds: u64,
}

#[derive(Args, Debug)]
pub(crate) struct Rule {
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
    /// names despite an egress deny. In a deny policy, it blocks nothing, and dismisses the
    /// finding name-refused. Repeatable
    #[arg(long, value_name = "DOMAIN", value_delimiter = ',', conflicts_with_all = ["to", "to_cidr", "to_domain", "port"])]
    resolve: Vec<Resolvable>,
    /// Allow egress to the host of each source, as with host.docker.internal. Not valid in a deny
    /// policy
    #[arg(long, conflicts_with_all = ["to", "to_cidr", "to_domain", "resolve"])]
    to_host: bool,
    /// Destination port or range (default: all ports and protocols). Repeatable
    #[arg(long, value_name = "PORT[-PORT][/udp]", value_delimiter = ',', value_parser = port)]
    port: Vec<PortRange>,
}

impl Policy {
    pub(crate) async fn run(self, agent: &Client, out: &mut Output<'_>) -> anyhow::Result<()> {
        match self.command {
            Command::Allow(mut rule) => {
                let policy = rule.resolve(PolicyAction::Allow, false, agent).await?;
                add(&rule.network, policy, agent, out).await
            }
            Command::Deny { mut rule, audit, dry_run, force } => {
                let policy = rule.resolve(PolicyAction::Deny, audit, agent).await?;
                if !force {
                    policy_trial::refuse_unmatched(agent, &rule.network, &policy).await?;
                }
                if dry_run {
                    broken_flows::of_policy(agent, &rule.network, policy, out).await
                } else {
                    add(&rule.network, policy, agent, out).await
                }
            }
            Command::Learn(learn) => learn.run(agent, out).await,
            Command::Suggest(suggest) => suggest.run(agent, out).await,
            Command::Ls { network } => {
                let policies = agent.policies(network.as_deref()).await?;
                out.show_all(&policies, HEADINGS, row)?;
                warn_of_selectors(agent, &policies).await;
                Ok(())
            }
            Command::Rm { network, policies } => remove(&network, &policies, agent, out).await,
        }
    }
}

impl Learn {
    async fn run(mut self, agent: &Client, out: &mut Output<'_>) -> anyhow::Result<()> {
        for text in &mut self.from {
            selectors::resolve(agent, &self.network, text).await?;
        }
        if let Some(project) = self.project {
            self.from.push(format!("com.docker.compose.project={project}"));
        }
        let from = selector("--from", &self.from)?;

        let until = SystemTime::UNIX_EPOCH.elapsed()?.as_secs() + self.seconds;
        let policy = PolicyFields {
            from,
            learn_until: Some(until),
            ..PolicyFields::new(PolicyAction::Allow)
        };
        add(&self.network, policy, agent, out).await
    }
}

impl Rule {
    pub(crate) fn to_request(
        &self,
        action: PolicyAction,
        audit: bool,
    ) -> anyhow::Result<PolicyFields> {
        let from = selector("--from", &self.from)?;
        let to = selector("--to", &self.to)?;

        // Keep the given order of single ports, because the policy's name derives from it.
        let (port_ranges, single_ports): (Vec<PortRange>, Vec<_>) =
            self.port.iter().partition(|range| range.span().count() > 1);
        Ok(PolicyFields {
            action,
            from,
            to,
            ports: single_ports.into_iter().flat_map(PortRange::ports).collect(),
            port_ranges,
            to_cidr: self.to_cidr.clone(),
            to_domain: self.to_domain.clone(),
            resolve: self.resolve.clone(),
            to_host: self.to_host,
            learn_until: None,
            audit,
        })
    }

    /// Like [`to_request`](Self::to_request), but first translates DNS names such as `db.appnet` into
    /// selectors. Fails if the agent does not support the policy.
    async fn resolve(
        &mut self,
        action: PolicyAction,
        audit: bool,
        agent: &Client,
    ) -> anyhow::Result<PolicyFields> {
        for text in self.from.iter_mut().chain(&mut self.to) {
            selectors::resolve(agent, &self.network, text).await?;
        }
        self.to_request(action, audit)
    }
}

async fn remove(
    network: &str,
    names: &[Label],
    agent: &Client,
    out: &mut Output<'_>,
) -> anyhow::Result<()> {
    let before = agent.policies(Some(network)).await?;
    let removed: Vec<_> = before.iter().filter(|status| names.contains(&status.name)).collect();
    let refusals = name_refusals::before_removal(agent, &removed).await?;

    // Warn even after a failure, because some of the policies may be gone.
    let outcome =
        out.remove_each(names, async |name| agent.remove_policy(network, name).await).await;
    name_refusals::warn(&refusals);
    outcome?;

    if let Some(egress) = removed.iter().find(|status| status.policy.to_policy().is_egress()) {
        Changed::default().network(&egress.network).warn_of_findings(agent).await;
    }
    Ok(())
}

/// Adds `policy`, and warns if it may not have the intended effect.
async fn add(
    network: &str,
    policy: PolicyFields,
    agent: &Client,
    out: &mut Output<'_>,
) -> anyhow::Result<()> {
    let is_enforced_deny = policy.action == PolicyAction::Deny && !policy.audit;
    let effects = if is_enforced_deny || policy.to_policy().may_start_refusal() {
        policy_trial::effects(agent, network, policy.clone()).await
    } else {
        Ok(DryRunOutcome::default())
    };

    let name = agent.add_policy(network, None, &policy).await?;
    out.show_line(&name, &name)?;

    // The policy exists now, so a failure to look for warnings must not fail the command.
    match effects {
        Ok(effects) => {
            name_refusals::warn(&effects.name_refusals);
            host_access::warn(&effects.closed_to_hosts);
        }
        Err(error) => output::warn(format_args!(
            "cannot check which names and hosts policy {name} affects: {error:#}"
        )),
    }

    let policies = agent.policies(Some(network)).await.unwrap_or_default();
    if let Some(added) = policies.iter().find(|status| status.name == name) {
        selectors::report_binding(&policy, &added.policy);
        warn_of_added(agent, added, &policies).await;
    }
    Ok(())
}

/// Warns if `added`, which is one of its network's `policies`, may not have the intended effect.
async fn warn_of_added(agent: &Client, added: &PolicyStatus, policies: &[PolicyStatus]) {
    let name = &added.name;
    // The selectors of an enforced deny have been checked before it was added.
    if added.policy.action == PolicyAction::Allow || added.policy.audit {
        warn_of_selectors(agent, std::slice::from_ref(added)).await;
    }
    warn_of_open_family(agent, added, policies).await;

    // An audit observes only the connections that get through, so a default deny makes it useless.
    let policy = added.policy.to_policy();
    if policy.audit && has_default_deny_for(&policy, policies) {
        output::warn(format_args!(
            "network {} denies by default, and an audit lifts no deny; to observe an \
             application, run `{}`",
            added.network,
            command!("weft policy learn {} --project NAME", added.network)
        ));
    }

    if policy.is_dismissal() {
        output::warn(format_args!(
            "policy {name} only dismisses name-refused, and blocks no lookup"
        ));
    }
    if policy.is_learning() {
        warn_of_closed_egress(agent, added, policies).await;
    }
    if policy.is_egress() {
        Changed::default().network(&added.network).warn_of_findings(agent).await;
    }
}

/// Warns if `added` denies all egress for only one IP family, although its network has both.
async fn warn_of_open_family(agent: &Client, added: &PolicyStatus, policies: &[PolicyStatus]) {
    let name = &added.name;
    if let Some((family, range)) = open_family(&added.policy, policies)
        && let Ok(status) = agent.network(added.network_id).await
        && status.network.pool(family).is_some()
    {
        output::warn(format_args!(
            "policy {name} does not cover {family} egress from network {}; add a policy with \
             --to-cidr {range}",
            added.network
        ));
    }
}

/// Returns whether `policies` has a default deny for the kind of traffic that `policy` matches.
/// Egress and connections between containers each have their own default deny.
fn has_default_deny_for(policy: &weft_model::Policy, policies: &[PolicyStatus]) -> bool {
    policies
        .iter()
        .map(|status| status.policy.to_policy())
        .filter(weft_model::Policy::is_default_deny)
        .any(|deny| deny.is_egress() == policy.is_egress())
}

/// Warns of the policies that still deny all egress of a container that the `learning` policy
/// selects. Learning lifts only default denies, and not a deny that names its sources, such as the
/// one that `weft policy suggest` writes for a service with several networks.
async fn warn_of_closed_egress(agent: &Client, learning: &PolicyStatus, policies: &[PolicyStatus]) {
    let Ok(mut learners) = agent.endpoints().await else { return };
    learners.retain(|endpoint| {
        endpoint.network == learning.network && selectors::selects(&learning.policy.from, endpoint)
    });

    for PolicyStatus { name, network, policy, .. } in policies {
        if !outlasts_learning(&policy.to_policy()) {
            continue;
        }

        let applies_to_learner = policy.from == learning.policy.from
            || learners.iter().any(|endpoint| selectors::selects(&policy.from, endpoint));
        if applies_to_learner {
            output::warn(format_args!(
                "policy {name} still denies the egress of {}, because learning lifts only \
                 default denies; to observe that egress, run `{}`",
                policy.from,
                command!("weft policy rm {} {}", network, name)
            ));
        }
    }
}

/// Returns whether `policy` would be a default deny for egress, except that it names its sources.
/// Learning does not lift such a policy.
fn outlasts_learning(policy: &weft_model::Policy) -> bool {
    let mut for_all_sources = policy.clone();
    for_all_sources.from = Selector::default().into();
    policy.is_egress() && !policy.is_default_deny() && for_all_sources.is_default_deny()
}

/// Parses the values of `--from` or `--to` into one selector. Without values, it matches all
/// containers.
fn selector(option: &str, texts: &[String]) -> anyhow::Result<Selector> {
    if texts.is_empty() {
        return Ok(Selector::default());
    }
    let text = texts.join(",");
    text.parse().map_err(|error| {
        let is_range = option == "--to" && text.split(',').any(|one| one.parse::<Cidr>().is_ok());
        let hint = if is_range { "; use --to-cidr for addresses outside the network" } else { "" };
        invalid_option(option, format!(": {error}{hint}"))
    })
}

fn port(text: &str) -> Result<PortRange, String> {
    let (ports, protocol) = with_protocol(text)?;
    if ports.contains(':') {
        return Err("expected a single port or a range, such as 80, 53/udp or 8000-8099".into());
    }
    Ok(PortRange::new(protocol, ports.parse()?))
}

async fn warn_of_selectors(agent: &Client, policies: &[PolicyStatus]) {
    // Without the endpoints, every selector would seem to match nothing.
    let Ok(endpoints) = agent.endpoints().await else { return };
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

/// Finds the IP family that an egress deny leaves open. If `policy` denies all egress of one
/// family, and none of `policies` denies the other to the same sources, returns that other family
/// and its whole range.
pub(crate) fn open_family(
    policy: &PolicyFields,
    policies: &[PolicyStatus],
) -> Option<(Family, &'static str)> {
    let for_same_sources = policies
        .iter()
        .map(|status| &status.policy)
        .filter(|other| other.from == policy.from || other.from.is_any());
    let is_open = |family| !for_same_sources.clone().any(|other| denies_family(other, family));

    if denies_family(policy, Family::V4) && is_open(Family::V6) {
        Some((Family::V6, "::/0"))
    } else if denies_family(policy, Family::V6) && is_open(Family::V4) {
        Some((Family::V4, "0.0.0.0/0"))
    } else {
        None
    }
}

/// Returns whether `policy` denies egress to every address of `family`.
fn denies_family(policy: &PolicyFields, family: Family) -> bool {
    let is_whole = |range: &Cidr| range.family() == family && range.net().prefix_len() == 0;
    policy.action == PolicyAction::Deny && policy.to_cidr.iter().any(is_whole)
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

/// Returns a policy's table row. Selectors, ranges, domains and ports are shown in the syntax of
/// the command-line options.
fn row(status: &PolicyStatus) -> [String; 10] {
    let policy @ weft_model::Policy { action, from, .. } = &status.policy.to_policy();
    [
        status.name.to_string(),
        status.network.to_string(),
        action.as_str().into(),
        from.to_string(),
        destination_cell(policy),
        ports_cell(policy).unwrap_or_else(|| "-".into()),
        output::list((*action == PolicyAction::Deny).then_some(status.refused)),
        mode(policy).into(),
        output::list(status.sources),
        output::list(status.destinations),
    ]
}

pub(crate) fn mode(policy: &weft_model::Policy) -> &'static str {
    if policy.is_learning() {
        "learn"
    } else if policy.audit {
        "audit"
    } else if policy.is_dismissal() {
        "dismiss"
    } else {
        "enforce"
    }
}

/// Returns the TO cell: the destinations of an egress policy, or else the destination selector.
pub(crate) fn destination_cell(policy: &weft_model::Policy) -> String {
    if let Some(selector) = policy.destination() {
        return selector.to_string();
    }

    let mut outside = Vec::new();
    for egress in policy.egress() {
        match egress {
            Egress::Ranges(ranges) => outside.extend(ranges.iter().map(ToString::to_string)),
            Egress::Domains(domains) => outside.extend(domains.iter().map(ToString::to_string)),
            Egress::Lookups(names) => outside.extend(names.iter().map(ToString::to_string)),
            Egress::Host => outside.push("(host)".to_owned()),
        }
    }
    outside.join(",")
}

/// Lists the ports as they were given, or as ranges if there are many or three are consecutive.
/// Returns `None` if the policy matches all ports.
pub(crate) fn ports_cell(policy: &weft_model::Policy) -> Option<String> {
    const MAX_LISTED: usize = 8;
    let listed = policy.ports.listed();
    let merged = policy.ports.merged();
    let has_range = merged.iter().any(|range| range.span().count() > 2);
    let ranges = if has_range || listed.len() > MAX_LISTED { merged } else { listed };

    let mut ports: Vec<_> =
        ranges.into_iter().map(|range| format!("{}/{}", range.span(), range.protocol())).collect();
    if policy.is_lookup() || policy.is_dismissal() {
        ports.push("dns".to_owned());
    }
    (!ports.is_empty()).then(|| ports.join(","))
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use weft_control::fixture;

    use super::*;

    #[test]
    fn egress_deny_for_one_service_outlasts_learning() {
        let api = json!({"name": "api"});
        let deny = json!({"action": "deny", "from": api, "to_cidr": ["0.0.0.0/0"]});
        assert!(outlasts_learning(&fixture::policy(deny)));

        for other in [
            json!({"action": "deny", "to_cidr": ["0.0.0.0/0"]}),
            json!({"action": "deny", "from": api, "to_cidr": ["203.0.113.0/24"]}),
            json!({"action": "deny", "from": api}),
            json!({"action": "deny", "from": api, "to_cidr": ["::/0"], "audit": true}),
        ] {
            assert!(!outlasts_learning(&fixture::policy(other.clone())), "{other}");
        }
    }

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
        assert!(["53/udp", "80-90", "80-90/udp"].iter().all(|text| port(text).is_ok()));
        assert!(["80:81", "80/icmp", "90-80", "0-5"].iter().all(|text| port(text).is_err()));
    }
}
