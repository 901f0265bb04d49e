//! Chooses the range of NAT addresses, which represent containers and services in the host's
//! firewall.
//!
//! Operators write rules for that range, so the choice is persisted. It changes only when the
//! `uplink_pool` setting does.

use std::path::Path;

use anyhow::Context as _;
use ipnet::{IpNet, Ipv4Net};
use serde::{Deserialize, Serialize};
use weft_control::{addresses::plan::AddressPlan, state::LocalState};
use weft_model::Node;
use weft_storage::StateFile;

/// The contents of `aliases.json`.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) struct Choice {
    /// The `uplink_pool` setting for which the choice was made.
    uplink_pool: Option<Ipv4Net>,
    /// The NAT range. `None` disables NAT addresses, so that the firewall sees the uplinks' own
    /// addresses, as in release 0.2.0.
    pub(crate) range: Option<Ipv4Net>,
}

impl Choice {
    /// Returns the stored choice, or makes and stores a new one. `setting` is the `uplink_pool`
    /// setting, if the operator has set it. `others` are further ranges to avoid, in addition to
    /// the routes of `node` and the subnets of this host's networks.
    pub(crate) fn load(
        state_dir: &Path,
        setting: Option<Ipv4Net>,
        state: &LocalState,
        node: &Node,
        others: impl Iterator<Item = IpNet>,
    ) -> anyhow::Result<Self> {
        let file = StateFile::<Self>::new(state_dir.join("aliases.json"));
        let path = file.path().display();
        let stored = file.load().with_context(|| {
            format!("cannot read {path}: restore it, or delete it and then check `weft status`")
        })?;

        let has_run = state.boot.is_some() || !state.networks.uplinks.is_empty();
        let mut plan = AddressPlan::new([node].into_iter(), state.networks.by_id.values());
        plan.avoid(others);
        let choice = Self::new(setting, stored, has_run, || plan.nat_range());

        if stored != Some(choice) {
            file.write(&choice).with_context(|| format!("cannot write {path}"))?;
        }
        Ok(choice)
    }

    /// Chooses the range: the stored one if the setting is unchanged, otherwise the upper half of
    /// the configured pool, or a `free` range if there is no setting. `has_run` is whether an agent
    /// has used the state directory before.
    fn new(
        setting: Option<Ipv4Net>,
        stored: Option<Self>,
        has_run: bool,
        free: impl FnOnce() -> Option<Ipv4Net>,
    ) -> Self {
        let range = match (stored, setting) {
            (Some(stored), _) if stored.uplink_pool == setting => stored.range,
            // An agent has run here but stored no choice, so it was a release without NAT
            // addresses. Keep them off, because the operator's firewall rules may match the
            // addresses and ports that the earlier release used.
            (None, _) if has_run => None,
            (_, Some(pool)) => halves(pool).map(|(_, upper)| upper),
            (_, None) => free(),
        };
        Self { uplink_pool: setting, range }
    }

    /// Returns the part of `pool` that remains for the uplinks' own addresses.
    pub(crate) fn link_pool(self, pool: Ipv4Net) -> Ipv4Net {
        match halves(pool) {
            Some((lower, upper)) if self.range == Some(upper) => lower,
            _ => pool,
        }
    }
}

/// Splits `pool`, unless it is too small to be shared by uplinks and NAT addresses.
fn halves(pool: Ipv4Net) -> Option<(Ipv4Net, Ipv4Net)> {
    if pool.prefix_len() > 26 {
        return None;
    }
    let mut halves = pool.subnets(pool.prefix_len() + 1).ok()?;
    halves.next().zip(halves.next())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn net(text: &str) -> Option<Ipv4Net> {
        Some(text.parse().unwrap())
    }

    #[test]
    fn range_changes_only_with_the_setting() {
        let (free, other) = (|| net("10.119.0.0/16"), || net("10.117.0.0/16"));
        let fresh = Choice::new(None, None, false, free);
        assert_eq!(fresh.range, free());
        assert_eq!(Choice::new(None, Some(fresh), true, other), fresh);
        for setting in [None, net("10.9.0.0/16")] {
            let upgraded = Choice::new(setting, None, true, free);
            assert_eq!(upgraded.range, None);
            assert_eq!(Choice::new(setting, Some(upgraded), true, free), upgraded);
            let switched = Choice::new(other(), Some(upgraded), true, free);
            assert_eq!(switched.range, net("10.117.128.0/17"));
        }
    }

    #[test]
    fn explicit_pool_holds_links_and_nat_addresses() {
        let split = |pool: &str| {
            let choice = Choice::new(net(pool), None, false, || None);
            (Some(choice.link_pool(pool.parse().unwrap())), choice.range)
        };
        assert_eq!(split("169.254.192.0/18"), (net("169.254.192.0/19"), net("169.254.224.0/19")));
        assert_eq!(split("10.9.0.0/28"), (net("10.9.0.0/28"), None));
    }
}
