//! Refuses an upgrade or rollback that would skip a release.
//!
//! The hosts change one at a time, so the target shares the cluster with every current version.
//! Only adjacent releases can do that. Skipped and unreachable nodes count too, because they stay
//! members.

use anyhow::{Context as _, bail, ensure};
use weft_api::{Release, types::NodeStatus};
use weft_terminal::output;

/// The way to skip releases, for error messages.
const ALL_AT_ONCE: &str = "or stop all agents, install weft on every host and start them again \
                           (see docs/guides/upgrades.md)";

/// The release that each node runs.
pub(super) struct Versions<'a>(Vec<(&'a NodeStatus, Release)>);

impl<'a> Versions<'a> {
    /// Fails if a node runs a release before the previous one.
    pub(super) fn of(nodes: &'a [NodeStatus]) -> anyhow::Result<Self> {
        let mut releases = Vec::new();
        for node in nodes {
            let release = node.version.parse();
            releases
                .push((node, release.with_context(|| format!("cannot upgrade {}", node.name))?));
        }
        let versions = Self(releases);

        let previous = Release::PREVIOUS;
        if let Some(outdated) = versions.describe(|release| release < previous) {
            bail!(
                "cannot skip a release: {outdated} must run {previous} first; install each release \
                 up to {previous} with its own `weft node upgrade`, {ALL_AT_ONCE}; run `weft node \
                 rm NODE` for a host that is gone"
            );
        }
        Ok(versions)
    }

    /// Fails unless the hosts can change to `version` one at a time.
    pub(super) fn check_target(&self, version: &str) -> anyhow::Result<()> {
        let target: Release = version.parse()?;

        let previous = Release::PREVIOUS;
        ensure!(
            target >= previous,
            "cannot roll back to {version}: this command goes back only to {previous}; return to \
             {previous} first, and then use its `weft node upgrade`"
        );
        if let Some(distant) = self.describe(|release| !release.is_adjacent(target)) {
            bail!(
                "cannot skip a release: {version} cannot share a cluster with {distant}; install \
                 each release between them in turn, {ALL_AT_ONCE}"
            );
        }
        Ok(())
    }

    /// Returns whether `version` is the previous release, and a node runs a later one.
    pub(super) fn is_rollback_to_previous(&self, version: &str) -> bool {
        version.parse().is_ok_and(|target: Release| target == Release::PREVIOUS)
            && self.0.iter().any(|(_, release)| *release > Release::PREVIOUS)
    }

    /// Returns whether a node runs the previous release, and `version` is a later one.
    pub(super) fn is_upgrade_from_previous(&self, version: &str) -> bool {
        version.parse().is_ok_and(|target: Release| target > Release::PREVIOUS)
            && self.0.iter().any(|(_, release)| *release == Release::PREVIOUS)
    }

    /// Lists the nodes whose release `is_selected`, or returns `None` if there are none.
    fn describe(&self, is_selected: impl Fn(Release) -> bool) -> Option<String> {
        let selected = self.0.iter().filter(|(_, release)| is_selected(*release));
        let names: Vec<_> =
            selected.map(|(node, _)| format!("{} (version {})", node.name, node.version)).collect();
        (!names.is_empty()).then(|| output::list(names))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn interrupted_upgrade_can_continue_or_return() {
        for target in ["0.9.0", "0.10.0 (bbb)", "0.10.1"] {
            check(&["0.9.0 (aaa)", "0.10.0 (bbb)"], target).unwrap();
        }
    }

    #[test]
    fn outdated_node_is_named_with_the_way_forward() {
        let message = check(&["0.9.0", "0.8.0"], "0.10.0").unwrap_err().to_string();

        assert!(message.contains(": h2 (version 0.8.0) must run 0.9.0 first"), "{message}");
        assert!(message.contains("stop all agents") && message.contains("node rm"), "{message}");
    }

    #[test]
    fn upgrade_cannot_skip_a_release() {
        let message = check(&["0.9.0", "0.10.0"], "0.11.0").unwrap_err().to_string();

        assert!(message.contains("cluster with h1 (version 0.9.0); install each"), "{message}");
    }

    #[test]
    fn rollback_cannot_skip_a_release() {
        let message = check(&["0.11.0"], "0.9.0").unwrap_err().to_string();

        assert!(message.contains("cannot skip a release"), "{message}");
    }

    #[test]
    fn rollback_ends_at_the_previous_release() {
        for running in ["0.9.0", "0.10.0"] {
            let message = check(&[running], "0.8.0").unwrap_err().to_string();
            assert!(message.contains("return to 0.9.0 first"), "{message}");
        }
    }

    fn check(running: &[&str], target: &str) -> anyhow::Result<()> {
        Versions::of(&nodes(running))?.check_target(target)
    }

    /// Returns the nodes h1, h2 and so on, one for each version.
    fn nodes(versions: &[&str]) -> Vec<NodeStatus> {
        let node = |(n, version): (u8, &&str)| {
            let status = json!({
                "id": format!("{n:032}"), "name": format!("h{n}"), "state": "alive", "this": n == 1,
                "address": "192.0.2.1:6790", "vtep": "192.0.2.1", "version": version,
                "underlay_mtu": 1500, "endpoints": 0,
            });
            from_value(status).unwrap()
        };
        (1..).zip(versions).map(node).collect()
    }
}
