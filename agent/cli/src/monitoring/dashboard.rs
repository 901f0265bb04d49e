mod views;

use std::{
    io::Write,
    net::{Ipv4Addr, SocketAddr},
    sync::{Arc, Mutex, PoisonError},
};

use anyhow::Context as _;
use axum::{
    Json, Router,
    extract::{Query, Request, State},
    http::{HeaderMap, HeaderValue, StatusCode, Uri, header},
    middleware::{self, Next},
    response::{IntoResponse, Redirect, Response},
    routing::get,
};
use clap::Args;
use serde::Deserialize;
use serde_json::json;
use tokio::{net::TcpListener, signal};
use weft_terminal::output::Output;

use crate::{Client, client::ClientError};

/// Serve a read-only web dashboard
///
/// Listens on 127.0.0.1 until you press Ctrl-C. The printed URL contains a single-use key, so other
/// users of this host cannot open the dashboard.
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  weft dashboard
  ssh -t -L 8480:127.0.0.1:8480 root@h1 weft dashboard --port 8480")]
pub(crate) struct Dashboard {
    /// Port to listen on, or 0 for any free port
    #[arg(long, value_name = "PORT", default_value_t = 0)]
    port: u16,
}

impl Dashboard {
    pub(crate) async fn run(self, agent: Client, out: &mut Output<'_>) -> anyhow::Result<()> {
        // Fail early, with the client's error, if the agent is unreachable.
        let node = agent.status().await?.node.id;

        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, self.port));
        let listener = TcpListener::bind(address).await;
        let listener = listener.with_context(|| format!("cannot listen on {address}"))?;
        let address = listener.local_addr()?;
        let key = secret();
        let url = format!("http://{address}/?key={key}");
        out.show_line(&json!({"url": url}), &url)?;
        out.flush()?;

        let cookie = format!("weft-{}-{}={}", node.short(), address.port(), secret());
        let auth = Auth { key: Mutex::new(Some(key)), cookie };
        let served = axum::serve(listener, router(agent.without_progress(), auth));
        let end = async {
            let _ = signal::ctrl_c().await;
        };
        Ok(served.with_graceful_shutdown(end).await?)
    }
}

/// The credentials that grant access to the dashboard.
#[derive(Debug)]
struct Auth {
    /// The login key in the URL. It is single-use because URLs remain in the browser history.
    key: Mutex<Option<String>>,
    /// The session cookie, as `name=value`. The name includes the node and the port, because
    /// browsers share cookies between all ports of a host, and so between SSH tunnels.
    cookie: String,
}

fn router(agent: Client, auth: Auth) -> Router {
    let file = |kind: &'static str, text: &'static str| {
        get(async move || ([(header::CONTENT_TYPE, kind)], text))
    };
    let script = "text/javascript; charset=utf-8";

    Router::new()
        .route("/", file("text/html; charset=utf-8", include_str!("dashboard/index.html")))
        .route("/style.css", file("text/css; charset=utf-8", include_str!("dashboard/style.css")))
        .route("/app.js", file(script, include_str!("dashboard/app.js")))
        .route("/common.js", file(script, include_str!("dashboard/common.js")))
        .route("/dependencies.js", file(script, include_str!("dashboard/dependencies.js")))
        .route("/details.js", file(script, include_str!("dashboard/details.js")))
        .route("/flows.js", file(script, include_str!("dashboard/flows.js")))
        .route("/layout.js", file(script, include_str!("dashboard/layout.js")))
        .route("/map.js", file(script, include_str!("dashboard/map.js")))
        .route("/policies.js", file(script, include_str!("dashboard/policies.js")))
        .route("/preact.js", file(script, include_str!("dashboard/preact.js")))
        .route("/search.js", file(script, include_str!("dashboard/search.js")))
        .route("/state.js", file(script, include_str!("dashboard/state.js")))
        .route("/cluster.json", get(views::cluster))
        .route("/hosts.json", get(views::hosts))
        .route("/policies.json", get(views::policies))
        .route("/v1/flows", get(proxy))
        .route("/v1/resolve", get(proxy))
        .with_state(Arc::new(agent))
        .layer(middleware::from_fn_with_state(Arc::new(auth), authenticate))
}

