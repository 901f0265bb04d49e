//! Removes text that may hold credentials from the API responses in a support bundle.
//!
//! Users put secrets in labels and in any part of a health check, and error messages quote them. A
//! string is therefore kept only if this file lists its field, so new fields are redacted by
//! default. Numbers, booleans and object keys are always kept.

use serde_json::{Map, Value};

/// The fields whose strings are kept, as `FIELD` or `PARENT.FIELD`. Nested fields must be listed
/// too, and `*` stands for every key of a map.
const FIELDS: &str = "
    id name node node_id network network_id state address addresses
    version clock cluster certificate_expires vtep vxlan since
    tables table tables.error flow_cache_off flow_cache_off.* findings severity subject
    encryption encryption.reason offer sealing suites suite sockets warnings offloads offload
    peers peers.path via fault networks unreachable unreachable.*
    driver pools subnet gateway range aux aux.* options macvlan parent creator lenders family
    endpoints aliases mac ifname service ports protocol host_ip
    mode vips spread writer backends published source allow_from in_force published.reason here
    time kind by
";

/// The findings whose messages are kept, because they quote no label, option or health check.
const FINDINGS: &str = "
    state-unwritable node-removed identity-copied clock-differs certificate-not-renewed
    kernel-table host-drained node-silent agent-unreachable node-mtu node-newer node-outdated
    node-over-budget network-disabled network-parent vxlan-unreachable vxlan-nat vxlan-narrow
    encrypted-network-closed encrypted-node-unreachable encryption-slow container-unknown
    container-disconnected names-unanswered name-never-asked source-refused service-address
    port-taken limit-near connection-limit addresses-low vxlan-offload forwarding-reset
    clear-text container-stranded
";

/// Replaces every string in `response` that is not known to be safe.
pub(super) fn redact(response: &mut Value) {
    visit(response, "", true);
}

/// Redacts the `value` of `field` recursively. `is_safe` means that this field and all of its
/// parents are listed.
fn visit(value: &mut Value, field: &str, is_safe: bool) {
    match value {
        Value::String(text) if !is_safe => *text = "…".into(),
        Value::Array(items) => items.iter_mut().for_each(|item| visit(item, field, is_safe)),
        Value::Object(fields) => {
            let kind = ObjectKind::of(fields, field);
            for (name, value) in fields.iter_mut() {
                let is_message = matches!(name.as_str(), "problem" | "remedy" | "state");
                let is_listed = match kind {
                    ObjectKind::SafeFinding if is_message => true,
                    ObjectKind::UnsafeFinding if is_message => false,
                    _ => is_listed_field(field, name),
                };
                visit(value, name, is_safe && is_listed);
            }
        }
        _ => {}
    }
}

/// The kind of a JSON object, which decides whether its message fields are kept. An event that
/// reports a finding is treated like that finding.
#[derive(Clone, Copy)]
enum ObjectKind {
    /// A finding that [`FINDINGS`] lists.
    SafeFinding,
    /// A finding whose message may quote a secret.
    UnsafeFinding,
    /// Not a finding, so [`FIELDS`] decides.
    Other,
}

impl ObjectKind {
    fn of(fields: &Map<String, Value>, parent: &str) -> Self {
        let text = |name: &str| fields.get(name).and_then(Value::as_str);
        let id = match (parent, text("kind")) {
            ("findings", _) => text("id"),
            (_, Some("finding")) => text("subject"),
            _ => return Self::Other,
        };
        if id.is_some_and(|id| lists(FINDINGS, id)) {
            Self::SafeFinding
        } else {
            Self::UnsafeFinding
        }
    }
}

/// Returns whether [`FIELDS`] lists the field `name` of `parent`, in any of its three forms.
fn is_listed_field(parent: &str, name: &str) -> bool {
    lists(FIELDS, name)
        || lists(FIELDS, &format!("{parent}.{name}"))
        || lists(FIELDS, &format!("{parent}.*"))
}

fn lists(list: &str, entry: &str) -> bool {
    list.split_ascii_whitespace().any(|listed| listed == entry)
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use weft_api::types::FindingId;

    use super::*;

    #[test]
    fn only_listed_text_is_kept() {
        let mut response = json!([
            {
                "name": "kept", "labels": {"name": "secret"}, "added_later": {"id": ["secret"]},
                "check": {"probe": {"http": {"path": "/?secret", "headers": {"via": "secret"}}}},
                "backends": [{"state": "kept", "reason": "GET /?secret failed"}],
                "published": [{"reason": "kept"}], "pools": [{"aux": {"nas": "kept"}}],
            },
            {"findings": [
                {"id": "service-down", "problem": "secret", "remedy": "secret"},
                {"id": "node-silent", "problem": "kept"},
            ]},
            {"kind": "finding", "subject": "service-down", "state": "over: secret"},
            {"kind": "node", "subject": "h1", "state": "kept"},
        ]);
        let kept = response.to_string().matches("kept").count();
        redact(&mut response);
        let text = response.to_string();
        assert!(!text.contains("secret") && text.contains("\"via\""), "{text}");
        assert_eq!(text.matches("kept").count(), kept, "{text}");
    }

    #[test]
    fn listed_findings_exist() {
        for id in FINDINGS.split_whitespace() {
            assert!(FindingId::ALL.iter().any(|known| known.as_str() == id), "{id}");
        }
    }
}
