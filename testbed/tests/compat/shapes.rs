//! Flattens JSON documents, OpenAPI schemas and metrics into snapshot lines.

use std::net::IpAddr;

use serde_json::Value;

use crate::snapshot::Lines;

/// Metric labels whose values depend on the cluster or on the traffic.
const OPEN_LABELS: [&str; 6] = ["policy", "network", "peer", "reason", "service", "version"];

/// JSON fields whose contents depend on timing.
const VOLATILE_FIELDS: [&str; 7] =
    ["drops", "flow_cache_off", "released", "unreachable", "waits_for", "wants", "warnings"];

/// JSON fields that exist only for a while.
const TRANSIENT_FIELDS: [&str; 1] = ["absent"];

/// Adds the path and type of every value in `value`.
pub(crate) fn json(path: &str, value: &Value, lines: &mut Lines) {
    let kind = match value {
        Value::Null => return,
        Value::Bool(_) => "boolean",
        Value::Number(_) => "number",
        Value::String(_) => "string",
        Value::Array(items) if !items.is_empty() => {
            return items.iter().for_each(|item| json(&format!("{path}[]"), item, lines));
        }
        Value::Array(_) => "array",
        Value::Object(fields) => {
            for (key, field) in fields {
                let path = format!("{path}.{}", mask(key));
                if VOLATILE_FIELDS.contains(&key.as_str()) {
                    lines.insert(path);
                } else if !TRANSIENT_FIELDS.contains(&key.as_str()) {
                    json(&path, field, lines);
                }
            }
            "object"
        }
    };
    // An array that is empty in one run may have items in the next.
    if kind != "array" && kind != "object" {
        lines.insert(format!("{path}: {kind}"));
    }
}

/// Replaces the addresses and hexadecimal ids in `text` with placeholders.
pub(crate) fn mask(text: &str) -> String {
    let is_mac = |word: &str| word.len() == 17 && word.split(':').count() == 6;
    let is_separator = |c: char| !c.is_ascii_hexdigit() && c != ':' && c != '.';
    let mask_part = |part: &str| {
        let word = part.trim_end_matches(is_separator);
        let id = word.trim_end_matches(['.', ':']);
        if word.parse::<IpAddr>().is_ok() || is_mac(word) {
            part.replace(word, "<address>")
        } else if id.len() >= 8 && id.chars().all(|c| c.is_ascii_hexdigit()) {
            part.replace(id, &format!("<hex{}>", id.len()))
        } else {
            part.to_owned()
        }
    };
    text.split_inclusive(is_separator).map(mask_part).collect()
}

/// Returns the routes, parameters, status codes and schemas of an OpenAPI document.
pub(crate) fn openapi(document: &Value) -> Lines {
    let mut lines = Lines::new();
    for (path, operations) in entries(&document["paths"]) {
        for (method, operation) in entries(operations) {
            let route = format!("{} {path}", method.to_uppercase());
            for parameter in items(&operation["parameters"]) {
                let name = parameter["name"].as_str().unwrap_or_default();
                schema(&format!("{route} parameter {name}"), &parameter["schema"], &mut lines);
            }
            let body = |message: &Value| message["content"]["application/json"]["schema"].clone();
            schema(&format!("{route} request"), &body(&operation["requestBody"]), &mut lines);
            for (status, response) in entries(&operation["responses"]) {
                schema(&format!("{route} {status}"), &body(response), &mut lines);
            }
            lines.insert(route);
        }
    }
    for (name, definition) in entries(&document["components"]["schemas"]) {
        schema(&format!("schema {name}"), definition, &mut lines);
    }
    lines
}

fn schema(path: &str, node: &Value, lines: &mut Lines) {
    let types = items(&node["type"]).chain([&node["type"], &node["$ref"]]);
    for name in types.filter_map(Value::as_str) {
        lines.insert(format!("{path}: {}", name.trim_start_matches("#/components/schemas/")));
    }
    for value in items(&node["enum"]).chain(node.get("const")) {
        lines.insert(format!("{path} = {value}"));
    }
    if let Some(default) = node.get("default").filter(|value| !value.is_object()) {
        lines.insert(format!("{path} defaults to {default}"));
    }
    for (name, property) in entries(&node["properties"]) {
        let is_required = items(&node["required"]).any(|required| required == name);
        schema(&format!("{path}.{name}{}", if is_required { "" } else { "?" }), property, lines);
    }
    for (keyword, suffix) in [("items", "[]"), ("additionalProperties", ".*")] {
        if let Some(inner) = node.get(keyword) {
            schema(&format!("{path}{suffix}"), inner, lines);
        }
    }
    for variant in ["oneOf", "anyOf", "allOf"].iter().flat_map(|keyword| items(&node[keyword])) {
        schema(path, variant, lines);
    }
}

/// Adds the type, label names and bounded label values of every metric in a scrape.
pub(crate) fn metrics(scrape: &str, lines: &mut Lines) {
    for line in scrape.lines() {
        // OpenMetrics omits these suffixes from TYPE lines and has a type of its own for `_info`.
        if let Some(("", family)) = line.split_once("# TYPE ") {
            let family = family.replace("_total ", " ").replace("_info gauge", " info");
            lines.insert(format!("type {family}"));
        } else if line.starts_with("weft_") {
            let (name, rest) = line.split_once(['{', ' ']).unwrap_or_default();
            let parts: Vec<_> = rest.split('"').collect();
            let mut keys = Vec::new();
            for [key, value] in parts.as_chunks().0 {
                let key = key.trim_matches([',', '=']);
                if !OPEN_LABELS.contains(&key) {
                    lines.insert(format!("{name} {key}={value}"));
                }
                keys.push(key);
            }
            keys.sort_unstable();
            lines.insert(format!("{name}{{{}}}", keys.join(",")));
        }
    }
}

fn entries(value: &Value) -> impl Iterator<Item = (&String, &Value)> {
    value.as_object().into_iter().flatten()
}

fn items(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}
