//! Combines the policies that match one source and one destination into a verdict for each port.

use std::{cmp::Reverse, collections::BTreeMap};

use weft_desired::{PortBlock, Verdict};
use weft_model::{Label, Policy, PolicyAction, PolicyPort, PolicyPorts, PortRange};

/// A verdict and the policy that is responsible for it. A denial by a learning policy takes effect
/// only when that policy expires.
pub(super) type Outcome<'a> = (Verdict, &'a Label);

/// The outcome for each port.
#[derive(Clone, Debug, Default)]
pub(super) struct Table<'a> {
    /// Disjoint ranges by their first port, each with its last port.
    ranges: BTreeMap<PolicyPort, (PolicyPort, Outcome<'a>)>,
    /// The outcome for all other traffic.
    rest: Option<Outcome<'a>>,
}

impl<'a> Table<'a> {
    /// Combines `policies`. A learning policy adds no entries of its own. Instead, it becomes the
    /// responsible policy for the entries of each default deny, which suspends them until it
    /// expires.
    pub(super) fn of(policies: impl Iterator<Item = (&'a Label, &'a Policy)>) -> Self {
        let (learning, others): (Vec<_>, Vec<_>) =
            policies.partition(|(_, policy)| policy.is_learning());
        let learner =
            prevailing(learning.into_iter().map(|(name, policy)| (verdict(policy), name)));
        let outcome = |(name, policy): (&'a Label, &Policy)| match learner {
            Some(learner) if policy.is_default_deny() => learner,
            _ => (verdict(policy), name),
        };

        let for_all = others.iter().filter(|(_, policy)| policy.ports == PolicyPorts::All);
        let mut table = Self { rest: prevailing(for_all.copied().map(outcome)), ..Self::default() };
        for (name, policy) in others {
            let added = outcome((name, policy));
            for range in policy.ports.merged() {
                table.update(range.ends(), |other| prevailing(other.into_iter().chain([added])));
            }
        }
        table
    }

    /// Applies `outcome` to the ports from the first to the last of `ends`, except to those that
    /// have a stricter one.
    pub(super) fn restrict(&mut self, ends: (PolicyPort, PolicyPort), outcome: Outcome<'a>) {
        self.update(ends, |other| strictest(other.into_iter().chain([outcome])));
    }

    /// Returns the outcome for `port`, or `None` if no policy matches it.
    pub(super) fn get(&self, port: Option<PolicyPort>) -> Option<Outcome<'a>> {
        let Some(port) = port else { return self.rest };
        match self.ranges.range(..=port).next_back() {
            Some((_, (last, outcome))) if port <= *last => Some(*outcome),
            _ => self.rest,
        }
    }

    /// Returns the entries for the kernel, which looks up aligned blocks of ports instead of
    /// ranges. Each entry has the tag of its [`PortBlock`], which encodes the block's size, its
    /// first port and its outcome. The entry without a port applies to all other traffic.
    pub(super) fn entries(&self) -> impl Iterator<Item = (u32, Option<PolicyPort>, Outcome<'a>)> {
        let listed = self.ranges.iter().filter(|(_, (_, outcome))| Some(*outcome) != self.rest);
        let listed = listed.flat_map(|(first, (last, outcome))| {
            let blocks = PortBlock::cover(PortRange::between(*first, *last));
            blocks.map(|(block, port)| (block.tag, Some(port), *outcome))
        });
        self.rest.map(|outcome| (0, None, outcome)).into_iter().chain(listed)
    }

    /// Returns the table that has the stricter of the two outcomes for each port.
    pub(super) fn strictest(mut self, other: Self) -> Self {
        // First split this table's ranges at the boundaries of the other table's, so that each
        // range has a single outcome in both tables.
        for (first, (last, _)) in &other.ranges {
            self.update((*first, *last), |outcome| outcome.or_else(|| other.get(Some(*first))));
        }
        for (first, (_, outcome)) in &mut self.ranges {
            *outcome = strictest(other.get(Some(*first)).into_iter().chain([*outcome]))
                .unwrap_or(*outcome);
        }
        self.rest = strictest(self.rest.into_iter().chain(other.rest));
        self
    }

    /// Replaces the outcome of each port from `first` to `last`.
    fn update(
        &mut self,
        (first, last): (PolicyPort, PolicyPort),
        change: impl Fn(Option<Outcome<'a>>) -> Option<Outcome<'a>>,
    ) {
        // Split the ranges that cross either end, so that each is wholly inside or outside.
        self.split_before(first);
        if let Some(following) = next(last) {
            self.split_before(following);
        }

        // Visit each existing range, and each gap between them. The ports in a gap have the default
        // outcome, `self.rest`.
        let mut cursor = Some(first);
        while let Some(start) = cursor.filter(|port| *port <= last) {
            let (end, outcome) = match self.ranges.range(start..=last).next() {
                Some((range_start, (end, outcome))) if *range_start == start => {
                    (*end, Some(*outcome))
                }
                // A gap ends before the next range, or else at `last`.
                Some((later, _)) => (previous(*later), self.rest),
                None => (last, self.rest),
            };
            if let Some(outcome) = change(outcome) {
                self.ranges.insert(start, (end, outcome));
            }
            cursor = next(end);
        }
    }

    /// Splits the range that contains `port`, if necessary, so that a range starts at `port`.
    fn split_before(&mut self, port: PolicyPort) {
        if let Some((_, (last, outcome))) = self.ranges.range_mut(..port).next_back()
            && port <= *last
        {
            let upper = (*last, *outcome);
            *last = previous(port);
            self.ranges.insert(port, upper);
        }
    }
}

/// Returns the outcome that takes precedence: an allow, then a deny, then an audit. Among denies,
/// the one without an expiry wins, and then the learning policy that expires last.
fn prevailing<'a>(outcomes: impl Iterator<Item = Outcome<'a>>) -> Option<Outcome<'a>> {
    outcomes.min_by_key(|&(verdict, name)| {
        (verdict, Reverse(Policy::expiry(name).unwrap_or(u64::MAX)), name)
    })
}

/// Returns the strictest of `outcomes`: a deny, then an audit, then an allow. Among denies, the one
/// without an expiry wins, and then the learning policy that expires first.
pub(super) fn strictest<'a>(outcomes: impl Iterator<Item = Outcome<'a>>) -> Option<Outcome<'a>> {
    outcomes.min_by_key(|&(verdict, name)| {
        (verdict == Verdict::Allowed, verdict, Policy::expiry(name), name)
    })
}

/// Returns the verdict of the entries for which `policy` is responsible.
pub(super) fn verdict(policy: &Policy) -> Verdict {
    match policy.action {
        PolicyAction::Allow if policy.is_learning() => Verdict::Denied,
        PolicyAction::Allow => Verdict::Allowed,
        PolicyAction::Deny if policy.audit => Verdict::Audited,
        PolicyAction::Deny => Verdict::Denied,
    }
}

fn next(port: PolicyPort) -> Option<PolicyPort> {
    Some(PolicyPort { port: port.port.checked_add(1)?, ..port })
}

fn previous(port: PolicyPort) -> PolicyPort {
    let number = (port.port.get() - 1).try_into().expect("a lower port precedes it");
    PolicyPort { port: number, ..port }
}
