//! Writes the override and the file that it includes. Performs no I/O.
//!
//! An included file can take its variables from the [`host_file`]. With them, each service extends one
//! of two templates. The one for its own hosts is empty, so later edits of the project apply as they
//! are. The other scales it to zero, which keeps `depends_on` valid. A second document removes the
//! templates again.

use serde_json::{Value, json};
use weft_host::container::host_file::{self, VALUE, first_id_variable, node_variable};

use crate::containers::compose::{
    data::{holds_data, is_of_host},
    project::{Mount, Service},
    spread::{
        layout::Layout,
        overrides::{self, dependency, drops_links},
        record::{RECORD, Record},
    },
};

/// A service that cannot be resolved on the wrong host. Compose's error shows only its name.
const GUARD: &str = "this-host-is-not-in-the-placement.run-weft-compose-check";
const STUB_IMAGE: &str = "weft.invalid/elsewhere";

/// Returns the override, which includes the file `selection`.
pub(super) fn body(layout: &Layout<'_>, record: &Record, selection: &str) -> String {
    let include = json!([{"path": selection, "env_file": format!("{}/{}", host_file::DIRECTORY, host_file::FILE)}]);
    // Compose 2.32 applies the tags of one document to the next, so they come last.
    let settings = settings(layout);
    let separator = if settings.is_empty() { "" } else { "---\n" };
    format!("{RECORD}{}\ninclude: {include}\n{separator}{settings}", json!(record))
}

/// Returns the settings that are the same on all hosts.
pub(super) fn settings(layout: &Layout<'_>) -> String {
    overrides::text(layout, &|_, service| {
        let (mut lines, mut implied) = (Vec::new(), Vec::new());
        // Compose 2 requires the container of a service in `volumes_from`, even for no replicas.
        let sources = Vec::from_iter(service.volumes_from.iter().map(|source| {
            let (name, mode) = source.split_at(source.find(':').unwrap_or(source.len()));
            let Some(owner) = layout.project.services.get(name) else { return source.clone() };
            implied.push(name);
            let container = owner
                .container_name
                .clone()
                .unwrap_or_else(|| format!("${{COMPOSE_PROJECT_NAME}}-{name}-1"));
            format!("container:{container}{mode}")
        }));
        lines.extend(
            (!implied.is_empty()).then(|| format!("volumes_from: !override {}", json!(sources))),
        );
        implied
            .extend(service.link_pairs().map(|it| it.0).filter(|_| drops_links(layout, service)));
        lines.extend((!implied.is_empty()).then(|| "depends_on:".into()));
        let implied = service.depends_on.iter().filter(|it| implied.contains(&it.0.as_str()));
        lines.extend(implied.map(|(other, it)| dependency(other, it, false)));
        lines
    })
}

pub(super) fn selection(layout: &Layout<'_>, record: &Record) -> String {
    let known = record.hosts.keys().chain(&record.idle).copied().map(node_variable);
    let known = first_set([first_id_variable(record.cluster)].into_iter().chain(known), "unknown");
    let foreign =
        String::from_iter(record.foreign.iter().map(|it| format!("${{{}:-}}", node_variable(*it))));
    let mut templates = vec![
        (GUARD.to_owned(), json!({"extends": format!("weft.{foreign}{known}")})),
        (format!("weft.{VALUE}"), json!({})),
    ];
    let mut text = String::from("services:\n");
    for (name, service) in layout.project.services() {
        let Some(nodes) = record.services.get(name) else { continue };
        let template =
            first_set(nodes.iter().copied().map(node_variable), &format!("elsewhere.{name}"));
        let hosts = record.names(nodes).join(", ");
        text += &format!("  {}: {{extends: \"weft.{template}\"}} # {hosts}\n", json!(name));
        templates.push((format!("weft.elsewhere.{name}"), elsewhere(name, service, &hosts)));
    }
    text.extend(templates.iter().map(|(name, it)| format!("  {name}: {it}\n")));
    text += "---\nservices:\n";
    text.extend(templates.iter().map(|(name, _)| format!("  {name}: !reset null\n")));
    text
}

/// Returns an expression for the value of the first variable that is set, or else `default`.
fn first_set(variables: impl DoubleEndedIterator<Item = String>, default: &str) -> String {
    variables.rfold(default.into(), |rest, it| format!("${{{it}:-{rest}}}"))
}

/// Returns the settings of a service on the hosts that do not run it.
fn elsewhere(name: &str, service: &Service, hosts: &str) -> Value {
    let mut all = json!({"scale": 0, "deploy": {"replicas": 0}, "pull_policy": "never"});
    let has_data = |it: &Mount| {
        !it.source.is_empty()
            && (it.kind == "volume"
                || it.is_bind() && !it.read_only && !is_of_host(it) && holds_data(it))
    };
    let mut needs_host = service.volumes.iter().any(has_data);
    for (key, mode, own) in [
        ("network_mode", &service.network_mode, "none"),
        ("pid", &service.pid, ""),
        ("ipc", &service.ipc, ""),
    ] {
        if mode.as_ref().is_some_and(|it| it.starts_with("service:")) {
            (all[key], needs_host) = (own.into(), true);
        }
    }
    // A build cannot be removed here, so an empty one replaces it. That must not take the real one's names.
    if service.build.as_ref().is_some_and(|it| it["tags"].is_null() && it["cache_to"].is_null()) {
        all["image"] = format!("{STUB_IMAGE}:_{name}").into();
        all["build"] = json!({"context": host_file::DIRECTORY, "dockerfile": "Dockerfile", "dockerfile_inline": "", "target": ""});
        needs_host = true;
    }
    if needs_host {
        // `run` ignores the scale, and would see empty volumes. Docker's error quotes this text.
        all["entrypoint"] = json!([format!("{name} runs only on {hosts}")]);
    }
    all
}
