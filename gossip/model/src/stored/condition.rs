//! The encoding of conditions, in gossip records and in the state file.
//!
//! Both store one map of health check results for each endpoint. Everything else about the container
//! is an entry of that map under a reserved service name. That is safe, because agents ignore the
//! result for a service of which the endpoint is not a backend.

use std::collections::BTreeMap;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::{
    CheckResult, Condition, DrainCause, EndpointId, EngineCheck, Health, Label, LocalConditions,
    Successors,
};

/// Present while the engine's health check has not passed. The result is `Warming` while that check
/// is pending.
const ENGINE: &str = "weft_engine_";
/// Present once the engine's health check has passed.
const ENGINE_PASSED: &str = "weft_engine_passed_";
const PAUSED: &str = "weft_paused_";
/// Present for both [`DrainCause::GracefulStop`] and [`DrainCause::FinalStop`].
const STOPPING: &str = "weft_stopping_";
const GRACEFUL_STOP: &str = "weft_graceful_stop_";
const HOST_DRAIN: &str = "weft_host_drain_";
/// The prefix of a successor's entry, followed by the digest of the role. The result is `Unhealthy`,
/// with the successor's ID as its reason.
const WITHDRAWN: &str = "weft_withdrawn_";

#[derive(Deserialize, Serialize)]
struct StoredCondition {
    endpoint: EndpointId,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    draining: bool,
    #[serde(default, skip_serializing_if = "Entries::is_empty")]
    verdicts: Entries,
}

impl Serialize for Condition {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut verdicts = Entries::default();
        verdicts.add_health(&self.health);
        verdicts.add_drain(self.drain);
        verdicts.add_successors(&self.successors);

        StoredCondition { endpoint: self.endpoint, draining: self.is_draining(), verdicts }
            .serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Condition {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let StoredCondition { endpoint, draining, mut verdicts } =
            StoredCondition::deserialize(deserializer)?;

        let cause = verdicts.take_drain_cause();
        let successors = verdicts.take_successors();
        Ok(Self {
            endpoint,
            drain: draining.then_some(cause),
            health: verdicts.into_health(),
            successors,
        })
    }
}

impl Serialize for LocalConditions {
    /// Serialises both tables as one map.
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut stored: BTreeMap<EndpointId, Entries> = BTreeMap::new();
        for (endpoint, health) in &self.health {
            stored.entry(*endpoint).or_default().add_health(health);
        }
        for (container, successors) in &self.successors {
            stored.entry(*container).or_default().add_successors(successors);
        }
        stored.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for LocalConditions {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let mut conditions = Self::default();
        for (key, mut entries) in BTreeMap::<EndpointId, Entries>::deserialize(deserializer)? {
            let successors = entries.take_successors();
            if successors.is_empty() {
                conditions.health.insert(key, entries.into_health());
            } else {
                conditions.successors.insert(key, successors);
            }
        }
        Ok(conditions)
    }
}

/// Health check results by service name, including the reserved entries.
#[derive(Default, Deserialize, Serialize)]
#[serde(transparent)]
struct Entries(BTreeMap<Label, CheckResult>);

impl Entries {
    fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    fn add_health(&mut self, health: &Health) {
        self.0.extend(health.checks.clone());
        match &health.engine {
            Some(EngineCheck::Passed) => self.add(ENGINE_PASSED, CheckResult::Healthy),
            Some(EngineCheck::Pending) => self.add(ENGINE, CheckResult::Warming(1)),
            Some(EngineCheck::Failed(reason)) => {
                self.add(ENGINE, CheckResult::Unhealthy(reason.clone()));
            }
            None => {}
        }
        if health.is_paused {
            self.add(PAUSED, CheckResult::Healthy);
        }
    }

    /// Decodes the health. A reserved entry that this release does not know stays among the checks,
    /// where it matches no service.
    fn into_health(mut self) -> Health {
        let passed = self.take(ENGINE_PASSED).map(|_| EngineCheck::Passed);
        let problem = self.take(ENGINE).map(|result| match result {
            CheckResult::Unhealthy(reason) => EngineCheck::Failed(reason),
            CheckResult::Healthy | CheckResult::Warming(_) => EngineCheck::Pending,
        });
        let is_paused = self.take(PAUSED).is_some();
        Health { checks: self.0, engine: problem.or(passed), is_paused }
    }

    fn add_drain(&mut self, drain: Option<DrainCause>) {
        let names: &[&str] = match drain {
            None | Some(DrainCause::Container) => &[],
            Some(DrainCause::Host) => &[HOST_DRAIN],
            Some(DrainCause::GracefulStop) => &[STOPPING, GRACEFUL_STOP],
            Some(DrainCause::FinalStop) => &[STOPPING],
        };
        for name in names {
            self.add(name, CheckResult::Healthy);
        }
    }

    /// Removes the entries of a drain, and returns the cause that applies if the endpoint drains.
    fn take_drain_cause(&mut self) -> DrainCause {
        let is_host_drain = self.take(HOST_DRAIN).is_some();
        let is_graceful = self.take(GRACEFUL_STOP).is_some();
        let is_stopping = self.take(STOPPING).is_some();

        if is_host_drain {
            DrainCause::Host
        } else if is_graceful {
            DrainCause::GracefulStop
        } else if is_stopping {
            DrainCause::FinalStop
        } else {
            DrainCause::Container
        }
    }

