//! Finds the denied flows that need an operator's attention. Performs no I/O.
//!
//! Denying is the purpose of a policy, so most denials need no attention. Two cases are findings: a
//! service that keeps trying to reach another, and an allowed domain that resolves to an address
//! which domain policies cannot admit. Repeatedly denied egress is only a note.

#[cfg(test)]
mod tests;
mod egress;

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    net::IpAddr,
};

use weft_api::types::{FindingId, FlowVerdict, Note};
use weft_control::{
    Snapshot,
    cluster::Cluster,
    policies::effect::matches_nothing,
    projection::{NameRules, Target, host_addresses},
};
use weft_findings::{Found, Subject, found};
use weft_model::{
    Endpoint, EndpointId, Label, Network, Policy, PolicyAction, PolicyPort, Selector, is_admissible,
};
use weft_shell::command;

use self::egress::DeniedEgress;
use crate::{
    exception::{Allowed, Exception, exact, port_list},
    holders::{Holders, Millis},
    journal::{Journal, Key},
    suggest::looks_generated,
    verdicts::{policy_port, ruling, selector, selector_text, service},
};

/// How long attempts must continue before they are reported. This excludes a one-time probe with a
/// timeout of 10 s. It includes a client that hangs in `connect`, which retransmits its SYN after
/// 15 or 19 s, depending on the kernel.
const MIN_DURATION: Millis = 12_000;
/// The pause after which a series of denied connection attempts counts as ended. It exceeds the 64
/// s between a connection's last SYNs, and the interval of a job that runs every minute.
const MAX_PAUSE: Millis = 70_000;
/// The shortest time for which a series is reported after its last attempt.
const MIN_HOLD: Millis = 20_000;
/// The number of attempt times that a series keeps.
const MAX_TIMES: usize = 16;
/// The minimum interval between two recorded attempt times.
const RESOLUTION: Millis = 1000;
/// The maximum number of denied ports to report for one destination. Sustained attempts on more
/// ports count as a port scan, and raise no finding.
const MAX_PORTS: usize = 8;

/// The recently denied flows of one network.
#[derive(Debug, Default)]
pub struct Denials {
    /// The TCP and UDP flows that can raise a finding.
    pairs: BTreeMap<Pair, BTreeMap<PolicyPort, Series>>,
    egress: DeniedEgress,
}

#[derive(Debug, Eq, Ord, PartialEq, PartialOrd)]
struct Pair {
    /// The policy selector that identifies the source, as text.
    source: String,
    destination: Destination,
}

#[derive(Debug, Eq, Ord, PartialEq, PartialOrd)]
enum Destination {
    /// A service or container, identified by its policy selector as text.
    Service(String),
    /// A domain that resolved to an address which a domain policy never allows, such as a host's
    /// address or a link-local one.
    Domain(String, IpAddr),
}

/// The attempts to reach one port.
#[derive(Debug)]
struct Series {
    /// The source container of the latest attempt.
    from: EndpointId,
    to: Option<EndpointId>,
    /// The times of recent attempts, oldest first. Each read of the flow table adds at most one.
    times: VecDeque<Millis>,
}

impl Denials {
    /// Adds the recently denied attempts in `journal` to their series, and drops the series that
    /// have ended.
    pub fn observe(&mut self, journal: &Journal, cluster: &Cluster, now: Millis) {
        for ports in self.pairs.values_mut() {
            ports.retain(|_, series| series.is_recent(now, MAX_PAUSE));
        }
        self.pairs.retain(|_, ports| !ports.is_empty());

        let mut recent: Vec<_> = journal
            .entries
            .iter()
            .filter(|(key, tally)| {
                key.verdict == FlowVerdict::Denied && tally.last.abs_diff(now) < MIN_DURATION
            })
            .collect();
        recent.sort_by_key(|(_, tally)| tally.last);
        self.egress.observe(&recent, &journal.holders, cluster, now);

        let hosts = host_addresses(cluster);
        // Add each denial to the series for its source, destination and port.
        for (key, tally) in recent {
            let route = &key.route;
            let Some(port) = policy_port(&route.protocol, route.port) else { continue };
            let Some(from) = route.from.endpoint else { continue };
            let Some(pair) = Pair::of(key, &journal.holders, cluster, &hosts) else { continue };

            let to = route.to.endpoint;
            let ports = self.pairs.entry(pair).or_default();
            let series =
                ports.entry(port).or_insert_with(|| Series { from, to, times: VecDeque::new() });
            series.add(from, to, tally.last);
        }
    }

