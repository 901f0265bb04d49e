//! Widens a suggestion for clusters, in which any member can take another's role.
//!
//! A cluster here is a replicated application, such as a database with a primary and its standbys.
//! The observed flows show only the current roles. So that a failover works, members may reach each
//! other on all ports, and a client of one member may use the same ports on every member. If the
//! operator named the cluster with `--cluster`, each member may also reach the destinations that
//! the other members use.
//!
//! A policy is either added or proposed. A proposed policy appears in the suggested file as a
//! comment, which the operator can enable. A policy is only proposed if the cluster is uncertain,
//! or if the policy would override a deny.

use std::collections::{BTreeMap, BTreeSet};

use weft_api::types::{Flow, SuggestedCluster, SuggestedPolicy, Suggestion};
use weft_control::{cluster::Cluster, refusal::Refusal};
use weft_model::{
    CollectTree as _, Egress, NO_PROJECT, Network, Policy, PolicyAction, PolicyPorts, Selector,
};

use super::{
    clusters::{Group, Members},
    ports,
    site::Site,
};
use crate::{
    exception::exact,
    servers::{Server, Servers},
    verdicts::selector_text,
};

const ROLES_CHANGE: &str = "Another member has used this, and roles can change.";

/// Resolves the comma-separated services of a cluster that the operator has named.
///
/// # Errors
///
/// Fails unless each name stands for running containers of one project, or of none.
pub fn named(cluster: &Cluster, networks: &[&Network], text: &str) -> Result<Members, Refusal> {
    let mut members = Members::new();
    // Split at commas, but keep each `KEY=VALUE` with the name before it. For example,
    // `db,zone=a,cache` lists two services.
    for parts in text.split(',').collect::<Vec<_>>().chunk_by(|_, next| next.contains('=')) {
        let services = services_named(cluster, networks, &parts.join(","))
            .map_err(|why| Refusal::field("cluster", format!("invalid cluster {text:?}: {why}")))?;
        members.extend(services);
    }
    Ok(members)
}

/// Returns the running services that the selector `name` matches, or the reason that it is invalid.
fn services_named(cluster: &Cluster, networks: &[&Network], name: &str) -> Result<Members, String> {
    let given = name.parse::<Selector>().map_err(|error| error.to_string())?;
    let containers: Vec<_> = networks
        .iter()
        .flat_map(|network| cluster.endpoints(network.id))
        .map(|placed| placed.endpoint)
        .filter(|endpoint| given.matches(cluster.identity(endpoint)).is_certain())
        .collect();
    if given.name.is_none() || containers.is_empty() {
        return Err(format!(
            "no running service is named {name}; list them with `weft service ls`"
        ));
    }

    let services: Members =
        containers.iter().filter_map(|endpoint| selector_text(cluster, endpoint)).collect_tree();
    if containers.iter().any(|endpoint| endpoint.project() != containers[0].project()) {
        let choices = services.iter().map(|service| exact(service));
        let choices = choices.into_iter().collect::<Vec<_>>().join(" or ");
        return Err(format!("{name} is ambiguous; write {choices}"));
    }
    Ok(services)
}

/// Adds the policies of the `recognised` and `named` clusters to the site's section.
pub(super) fn widen(
    site: &Site<'_>,
    section: &mut Suggestion,
    recognised: Vec<Group>,
    named: &[Members],
    servers: &Servers,
    flows: &[Flow],
) {
    let groups = with_named(site, recognised, named);
    let observed = observed(section);

    for group in &groups {
        let mut writer = Writer { site, section, group };
        let client_policies = writer.allow_failover(&observed, &groups);

        // The operator may have named services that differ, so check that the policies fit them.
        let is_named = named.iter().any(|members| group.members.is_subset(members));
        if is_named {
            writer.warn_of_unselectable();
            for policy in &client_policies {
                writer.propose_own_ports(policy, servers);
            }
        }
    }

    // Let the members of each named cluster reach each other's destinations. This comes last,
    // because the policies added above already cover many of those destinations.
    for group in &with_named(site, Vec::new(), named) {
        Writer { site, section, group }.share_destinations(&observed, flows);
    }

    // For each cluster that is certain, propose the members' destinations that are not allowed yet.
    for group in groups.iter().filter(|group| group.is_certain) {
        Writer { site, section, group }.propose_destinations(&observed);
    }

    section.clusters.extend(groups.into_iter().map(|group| SuggestedCluster {
        members: group.members.into_iter().collect(),
        certain: group.is_certain,
        evidence: group.evidence,
    }));
}

