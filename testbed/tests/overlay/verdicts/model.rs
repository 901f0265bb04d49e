//! The reference model of policies, and a generator for them. It shares no code with the agent.

use std::{collections::BTreeMap, net::IpAddr};

use super::probe::Protocol;

pub(super) const PORTS: [u16; 2] = [80, 81];
const LABELS: [[&str; 2]; 2] = [["role=api", "role=db"], ["env=prod", "env=test"]];
/// Nested ranges around the lab's hosts and outside servers. Some also contain the network.
const RANGES: [(&str, u32); 12] = [
    ("0.0.0.0", 0),
    ("10.0.0.0", 8),
    ("10.99.0.0", 24),
    ("10.99.0.0", 25),
    ("10.99.0.11", 32),
    ("10.99.0.200", 32),
    ("::", 0),
    ("fc00::", 7),
    ("fd98::", 64),
    ("fd98::", 120),
    ("fd98::12", 128),
    ("fd98::200", 128),
];
const DOMAINS: [&str; 5] =
    ["a.example.test", "*.example.test", "*.cdn.example.test", "example.test", "*.test"];

/// The verdict of a policy or a connection. If several policies match, the first variant wins.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(super) enum Verdict {
    Allowed,
    Denied,
    Audited,
}

/// The selector terms that match a container: its name, its service's name and its labels.
pub(super) type Terms = Vec<String>;

#[derive(Clone, Copy, Debug)]
pub(super) enum Destination<'a> {
    Container(&'a Terms),
    /// An address, and the names for which the client has received it. None count for a host's.
    Outside(IpAddr, &'a [&'a str]),
}

#[derive(Debug)]
pub(super) struct Policy {
    verdict: Verdict,
    from: Terms,
    to: Terms,
    /// The destinations of an egress policy. Empty for a policy between containers.
    ranges: Vec<(IpAddr, u32)>,
    domains: Vec<&'static str>,
    ports: Vec<(Protocol, u16)>,
}

/// Returns the verdict for a connection, and the names of the policies that have that verdict.
pub(super) fn decide<'a>(
    policies: &'a BTreeMap<String, Policy>,
    from: &Terms,
    to: Destination<'_>,
    port: (Protocol, u16),
) -> (Verdict, Vec<&'a str>) {
    let matching = policies.iter().filter(|(_, policy)| policy.matches(from, to, port));
    let verdict = matching.clone().map(|(_, policy)| policy.verdict).min();
    let responsible = matching.filter(|(_, policy)| Some(policy.verdict) == verdict);
    (verdict.unwrap_or(Verdict::Allowed), responsible.map(|(name, _)| name.as_str()).collect())
}

/// Returns whether a container may resolve the external `name`.
pub(super) fn resolves(policies: &BTreeMap<String, Policy>, from: &Terms, name: &str) -> bool {
    let own = || policies.values().filter(|policy| selects(&policy.from, from));
    let is_closed = |is_v6: bool| {
        let is_whole = |range: &(IpAddr, u32)| range.0.is_ipv6() == is_v6 && range.1 == 0;
        let whole = || own().filter(|policy| policy.ranges.iter().any(is_whole));
        whole().any(|policy| policy.verdict == Verdict::Denied && policy.ports.is_empty())
            && whole().all(|policy| policy.verdict != Verdict::Allowed)
    };
    let has_only_addresses = own().all(|policy| policy.domains.is_empty())
        && own().any(|policy| policy.verdict == Verdict::Allowed && !policy.ranges.is_empty());
    has_only_addresses
        || own().any(|policy| policy.covers(name))
        || !(is_closed(false) && is_closed(true))
}

fn selects(selector: &Terms, own: &Terms) -> bool {
    selector.iter().all(|term| own.contains(term))
}

impl Policy {
    fn covers(&self, name: &str) -> bool {
        let covers =
            |it: &&str| it.strip_prefix('*').map_or(*it == name, |end| name.ends_with(end));
        self.domains.iter().any(covers)
    }

    fn matches(&self, from: &Terms, to: Destination<'_>, port: (Protocol, u16)) -> bool {
        let reaches = match to {
            Destination::Container(own) => {
                self.ranges.is_empty() && self.domains.is_empty() && selects(&self.to, own)
            }
            Destination::Outside(ip, names) => {
                self.ranges.iter().any(|range| contains(*range, ip))
                    || names.iter().any(|name| self.covers(name))
            }
        };
        reaches
            && selects(&self.from, from)
            && (self.ports.is_empty() || self.ports.contains(&port))
    }

