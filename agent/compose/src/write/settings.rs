//! Writes the override's settings, which are the same on all hosts. Performs no I/O.

use serde_json::{Map, Value, json};
use weft_dns::LINKS_LABEL;

use super::networks;
use crate::{
    place::layout::Layout,
    read::{
        project::{Dependency, Service},
        yaml::{Entry, read_entry, section},
    },
    review::traefik::{self, PortLabel},
};

/// Renders the `services` and `networks` sections.
pub(crate) fn text(layout: &Layout<'_>) -> String {
    let mut entries = Vec::new();
    for (name, service) in layout.project.services() {
        let mut lines = reference_lines(layout, service);
        if drops_links(layout, service) {
            lines.push("links: !reset []".into());
        }

        let labels = labels(layout, name);
        if !labels.is_empty() {
            lines.push(format!("labels: {}", json!(labels)));
        }
        entries.push(Entry { name, lines });
    }
    section("services", entries) + &networks::text(layout)
}

/// Returns the lines that let a service refer to others that are scaled to zero.
fn reference_lines(layout: &Layout<'_>, service: &Service) -> Vec<String> {
    let mut lines = Vec::new();
    let mut referenced = Vec::new();

    // Refer to containers instead of services in `volumes_from`. For a reference to a service,
    // Compose 2 requires its container even on a host that runs neither service.
    let mut sources = Vec::new();
    for source in &service.volumes_from {
        let (name, mode) = source.split_at(source.find(':').unwrap_or(source.len()));
        let Some(owner) = layout.project.services.get(name) else {
            sources.push(source.clone());
            continue;
        };

        let first_replica = ["${COMPOSE_PROJECT_NAME}", name, "1"].join(layout.project.separator());
        let container = owner.container_name.as_ref().unwrap_or(&first_replica);
        sources.push(format!("container:{container}{mode}"));
        referenced.push(name);
    }
    if !referenced.is_empty() {
        lines.push(format!("volumes_from: !override {}", json!(sources)));
    }

    // State the dependencies that the replaced settings implied.
    if drops_links(layout, service) {
        referenced.extend(service.links().map(|link| link.target));
    }
    if !referenced.is_empty() {
        lines.push("depends_on:".into());
    }
    for (other, dependency) in &service.depends_on {
        if referenced.contains(&other.as_str()) {
            lines.push(dependency_line(other, dependency));
        }
    }
    lines
}

/// Returns a line of `depends_on`.
fn dependency_line(name: &str, dependency: &Dependency) -> String {
    let required = dependency.is_required();
    let restart = if dependency.restart { ", restart: true" } else { "" };
    format!(
        "  {}: {{condition: {}, required: {required}{restart}}}",
        json!(name),
        dependency.condition
    )
}

pub(crate) fn drops_links(layout: &Layout<'_>, service: &Service) -> bool {
    !service.links.is_empty() && layout.replaces_links(service)
}

/// Returns the labels to add to a service: the aliases of its dropped links, and its port for
/// Traefik.
fn labels(layout: &Layout<'_>, name: &str) -> Map<String, Value> {
    let service = &layout.project.services[name];
    let mut labels = Map::new();

    let renamed = service.links().filter(|link| link.alias != link.target);
    let aliases: Vec<_> = renamed.map(|link| format!("{}={}", link.alias, link.target)).collect();
    if !aliases.is_empty() && drops_links(layout, service) {
        labels.insert(LINKS_LABEL.into(), aliases.join(",").into());
    }

    if let Some(label) = traefik::missing_label(layout.project, name, layout.state)
        && let Some(port) = traefik_port(layout, name, &label)
    {
        labels.insert(label.key, port);
    }
    labels
}

/// Returns the value of a service's Traefik port label. If the port is unknown, it comes from the
/// previously generated file, because only the hosts that have the image know its ports.
fn traefik_port(layout: &Layout<'_>, name: &str, label: &PortLabel) -> Option<Value> {
    match label.port {
        Some(port) => Some(port.to_string().into()),
        None => read_entry(layout.earlier, "services", name)?["labels"].get(&label.key).cloned(),
    }
}