/// Allows every member of each `named` cluster to reach the external destinations that any member
/// has used.
///
/// Call this for a network that is only related to those for which the user requested suggestions.
/// Such a network gets only egress policies, so no policies between the members are added.
pub(super) fn share_egress(
    site: &Site<'_>,
    section: &mut Suggestion,
    named: &[Members],
    flows: &[Flow],
) {
    let observed = observed(section);
    for group in &with_named(site, Vec::new(), named) {
        Writer { site, section, group }.share_destinations(&observed, flows);
    }
}

/// Puts the `named` clusters before the recognised `groups`, and drops the groups that they replace.
fn with_named(site: &Site<'_>, mut groups: Vec<Group>, named: &[Members]) -> Vec<Group> {
    let running: Members =
        site.running().filter_map(|endpoint| selector_text(site.cluster, endpoint)).collect_tree();

    // Go in reverse, so that inserting each cluster at the front preserves their order.
    for members in named.iter().rev() {
        let members: Members = members.intersection(&running).cloned().collect_tree();
        if members.is_empty() {
            continue;
        }

        groups.retain(|group| !group.members.is_subset(&members));
        let group = Group {
            members,
            is_certain: true,
            lifts_default: true,
            doubted: Members::new(),
            evidence: "it was named with --cluster".to_owned(),
        };
        groups.insert(0, group);
    }

    // Also drop an uncertain cluster if the operator has named some of its members and all of them
    // now belong to certain clusters.
    let certain = groups.iter().filter(|group| group.is_certain);
    let certain_members: Members = certain.flat_map(|group| group.members.clone()).collect_tree();
    groups.retain(|group| {
        let is_divided = group.members.is_subset(&certain_members)
            && named.iter().any(|members| !members.is_disjoint(&group.members));
        group.is_certain || !is_divided
    });
    groups
}

/// Returns the allow policies in `section` that match observed flows, have a named source and list
/// specific ports.
fn observed(section: &Suggestion) -> Vec<Policy> {
    section
        .policies
        .iter()
        .filter(|entry| entry.evidence.is_some())
        .map(|entry| &entry.policy)
        .filter(|policy| policy.action == PolicyAction::Allow)
        .filter(|policy| policy.from.name.is_some() && policy.ports != PolicyPorts::All)
        .cloned()
        .collect()
}

/// Writes the policies and warnings of one cluster into a section.
struct Writer<'a> {
    site: &'a Site<'a>,
    section: &'a mut Suggestion,
    group: &'a Group,
}