    /// Returns the findings. They are evaluated against the current policies, so a policy change
    /// clears a finding immediately.
    pub fn findings(
        &self,
        cluster: &Cluster,
        network: &Network,
        holders: &Holders,
        now: Millis,
    ) -> Vec<Found> {
        let judge = Judge { cluster, network, holders, now };
        self.pairs
            .iter()
            .filter_map(|(Pair { source, destination }, ports)| match destination {
                Destination::Service(destination) => judge.between(source, destination, ports),
                Destination::Domain(name, ip) => judge.unadmitted(source, name, *ip, ports),
            })
            .collect()
    }

    /// Returns the notes about egress that the current policies still deny.
    pub fn notes(
        &self,
        snapshot: &Snapshot,
        network: &Network,
        holders: &Holders,
        now: Millis,
    ) -> Vec<Note> {
        self.egress.notes(&Judge { cluster: &snapshot.cluster, network, holders, now }, snapshot.me)
    }
}

impl Pair {
    /// Returns the source and destination of a denied flow, or `None` if such a flow cannot raise a
    /// finding.
    fn of(
        key: &Key,
        holders: &Holders,
        cluster: &Cluster,
        hosts: &BTreeSet<IpAddr>,
    ) -> Option<Self> {
        let from = key.route.from.record(holders)?;
        let ip = key.route.to.address;

        match (key.route.to.record(holders), &key.domain) {
            (Some(to), _) => Some(Self {
                source: lasting_name(cluster, from)?,
                destination: Destination::Service(lasting_name(cluster, to)?),
            }),
            (None, Some(name)) if !is_admissible(ip) || hosts.contains(&ip) => Some(Self {
                source: selector_text(cluster, from)?,
                destination: Destination::Domain(name.clone(), ip),
            }),
            (None, _) => None,
        }
    }
}

impl Series {
    fn add(&mut self, from: EndpointId, to: Option<EndpointId>, time: Millis) {
        if self.times.back().is_none_or(|last| time >= last + RESOLUTION) {
            self.from = from;
            self.to = to;
            self.times.push_back(time);
            self.times.drain(..self.times.len().saturating_sub(MAX_TIMES));
        }
    }

    /// Returns whether the last attempt is within `limit` of `now`, in either direction because the
    /// clock may have stepped back.
    fn is_recent(&self, now: Millis, limit: Millis) -> bool {
        self.times.back().is_some_and(|last| last.abs_diff(now) <= limit)
    }

    /// Returns whether the client has been retrying for a long time and is still doing so.
    ///
    /// Considers ever longer runs of attempts that end with the latest one. A run qualifies if it
    /// meets two conditions, which both scale with the longest pause in the run:
    ///
    /// - It spans at least `MIN_DURATION` and 1.5 times that pause, so that two isolated probes do
    ///   not count.
    /// - Its last attempt is at most 2.5 times that pause ago, within the bounds `MIN_HOLD` and
    ///   `MAX_PAUSE`. This allows for a client that doubles its pause after each attempt.
    fn is_sustained(&self, now: Millis) -> bool {
        let newest_first = self.times.iter().rev();
        let mut duration = 0;
        let mut longest_pause = 0;

        for (later, earlier) in newest_first.clone().zip(newest_first.skip(1)) {
            duration += later - earlier;
            longest_pause = longest_pause.max(later - earlier);

            let is_long = duration >= MIN_DURATION.max(longest_pause * 3 / 2);
            let hold = (longest_pause * 5 / 2).clamp(MIN_HOLD, MAX_PAUSE);
            if is_long && self.is_recent(now, hold) {
                return true;
            }
        }
        false
    }
}

