//! Request extractors and error responses that report all invalid input in the same JSON format.
//!
//! No part of a request is ignored. An unknown field or parameter is an error, and so is text after
//! the JSON body.

pub(super) mod strict;
mod unknown_fields;

use axum::{
    body::Bytes,
    extract::{FromRequest, FromRequestParts, Query, Request},
    http::{StatusCode, Uri, header::CONTENT_TYPE, request::Parts},
    response::{IntoResponse, Response},
};
use schemars::JsonSchema;
use serde::{Serialize, de::DeserializeOwned};
use serde_json::Value;
use weft_api::types::Problem;
use weft_control::refusal::{Refusal, RefusalKind};
use weft_host::text_file;

pub(crate) use self::strict::Strict;
use self::unknown_fields::UnknownField;

/// A JSON request body. An invalid body is rejected with the field's path and the reason.
pub(super) struct Body<T>(pub(super) T);

impl<S: Send + Sync, T: DeserializeOwned + JsonSchema> FromRequest<S> for Body<T> {
    type Rejection = Response;

    async fn from_request(request: Request, _: &S) -> Result<Self, Response> {
        parse_body(&body_text(request).await?).map(Self).map_err(bad_request)
    }
}

async fn body_text(request: Request) -> Result<String, Response> {
    let bytes = Bytes::from_request(request, &()).await.map_err(|rejection| {
        let error = match rejection.status() {
            StatusCode::PAYLOAD_TOO_LARGE => "the request body is larger than 2 MiB".to_owned(),
            _ => format!("cannot read the request body: {rejection}"),
        };
        (rejection.status(), Json(Problem { error, field: None })).into_response()
    })?;
    text_file::read_from(&bytes[..]).map_err(|error| bad_request(invalid_body(&error)))
}

fn parse_body<T: DeserializeOwned + JsonSchema>(text: &str) -> Result<T, Problem> {
    let value: Value = serde_json::from_str(text).map_err(|error| invalid_body(&error))?;
    // Deserialise from the text instead of from `value`, because a `Value` hides duplicate fields
    // and has no line numbers for error messages.
    let mut json = serde_json::Deserializer::from_str(text);
    let body = serde_path_to_error::deserialize(&mut json).map_err(|error| {
        let field = error.path().to_string();
        let why = error.inner();
        match field.as_str() {
            "." => invalid_body(why),
            _ => Problem { error: format!("invalid field {field}: {why}"), field: Some(field) },
        }
    })?;
    match unknown_fields::find::<T>(&value) {
        Some(field) => Err(unknown("field", field)),
        None => Ok(body),
    }
}

#[derive(serde::Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct NetworkParam {
    pub(super) network: Option<String>,
}

/// Query parameters.
pub(crate) struct Params<T>(pub(crate) T);

impl<S: Send + Sync, T: DeserializeOwned + JsonSchema> FromRequestParts<S> for Params<T> {
    type Rejection = Response;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Response> {
        parse_query(&parts.uri).map(Self).map_err(bad_request)
    }
}

fn parse_query<T: DeserializeOwned + JsonSchema>(uri: &Uri) -> Result<T, Problem> {
    let pairs: Vec<(String, String)> = query(uri)?;
    match unknown_fields::find::<T>(&pairs.into_iter().collect()) {
        Some(parameter) => Err(unknown("query parameter", parameter)),
        None => query(uri),
    }
}

fn query<T: DeserializeOwned>(uri: &Uri) -> Result<T, Problem> {
    Query::try_from_uri(uri).map(|Query(params)| params).map_err(|error| Problem {
        error: format!("invalid query parameters: {error}"),
        field: None,
    })
}

/// A JSON response. It replaces axum's `Json`, which would compile a second serialiser for every
/// response type.
pub(crate) struct Json<T>(pub(crate) T);

impl<T: Serialize> IntoResponse for Json<T> {
    fn into_response(self) -> Response {
        json_response(serde_json::to_vec(&self.0))
    }
}

fn json_response(body: serde_json::Result<Vec<u8>>) -> Response {
    match body {
        Ok(body) => ([(CONTENT_TYPE, "application/json")], body).into_response(),
        Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()).into_response(),
    }
}

/// A JSON response with status 201 Created.
pub(super) struct Created<T>(pub(super) T);

impl<T: Serialize> IntoResponse for Created<T> {
    fn into_response(self) -> Response {
        (StatusCode::CREATED, Json(self.0)).into_response()
    }
}

fn invalid_body(why: &dyn std::error::Error) -> Problem {
    Problem { error: format!("invalid request body: {why}"), field: None }
}

fn unknown(kind: &str, UnknownField { path, expected }: UnknownField) -> Problem {
    let expected = match expected.as_slice() {
        [] => "none".to_owned(),
        names => format!("one of {}", names.join(", ")),
    };
    Problem { error: format!("unknown {kind} {path}: expected {expected}"), field: Some(path) }
}

fn bad_request(problem: Problem) -> Response {
    (StatusCode::BAD_REQUEST, Json(problem)).into_response()
}

/// Converts a [`Refusal`] into an HTTP error response.
pub(crate) struct Refused(Refusal);

impl From<Refusal> for Refused {
    fn from(refusal: Refusal) -> Self {
        Self(refusal)
    }
}

impl IntoResponse for Refused {
    fn into_response(self) -> Response {
        let Self(refusal) = self;
        let status = match refusal.kind {
            RefusalKind::Invalid => StatusCode::BAD_REQUEST,
            RefusalKind::Missing => StatusCode::NOT_FOUND,
            RefusalKind::Conflict => StatusCode::CONFLICT,
            RefusalKind::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
            RefusalKind::Failed => StatusCode::INTERNAL_SERVER_ERROR,
        };
        let problem = Problem { error: refusal.message, field: refusal.field.map(Into::into) };
        (status, Json(problem)).into_response()
    }
}