impl Writer<'_> {
    /// Lets the members reach each other, and lets each client of one member reach all members.
    /// Warns if any of these policies could only be proposed. Returns the clients' policies.
    fn allow_failover(&mut self, observed: &[Policy], groups: &[Group]) -> Vec<Policy> {
        let proposed_before = self.section.proposed.len();

        self.connect_members();
        let client_policies = self.client_policies(observed, groups);
        for policy in &client_policies {
            self.add(policy.clone(), "A client of one member can need any other.");
        }

        if self.section.proposed.len() > proposed_before {
            self.warn_of_proposals();
        }
        client_policies
    }

    /// Allows all ports between the cluster's members, and removes the flows that this allows from
    /// the list of omitted flows.
    fn connect_members(&mut self) {
        let note = "The members of a cluster use other ports when their roles change.";
        for (from, to) in self.pairs(&self.group.members) {
            let source = service(&from);
            let destination = service(&to);
            if self.add(Policy::new(PolicyAction::Allow, from, to), note) {
                let omitted = &mut self.section.omitted;
                omitted.retain(|flows| flows.source != source || flows.destination != destination);
            }
        }
    }

    /// Returns policies that let a client of one member use the same ports on every member. If the
    /// client belongs to another cluster, all of that cluster's members get the access.
    fn client_policies(&self, observed: &[Policy], groups: &[Group]) -> Vec<Policy> {
        let mut ports_by_client: BTreeMap<Members, Vec<_>> = BTreeMap::new();
        for policy in observed {
            if self.is_member(&policy.from) || !self.is_to_member(policy) {
                continue;
            }

            let from = policy.from.to_string();
            let cluster =
                groups.iter().find(|group| group.is_certain && group.members.contains(&from));
            let client = cluster.map_or_else(|| [from].into(), |group| group.members.clone());
            ports_by_client.entry(client).or_default().extend(policy.ports.merged());
        }

        let mut policies = Vec::new();
        for (client, ranges) in ports_by_client {
            let ports = PolicyPorts::new(Vec::new(), ranges);
            for (from, to) in self.pairs(&client) {
                let mut allow = Policy::new(PolicyAction::Allow, from, to);
                allow.ports = ports.clone();
                policies.push(allow);
            }
        }
        policies
    }

    /// Checks that the member in a `client` policy listens on the policy's ports. If not, adds a
    /// warning and proposes a policy for the ports on which it does listen.
    fn propose_own_ports(&mut self, client: &Policy, servers: &Servers) {
        let site = self.site;
        let Some(to) = client.to() else { return };
        let replicas: Vec<_> = site
            .running()
            .filter(|endpoint| to.matches(site.cluster.identity(endpoint)).is_certain())
            .filter_map(|endpoint| servers.get(&endpoint.id))
            .collect();

        let used = client.ports.merged().into_iter().flat_map(|range| range.ports());
        let closed = used.filter(|port| !replicas.iter().any(|server| server.ports.contains(port)));
        let closed: Vec<_> = closed.take(ports::MIN_PORTS).collect();
        if replicas.is_empty() || closed.is_empty() {
            return;
        }

        let listening: BTreeSet<_> =
            replicas.into_iter().flat_map(Server::fixed_ports).collect_tree();
        let remedy = if listening.is_empty() {
            "it listens on no port now, so check its configuration".to_owned()
        } else {
            let mut policy = client.clone();
            policy.ports = PolicyPorts::new(listening.iter().copied().collect::<Vec<_>>(), []);
            if self.is_allowed(&policy) {
                return;
            }
            self.propose(policy, "This member has its own ports. Keep those that serve clients.");
            format!("enable the policy for its own ports ({}) in the file", ports::list(&listening))
        };

        self.section.warnings.push(format!(
            "{to} does not listen on {}, which {} uses in its cluster; {remedy}",
            ports::list(&closed),
            client.from
        ));
    }

    fn warn_of_unselectable(&mut self) {
        for member in &self.group.members {
            if let Err(why) = self.selector(member) {
                self.section.warnings.push(format!("the cluster omits {member}: {why}"));
            }
        }
    }

    /// Allows every member to reach the destinations that any member has used. After a failover,
    /// the new leader needs them for tasks such as backups and alerts.
    fn share_destinations(&mut self, observed: &[Policy], flows: &[Flow]) {
        let proposed_before = self.section.proposed.len();
        for policy in self.destination_policies(observed) {
            if self.site.would_override_egress(&policy, flows) {
                self.propose(policy, ROLES_CHANGE);
            } else {
                self.add(policy, ROLES_CHANGE);
            }
        }

        if self.section.proposed.len() > proposed_before {
            self.warn_of_proposals();
        }
    }

    /// Proposes each member's destinations for the other members, without allowing them. This
    /// serves the clusters that the operator did not name.
    fn propose_destinations(&mut self, observed: &[Policy]) {
        for policy in self.destination_policies(observed) {
            self.propose(policy, ROLES_CHANGE);
        }
    }

    /// Returns the policies that give every member the destinations that one has used.
    fn destination_policies(&self, observed: &[Policy]) -> Vec<Policy> {
        let mut policies = Vec::new();
        for policy in observed {
            if self.is_member(&policy.from) && !self.is_to_member(policy) {
                for from in self.selectors(&self.group.members) {
                    let mut copy = policy.clone();
                    copy.from = from.into();
                    policies.push(copy);
                }
            }
        }
        policies
    }

    /// Warns that a failover can need policies that are only proposed.
    fn warn_of_proposals(&mut self) {
        let selectors = self.group.members.iter().filter_map(|member| {
            self.site.service_selector(member).or_else(|_| self.selector(member)).ok()
        });
        let members = selectors.map(|selector| selector.to_string()).collect::<Vec<_>>().join(",");

        let warning = if self.group.is_certain {
            format!(
                "a failover of the cluster {members} can need connections that are denied \
                 now; enable their policies in the file"
            )
        } else {
            format!(
                "{members} may be a cluster, whose failover can need the policies in the \
                 file's comments; only if it is one, add --cluster {members}"
            )
        };
        if !self.section.warnings.contains(&warning) {
            self.section.warnings.push(warning);
        }
    }

    /// Adds `policy`, replacing the new policies that it covers. Only proposes it if the cluster is
    /// uncertain or the policy would override a deny. Returns whether the file allows its traffic.
    fn add(&mut self, policy: Policy, note: &str) -> bool {
        if self.is_allowed(&policy) {
            return true;
        }

        // If either service's membership is uncertain, check for conflicting deny policies on all
        // ports instead of only on this policy's.
        let mut tested = policy.clone();
        if policy.selectors().any(|end| self.group.doubted.contains(&end.to_string())) {
            tested.ports = PolicyPorts::All;
        }
        if !self.group.is_certain || self.site.would_override(&tested, self.group.lifts_default) {
            self.propose(policy, note);
            return false;
        }

        let policies = &mut self.section.policies;
        let replaced = policies
            .extract_if(.., |other| other.existing.is_none() && covers(&policy, &other.policy));
        let evidence = replaced.filter_map(|other| other.evidence).last();
        policies.push(SuggestedPolicy { evidence, notes: vec![note.into()], ..policy.into() });
        true
    }

    fn propose(&mut self, policy: Policy, note: &str) {
        let is_proposed = self.section.proposed.iter().any(|other| other.policy == policy);
        if !is_proposed && !self.is_allowed(&policy) {
            self.section
                .proposed
                .push(SuggestedPolicy { notes: vec![note.into()], ..policy.into() });
        }
    }

    fn is_allowed(&self, policy: &Policy) -> bool {
        let written = self.section.policies.iter().map(|entry| &entry.policy);
        written.chain(self.site.existing.values().copied()).any(|other| covers(other, policy))
    }

    /// Pairs each of `sources` with each member.
    fn pairs(&self, sources: &Members) -> Vec<(Selector, Selector)> {
        let members = self.selectors(&self.group.members);
        let pairs = |from: Selector| members.iter().map(move |to| (from.clone(), to.clone()));
        self.selectors(sources).into_iter().flat_map(pairs).collect()
    }

    fn selectors(&self, members: &Members) -> Vec<Selector> {
        members.iter().filter_map(|member| self.selector(member).ok()).collect()
    }

    /// Returns the selector of `service`. For a member outside any project, the selector excludes
    /// all projects, because a project could later add a service with the same name.
    fn selector(&self, service: &str) -> Result<Selector, String> {
        if self.group.members.contains(service)
            && let Ok(narrowed) = self.site.service_selector(&exact(service))
            && narrowed.name.is_some()
        {
            return Ok(narrowed);
        }
        self.site.service_selector(service)
    }

    fn is_to_member(&self, policy: &Policy) -> bool {
        policy.to().is_some_and(|to| self.is_member(to))
    }

    fn is_member(&self, selector: &Selector) -> bool {
        self.group.members.contains(&service(selector))
    }
}

