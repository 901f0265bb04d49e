//! Finds the policies that select different containers in the earlier release.
//!
//! The selector `weft.project=` means "containers outside any project", but matches nothing before
//! release 0.5.0. Release 0.3.0 also does not recognise services that are declared as
//! `SERVICE.PROJECT`, or Compose services under Podman.
//!
//! Each selector is matched twice: against the containers as they are now, and as the earlier release
//! would record them. If the results differ, the remedy replaces it with portable selectors, which
//! both releases read alike. Where none fits exactly, the replacement denies more or allows less.

use std::collections::BTreeSet;

use weft_api::types::PolicyStatus;
use weft_host::container::naming::SERVICE;
use weft_model::{
    CollectTree as _, Identity, NO_PROJECT, PolicyAction, PolicyRule, Selector, command,
};

use super::{
    Impact, Rollback, V0_5,
    policies::{additions, object},
};
use crate::common::output;

/// Positions in the network's list of endpoints.
type Endpoints = BTreeSet<usize>;

pub(super) fn changed(rollback: &Rollback<'_>) -> Vec<Impact> {
    let network = rollback.network;
    let restarted = network.endpoints.iter().map(|endpoint| rollback.restarted(endpoint)).collect();
    let comparison = Comparison { rollback, restarted };
    network.policies.iter().filter_map(|policy| comparison.impact(policy)).collect()
}

struct Comparison<'a> {
    rollback: &'a Rollback<'a>,
    /// The network's endpoints as the earlier release records them.
    restarted: Vec<weft_model::Endpoint>,
}

/// The effect of the rollback on the containers that a policy matches.
struct Change {
    lost: Endpoints,
    gained: Endpoints,
    /// Whether the policy would match nothing at all, because a selector is unreadable.
    is_void: bool,
}

/// The ways in which a policy's change of matches has a real effect.
struct Effect {
    /// The policy stops matching containers, and no other policy makes up for that.
    matches_fewer: bool,
    /// The policy starts matching further containers.
    matches_more: bool,
    /// The policy lists domains and stops matching containers. DNS filters the queries of a
    /// container only while such a policy applies to it.
    lifts_dns_filter: bool,
}

impl Effect {
    /// Returns whether the effect widens access, for a policy with this `action`.
    fn opens(&self, action: PolicyAction) -> bool {
        match action {
            PolicyAction::Deny => self.matches_fewer,
            PolicyAction::Allow => self.matches_more || self.lifts_dns_filter,
        }
    }
}

/// The rules that replace a policy, using only selectors that both releases interpret in the same
/// way.
struct Replacement {
    rules: Vec<PolicyRule>,
    /// Whether they match the same containers as the original. Otherwise they deny more, or allow less.
    is_exact: bool,
}

/// The connections that a policy matches: from each source to each target.
struct Connections {
    sources: Endpoints,
    targets: Endpoints,
}

