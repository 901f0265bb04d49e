//! Formats declarations as a file.

use std::fmt::{Display, Write as _};

use serde_json::Value;
use weft_control::{
    apply::{
        Current, DEFAULT_OWNER, Existing, Keys, of_network, of_policy, of_service, of_settings,
    },
    policies::effect,
    projection::{UNUSED_PORT, closed_to_host},
};
use weft_model::Label;
use weft_terminal::escape;

/// Returns a file that declares everything in `current`. It has an owner, so that it can prune.
pub(crate) fn write(current: &Current) -> String {
    let mut text = format!("owner = \"{DEFAULT_OWNER}\"\n");
    for existing in &current.0 {
        let Existing { network, settings, metrics, services, policies, .. } = existing;
        let name = &network.name;
        // Each host creates its own predefined network, with its own subnet, so omit its definition.
        let is_predefined = name.as_str() == "bridge";
        let mut keys = if is_predefined { Keys::default() } else { of_network(network) };
        keys.0.extend(of_settings(settings).0);
        if *metrics {
            keys.0.push(("metrics", true.into()));
        }
        let declares_nothing = keys.0.is_empty() && services.is_empty() && policies.is_empty();
        if is_predefined && declares_nothing {
            continue;
        }

        table(format_args!("[network.{name}]"), &keys, &mut text);
        for service in services {
            let key = service.name.as_service();
            let quote = if key.contains('.') { "\"" } else { "" };
            let heading = format!("[network.{name}.service.{quote}{key}{quote}]");
            table(heading, &of_service(service), &mut text);
        }

        let overridden = overridden_denies(existing);
        for (policy_name, policy) in policies {
            let heading = format!("[[network.{name}.policy]]");
            if overridden.contains(&policy_name) {
                commented_deny(&heading, &of_policy(policy), &mut text);
                if closed_to_host(&policy.to_policy()).is_some() {
                    let _ = writeln!(
                        text,
                        "# It does keep hosts out. To retain that, enable it with only the port {UNUSED_PORT}."
                    );
                }
            } else {
                table(heading, &of_policy(policy), &mut text);
            }
        }
    }
    text
}

/// Returns the names of the denies that lie wholly within an allow. Earlier releases stored them,
/// but a cluster that is restored from the file would refuse them.
pub(crate) fn overridden_denies(existing: &Existing) -> Vec<&Label> {
    let policies: Vec<_> = existing.policies.iter().map(|(_, fields)| fields.to_policy()).collect();
    let named = existing.policies.iter().map(|(name, _)| name).zip(&policies);
    named
        .filter(|(_, policy)| effect::is_overridden(policy, &existing.network, &policies))
        .map(|(name, _)| name)
        .collect()
}

/// Appends the table of an overridden deny to `text`, as a comment.
fn commented_deny(heading: &str, keys: &Keys, text: &mut String) {
    let mut lines = String::new();
    table(heading, keys, &mut lines);

    text.push_str("\n# This deny blocks no container, because it lies wholly within an allow.\n");
    for line in lines.lines() {
        let _ = writeln!(text, "# {line}");
    }
}

/// Appends a table to `text`.
pub(crate) fn table(heading: impl Display, keys: &Keys, text: &mut String) {
    let separator = if text.is_empty() { "" } else { "\n" };
    let _ = writeln!(text, "{separator}{heading}");
    for (key, value) in &keys.0 {
        // Print the values as JSON, because JSON strings, numbers and booleans are also valid TOML.
        let value = match value.as_array() {
            Some(items) => {
                format!("[{}]", items.iter().map(Value::to_string).collect::<Vec<_>>().join(", "))
            }
            None => value.to_string(),
        };
        let _ = writeln!(text, "{key} = {}", escape::json(&value));
    }
}
