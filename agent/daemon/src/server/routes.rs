/// Generates an axum router, and in tests its OpenAPI description, from a table of paths, methods
/// and handlers. Each handler rejects input that it does not read.
macro_rules! routes {
    ($state:ty; $($path:literal: $($method:ident $handler:ident),+;)+) => {
        pub(crate) fn routes() -> axum::Router<$state> {
            use axum::routing::MethodRouter;
            use crate::server::extract::Strict;

            axum::Router::new()$(.route($path, MethodRouter::new()$(.$method(Strict($handler)))+))+
        }

        #[cfg(test)]
        pub(crate) fn describe(description: &mut crate::server::openapi::Description) {
            $($(description.add($path, stringify!($method), stringify!($handler), $handler);)+)+
        }
    };
}

pub(crate) use routes;
