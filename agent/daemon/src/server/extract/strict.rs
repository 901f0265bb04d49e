//! Rejects a query string or body that is sent to a handler with no extractor for it.

use std::pin::Pin;

use axum::{
    extract::{FromRequestParts as _, Path, RawQuery, Request, State},
    handler::Handler,
    response::Response,
};
use schemars::JsonSchema;
use serde::Deserialize;

use super::{Body, Params, body_text, parse_body};

/// A handler that fails if the request has input that the inner handler would not read.
#[derive(Clone)]
pub(crate) struct Strict<H>(pub(crate) H);

/// The parts of a request that an extractor, or a handler's list of extractors, reads.
pub(in crate::server) trait Reads {
    const QUERY: bool = false;
    const BODY: bool = false;
}

impl<T> Reads for State<T> {}
impl<T> Reads for Path<T> {}

impl Reads for RawQuery {
    const QUERY: bool = true;
}

impl<T> Reads for Params<T> {
    const QUERY: bool = true;
}

impl<T> Reads for Body<T> {
    const BODY: bool = true;
}

/// Implements `Reads` for a handler's list of extractors, which axum represents as a tuple that
/// starts with a marker type.
macro_rules! reads {
    ($($extractor:ident)+) => {
        impl<Marker, $($extractor: Reads),+> Reads for (Marker, $($extractor),+) {
            const QUERY: bool = $($extractor::QUERY)||+;
            const BODY: bool = $($extractor::BODY)||+;
        }
    };
}

reads!(A);
reads!(A B);
reads!(A B C);
reads!(A B C D);

impl<H: Handler<T, S>, T: Reads + 'static, S: Send + 'static> Handler<T, S> for Strict<H> {
    type Future = Pin<Box<dyn Future<Output = Response> + Send>>;

    fn call(self, request: Request, state: S) -> Self::Future {
        Box::pin(async move {
            match check(request, T::QUERY, T::BODY).await {
                Ok(request) => self.0.call(request, state).await,
                Err(response) => response,
            }
        })
    }
}

#[derive(Deserialize, JsonSchema)]
struct Nothing {}

/// Rejects a query string or a body that the handler does not read. Otherwise returns the request.
async fn check(request: Request, reads_query: bool, reads_body: bool) -> Result<Request, Response> {
    let (mut parts, mut body) = request.into_parts();
    if !reads_query {
        Params::<Nothing>::from_request_parts(&mut parts, &()).await?;
    }
    if !reads_body {
        let text = body_text(Request::new(std::mem::take(&mut body))).await?;
        // Accept `null` and `{}` as an empty body, because some clients always send JSON.
        if !text.trim().is_empty() {
            parse_body::<Option<Nothing>>(&text).map_err(super::bad_request)?;
        }
    }
    Ok(Request::from_parts(parts, body))
}
