//! Writes the settings that both kinds of override have. Performs no I/O.

use serde_json::{Map, json};
use weft_dns::LINKS_LABEL;

use super::{
    file::{entry, section},
    layout::Layout,
    networks,
};
use crate::containers::compose::{
    ports::traefik_label,
    project::{Dependency, Service},
};

/// Returns the services and networks. `first_lines` adds settings to a service. They must include the
/// dependencies that its dropped links imply.
pub(super) fn text(
    layout: &Layout<'_>,
    first_lines: &dyn Fn(&str, &Service) -> Vec<String>,
) -> String {
    let services = layout.project.services();
    let services = services
        .map(|(name, it)| (name, [first_lines(name, it), service(layout, name, it)].concat()));
    section("services", services) + &networks::text(layout)
}

/// Returns a line of `depends_on`.
pub(super) fn dependency(name: &str, dependency: &Dependency, is_optional: bool) -> String {
    let required = dependency.required != Some(false) && !is_optional;
    let restart = if dependency.restart { ", restart: true" } else { "" };
    format!(
        "  {}: {{condition: {}, required: {required}{restart}}}",
        json!(name),
        dependency.condition
    )
}

pub(super) fn drops_links(layout: &Layout<'_>, service: &Service) -> bool {
    !service.links.is_empty() && layout.replaces_links(service)
}

fn service(layout: &Layout<'_>, name: &str, service: &Service) -> Vec<String> {
    let (mut lines, mut labels) = (Vec::new(), Map::new());
    if drops_links(layout, service) {
        lines.push("links: !reset []".into());
        let aliases = service.link_pairs().filter(|(target, alias)| target != alias);
        let aliases =
            Vec::from_iter(aliases.map(|(target, alias)| format!("{alias}={target}"))).join(",");
        labels.extend((!aliases.is_empty()).then(|| (LINKS_LABEL.into(), aliases.into())));
    }
    if let Some((key, port)) = traefik_label(layout.project, name, layout.surroundings) {
        // Only the hosts that have the image know its ports.
        let earlier = || entry(layout.earlier, "services", name)?["labels"].get(&key).cloned();
        let port = port.map(|it| it.to_string().into()).or_else(earlier);
        labels.extend(port.map(|it| (key, it)));
    }
    lines.extend((!labels.is_empty()).then(|| format!("labels: {}", json!(labels))));
    lines
}