impl Comparison<'_> {
    /// Describes how the rollback changes the containers that a policy matches, and how to replace
    /// the policy. Returns `None` if the policy is not enforced, matches the same containers, or
    /// only loses matches that other policies cover.
    fn impact(&self, status: &PolicyStatus) -> Option<Impact> {
        let rule = status.policy.rule();
        if rule.audit || rule.is_dismissal() || rule.is_learning() {
            return None;
        }
        let change = self.change(&rule)?;
        let replacement = self.replacement(&rule);
        let effect = self.effect(&rule, &change, &replacement);
        if !effect.matches_fewer && !effect.matches_more {
            return None;
        }
        let opens = effect.opens(rule.action);

        // The remedy adds the replacement. It also removes a policy that would match too much,
        // unless that policy is part of its own replacement.
        let mut commands = additions(self.rollback, &replacement.rules);
        if effect.matches_more && !replacement.rules.contains(&rule) {
            commands.push(command!("weft policy rm {} {}", status.network, status.name));
        }

        // An inexact replacement blocks traffic, so offer it only if access would widen otherwise.
        let remedy = if replacement.is_exact {
            "select the containers in a way that both releases read"
        } else if opens && !commands.is_empty() {
            "select its containers by a label of their own, or allow less with"
        } else {
            commands.clear();
            "give its containers a label of their own, and select that"
        };

        let impact = Impact::stops(subject(status, &rule), self.describe(&effect, &change), remedy);
        Some(Impact { opens, ..impact }.with(commands))
    }

    /// Determines which parts of `change` have a real effect. Lost matches have none if the
    /// operator has already added the `replacement`, or if other policies cover them.
    fn effect(&self, rule: &PolicyRule, change: &Change, replacement: &Replacement) -> Effect {
        // An inexact deny suffices, because it denies more than the original.
        let is_deny = rule.action == PolicyAction::Deny;
        let replacement_suffices =
            replacement.is_exact || (is_deny && !replacement.rules.is_empty());
        let is_already_replaced =
            replacement_suffices && additions(self.rollback, &replacement.rules).is_empty();
        let is_loss_harmless = is_already_replaced || self.is_covered(rule);

        let loses_matches = change.is_void || !change.lost.is_empty();
        let matches_fewer = loses_matches && !is_loss_harmless;
        Effect {
            matches_fewer,
            matches_more: !change.gained.is_empty(),
            lifts_dns_filter: matches_fewer && rule.has_domains(),
        }
    }

    /// Describes `effect` for the operator, naming the containers in `change`.
    fn describe(&self, effect: &Effect, change: &Change) -> String {
        let mut problems = Vec::new();
        if effect.matches_fewer {
            problems.push(self.describe_loss(change));
        }
        if effect.matches_more {
            problems.push(format!("it would also match {}", self.names(&change.gained)));
        }
        if effect.lifts_dns_filter {
            problems.push("DNS may stop refusing other names to its sources".to_owned());
        }
        problems.join(", and ")
    }

    /// Describes the containers that a policy would stop matching.
    fn describe_loss(&self, change: &Change) -> String {
        if change.is_void {
            "weft.project= would match no container".to_owned()
        } else {
            format!("it would stop matching {}", self.names(&change.lost))
        }
    }

    /// Returns the containers that `rule` would stop or start matching, or `None` if it matches the
    /// same ones in both releases.
    fn change(&self, rule: &PolicyRule) -> Option<Change> {
        let mut lost = Endpoints::new();
        let mut gained = Endpoints::new();
        for selector in rule.selectors() {
            let now = self.matched_now(selector);
            let after = self.matched_after(selector);
            lost.extend(now.difference(&after));
            gained.extend(after.difference(&now));
        }

        let is_void = rule.selectors().any(|selector| self.is_unreadable(selector));
        if is_void {
            gained.clear();
        } else if lost.is_empty() && gained.is_empty() {
            return None;
        }
        Some(Change { lost, gained, is_void })
    }

    /// Returns whether policies of the same kind will match every connection that `rule` matches now.
    fn is_covered(&self, rule: &PolicyRule) -> bool {
        let Connections { sources, targets } = Connections::of(rule, |end| self.matched_now(end));
        if sources.is_empty() || targets.is_empty() {
            return false;
        }

        let rules = self.rollback.network.policies.iter().map(|status| status.policy.rule());
        let remaining: Vec<_> = rules
            .filter(|other| !other.audit && !other.is_learning() && other.action == rule.action)
            .filter(|other| other.ports == rule.ports && other.egress() == rule.egress())
            .map(|other| Connections::of(&other, |end| self.matched_after(end)))
            .collect();

        let is_matched = |from, to| remaining.iter().any(|other| other.contains(from, to));
        sources.iter().all(|&from| targets.iter().all(|&to| is_matched(from, to)))
    }

    /// Rewrites `rule` with portable selectors, as one rule for each pair of source and target.
    fn replacement(&self, rule: &PolicyRule) -> Replacement {
        let sources = self.portable(&rule.from, rule.action);
        let mut is_exact = self.are_equivalent(&sources, &rule.from);

        let targets = match rule.to() {
            Some(to) => {
                let targets = self.portable(to, rule.action);
                is_exact &= self.are_equivalent(&targets, to);
                targets.into_iter().map(Into::into).collect()
            }
            None => vec![rule.target.clone()],
        };

        let mut rules = Vec::new();
        for from in &sources {
            for target in &targets {
                rules.push(PolicyRule {
                    from: from.clone(),
                    target: target.clone(),
                    ..rule.clone()
                });
            }
        }
        Replacement { rules, is_exact }
    }

    /// Returns whether `parts` together match exactly the current containers of `original`.
    fn are_equivalent(&self, parts: &[Selector], original: &Selector) -> bool {
        let matched: Endpoints =
            parts.iter().flat_map(|part| self.matched_in_either(part)).collect_tree();
        !parts.is_empty() && matched == self.matched_now(original)
    }

    /// Returns selectors that the earlier release understands, and that together match the
    /// containers of `selector` as closely as possible.
    fn portable(&self, selector: &Selector, action: PolicyAction) -> Vec<Selector> {
        let wanted = self.matched_now(selector);
        // `plain` is the selector without the label that the earlier release cannot read.
        let mut plain = selector.clone();
        if self.is_unreadable(selector) {
            let (key, _) = NO_PROJECT;
            plain.labels.remove(key);
        }

        if selector.is_any() {
            return vec![plain];
        }

        // Use `plain` if it fits, but never replace a specific selector with one that matches all.
        let is_same = self.matched_now(&plain) == wanted && self.matched_after(&plain) == wanted;
        let denies_none = wanted.is_empty() && action == PolicyAction::Deny;
        if !plain.is_any() && (is_same || denies_none) {
            return vec![plain];
        }
        self.cover(wanted, &plain, action)
    }

    /// Returns portable selectors that together match the `wanted` containers. Chooses a variant of
    /// `plain` for one container at a time, until every container is matched or left out.
    fn cover(
        &self,
        mut wanted: Endpoints,
        plain: &Selector,
        action: PolicyAction,
    ) -> Vec<Selector> {
        let mut selectors = Vec::new();
        let mut unmatched = wanted.clone();
        while let Some(container) = unmatched.pop_first() {
            let Some(selector) = self.selector_for(container, &wanted, plain, action) else {
                continue;
            };

            // The selector of a deny policy may match extra containers in the current release. They
            // must also be matched after the rollback, or the next check would report the
            // replacement itself as a changed policy.
            let extra = &self.matched_now(&selector) - &wanted;
            wanted.extend(&extra);
            unmatched.extend(extra);

            unmatched = &unmatched - &self.matched_after(&selector);
            selectors.push(selector);
        }
        selectors
    }

    /// Returns a variant of `plain` that selects `container` by its service label or, failing that,
    /// by its name.
    ///
    /// If neither variant fits, the result errs towards less access: a deny policy uses the name
    /// anyway, and an allow policy gets `None`, which leaves the container out.
    fn selector_for(
        &self,
        container: usize,
        wanted: &Endpoints,
        plain: &Selector,
        action: PolicyAction,
    ) -> Option<Selector> {
        let mut by_label = plain.clone();
        if let Some(name) = by_label.name.take() {
            by_label.labels.insert(SERVICE.into(), name.to_string());
        }
        if self.fits(&by_label, container, wanted) {
            return Some(by_label);
        }

        let by_name =
            Selector { name: Some(self.restarted[container].name.clone()), ..plain.clone() };
        let is_usable = self.fits(&by_name, container, wanted) || action == PolicyAction::Deny;
        is_usable.then_some(by_name)
    }

    /// Returns whether `selector` matches `container` after the rollback, and only `wanted`
    /// containers in both releases. A selector that matches everything never fits.
    fn fits(&self, selector: &Selector, container: usize, wanted: &Endpoints) -> bool {
        !selector.is_any()
            && self.matched_after(selector).contains(&container)
            && self.matched_in_either(selector).is_subset(wanted)
    }

    /// Returns whether `selector` uses `weft.project=` and the earlier release does not understand
    /// that.
    fn is_unreadable(&self, selector: &Selector) -> bool {
        let (key, no_project) = NO_PROJECT;
        self.rollback.to < V0_5 && selector.labels.get(key).is_some_and(|value| value == no_project)
    }

    fn matched_now(&self, selector: &Selector) -> Endpoints {
        let network = self.rollback.network;
        matching(selector, network.endpoints.iter().map(|record| Identity::new(record, network)))
    }

    /// Returns the containers that `selector` matches after the rollback.
    fn matched_after(&self, selector: &Selector) -> Endpoints {
        if self.is_unreadable(selector) {
            return Endpoints::new();
        }
        matching(selector, self.restarted.iter().map(|record| Identity::new(record, self.rollback)))
    }

    fn matched_in_either(&self, selector: &Selector) -> Endpoints {
        &self.matched_now(selector) | &self.matched_after(selector)
    }

    fn names(&self, endpoints: &Endpoints) -> String {
        output::list(endpoints.iter().map(|position| &self.restarted[*position].name))
    }
}

impl Connections {
    fn of(rule: &PolicyRule, matched: impl Fn(&Selector) -> Endpoints) -> Self {
        let targets = match rule.to() {
            Some(to) => matched(to),
            // An egress policy has no target containers, so use position 0 as a placeholder for its
            // external destination.
            None => Endpoints::from([0]),
        };
        Self { sources: matched(&rule.from), targets }
    }

    fn contains(&self, from: usize, to: usize) -> bool {
        self.sources.contains(&from) && self.targets.contains(&to)
    }
}

fn subject(status: &PolicyStatus, rule: &PolicyRule) -> String {
    match rule.to() {
        Some(to) => format!("{} (from {} to {to})", object(status), rule.from),
        None => format!("{} (from {})", object(status), rule.from),
    }
}

fn matching<'a>(selector: &Selector, identities: impl Iterator<Item = Identity<'a>>) -> Endpoints {
    identities
        .enumerate()
        .filter(|(_, identity)| selector.matches(*identity).is_possible())
        .map(|(position, _)| position)
        .collect_tree()
}
