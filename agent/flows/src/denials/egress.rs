//! Turns repeatedly denied egress into notes.
//!
//! An application may retry an alert or a mail only every few minutes and then give up, which is
//! too rare to raise a finding. Notes raise no alarm, so they can tolerate longer pauses between
//! attempts and stay visible after the attempts end.

use std::{collections::BTreeMap, net::IpAddr};

use weft_api::types::{FlowVerdict, Note};
use weft_control::{
    cluster::Cluster,
    projection::{Target, host_addresses, own_addresses},
};
use weft_model::{Domain, EndpointId, Label, NodeId, Policy, PolicyPort, is_admissible};
use weft_shell::command;

use super::{Judge, MIN_DURATION};
use crate::{
    exception::{Allowed, exact, port_list},
    holders::{Holders, Millis},
    journal::{Key, Tally},
    open_egress,
    verdicts::{policy_port, ruling, selector},
};

/// The time after the last denied attempt at which a series of attempts and its note are dropped.
const HOLD: Millis = 3_600_000;
/// The maximum number of series for each source, chosen so that all their ports fit in one policy.
const MAX_SERIES: usize = Policy::MAX_PORTS;
/// The number of destinations of one source that get their own note.
const MAX_NOTES: usize = 5;

/// The series of denied attempts, by the selector of their source.
#[derive(Debug, Default)]
pub(super) struct DeniedEgress(BTreeMap<String, SeriesByTarget>);

type SeriesByTarget = BTreeMap<(Destination, Option<PolicyPort>), Series>;

#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
enum Destination {
    /// A domain, whose attempts form one series because its addresses may rotate.
    Domain(Domain),
    /// An address that a domain policy cannot allow, with the domain that resolved to it, if any.
    Address(IpAddr, Option<Domain>),
}

#[derive(Debug)]
struct Series {
    /// The source container of the latest attempt.
    from: EndpointId,
    to: IpAddr,
    first: Millis,
    last: Millis,
}

impl DeniedEgress {
    /// Adds the `denied` entries, which are sorted by time, and drops the series that have ended.
    pub(super) fn observe(
        &mut self,
        denied: &[(&Key, &Tally)],
        holders: &Holders,
        cluster: &Cluster,
        now: Millis,
    ) {
        self.0.retain(|_, by_target| {
            by_target.retain(|_, series| series.last.abs_diff(now) <= HOLD);
            !by_target.is_empty()
        });

        let hosts = host_addresses(cluster);
        for &(Key { route, domain, .. }, &Tally { last, .. }) in denied {
            let to = route.to.address;
            let Some(from) = route.from.record(holders) else { continue };
            let Some(network) = cluster.network(from.network) else { continue };
            if network.pool_of(to).is_some() {
                continue;
            }
            let Some(source) = selector(cluster, from) else { continue };

            // Group by domain only if a domain policy could admit the address.
            let destination = match domain.as_deref().and_then(Domain::exactly) {
                Some(name) if is_admissible(to) && !hosts.contains(&to) => {
                    Destination::Domain(name)
                }
                name => Destination::Address(to, name),
            };
            let target = (destination, policy_port(&route.protocol, route.port));

            let by_target = self.0.entry(source.to_string()).or_default();
            // If a series for this target exists, remove it and keep its start time. It is inserted
            // again below, so the limit can evict another series only when the target is new.
            let first = by_target.remove(&target).map_or(last, |series| series.first.min(last));
            if by_target.len() >= MAX_SERIES {
                evict_one(by_target);
            }
            by_target.insert(target, Series { from: from.id, to, first, last });
        }
    }

    /// Returns a note for each source and destination with lasting, unintended denials.
    pub(super) fn notes(&self, judge: &Judge<'_>, me: NodeId) -> Vec<Note> {
        let network = &judge.network.name;
        let mut notes = Vec::new();

        for (source, by_target) in &self.0 {
            // Group the ports by destination. Keep traffic without ports separate, because allowing
            // it needs a wider policy.
            let mut denials = BTreeMap::new();
            for ((to, port), series) in by_target {
                if let Some(policy) = series.unintended(judge, me, to, *port) {
                    let new = Denial { to, policy, ports: Vec::new() };
                    denials.entry((to, port.is_none())).or_insert(new).ports.extend(*port);
                }
            }

            for denial in denials.values().take(MAX_NOTES) {
                notes.push(note(judge, me, source, denial));
            }
            if denials.len() > MAX_NOTES {
                let list = command!("weft flows {} --denied", network);
                notes.push(Note {
                    text: format!(
                        "{source} is denied further destinations outside network {network}"
                    ),
                    remedy: format!("list them with `{list}`"),
                    nodes: [].into(),
                });
            }
        }
        notes
    }
}

