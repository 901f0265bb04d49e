//! The HTTP health probe: sends one `GET` request and validates the response.

use std::net::SocketAddr;

use http_body_util::{BodyExt as _, Empty};
use hyper::{
    Request,
    body::{Bytes, Incoming},
    client::conn::http1,
};
use hyper_util::rt::TokioIo;
use memchr::memmem;
use tokio::io::{AsyncRead, AsyncWrite};
use weft_model::HttpProbe;

use super::{failure::Failure, tls};

/// Sends the request described by `probe` over `stream`, which is connected to `address`.
///
/// # Errors
///
/// Fails if there is no response, or if its status or body does not match.
pub(super) async fn get(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send,
    address: SocketAddr,
    probe: &HttpProbe,
) -> Result<(), Failure> {
    if probe.tls {
        let host = probe.headers.get(HOST).map(String::as_str);
        exchange(tls::connect(stream, address, host).await?, address, probe).await
    } else {
        exchange(stream, address, probe).await
    }
}

async fn exchange(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send,
    address: SocketAddr,
    probe: &HttpProbe,
) -> Result<(), Failure> {
    let not_http = |error: hyper::Error| Failure::NotHttp { address, why: error.to_string() };
    let request = request(address, probe)?;
    let (mut sender, connection) = http1::Builder::new()
        .max_buf_size(BODY_LIMIT)
        .handshake(TokioIo::new(stream))
        .await
        .map_err(not_http)?;

    let exchange = async {
        let response = sender.send_request(request).await.map_err(not_http)?;
        check_status(probe, response.status().as_u16())?;
        match &probe.body {
            Some(text) => {
                let body = read_prefix(response.into_body()).await.map_err(not_http)?;
                check_body(probe, &body, text)
            }
            None => Ok(()),
        }
    };

    // hyper does its I/O only while the connection is polled, so poll it alongside the exchange. If
    // the connection ends first, keep waiting for the exchange, which has the result.
    tokio::pin!(connection, exchange);
    let mut open = true;
    loop {
        tokio::select! {
            result = &mut exchange => return result,
            _ = &mut connection, if open => open = false,
        }
    }
}

fn request(address: SocketAddr, probe: &HttpProbe) -> Result<Request<Empty<Bytes>>, Failure> {
    let defaults = [
        (HOST, address.to_string()),
        ("user-agent", concat!("weft/", env!("CARGO_PKG_VERSION")).to_owned()),
    ];
    let defaults = defaults.into_iter().filter(|(name, _)| !probe.headers.contains_key(*name));

    let mut request = Request::get(&probe.path).header("connection", "close");
    for (name, value) in defaults {
        request = request.header(name, value);
    }
    for (name, value) in &probe.headers {
        request = request.header(name, value);
    }

    request
        .body(Empty::<Bytes>::new())
        .map_err(|error| Failure::Request { path: probe.path.clone(), why: error.to_string() })
}

fn check_status(probe: &HttpProbe, status: u16) -> Result<(), Failure> {
    let (good, wanted) = match probe.status {
        Some(only) => (status == only, only.to_string()),
        None => ((200..400).contains(&status), "200 to 399".to_owned()),
    };
    let path = probe.path.clone();
    if good { Ok(()) } else { Err(Failure::Status { path, status, wanted }) }
}

fn check_body(probe: &HttpProbe, body: &[u8], text: &str) -> Result<(), Failure> {
    match memmem::find(body, text.as_bytes()) {
        Some(_) => Ok(()),
        None => Err(Failure::Body {
            path: probe.path.clone(),
            text: text.to_owned(),
            limit: BODY_LIMIT,
        }),
    }
}

/// Reads up to [`BODY_LIMIT`] bytes of a response body.
async fn read_prefix(mut body: Incoming) -> Result<Vec<u8>, hyper::Error> {
    let mut bytes = Vec::new();
    while bytes.len() < BODY_LIMIT {
        let Some(frame) = body.frame().await else { break };
        if let Ok(data) = frame?.into_data() {
            let room = BODY_LIMIT - bytes.len();
            bytes.extend_from_slice(&data[..data.len().min(room)]);
        }
    }
    Ok(bytes)
}

/// The number of response body bytes that are searched for the expected text.
const BODY_LIMIT: usize = 64 << 10;
const HOST: &str = "host";

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex};

    use super::*;

    fn probe() -> HttpProbe {
        HttpProbe::new(std::num::NonZeroU16::MIN, "/health?full=1".into())
    }

    #[test]
    fn redirect_passes_unless_status_is_set() {
        let (any, only) = (probe(), HttpProbe { status: Some(204), ..probe() });
        for (status, by_any, by_only) in
            [(200, true, false), (204, true, true), (301, true, false), (404, false, false)]
        {
            assert_eq!(check_status(&any, status).is_ok(), by_any, "{status}");
            assert_eq!(check_status(&only, status).is_ok(), by_only, "{status}");
        }
    }

    #[test]
    fn body_must_contain_expected_text() {
        assert!(check_body(&probe(), b"all is ready now", "ready").is_ok());
        let missing = check_body(&probe(), b"starting", "ready").unwrap_err();
        assert!(missing.to_string().contains("\"ready\""), "{missing}");
    }

    #[tokio::test]
    async fn custom_headers_override_defaults() {
        let send = async |probe: HttpProbe| {
            let (client, mut server) = duplex(4096);
            let address = "10.1.0.8:80".parse().unwrap();
            let serve = async {
                let mut received = vec![0; 4096];
                let length = server.read(&mut received).await.unwrap();
                server.write_all(b"HTTP/1.1 204 No Content\r\n\r\n").await.unwrap();
                String::from_utf8(received[..length].to_vec()).unwrap()
            };
            let (outcome, received) = tokio::join!(get(client, address, &probe), serve);
            outcome.unwrap();
            received
        };
        let plain = send(probe()).await;
        assert!(plain.starts_with("GET /health?full=1 HTTP/1.1\r\n"), "{plain}");
        assert!(plain.contains("host: 10.1.0.8:80\r\n"), "{plain}");
        let headers =
            [("host", "web.example"), ("x-check", "1")].map(|(k, v)| (k.into(), v.into())).into();
        let named = send(HttpProbe { headers, ..probe() }).await;
        assert!(named.contains("host: web.example\r\n") && named.contains("x-check: 1"), "{named}");
        assert!(!named.contains("10.1.0.8"), "{named}");
    }
}