    fn add_successors(&mut self, successors: &Successors) {
        for (digest, successor) in &successors.by_digest {
            self.add(
                &format!("{WITHDRAWN}{digest}"),
                CheckResult::Unhealthy(successor.to_string()),
            );
        }
    }

    fn take_successors(&mut self) -> Successors {
        let mut successors = Successors::default();
        for (name, result) in std::mem::take(&mut self.0) {
            if let Some(digest) = name.as_str().strip_prefix(WITHDRAWN)
                && let CheckResult::Unhealthy(text) = &result
                && let Ok(successor) = text.parse()
            {
                successors.by_digest.insert(digest.to_owned(), successor);
            } else {
                self.0.insert(name, result);
            }
        }
        successors
    }

    fn add(&mut self, name: &str, result: CheckResult) {
        self.0.insert(key(name), result);
    }

    fn take(&mut self, name: &str) -> Option<CheckResult> {
        self.0.remove(&key(name))
    }
}

fn key(name: &str) -> Label {
    name.parse().expect("the reserved names are valid labels")
}

#[cfg(test)]
mod tests {
    use serde::de::DeserializeOwned;

    use super::*;

    #[test]
    fn drains_match_golden() {
        for (cause, verdicts) in [
            (DrainCause::Container, ""),
            (DrainCause::Host, r#","verdicts":{"weft_host_drain_":"healthy"}"#),
            (
                DrainCause::GracefulStop,
                r#","verdicts":{"weft_graceful_stop_":"healthy","weft_stopping_":"healthy"}"#,
            ),
            (DrainCause::FinalStop, r#","verdicts":{"weft_stopping_":"healthy"}"#),
        ] {
            let condition = Condition { drain: Some(cause), ..Condition::new(id(1)) };

            let golden = format!(r#"{{"endpoint":"{}","draining":true{verdicts}}}"#, id(1));
            assert_stored_as(&condition, &golden);
        }
    }

    #[test]
    fn health_and_successors_match_golden() {
        let condition =
            Condition { health: paused(), successors: replaced(), ..Condition::new(id(1)) };

        let golden = concat!(
            r#"{"endpoint":"01010101010101010101010101010101","verdicts":{"web":{"warming":30},"#,
            r#""weft_engine_":{"unhealthy":"failed"},"weft_paused_":"healthy","#,
            r#""weft_withdrawn_4b5e57f6eb2f42b9":{"unhealthy":"abababababababababababababababab"}}}"#,
        );
        assert_stored_as(&condition, golden);
    }

    #[test]
    fn passed_engine_check_matches_golden() {
        let health = Health { engine: Some(EngineCheck::Passed), ..Health::default() };

        let golden =
            format!(r#"{{"endpoint":"{}","verdicts":{{"weft_engine_passed_":"healthy"}}}}"#, id(1));
        assert_stored_as(&Condition { health, ..Condition::new(id(1)) }, &golden);
    }

    #[test]
    fn local_conditions_match_golden() {
        let pending = Health { engine: Some(EngineCheck::Pending), ..Health::default() };
        let conditions = LocalConditions {
            health: [(id(1), paused()), (id(3), pending)].into(),
            successors: [(id(2), replaced())].into(),
        };

        let golden = concat!(
            r#"{"01010101010101010101010101010101":{"web":{"warming":30},"#,
            r#""weft_engine_":{"unhealthy":"failed"},"weft_paused_":"healthy"},"#,
            r#""02020202020202020202020202020202":"#,
            r#"{"weft_withdrawn_4b5e57f6eb2f42b9":{"unhealthy":"abababababababababababababababab"}},"#,
            r#""03030303030303030303030303030303":{"weft_engine_":{"warming":1}}}"#,
        );
        assert_stored_as(&conditions, golden);
    }

    #[test]
    fn unknown_entry_is_preserved() {
        let stored =
            format!(r#"{{"endpoint":"{}","verdicts":{{"weft_newer_":"healthy"}}}}"#, id(1));

        let condition: Condition = serde_json::from_str(&stored).unwrap();

        assert_eq!(serde_json::to_string(&condition).unwrap(), stored);
    }

    fn assert_stored_as<T>(value: &T, golden: &str)
    where
        T: std::fmt::Debug + DeserializeOwned + PartialEq + Serialize,
    {
        assert_eq!(serde_json::to_string(value).unwrap(), golden);
        assert_eq!(serde_json::from_str::<T>(golden).unwrap(), *value);
    }

    fn id(byte: u8) -> EndpointId {
        EndpointId::from([byte; 16])
    }

    fn paused() -> Health {
        Health {
            checks: [(key("web"), CheckResult::Warming(30))].into(),
            engine: Some(EngineCheck::Failed("failed".into())),
            is_paused: true,
        }
    }

    fn replaced() -> Successors {
        let mut successors = Successors::default();
        successors.insert("web", id(0xab));
        successors
    }
}
