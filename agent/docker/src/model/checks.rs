//! The properties that every run must have.

use std::{collections::BTreeSet, time::Duration};

use serde_json::json;
use weft_control::{refusal::Refusal, state::LocalEndpoint};
use weft_model::{Pending, reserved::container_state::is_paused_key};

use super::{
    daemon::Phase,
    world::{Checked, World},
};
use crate::health::EngineHealth;

/// The longest call of a daemon that is starting, and of any other.
const START_LIMIT: Duration = Duration::from_millis(1500);
const CALL_LIMIT: Duration = Duration::from_secs(35);
/// The controller's wait for the kernel to destroy a sandbox whose endpoint has the requested name.
const SANDBOX_WAIT: Duration = Duration::from_secs(2);

macro_rules! check {
    ($condition:expr, $($message:tt)+) => {
        if !$condition {
            return Err(format!($($message)+));
        }
    };
}

impl World {
    pub(super) fn check_calls(&self) -> Checked {
        for call in self.calls.values() {
            // A request for a fixed address waits for its holder.
            let is_dynamic =
                call.container.is_some_and(|at| self.daemon.containers[at].fixed.is_none());
            let limit =
                if call.phase == Phase::Starting && is_dynamic { START_LIMIT } else { CALL_LIMIT };
            let waits = self.has_crashed && call.container.is_some_and(|at| self.is_name_held(at));
            let limit = if waits { limit + SANDBOX_WAIT } else { limit };
            check!(
                self.now <= call.since + limit,
                "a call for {:?} took over {limit:?}",
                call.container
            );
        }
        Ok(())
    }

    /// Returns whether an endpoint that a crashed daemon has lost still has the container's name.
    fn is_name_held(&self, at: usize) -> bool {
        let container = &self.daemon.containers[at];
        self.host.state.endpoints.by_id.values().any(|LocalEndpoint { endpoint, .. }| {
            endpoint.name.as_str() == container.name
                && *endpoint.sandbox != *container.sandbox
                && !self.daemon.has_sandbox(&endpoint.sandbox)
        })
    }

    pub(super) fn check_refusal(&mut self, at: usize, refusal: &Refusal) -> Checked {
        self.note(&format!("{at} is refused: {refusal}"));
        let is_wrong_guess = refusal.message.contains("reserved for another");
        check!(
            self.has_crashed || is_wrong_guess || self.daemon.containers[at].fixed.is_some(),
            "{at} is refused: {refusal}"
        );
        Ok(())
    }

    /// Checks that no endpoint has a part of another container's identity, or too wide a port.
    pub(super) fn check_endpoints(&mut self) -> Checked {
        for LocalEndpoint { endpoint, ports, .. } in self.host.state.endpoints.by_id.values() {
            let at = self.daemon.sandboxes[&endpoint.sandbox];
            let container = &self.daemon.containers[at];
            let mut aliases =
                endpoint.aliases.iter().filter_map(|it| it.as_str().strip_prefix("alias-"));
            let is_own = match endpoint.labels.get("role") {
                Some(role) => role == container.role && aliases.all(|it| it == at.to_string()),
                None => Pending::of(&endpoint.labels) == Some(Pending::All),
            };
            check!(is_own, "{at} has another identity: {endpoint:?}");
            if endpoint.labels.contains_key("role") {
                self.described.extend(endpoint.ips().map(|ip| (ip, at)));
            }
            let allowed = [container.binding, self.daemon.default_binding];
            let is_current = container.sandbox == endpoint.sandbox && !container.is_restored;
            check!(
                !is_current || ports.iter().all(|it| allowed.contains(&it.host_ip)),
                "{at} has the ports {ports:?}"
            );
        }
        Ok(())
    }