/// Formats `selector` in the way that flows name a service. That form omits the `NO_PROJECT` label,
/// which restricts a selector to containers outside any project.
fn service(selector: &Selector) -> String {
    let mut plain = selector.clone();
    plain.labels.retain(|key, value| (key.as_str(), value.as_str()) != NO_PROJECT);
    plain.to_string()
}

/// Returns whether two policies have the same source, and `wide` has all destinations and ports of
/// `narrow`.
fn covers(wide: &Policy, narrow: &Policy) -> bool {
    wide.action == narrow.action
        && is_same_service(&wide.from, &narrow.from)
        && covers_destination(wide, narrow)
        && covers_ports(&wide.ports, &narrow.ports)
}

fn is_same_service(a: &Selector, b: &Selector) -> bool {
    a.name == b.name && service(a) == service(b)
}

fn covers_destination(wide: &Policy, narrow: &Policy) -> bool {
    match (wide.egress(), narrow.egress()) {
        ([Egress::Domains(listed)], [Egress::Domains(needed)]) => {
            needed.iter().all(|domain| listed.contains(domain))
        }
        ([Egress::Ranges(listed)], [Egress::Ranges(needed)]) => {
            needed.iter().all(|range| listed.contains(range))
        }
        _ => {
            wide.target == narrow.target
                || wide.to().zip(narrow.to()).is_some_and(|(a, b)| is_same_service(a, b))
        }
    }
}

fn covers_ports(wide: &PolicyPorts, narrow: &PolicyPorts) -> bool {
    match (wide, narrow) {
        (PolicyPorts::All, _) => true,
        (_, PolicyPorts::All) => false,
        _ => {
            let mut ports = narrow.merged().into_iter().flat_map(|range| range.ports());
            ports.all(|port| wide.covers(Some(port)))
        }
    }
}