/// Deletes the oldest short-lived series of attempts, or the oldest of all if none is short-lived.
/// This keeps a port scan from displacing the clients that keep retrying.
fn evict_one(by_target: &mut SeriesByTarget) {
    let evicted = by_target.iter().min_by_key(|(_, series)| (series.is_lasting(), series.last));
    if let Some(target) = evicted.map(|(target, _)| target.clone()) {
        by_target.remove(&target);
    }
}

impl Series {
    fn is_lasting(&self) -> bool {
        self.last - self.first >= MIN_DURATION
    }

    /// Returns the policy that still denies this series. Returns `None` if the series is short or
    /// has ended, or if a deny policy names both ends, which shows that the denial is intended.
    fn unintended(
        &self,
        judge: &Judge<'_>,
        me: NodeId,
        to: &Destination,
        port: Option<PolicyPort>,
    ) -> Option<Label> {
        let Judge { cluster, network, holders, now } = *judge;
        if !self.is_lasting() || self.last.abs_diff(now) > HOLD {
            return None;
        }

        let from = holders.record(self.from)?;
        let name = match to {
            Destination::Domain(name) => Some(name.to_string()),
            Destination::Address(..) => None,
        };
        let is_intended = judge.enforced_denies(port).any(|deny| {
            names_destination(deny, self.to, name.as_deref()) && judge.names(&deny.from, from)
        });

        let target = if is_own(cluster, me, self.to) {
            Target::Host(self.to)
        } else {
            Target::Outside(self.to)
        };
        let (verdict, policy) = ruling(cluster, network, from, target, name.as_deref(), port);
        if verdict == FlowVerdict::Denied && !is_intended { policy } else { None }
    }
}

/// Returns whether `deny` lists the address or the name, and does not just cover everything.
fn names_destination(deny: &Policy, ip: IpAddr, name: Option<&str>) -> bool {
    let has_address =
        deny.ranges().iter().any(|range| range.net().prefix_len() > 0 && range.contains(ip));
    // Ignore a policy for `*`, which names no specific domain. Such a policy is recognised by
    // testing the empty name, which no other pattern matches.
    let has_name = name.is_some_and(|name| deny.dismisses(name) && !deny.dismisses(""));
    has_address || has_name
}

/// The denied attempts of one source to reach one destination, which one note reports.
struct Denial<'a> {
    to: &'a Destination,
    policy: Label,
    /// The denied ports. Empty for traffic other than TCP and UDP.
    ports: Vec<PolicyPort>,
}

/// Describes one denial, with the command that would allow the traffic.
fn note(judge: &Judge<'_>, me: NodeId, source: &str, denial: &Denial<'_>) -> Note {
    let Denial { to, policy, ports } = denial;
    let network = &judge.network.name;

    let destination;
    let allowed = match to {
        Destination::Domain(name) => {
            destination = name.to_string();
            Allowed::Domain(&destination)
        }
        Destination::Address(ip, None) if is_own(judge.cluster, me, *ip) => {
            destination = "its own host".to_owned();
            Allowed::Host
        }
        Destination::Address(ip, name) => {
            destination =
                name.as_ref().map_or_else(|| ip.to_string(), |name| format!("{name} at {ip}"));
            Allowed::Address(*ip)
        }
    };
    let advice = judge.exception(source, allowed, ports).advice();
    let traffic = match ports.as_slice() {
        [] => "without TCP or UDP".to_owned(),
        _ => format!("on {}", port_list(ports)),
    };

    // For a service that contacts ever new domains, also offer to open the ports to all addresses.
    let alternative = match to {
        Destination::Domain(_) => {
            open_egress::offer(judge.cluster, judge.network, &exact(source), ports)
        }
        Destination::Address(..) => String::new(),
    };

    Note {
        text: format!(
            "{source} has kept trying to reach {destination} {traffic} within the last hour, but \
             policy {policy} of network {network} denies it"
        ),
        remedy: format!("{advice}{alternative}"),
        nodes: [].into(),
    }
}

/// Returns whether `ip` is an address of the node `me`.
fn is_own(cluster: &Cluster, me: NodeId, ip: IpAddr) -> bool {
    cluster.node(me).is_some_and(|node| own_addresses(node).any(|address| address == ip))
}