/// Proxies a request to the agent's API. The router passes only `GET` requests.
async fn proxy(State(agent): State<Arc<Client>>, uri: Uri) -> Response {
    let path = uri.path_and_query().map_or("/", |path| path.as_str());
    match agent.forward(path).await {
        Ok((status, kind, body)) => (status, [(header::CONTENT_TYPE, kind)], body).into_response(),
        Err(error) => BadGateway(error).into_response(),
    }
}

/// A failed request to the agent.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
struct BadGateway(#[from] ClientError);

impl IntoResponse for BadGateway {
    fn into_response(self) -> Response {
        (StatusCode::BAD_GATEWAY, Json(json!({"error": self.to_string()}))).into_response()
    }
}

#[derive(Deserialize)]
struct LoginQuery {
    key: Option<String>,
}

/// Serves a request that has the session cookie, exchanges a valid login key for that cookie, and
/// rejects all other requests.
async fn authenticate(
    State(auth): State<Arc<Auth>>,
    Query(LoginQuery { key }): Query<LoginQuery>,
    request: Request,
    next: Next,
) -> Response {
    let mut response = if auth.has_session(request.headers()) {
        if key.is_some() {
            // Redirect to remove the key from the address bar.
            Redirect::to("/").into_response()
        } else {
            next.run(request).await
        }
    } else if key.is_some_and(|key| auth.redeem_key(&key)) {
        // A browser would omit a strict cookie from the redirect if the link was on another site, as
        // in a web terminal. Such a site still cannot read a response, and no request changes anything.
        let cookie = format!("{}; Path=/; HttpOnly; SameSite=Lax", auth.cookie);
        ([(header::SET_COOKIE, cookie)], Redirect::to("/")).into_response()
    } else {
        let message = "unauthorised: run `weft dashboard` and open the URL that it prints\n";
        (StatusCode::UNAUTHORIZED, message).into_response()
    };

    for (name, value) in SECURITY_HEADERS {
        response.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    response
}

impl Auth {
    fn has_session(&self, headers: &HeaderMap) -> bool {
        let cookies =
            headers.get_all(header::COOKIE).iter().filter_map(|value| value.to_str().ok());
        cookies.flat_map(|line| line.split(';')).any(|cookie| cookie.trim() == self.cookie)
    }

    /// Returns whether `key` is the unused login key, and invalidates it if so.
    fn redeem_key(&self, key: &str) -> bool {
        let mut unused = self.key.lock().unwrap_or_else(PoisonError::into_inner);
        unused.take_if(|unused| unused == key).is_some()
    }
}

/// Returns 128 random bits in hexadecimal.
fn secret() -> String {
    format!("{:032x}", rand::random::<u128>())
}

/// Response headers that block third-party content, framing, referrers and caching.
const SECURITY_HEADERS: [(header::HeaderName, &str); 4] = [
    (header::CONTENT_SECURITY_POLICY, "default-src 'self'; style-src-attr 'unsafe-inline'"),
    (header::X_FRAME_OPTIONS, "DENY"),
    (header::REFERRER_POLICY, "no-referrer"),
    (header::CACHE_CONTROL, "no-store"),
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_is_single_use_and_cookie_persists() {
        let auth = Auth { key: Mutex::new(Some("k".into())), cookie: "weft-1=secret".into() };
        assert!(!auth.redeem_key("x") && auth.redeem_key("k") && !auth.redeem_key("k"));
        let with = |cookies: &'static str| {
            HeaderMap::from_iter([(header::COOKIE, HeaderValue::from_static(cookies))])
        };
        assert!(auth.has_session(&with("other=1; weft-1=secret")));
        assert!(!auth.has_session(&with("weft-1=secre")) && !auth.has_session(&HeaderMap::new()));
    }
}
