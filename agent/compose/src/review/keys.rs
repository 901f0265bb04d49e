//! Finds the keys of a project that weft cannot deploy exactly. Performs no I/O.
//!
//! `keys.txt` lists every key that a service can have. It is a text file, so that a lab test can
//! compare it with the schema of the tested Compose.

use super::advice::Advice;
use crate::read::{host_state::HostState, project::Project};

const KEYS: &str = include_str!("keys.txt");

/// Reports the project's `jobs`, and each refused key of a service that can start.
pub(crate) fn check(project: &Project, state: &HostState) -> Vec<Advice> {
    let dormant = state.dormant(project);
    let mut advice = Vec::new();

    // The override places only services, so a job would run on any host, without its data.
    if project.document["jobs"].as_object().is_some_and(|jobs| !jobs.is_empty()) {
        let problem = "weft cannot deploy the project, because it has `jobs`".into();
        let remedy =
            "make each job a service with a profile, and start it with `docker compose run`";
        advice.push(Advice::problem("unsupported", &[], problem, remedy));
    }

    for name in project.service_names().filter(|name| !dormant.contains(name)) {
        for RefusedKey { key, remedy } in refused_keys() {
            let definition = &project.document["services"][name];
            let value = key.split('.').fold(definition, |parent, part| &parent[part]);
            if !value.is_null() {
                let problem = format!("weft cannot deploy {name}, because it has `{key}`");
                advice.push(Advice::problem("unsupported", &[name], problem, remedy));
            }
        }
    }
    advice
}

struct RefusedKey {
    key: &'static str,
    remedy: &'static str,
}

fn refused_keys() -> impl Iterator<Item = RefusedKey> {
    KEYS.lines().filter_map(|line| {
        let (key, treatment) = line.split_once(' ').filter(|(key, _)| *key != "#")?;
        let remedy = treatment.trim_start().strip_prefix("refused ")?;
        Some(RefusedKey { key, remedy: remedy.trim_start() })
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::fixture::project;

    #[test]
    fn each_key_is_listed_once_with_its_treatment() {
        let mut previous = "";
        for line in KEYS.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
            let words: Vec<_> = line.split_whitespace().collect();

            assert!(matches!(words[1..], ["passed"] | ["handled" | "refused", _, ..]), "{line}");
            assert!(words[0] > previous, "{} is repeated or out of order", words[0]);
            previous = words[0];
        }
    }

    #[test]
    fn refusal_names_the_key_and_the_edit() {
        let project = project(json!({
            "chat": {"models": {"llm": null}},
            "store": {"provider": {"type": "cloud"}},
            "tool": {"provider": {"type": "cloud"}, "profiles": ["debug"]},
            "web": {"init": true},
        }));
        let state = HostState { disabled: ["tool".into()].into(), ..HostState::default() };

        let advice = check(&project, &state);

        let [chat, store] = &advice[..] else { panic!("{advice:?}") };
        assert_eq!(chat.problem, "weft cannot deploy chat, because it has `models`");
        assert_eq!(store.problem, "weft cannot deploy store, because it has `provider`");
        assert!(store.remedy.starts_with("create its resource outside"), "{store:?}");
    }
}
