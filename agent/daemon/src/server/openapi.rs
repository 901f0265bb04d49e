//! Generates `docs/openapi.json`, the OpenAPI 3.1 description of the API.
//!
//! Operations come from the route tables, schemas from the handlers' argument and return types, and
//! response descriptions from [`RESPONSES`].

mod responses;

use std::{collections::BTreeMap, env, fs};

use axum::{
    extract::{Path, RawQuery, State},
    http::HeaderMap,
};
use schemars::{JsonSchema, Schema, SchemaGenerator, generate::SchemaSettings};
use serde_json::{Value, json};
use weft_api::types::Problem;

use self::responses::RESPONSES;
use super::extract::{Body, Created, Json, Params, Refused};

#[test]
fn openapi_document_is_up_to_date() {
    let mut description = Description::new();
    super::describe_all(&mut description);
    super::discovery::describe(&mut description);
    let text = description.finish();

    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/openapi.json");
    if env::var_os("WEFT_WRITE_OPENAPI").is_some() {
        fs::write(path, &text).unwrap();
    }
    let written = fs::read_to_string(path).unwrap();
    let changed = text.lines().zip(written.lines()).find(|(now, then)| now != then);
    assert!(
        written == text,
        "docs/openapi.json is out of date; run `make openapi`. First difference: {changed:?}"
    );
}

/// A builder for the OpenAPI document.
pub(crate) struct Description {
    schemas: SchemaGenerator,
    paths: BTreeMap<String, BTreeMap<&'static str, Value>>,
    /// The response description of each operation, keyed by `METHOD PATH`.
    answers: BTreeMap<&'static str, &'static str>,
}

impl Description {
    fn new() -> Self {
        let settings = SchemaSettings::draft2020_12();
        let settings =
            settings.with(|settings| settings.definitions_path = "/components/schemas".into());

        let answers: BTreeMap<_, _> = RESPONSES.iter().copied().collect();
        assert_eq!(answers.len(), RESPONSES.len(), "openapi/responses.rs lists a route twice");

        Self { schemas: settings.into_generator(), paths: BTreeMap::new(), answers }
    }

    /// Adds the operation of one route. Panics if [`RESPONSES`] has no row for it.
    pub(crate) fn add<Arguments, H: Handler<Arguments>>(
        &mut self,
        path: &str,
        method: &'static str,
        name: &str,
        _: H,
    ) {
        // Derive the key of the row. For example, `/v1/networks/{network}` is listed as `GET
        // /v1/networks/NETWORK`. A wildcard `{*name}` counts as an ordinary parameter.
        let path = path.replace("{*", "{");
        let path_parameters: Vec<&str> =
            path.split('{').skip(1).filter_map(|rest| Some(rest.split_once('}')?.0)).collect();
        let mut row = format!("{} {path}", method.to_uppercase());
        for parameter in &path_parameters {
            row = row.replace(&format!("{{{parameter}}}"), &parameter.to_uppercase());
        }
        let answer = self
            .answers
            .remove(row.as_str())
            .unwrap_or_else(|| panic!("openapi/responses.rs has no row for {row}"));

        let in_path = |name| json!({"name": name, "in": "path", "required": true, "schema": {"type": "string"}});
        let mut operation = json!({
            "operationId": name,
            "parameters": path_parameters.into_iter().map(in_path).collect::<Vec<_>>(),
            "responses": {
                H::Answer::STATUS: {
                    "description": answer,
                    "content": content(&H::Answer::schema(&mut self.schemas)),
                },
                "default": {"$ref": "#/components/responses/Refused"},
            },
        });
        H::describe_arguments(&mut self.schemas, &mut operation);
        let other = self.paths.entry(path).or_default().insert(method, operation);
        assert!(other.is_none(), "duplicate route {row}");
    }

