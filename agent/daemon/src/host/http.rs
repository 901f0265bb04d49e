//! An HTTP server that limits connections, so that untrusted clients cannot exhaust the agent's
//! resources.

use std::{error::Error, time::Duration};

use axum::{extract::ConnectInfo, serve::Listener};
use hyper::{
    Request, Response,
    body::{Body, Incoming},
    server::conn::http1,
    service::{Service, service_fn},
};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::task::JoinSet;
use weft_api::types::FindingId;

use crate::findings::{Found, Reporter, found};

/// The time after which a connection without a request is closed.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// Serves at most `limit` connections at a time, and reports when that many are open. `name`
/// describes the listener in that finding. Dropping the future closes the connections.
///
/// Each request has the client's address in a [`ConnectInfo`] extension.
pub(crate) async fn serve<S, B>(
    name: &str,
    limit: usize,
    mut listener: impl Listener<Addr: Clone + Sync>,
    service: S,
    findings: Reporter,
) -> !
where
    S: Service<Request<Incoming>, Response = Response<B>, Error = !, Future: Send>,
    S: Clone + Send + 'static,
    B: Body<Data: Send, Error: Into<Box<dyn Error + Send + Sync>>> + Send + 'static,
{
    let mut connections = JoinSet::new();
    loop {
        let is_full = connections.len() >= limit;
        findings.set(is_full.then(|| limit_reached(name, limit)));

        let (stream, client) = tokio::select! {
            Some(_) = connections.join_next() => continue,
            accepted = listener.accept(), if !is_full => accepted,
        };

        let service = service.clone();
        let with_address = service_fn(move |mut request: Request<Incoming>| {
            request.extensions_mut().insert(ConnectInfo(client.clone()));
            service.call(request)
        });

        let mut builder = http1::Builder::new();
        builder.timer(TokioTimer::new()).header_read_timeout(IDLE_TIMEOUT);
        let connection = builder.serve_connection(TokioIo::new(stream), with_address);
        connections.spawn(async move {
            if let Err(error) = connection.await {
                tracing::debug!(%error, "HTTP connection ended");
            }
        });
    }
}

fn limit_reached(name: &str, limit: usize) -> Found {
    found(
        FindingId::LimitReached,
        name,
        format!("new clients of {name} wait, because it has {limit} open connections"),
        "stop or restart the client that holds the connections",
    )
}

#[cfg(test)]
mod tests {
    use std::io;

    use tokio::{
        io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, duplex},
        sync::mpsc,
        time::{self, Instant},
    };

    use super::*;
    use crate::findings::Findings;

    #[tokio::test(start_paused = true)]
    async fn idle_clients_are_reported_then_closed() {
        let (queue, listener) = mpsc::unbounded_channel();
        let service = service_fn(async |_| Ok(Response::new(String::new())));
        let request = async || {
            let (mut client, server) = duplex(1024);
            queue.send(server).unwrap();
            client.write_all(b"GET / HTTP/1.1\r\nHost: weft\r\n\r\n").await.unwrap();
            assert_ne!(client.read(&mut [0; 1024]).await.unwrap(), 0);
            client
        };
        let findings = Findings::default();
        let is_reported = async || {
            time::sleep(Duration::from_millis(1)).await;
            findings.all().iter().any(|finding| finding.subject == "the test socket")
        };
        let clients = async {
            let (start, first) = (Instant::now(), request().await);
            assert!(!is_reported().await);
            let second = request().await;
            assert!(is_reported().await);
            drop(second);
            assert!(!is_reported().await);
            let idle = (first, request().await);
            request().await;
            assert_eq!(start.elapsed().as_secs(), IDLE_TIMEOUT.as_secs());
            drop(idle);
        };
        tokio::select! {
            () = clients => {}
            never = serve("the test socket", 2, Queue(listener), service, findings.reporter()) => never,
        }
    }

    struct Queue(mpsc::UnboundedReceiver<DuplexStream>);

    impl Listener for Queue {
        type Io = DuplexStream;
        type Addr = ();

        async fn accept(&mut self) -> (DuplexStream, ()) {
            (self.0.recv().await.unwrap(), ())
        }

        fn local_addr(&self) -> io::Result<()> {
            Ok(())
        }
    }
}
