use serde::Deserialize;
use serde_json::from_value;
use weft_model::{
    Capability,
    reserved::{Extension, OlderAgents},
};

use super::*;
use crate::{records::merge::Field, request::CreateService, services::labels::ServiceLabels};

/// An option that exists only in tests.
#[derive(Debug, Deserialize, PartialEq, schemars::JsonSchema, Serialize)]
struct Limit(u8);

impl Extension for Limit {
    const KEY: &str = "weft=test-limit";
    const CAPABILITY: Capability = Capability::ServiceOptions;
    const OLDER_AGENTS: OlderAgents = OlderAgents::MayIgnore;

    fn merge(_: Option<Self>, later: Option<Self>) -> Option<Self> {
        later
    }
}

pub(super) const LIMIT: ServiceOption = ServiceOption {
    name: "test-limit",
    field: "test_limit",
    label: Some("weft.test-limit"),
    help: "",
    syntax: Syntax::Seconds,
    default: || json!(0),
    describe: plain,
    extension: Some(ExtensionKind::of::<Limit>()),
};

#[test]
fn names_agree_and_extensions_are_registered() {
    for option @ ServiceOption { name, .. } in OPTIONS {
        assert_eq!(option.field, name.replace('-', "_"));
        let is_extension = Field::named(name) == Field::Extension((*name).into());
        assert_eq!(option.extension.map(|kind| kind.name()), is_extension.then_some(*name));
        assert_eq!(ExtensionKind::named(name).is_some(), is_extension && *name != LIMIT.name);
    }
}

/// An older agent would ignore the label, and still open the ports in `weft.publish`.
#[test]
fn narrowing_option_has_no_container_label() {
    for option in OPTIONS.iter().filter(|option| option.label.is_some()) {
        let older_agents = option.extension.map(|kind| kind.older_agents);
        assert_ne!(older_agents, Some(OlderAgents::MustClose), "{}", option.name);
    }
}

#[test]
fn request_stays_strict_with_a_newer_option() {
    let read = |more: &str| {
        let text = format!(r#"{{"test_limit": 7, "name": "web", "network": "app"{more}}}"#);
        serde_json::from_str::<Extended<CreateService>>(&text).map_err(|error| error.to_string())
    };
    let keys = crate::apply::of_service(&read(r#", "affinity": 5"#).unwrap());
    assert_eq!(keys.0, [("affinity", json!("5s")), ("test-limit", json!("7s"))]);
    assert!(read(r#", "limit": 7"#).unwrap_err().contains("unknown field"));
    assert!(read(r#", "test_limit": 7"#).unwrap_err().contains("duplicate field"));
    let schema = schemars::schema_for!(Extended<CreateService>);
    assert!(schema.pointer("/properties/test_limit").is_some());
}

#[test]
fn label_of_a_newer_option_defines_a_service() {
    let labels = |text: &str| from_value(json!({"weft.test-limit": text})).unwrap();
    assert!(ServiceLabels::parse(&labels("7s")).unwrap().is_some());
    assert_eq!(Options::extensions_in(&labels("7s")).get(), Some(Limit(7)));
    for invalid in ["soon", "256s"] {
        assert_eq!(ServiceLabels::parse(&labels(invalid)).unwrap_err().0, "weft.test-limit");
    }
}
