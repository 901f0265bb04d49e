//! Finds the fields of a request that deserialisation would silently ignore.
//!
//! Requests share types with gossip records, which must ignore unknown fields so that releases can
//! add some. The API therefore compares each request with the JSON Schema of its type. The schema
//! also covers flattened structs and tagged enums, but it does not list serde aliases.

use std::sync::LazyLock;

use schemars::{JsonSchema, generate::SchemaSettings};
use serde_json::{Map, Value};
use weft_api::types::{PolicyStatus, PublicationStatus};

/// A field that the request type does not have.
#[derive(Debug, Eq, PartialEq)]
pub(super) struct UnknownField {
    /// The path from the root of the request, such as `ports[0].published`.
    pub(super) path: String,
    /// The valid fields at that position.
    pub(super) expected: Vec<String>,
}

/// The schemas of the response types that extend a request type with read-only fields. A client may
/// send such a response back unchanged as a request. Each schema is paired with a marker: the name
/// of a read-only field by which that response is recognised.
static RESPONSES: LazyLock<[(&str, Value); 2]> = LazyLock::new(|| {
    [("network_id", schema::<PolicyStatus>()), ("in_force", schema::<PublicationStatus>())]
});

/// Returns the first field of `request`, at any depth, that `T` does not have.
pub(super) fn find<T: JsonSchema>(request: &Value) -> Option<UnknownField> {
    visit(request, vec![&schema::<T>()], "")
}

fn schema<T: JsonSchema>() -> Value {
    let settings =
        SchemaSettings::draft2020_12().with(|settings| settings.inline_subschemas = true);
    settings.into_generator().into_root_schema_for::<T>().to_value()
}

/// Returns the first unknown field in `value`, which is at `path` and is described by `schemas`.
fn visit(value: &Value, mut schemas: Vec<&Value>, path: &str) -> Option<UnknownField> {
    if !value.is_array() && !value.is_object() {
        return None;
    }

    // Add the schemas of the applicable enum variants and flattened structs, recursively.
    // `schemas` is also the work queue, so the added schemas are expanded in turn.
    let mut next = 0;
    while let Some(&schema) = schemas.get(next) {
        let parts = ["allOf", "anyOf", "oneOf"].map(|keyword| schema[keyword].as_array());
        schemas.extend(parts.into_iter().flatten().flatten().filter(|part| applies(part, value)));
        next += 1;
    }

    match value {
        // `prefixItems` describes the positions of a tuple, and `items` the elements of a list.
        Value::Array(items) => items.iter().enumerate().find_map(|(index, item)| {
            let item_schemas = schemas.iter().copied();
            let item_schemas = item_schemas.filter_map(|schema| {
                schema["prefixItems"].get(index).or_else(|| schema.get("items"))
            });
            visit(item, item_schemas.collect(), &format!("{path}[{index}]"))
        }),
        Value::Object(fields) => visit_object(fields, schemas, path),
        _ => None,
    }
}

/// Returns the first of `fields` that none of `schemas` describes, or an unknown field nested in
/// one.
fn visit_object(
    fields: &Map<String, Value>,
    mut schemas: Vec<&Value>,
    path: &str,
) -> Option<UnknownField> {
    // Accept all fields if no schema describes an object, because the type then takes arbitrary
    // JSON.
    schemas.retain(|schema| describes_object(schema));
    if schemas.is_empty() {
        return None;
    }

    let expected: Vec<String> = schemas
        .iter()
        .flat_map(|schema| properties(schema))
        .map(|(name, _)| name.clone())
        .collect();
    let response = response_schema(fields, &expected);

    for (name, value) in fields {
        let path = if path.is_empty() { name.clone() } else { format!("{path}.{name}") };
        let field_schemas: Vec<_> =
            schemas.iter().filter_map(|schema| field_schema(schema, name)).collect();

        if field_schemas.is_empty() {
            // The request type lacks this field. Accept it only as part of a returned response.
            let is_read_only =
                response.is_some_and(|schema| schema["properties"].get(name).is_some());
            if !is_read_only {
                return Some(UnknownField { path, expected });
            }
        } else if let Some(nested) = visit(value, field_schemas, &path) {
            return Some(nested);
        }
    }
    None
}

