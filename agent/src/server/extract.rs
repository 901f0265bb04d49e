//! Request extractors and error responses that report all invalid input in the same JSON format.

use axum::{
    Json,
    extract::{FromRequest, FromRequestParts, Query, Request},
    http::{StatusCode, request::Parts},
    response::{IntoResponse, Response},
};
use serde::{Serialize, de::DeserializeOwned};
use weft_control::refusal::{Refusal, RefusalKind};

use crate::api::types::Problem;

/// A JSON request body. An invalid body is rejected with the field's path and the reason.
pub(super) struct Body<T>(pub(super) T);

impl<S: Send + Sync, T: DeserializeOwned> FromRequest<S> for Body<T> {
    type Rejection = Response;

    async fn from_request(request: Request, state: &S) -> Result<Self, Response> {
        let bytes = axum::body::Bytes::from_request(request, state)
            .await
            .map_err(IntoResponse::into_response)?;
        let mut json = serde_json::Deserializer::from_slice(&bytes);
        serde_path_to_error::deserialize(&mut json).map(Self).map_err(|error| invalid_body(&error))
    }
}

/// Query parameters.
pub(crate) struct Params<T>(pub(crate) T);

impl<S: Send + Sync, T: DeserializeOwned> FromRequestParts<S> for Params<T> {
    type Rejection = Response;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Response> {
        Query::try_from_uri(&parts.uri)
            .map(|Query(params)| Self(params))
            .map_err(|error| invalid(format!("invalid query parameters: {error}")))
    }
}

/// A JSON response with status 201 Created.
pub(super) struct Created<T>(pub(super) T);

impl<T: Serialize> IntoResponse for Created<T> {
    fn into_response(self) -> Response {
        (StatusCode::CREATED, Json(self.0)).into_response()
    }
}

/// Returns a 400 response that names the invalid field of a request body.
fn invalid_body(error: &serde_path_to_error::Error<serde_json::Error>) -> Response {
    let why = error.inner();
    let field = Some(error.path().to_string()).filter(|path| path != ".");
    let error = match &field {
        Some(field) => format!("invalid field {field}: {why}"),
        None => format!("invalid request body: {why}"),
    };
    (StatusCode::BAD_REQUEST, Json(Problem { error, field })).into_response()
}

fn invalid(error: String) -> Response {
    (StatusCode::BAD_REQUEST, Json(Problem { error, field: None })).into_response()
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