/// The inputs for deciding whether repeated denials should be reported under the current policies.
struct Judge<'a> {
    cluster: &'a Cluster,
    network: &'a Network,
    holders: &'a Holders,
    now: Millis,
}

impl Judge<'_> {
    fn exception<'a>(
        &'a self,
        source: &'a str,
        to: Allowed<'a>,
        ports: &'a [PolicyPort],
    ) -> Exception<'a> {
        Exception { cluster: self.cluster, network: self.network, source, to, ports }
    }

    /// Returns whether no running container matches the selector `text`, as between the runs of a
    /// job. A deny for it then needs `--force`.
    fn is_absent(&self, text: &str) -> bool {
        text.parse().is_ok_and(|selector| matches_nothing(self.cluster, self.network, &selector))
    }

    /// Returns the finding for a service that keeps trying to reach another.
    fn between(
        &self,
        source: &str,
        destination: &str,
        ports: &BTreeMap<PolicyPort, Series>,
    ) -> Option<Found> {
        let sustained = ports.iter().filter(|(_, series)| series.is_sustained(self.now));
        // Attempts on many ports suggest a scan, for which no allow policy should be offered.
        if sustained.clone().count() > MAX_PORTS {
            return None;
        }

        let (ports, policies): (Vec<_>, BTreeSet<_>) = sustained
            .filter_map(|(&port, series)| Some((port, self.unintended_deny(series, port)?)))
            .unzip();
        let policy = policies.first()?;

        let network = &self.network.name;
        let to = Allowed::Containers(destination);
        let allow = self.exception(source, to, &ports).command();

        let from = exact(source);
        let to = exact(destination);
        let ports = port_list(&ports);
        let deny =
            command!("weft policy deny {} --from {} --to {} --port {}", network, from, to, ports)
                .flag("force", self.is_absent(&from) || self.is_absent(&to));

        Some(found(
            FindingId::PolicyDenied,
            Subject::in_network(format!("{source} to {destination}"), network),
            format!(
                "{source} keeps trying to reach {destination} on {ports} in network {network}, but \
                 policy {policy} denies it"
            ),
            format!("run `{allow}`; if the denial is intended, dismiss this with `{deny}`"),
        ))
    }

    /// Returns the policy that still denies these connection attempts between two containers.
    /// Returns `None` if they are now allowed, or if a policy denies exactly this pair on purpose.
    fn unintended_deny(&self, series: &Series, port: PolicyPort) -> Option<Label> {
        let from = self.holders.record(series.from)?;
        let to = self.holders.record(series.to?)?;
        let policy = self.denying(from, Target::Endpoint(to), None, port)?;
        (!self.is_intended(from, to, port)).then_some(policy)
    }

    /// Returns the finding for an allowed domain that resolves to an address which domain policies
    /// cannot admit.
    fn unadmitted(
        &self,
        source: &str,
        name: &str,
        ip: IpAddr,
        ports: &BTreeMap<PolicyPort, Series>,
    ) -> Option<Found> {
        // Collect the recently tried ports on which a policy allows the domain without effect.
        let mut denied_ports = Vec::new();
        let mut policies = BTreeSet::new();
        for (&port, series) in ports {
            if series.is_recent(self.now, MAX_PAUSE)
                && let Some(policy) = self.ineffective_allow(series, name, ip, port)
            {
                denied_ports.push(port);
                policies.insert(policy);
            }
        }
        let policy = policies.first()?;
        let ports = port_list(&denied_ports);

        let network = &self.network.name;
        let from = exact(source);
        let to = Allowed::Address(ip);
        let allow = self.exception(source, to, &denied_ports).command();
        let deny = command!(
            "weft policy deny {} --from {} --to-cidr {} --port {}",
            network,
            from,
            ip,
            ports
        )
        .flag("force", self.is_absent(&from));

        // A domain policy allows neither special-purpose addresses, which `is_admissible` rejects,
        // nor the addresses of hosts. So if `ip` passes that test, it belongs to a host.
        let (kind, remedy) = if is_admissible(ip) {
            ("a host's address", format!("run `{allow}`"))
        } else {
            // Recommend fixing DNS instead of allowing the address, or a domain's owner could trick
            // an operator into exposing cloud metadata.
            let remedy =
                format!("correct the DNS record; run `{allow}` only if {source} needs {ip}");
            ("a link-local, metadata or reserved address", remedy)
        };

        Some(found(
            FindingId::DomainUnadmitted,
            Subject::in_network(format!("{source} to {name} at {ip}"), network),
            format!(
                "policy {policy} allows {source} to reach {name}, but its connections to {ip} are \
                 denied, because a name never admits {kind}"
            ),
            format!("{remedy}; if the denial is intended, dismiss this with `{deny}`"),
        ))
    }

    /// Returns the policy that allows `name`, if its address `ip` is still denied and no deny policy
    /// names that address.
    fn ineffective_allow(
        &self,
        series: &Series,
        name: &str,
        ip: IpAddr,
        port: PolicyPort,
    ) -> Option<&Label> {
        let from = self.holders.record(series.from)?;
        let (allow, _) = NameRules::of(self.cluster, self.network, Some(from))
            .admitting
            .into_iter()
            .find(|(_, policy)| policy.covers_name(name) && policy.ports.covers(Some(port)))?;

        let is_denied = self.denying(from, Target::Outside(ip), Some(name), port).is_some();
        (is_denied && !self.denies_address(from, ip, port)).then_some(allow)
    }

    /// Returns the policy that would deny a new connection.
    fn denying(
        &self,
        from: &Endpoint,
        to: Target<'_>,
        domain: Option<&str>,
        port: PolicyPort,
    ) -> Option<Label> {
        let (verdict, policy) = ruling(self.cluster, self.network, from, to, domain, Some(port));
        if verdict == FlowVerdict::Denied { policy } else { None }
    }

    /// Returns whether a deny policy names the single address `ip`.
    fn denies_address(&self, from: &Endpoint, ip: IpAddr, port: PolicyPort) -> bool {
        self.enforced_denies(Some(port)).any(|policy| {
            policy.ranges().iter().any(|range| range.net() == ip.into())
                && policy.from.matches(self.cluster.identity(from)).is_certain()
        })
    }

    fn enforced_denies(&self, port: Option<PolicyPort>) -> impl Iterator<Item = &Policy> {
        self.cluster
            .policies(self.network.id)
            .map(|(_, policy)| policy)
            .filter(|policy| policy.action == PolicyAction::Deny && !policy.audit)
            .filter(move |policy| policy.ports.covers(port))
    }

    /// Returns whether a deny policy names both ends specifically. A broader policy does not show
    /// intent, because it may block dependencies that its author did not know of.
    fn is_intended(&self, from: &Endpoint, to: &Endpoint, port: PolicyPort) -> bool {
        self.enforced_denies(Some(port)).any(|policy| {
            self.names(&policy.from, from)
                && policy.to().is_some_and(|denied| self.names(denied, to))
        })
    }

    /// Returns whether `given` selects the service or container of `endpoint`, and no wider group.
    fn names(&self, given: &Selector, endpoint: &Endpoint) -> bool {
        given.matches(self.cluster.identity(endpoint)).is_certain()
            && (given.name.is_some() || selector(self.cluster, endpoint).as_ref() == Some(given))
    }
}

/// Returns a policy selector for `endpoint` that will also match its replacement. Returns `None`
/// for a container that belongs to no service and has a generated name.
fn lasting_name(cluster: &Cluster, endpoint: &Endpoint) -> Option<String> {
    let selector = selector(cluster, endpoint)?;
    let is_generated = selector.name.as_ref().is_some_and(|name| looks_generated(name.as_str()));
    (!is_generated || service(cluster, endpoint).is_some()).then(|| selector.to_string())
}