    /// Checks a container as it sends its first packet.
    pub(super) fn check_start(&mut self, at: usize) -> Checked {
        self.note(&format!("{at} runs"));
        let container = &self.daemon.containers[at];
        let address = container.address.unwrap().addr();
        if let Some(other) = self.holders.insert(address, at).filter(|other| *other != at) {
            let previous = &self.daemon.containers[other];
            check!(
                !previous.is_running || previous.address != container.address,
                "{at} and {other} both have {address}"
            );
            let is_impostor = previous.name == container.name
                && previous.role != container.role
                && self.described.contains(&(address, other));
            check!(
                !is_impostor || container.fixed.is_some(),
                "{at} has the previous address of {other}"
            );
        }
        let local = self.endpoint(at)?;
        if self.daemon.phase == Phase::Starting && self.daemon.is_readable {
            self.check_description(at, local)?;
            if let Some(agent) = self.agent.as_ref().filter(|_| !self.has_crashed) {
                let health = agent.containers.get(&local.endpoint.id).map(|it| it.health);
                check!(
                    (health == Some(EngineHealth::Starting)) == container.has_check,
                    "{at} is {health:?}"
                );
                self.check_expected()?;
            }
        }
        Ok(())
    }

    /// Checks that lookups wait for the containers that have no endpoint yet, and not for running ones.
    fn check_expected(&self) -> Checked {
        let expected = &self.agent.as_ref().unwrap().expected;
        for (at, container) in self.daemon.existing() {
            let waits = expected.values().any(|names| names.contains(&format!("alias-{at}")));
            let is_due =
                !container.steps.is_empty() && !container.is_listed && container.fixed.is_none();
            check!(
                if waits { !container.is_running } else { !is_due },
                "lookups of {at} wait: {waits}"
            );
        }
        Ok(())
    }

    /// Checks a world that has had time to settle.
    pub(super) fn check_settled(&self) -> Checked {
        let (agent, state) = (self.agent.as_ref().unwrap(), &self.host.state);
        let mut addresses = BTreeSet::new();
        for (at, container) in self.daemon.existing().filter(|(_, it)| it.is_running) {
            let local = self.endpoint(at)?;
            self.check_description(at, local)?;
            let results = state.endpoints.verdicts.get(&local.endpoint.id);
            let is_paused = results.is_some_and(|it| it.keys().any(is_paused_key));
            check!(is_paused == container.is_paused, "{at} counts as paused: {is_paused}");
            addresses.insert(container.address.unwrap().addr().to_string());
        }
        let space = json!(state.spaces.values().next());
        let leased = BTreeSet::from_iter(
            space["leases"].as_object().into_iter().flat_map(|it| it.keys().cloned()),
        );
        check!(leased == addresses, "leaked addresses: {leased:?} instead of {addresses:?}");
        let counts = [
            state.endpoints.by_id.len(),
            self.host.registry.endpoints.len(),
            agent.containers.len(),
        ];
        check!(counts == [addresses.len(); 3], "leaked endpoints: {counts:?} for {addresses:?}");
        check!(agent.expected.is_empty(), "lookups still wait for {:?}", agent.expected);
        let findings = Vec::from_iter(agent.findings.values().flatten());
        check!(findings.is_empty(), "{findings:?}");
        Ok(())
    }

    fn check_description(&self, at: usize, local: &LocalEndpoint) -> Checked {
        let (container, endpoint) = (&self.daemon.containers[at], &local.endpoint);
        let has = |name: &str| {
            endpoint.name.as_str() == name || endpoint.aliases.iter().any(|it| it.as_str() == name)
        };
        let is_whole = has(&container.name)
            && has(&format!("alias-{at}"))
            && endpoint.service.as_ref().is_some_and(|it| it.as_str() == container.service)
            && Pending::of(&endpoint.labels).is_none();
        check!(is_whole, "{at} lacks a part of its identity: {endpoint:?}");
        check!(local.ports.len() == 1, "{at} has no port");
        Ok(())
    }

    fn endpoint(&self, at: usize) -> Checked<&LocalEndpoint> {
        let mut all = self.host.state.endpoints.by_id.values();
        let own = all.find(|it| it.endpoint.sandbox == self.daemon.containers[at].sandbox);
        own.ok_or_else(|| format!("{at} runs, but has no endpoint"))
    }
}