    fn finish(mut self) -> String {
        assert!(
            self.answers.is_empty(),
            "openapi/responses.rs lists routes that do not exist: {:?}",
            self.answers
        );
        let problem = self.schemas.subschema_for::<Problem>();
        let document = json!({
            "openapi": "3.1.0",
            "info": {
                "title": "weft",
                "version": "1",
                "description": "The API of the weft agent, served on the Unix socket /run/weft/weft.sock.",
                "license": {"name": "Apache 2.0", "identifier": "Apache-2.0"},
            },
            "servers": [{"url": "http://weft"}],
            "paths": self.paths,
            "components": {
                "responses": {"Refused": {"description": "The request failed. The body gives the reason and, where possible, a remedy.", "content": content(&problem)}},
                "schemas": self.schemas.take_definitions(true),
            },
        });
        format!("{document:#}\n")
    }
}

fn content(schema: &Schema) -> Value {
    json!({"application/json": {"schema": schema}})
}

/// An axum handler whose argument and return types can be described in OpenAPI.
pub(crate) trait Handler<Arguments> {
    type Answer: Answer;

    fn describe_arguments(schemas: &mut SchemaGenerator, operation: &mut Value);
}

macro_rules! handler {
    ($($argument:ident)+) => {
        impl<F, Answering, $($argument),+> Handler<($($argument,)+)> for F
        where
            F: Fn($($argument),+) -> Answering,
            Answering: Future<Output: Answer>,
            $($argument: Argument),+
        {
            type Answer = Answering::Output;

            fn describe_arguments(schemas: &mut SchemaGenerator, operation: &mut Value) {
                $($argument::describe(schemas, operation);)+
            }
        }
    };
}

handler!(A);
handler!(A B);
handler!(A B C);
handler!(A B C D);

/// An axum extractor that can describe its part of an operation.
pub(crate) trait Argument {
    /// Adds the extractor's parameters or body to `operation`. The default adds nothing, because
    /// path parameters are taken from the route.
    fn describe(_: &mut SchemaGenerator, _operation: &mut Value) {}
}

impl<T> Argument for State<T> {}
impl<T> Argument for Path<T> {}
impl Argument for RawQuery {}
impl Argument for super::discovery::Caller {}

impl<T: JsonSchema> Argument for Params<T> {
    fn describe(schemas: &mut SchemaGenerator, operation: &mut Value) {
        let schema = T::json_schema(schemas).to_value();
        let is_required = |name: &String| {
            schema["required"]
                .as_array()
                .is_some_and(|names| names.iter().any(|required| required == name))
        };
        let parameters = schema["properties"].as_object().into_iter().flatten().map(|(name, schema)| {
            json!({"name": name, "in": "query", "required": is_required(name), "schema": schema})
        });
        operation["parameters"].as_array_mut().unwrap().extend(parameters);
    }
}

impl<T: JsonSchema> Argument for Body<T> {
    fn describe(schemas: &mut SchemaGenerator, operation: &mut Value) {
        let content = content(&schemas.subschema_for::<T>());
        operation["requestBody"] = json!({"required": true, "content": content});
    }
}

/// A handler's success response: its status code and schema.
pub(crate) trait Answer {
    const STATUS: &str;

    fn schema(schemas: &mut SchemaGenerator) -> Schema;
}

impl<T: JsonSchema> Answer for Json<T> {
    const STATUS: &str = "200";

    fn schema(schemas: &mut SchemaGenerator) -> Schema {
        schemas.subschema_for::<T>()
    }
}

impl<T: JsonSchema> Answer for Created<T> {
    const STATUS: &str = "201";

    fn schema(schemas: &mut SchemaGenerator) -> Schema {
        schemas.subschema_for::<T>()
    }
}

impl<T: Answer> Answer for (HeaderMap, T) {
    const STATUS: &str = T::STATUS;

    fn schema(schemas: &mut SchemaGenerator) -> Schema {
        T::schema(schemas)
    }
}

impl<T: Answer> Answer for Result<T, Refused> {
    const STATUS: &str = T::STATUS;

    fn schema(schemas: &mut SchemaGenerator) -> Schema {
        T::schema(schemas)
    }
}
