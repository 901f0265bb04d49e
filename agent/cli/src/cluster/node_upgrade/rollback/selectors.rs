//! Finds the policies that select other containers in the earlier release.
//!
//! Release 0.4.0 matches nothing with `weft.project=`. Release 0.3.0 also knows no services of one
//! project, and no Compose services under Podman.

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
    let restarted = rollback.network.endpoints.iter().map(|it| rollback.restarted(it)).collect();
    let comparison = Comparison { rollback, restarted };
    rollback.network.policies.iter().filter_map(|it| comparison.of(it)).collect()
}

struct Comparison<'a> {
    rollback: &'a Rollback<'a>,
    restarted: Vec<weft_model::Endpoint>,
}

impl Comparison<'_> {
    fn of(&self, status: &PolicyStatus) -> Option<Impact> {
        let rule = status.policy.rule();
        if rule.audit || rule.is_dismissal() || rule.is_learning() {
            return None;
        }
        let (mut lost, mut gained) = (Endpoints::new(), Endpoints::new());
        for selector in rule.selectors() {
            let (now, then) = (self.now(selector), self.then(selector));
            lost.extend(&now - &then);
            gained.extend(&then - &now);
        }
        let is_void = rule.selectors().any(|it| self.is_unreadable(it));
        if is_void {
            gained.clear();
        } else if lost.is_empty() && gained.is_empty() {
            return None;
        }
        let is_deny = rule.action == PolicyAction::Deny;
        let (rules, is_exact) = self.replacements(&rule);
        let mut commands = additions(self.rollback, &rules);
        let is_replaced = commands.is_empty() && (is_exact || is_deny && !rules.is_empty())
            || self.is_covered(&rule);
        let loses = (is_void || !lost.is_empty()) && !is_replaced;
        let mut problems = Vec::new();
        if loses && is_void {
            problems.push("weft.project= would match no container".to_owned());
        } else if loses {
            problems.push(format!("it would stop matching {}", self.names(&lost)));
        }
        if !gained.is_empty() {
            problems.push(format!("it would also match {}", self.names(&gained)));
            let remove = command!("weft policy rm {} {}", status.network, status.name);
            commands.extend((!rules.contains(&rule)).then_some(remove));
        }
        if problems.is_empty() {
            return None;
        }
        let lifts_refusal = loses && rule.has_domains();
        if lifts_refusal {
            problems.push("DNS may stop refusing other names to its sources".to_owned());
        }
        let opens = if is_deny { loses } else { lifts_refusal || !gained.is_empty() };
        let remedy = match (is_exact, opens) {
            (true, _) => "select the containers in a way that both releases read",
            (false, true) if !commands.is_empty() => {
                "select its containers by a label of their own, or allow less with"
            }
            (false, _) => {
                commands.clear();
                "give its containers a label of their own, and select that"
            }
        };
        let subject = match rule.to() {
            Some(to) => format!("{} (from {} to {to})", object(status), rule.from),
            None => format!("{} (from {})", object(status), rule.from),
        };
        Some(
            Impact { opens, ..Impact::stops(subject, problems.join(", and "), remedy) }
                .with(commands),
        )
    }

    /// Returns whether policies of the same kind will match every connection that `rule` matches now.
    fn is_covered(&self, rule: &PolicyRule) -> bool {
        let others =
            self.rollback.network.policies.iter().map(|it| it.policy.rule()).filter(|it| {
                (it.action, it.audit, &it.ports, it.egress())
                    == (rule.action, false, &rule.ports, rule.egress())
                    && !it.is_learning()
            });
        // One position stands for the destination of an egress policy.
        let ends = |rule: &PolicyRule, select: fn(&Self, &Selector) -> Endpoints| {
            (select(self, &rule.from), rule.to().map_or_else(|| [0].into(), |to| select(self, to)))
        };
        let others: Vec<_> = others.map(|it| ends(&it, Self::then)).collect();
        let (sources, targets) = ends(rule, Self::now);
        let is_matched =
            |from, to| others.iter().any(|it| it.0.contains(from) && it.1.contains(to));
        !(sources.is_empty() || targets.is_empty())
            && sources.iter().all(|from| targets.iter().all(|to| is_matched(from, to)))
    }

    /// Returns rules that both releases read alike, and whether they match the same containers as
    /// `rule`. Otherwise they deny more, or allow less.
    fn replacements(&self, rule: &PolicyRule) -> (Vec<PolicyRule>, bool) {
        let mut is_exact = true;
        let mut portable = |selector: &Selector| {
            let all = self.portable(selector, rule.action);
            let matched: Endpoints =
                all.iter().flat_map(|it| &self.now(it) | &self.then(it)).collect_tree();
            is_exact &= !all.is_empty() && matched == self.now(selector);
            all
        };
        let sources = portable(&rule.from);
        let targets = match rule.to() {
            Some(to) => portable(to).into_iter().map(Into::into).collect(),
            None => vec![rule.target.clone()],
        };
        let pairs =
            sources.iter().flat_map(|from| targets.iter().map(|to| (from.clone(), to.clone())));
        (
            pairs.map(|(from, target)| PolicyRule { from, target, ..rule.clone() }).collect(),
            is_exact,
        )
    }

    /// Covers the containers of `selector` with selectors that the earlier release understands.
    fn portable(&self, selector: &Selector, action: PolicyAction) -> Vec<Selector> {
        let mut wanted = self.now(selector);
        let mut plain = selector.clone();
        if self.is_unreadable(selector) {
            plain.labels.remove(NO_PROJECT.0);
        }
        let is_same = self.now(&plain) == wanted && self.then(&plain) == wanted;
        let denies_none = wanted.is_empty() && action == PolicyAction::Deny;
        if selector.is_any() || !plain.is_any() && (is_same || denies_none) {
            return vec![plain];
        }
        let mut by_label = Selector { name: None, ..plain.clone() };
        by_label.labels.extend(plain.name.iter().map(|name| (SERVICE.into(), name.to_string())));
        let (mut all, mut missing) = (Vec::new(), wanted.clone());
        while let Some(at) = missing.pop_first() {
            let by_name = Selector { name: Some(self.restarted[at].name.clone()), ..plain.clone() };
            let fits = |it: &&Selector| {
                let then = self.then(it);
                !it.is_any() && then.contains(&at) && (&then | &self.now(it)).is_subset(&wanted)
            };
            let exact = [&by_label, &by_name].into_iter().find(fits);
            if let Some(found) =
                exact.or_else(|| (action == PolicyAction::Deny).then_some(&by_name))
            {
                // A wider deny must not lapse in turn.
                missing.extend(self.now(found).into_iter().filter(|it| wanted.insert(*it)));
                missing = &missing - &self.then(found);
                all.push(found.clone());
            }
        }
        all
    }

    fn is_unreadable(&self, selector: &Selector) -> bool {
        self.rollback.to < V0_5
            && selector.labels.get(NO_PROJECT.0).is_some_and(|it| it == NO_PROJECT.1)
    }

    fn now(&self, selector: &Selector) -> Endpoints {
        let network = self.rollback.network;
        matching(selector, network.endpoints.iter().map(|it| Identity::new(it, network)))
    }

    fn then(&self, selector: &Selector) -> Endpoints {
        let all = self.restarted.iter().filter(|_| !self.is_unreadable(selector));
        matching(selector, all.map(|it| Identity::new(it, self.rollback)))
    }

    fn names(&self, endpoints: &Endpoints) -> String {
        output::list(endpoints.iter().map(|at| &self.restarted[*at].name))
    }
}

fn matching<'a>(selector: &Selector, all: impl Iterator<Item = Identity<'a>>) -> Endpoints {
    all.enumerate()
        .filter(|(_, it)| selector.matches(*it).is_possible())
        .map(|(at, _)| at)
        .collect_tree()
}