/// Returns the schema of the response type if `fields` are a response that the client sends back.
/// The object must have the response's marker field, and the response type must have all the
/// `expected` fields of the request.
fn response_schema(fields: &Map<String, Value>, expected: &[String]) -> Option<&'static Value> {
    let (_, schema) = RESPONSES.iter().find(|(marker, schema)| {
        fields.contains_key(*marker)
            && expected.iter().all(|name| schema["properties"].get(name).is_some())
    })?;
    Some(schema)
}

/// Returns whether `value` has the required fields and the tag of the enum variant `schema`.
fn applies(schema: &Value, value: &Value) -> bool {
    let mut required =
        schema["required"].as_array().into_iter().flatten().filter_map(Value::as_str);
    let has_tag = |(name, field): (&String, &Value)| {
        field.get("const").zip(value.get(name)).is_none_or(|(tag, given)| tag == given)
    };
    required.all(|name| value.get(name).is_some()) && properties(schema).all(has_tag)
}

fn describes_object(schema: &Value) -> bool {
    let kind = &schema["type"];
    kind == "object"
        || kind.as_array().is_some_and(|kinds| kinds.iter().any(|kind| kind == "object"))
}

fn properties(schema: &Value) -> impl Iterator<Item = (&String, &Value)> {
    schema["properties"].as_object().into_iter().flatten()
}

/// Returns the schema of a struct's field `name`, or of a map's values.
fn field_schema<'a>(schema: &'a Value, name: &str) -> Option<&'a Value> {
    let of_map = || {
        let by_pattern = schema["patternProperties"].as_object();
        let any_key = schema.get("additionalProperties").filter(|values| **values != false);
        any_key.or_else(|| by_pattern?.values().next())
    };
    schema["properties"].get(name).or_else(of_map)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use serde_json::json;
    use weft_api::types::UpdateService;

    use super::*;

    #[derive(JsonSchema)]
    #[expect(dead_code, reason = "only the schema is used")]
    struct Request {
        #[serde(flatten)]
        flat: Inner,
        #[serde(flatten)]
        tagged: Tagged,
        optional: Option<Inner>,
        list: Vec<Tagged>,
        map: BTreeMap<String, Inner>,
        any: Value,
    }

    #[derive(JsonSchema)]
    #[expect(dead_code, reason = "only the schema is used")]
    struct Inner {
        port: Option<u16>,
    }

    #[derive(JsonSchema)]
    #[serde(tag = "kind")]
    #[expect(dead_code, reason = "only the schema is used")]
    enum Tagged {
        One { one: Option<u8> },
        Two { two: Option<u8> },
    }

    #[test]
    fn unknown_field_is_found_in_every_serde_representation() {
        let valid = json!({
            "port": 1, "kind": "One", "one": 1, "optional": {"port": 1},
            "list": [{"kind": "Two", "two": 2}], "map": {"key": {"port": 1}}, "any": {"a": {"b": 1}},
        });
        assert_eq!(find::<Request>(&valid), None);
        for (pointer, name, path) in [
            ("", "prot", "prot"),
            ("", "two", "two"),
            ("/optional", "prot", "optional.prot"),
            ("/list/0", "one", "list[0].one"),
            ("/map/key", "prot", "map.key.prot"),
        ] {
            let mut request = valid.clone();
            request.pointer_mut(pointer).unwrap()[name] = json!(1);
            assert_eq!(find::<Request>(&request).unwrap().path, path);
        }
    }

    #[test]
    fn read_only_fields_are_accepted_only_in_their_response() {
        let path = |request: Value| find::<UpdateService>(&request).map(|unknown| unknown.path);
        let port =
            json!({"protocol": "tcp", "port": 1, "target": 1, "in_force": "snat", "here": ""});
        assert_eq!(path(json!({"published": [port]})), None);
        for (request, unknown) in [
            (json!({"published": [{"in_force": "snat", "host-ip": ""}]}), "published[0].host-ip"),
            (json!({"published": [{"here": ""}]}), "published[0].here"),
            (json!({"check": {"in_force": "snat"}}), "check.in_force"),
        ] {
            assert_eq!(path(request).as_deref(), Some(unknown));
        }
    }
}