    /// Returns a policy for all connections between containers, and one for all egress.
    pub(super) fn blanket(verdict: Verdict) -> [Self; 2] {
        let everywhere = vec![([0_u8; 4].into(), 0), ([0_u8; 16].into(), 0)];
        [Vec::new(), everywhere].map(|ranges| Self {
            verdict,
            from: Terms::new(),
            to: Terms::new(),
            ranges,
            domains: Vec::new(),
            ports: Vec::new(),
        })
    }

    /// Generates a domain policy, and a policy that denies its sources all other egress.
    pub(super) fn random_lockdown(random: &mut Random, names: &[String]) -> [Self; 2] {
        let Self { from, ports, .. } = Self::random(random, names);
        let ranges = vec![([0_u8; 4].into(), 0), ([0_u8; 16].into(), 0)];
        let domains = vec![random.pick(&DOMAINS), random.pick(&DOMAINS)];
        [(Verdict::Allowed, vec![], domains, ports), (Verdict::Denied, ranges, vec![], vec![])].map(
            |(verdict, ranges, domains, ports)| Self {
                verdict,
                from: from.clone(),
                to: Terms::new(),
                ranges,
                domains,
                ports,
            },
        )
    }

    /// Generates a policy whose selectors can use any of `names`.
    pub(super) fn random(random: &mut Random, names: &[String]) -> Self {
        let selector = |random: &mut Random| {
            let mut terms = Vec::new();
            if random.one_in(4) {
                terms.push(random.pick(names));
            }
            terms.extend(random_labels(random).into_iter().filter(|_| random.one_in(2)));
            terms
        };
        let verdict =
            random.pick(&[Verdict::Allowed, Verdict::Denied, Verdict::Denied, Verdict::Audited]);
        let (from, mut to) = (selector(random), selector(random));
        let mut ranges = Vec::new();
        if random.one_in(3) {
            to.clear();
            ranges.extend((0..random.pick(&[1, 2, 3])).map(|_| {
                let (ip, length) = random.pick(&RANGES);
                (ip.parse::<IpAddr>().expect("the ranges have valid addresses"), length)
            }));
        }
        let mut ports: Vec<_> = (0..random.pick(&[0, 0, 1, 2]))
            .map(|_| (random.pick(&Protocol::ALL), random.pick(&PORTS)))
            .collect();
        // The network has IPv6, so weft refuses to deny all of IPv4 alone.
        if verdict == Verdict::Denied && ranges.contains(&([0_u8; 4].into(), 0)) {
            ranges.push(([0_u8; 16].into(), 0));
        }
        ranges.sort_unstable();
        ranges.dedup();
        ports.dedup();
        Self { verdict, from, to, ranges, domains: Vec::new(), ports }
    }

    /// Returns the arguments of the `weft` command that creates the policy.
    pub(super) fn command(&self, network: &str) -> String {
        let mut words = vec![match self.verdict {
            Verdict::Allowed => format!("policy allow {network}"),
            Verdict::Denied => format!("policy deny {network} --force"),
            Verdict::Audited => format!("policy deny {network} --audit"),
        }];
        words.extend(self.from.iter().map(|term| format!("--from {term}")));
        words.extend(self.to.iter().map(|term| format!("--to {term}")));
        words.extend(self.ranges.iter().map(|(ip, length)| format!("--to-cidr {ip}/{length}")));
        words.extend(self.domains.iter().map(|domain| format!("--to-domain {domain}")));
        let port =
            |(protocol, port): &(Protocol, u16)| format!("--port {port}/{}", protocol.name());
        words.extend(self.ports.iter().map(port));
        words.join(" ")
    }
}

fn contains((network, length): (IpAddr, u32), ip: IpAddr) -> bool {
    match (network, ip) {
        (IpAddr::V4(a), IpAddr::V4(b)) => (a.to_bits() ^ b.to_bits()).leading_zeros() >= length,
        (IpAddr::V6(a), IpAddr::V6(b)) => (a.to_bits() ^ b.to_bits()).leading_zeros() >= length,
        _ => false,
    }
}

/// Returns one value of each label.
pub(super) fn random_labels(random: &mut Random) -> Terms {
    LABELS.iter().map(|values| random.pick(values).to_owned()).collect()
}

/// A 64-bit linear congruential generator. Only its high bits are used.
#[derive(Debug)]
pub(super) struct Random(pub(super) u64);

impl Random {
    pub(super) fn pick<T: Clone>(&mut self, choices: &[T]) -> T {
        choices[self.below(choices.len())].clone()
    }

    pub(super) fn one_in(&mut self, count: usize) -> bool {
        self.below(count) == 0
    }

    fn below(&mut self, bound: usize) -> usize {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (self.0 >> 33) as usize % bound
    }
}
