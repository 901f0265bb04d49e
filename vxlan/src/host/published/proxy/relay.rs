//! Joins two TCP connections so that their peers see the behaviour of a direct connection.
//!
//! A FIN closes one direction. A reset or a timeout on one side resets the other side, after the
//! data that came before it. The relay sends its own keep-alive probes to detect a peer that has
//! vanished. The remaining peer cannot detect that, because the relay's kernel answers its probes.

use std::{
    future, io,
    os::fd::AsFd,
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use socket2::{SockRef, TcpKeepalive};
use tokio::{io::Interest, net::TcpStream, task::coop, time};
use tokio_util::sync::CancellationToken;

const BUFFER: usize = 32 << 10;
/// The time for which data that preceded a reset may wait for a slow receiver.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(5);
/// Ends an idle connection two minutes after its peer's last packet.
const KEEPALIVE: TcpKeepalive = TcpKeepalive::new()
    .with_time(Duration::from_mins(1))
    .with_interval(Duration::from_secs(10))
    .with_retries(6);

/// Copies data in both directions until both peers have closed. If it fails or is dropped, both
/// connections are reset, so that neither peer mistakes a truncated stream for a complete one.
pub(super) async fn relay(client: TcpStream, backend: TcpStream) -> io::Result<()> {
    let client = Side::new(client)?;
    let backend = Side::new(backend)?;
    tokio::select! {
        outcome = forward(&client, &backend) => outcome?,
        outcome = forward(&backend, &client) => outcome?,
    }
    [client, backend].iter().try_for_each(|side| side.socket().set_linger(None))
}

/// Forwards the data of `from` to `to`, followed by its FIN. Succeeds if that closes the last open
/// direction.
///
/// If `from` fails, waits up to [`FLUSH_TIMEOUT`] for its earlier data to be sent, and then returns
/// an error, which resets both connections.
async fn forward(from: &Side, to: &Side) -> io::Result<()> {
    let deliver = async {
        let has_sent_fin = copy(from, to).await.is_ok() && !from.was_reset.load(Ordering::Relaxed);
        if has_sent_fin {
            // This fails only if `to` has failed, which the other direction handles.
            let _ = to.socket().shutdown(std::net::Shutdown::Write);
            from.has_closed.store(true, Ordering::Relaxed);
            if to.has_closed.load(Ordering::Relaxed) {
                return Ok(());
            }
            // The other direction is still open, and ends the relay unless `from` fails first.
            from.failure().await;
        }

        // `from` has failed. Send the data that came before the failure, and then reset `to`.
        to.flush().await?;
        Err(io::ErrorKind::ConnectionReset.into())
    };

    // Limit the wait for a receiver that does not read the data which preceded a failure.
    let deadline = async {
        from.failure().await;
        time::sleep(FLUSH_TIMEOUT).await;
        Err(io::ErrorKind::TimedOut.into())
    };

    tokio::select! {
        outcome = deliver => outcome,
        outcome = deadline => outcome,
    }
}

/// Copies until `from` ends or fails. If `to` fails, waits for the other direction to end the
/// relay.
async fn copy(from: &Side, to: &Side) -> io::Result<()> {
    loop {
        let data = from.read().await.inspect_err(|error| from.fail(error))?;
        if data.is_empty() {
            return Ok(());
        }
        if let Err(error) = to.write_all(&data).await {
            to.fail(&error);
            return future::pending().await;
        }
        coop::consume_budget().await;
    }
}

/// The connection to one peer.
struct Side {
    stream: TcpStream,
    /// Whether the peer's FIN has been forwarded.
    has_closed: AtomicBool,
    /// Whether the connection failed before the peer's FIN. The kernel reports an error only once,
    /// and later reads look like the end of the stream.
    was_reset: AtomicBool,
    failed: CancellationToken,
}

impl Side {
    fn new(stream: TcpStream) -> io::Result<Self> {
        stream.set_zero_linger()?;
        stream.set_nodelay(true)?;
        SockRef::from(&stream).set_tcp_keepalive(&KEEPALIVE)?;
        Ok(Self {
            stream,
            has_closed: AtomicBool::new(false),
            was_reset: AtomicBool::new(false),
            failed: CancellationToken::new(),
        })
    }

    fn socket(&self) -> SockRef<'_> {
        SockRef::from(&self.stream)
    }

    fn fail(&self, error: &io::Error) {
        // Do not count `EPIPE` as a reset. It means that the peer sent its FIN first, so its data
        // is complete.
        self.was_reset.fetch_or(error.kind() != io::ErrorKind::BrokenPipe, Ordering::Relaxed);
        self.failed.cancel();
    }

    /// Waits until the connection fails, even while nothing reads from it.
    async fn failure(&self) {
        tokio::select! {
            () = self.failed.cancelled() => {}
            _ = self.stream.ready(Interest::ERROR) => {}
        }
    }

    /// Reads the next bytes. The result is empty at the end of the stream. The buffer is allocated
    /// only once data arrives, so that idle connections need none.
    async fn read(&self) -> io::Result<Vec<u8>> {
        loop {
            self.stream.readable().await?;
            let mut data = Vec::with_capacity(BUFFER);
            match self.stream.try_read_buf(&mut data) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                outcome => return outcome.map(|_| data),
            }
        }
    }

    async fn write_all(&self, mut data: &[u8]) -> io::Result<()> {
        while !data.is_empty() {
            self.stream.writable().await?;
            match self.stream.try_write(data) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                written => data = &data[written?..],
            }
        }
        Ok(())
    }

    /// Waits until the kernel has sent all written data, which a reset would discard. With this
    /// low-water mark, the socket is writable only when nothing is left.
    async fn flush(&self) -> io::Result<()> {
        self.socket().set_tcp_notsent_lowat(1)?;
        let is_writable = || {
            let mut socket = [PollFd::new(self.stream.as_fd(), PollFlags::POLLOUT)];
            match poll(&mut socket, PollTimeout::ZERO)? {
                0 => Err(io::Error::from(io::ErrorKind::WouldBlock)),
                _ => Ok(()),
            }
        };
        self.stream.async_io(Interest::WRITABLE, is_writable).await
    }
}

#[cfg(test)]
mod tests {
    use tokio::{
        io::{AsyncReadExt as _, AsyncWriteExt as _},
        net::TcpListener,
    };

    use super::*;

    async fn pair() -> (TcpStream, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let near = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        (near, listener.accept().await.unwrap().0)
    }

    /// Runs `peers` with the two ends of a relay, and returns whether the relay ended normally.
    async fn relayed(peers: impl AsyncFnOnce(TcpStream, TcpStream)) -> bool {
        let ((one, left), (right, other)) = (pair().await, pair().await);
        let both = async { tokio::join!(relay(left, right), peers(one, other)).0 };
        time::timeout(Duration::from_mins(1), both).await.expect("the relay ends").is_ok()
    }

    /// Reads to the end, and returns the number of bytes and the error, if any.
    async fn rest(stream: &mut TcpStream) -> (usize, Option<io::ErrorKind>) {
        let mut data = Vec::new();
        let outcome = stream.read_to_end(&mut data).await;
        (data.len(), outcome.err().map(|error| error.kind()))
    }

    fn reset(stream: TcpStream) {
        stream.set_zero_linger().unwrap();
    }

    #[tokio::test]
    async fn half_closed_connection_delivers_the_whole_response() {
        let peers = async |mut client: TcpStream, mut server: TcpStream| {
            client.write_all(b"request").await.unwrap();
            client.shutdown().await.unwrap();
            assert_eq!(rest(&mut server).await, (7, None));
            let respond = async move { server.write_all(&vec![1; 8 << 20]).await.unwrap() };
            assert_eq!(tokio::join!(respond, rest(&mut client)).1, (8 << 20, None));
        };
        assert!(relayed(peers).await);
    }

    #[tokio::test]
    async fn reset_follows_the_data_before_it() {
        for is_uploading in [false, true] {
            let peers = async |mut client: TcpStream, mut server: TcpStream| {
                server.write_all(b"refused").await.unwrap();
                if is_uploading {
                    client.write_all(b"more").await.unwrap();
                }
                reset(server);
                assert_eq!(rest(&mut client).await, (7, Some(io::ErrorKind::ConnectionReset)));
            };
            assert!(!relayed(peers).await);
        }
    }

    #[tokio::test]
    async fn reset_after_half_close_reaches_an_idle_peer() {
        let peers = async |mut client: TcpStream, mut server: TcpStream| {
            client.shutdown().await.unwrap();
            assert_eq!(rest(&mut server).await, (0, None));
            reset(client);
            server.ready(Interest::ERROR).await.unwrap();
        };
        assert!(!relayed(peers).await);
    }

    #[tokio::test]
    async fn interrupted_relay_resets_both_peers() {
        let ((mut one, left), (right, mut other)) = (pair().await, pair().await);
        one.write_u8(1).await.unwrap();
        tokio::select! {
            outcome = relay(left, right) => panic!("{outcome:?}"),
            byte = other.read_u8() => assert_eq!(byte.unwrap(), 1),
        }
        for peer in [&mut one, &mut other] {
            assert_eq!(rest(peer).await, (0, Some(io::ErrorKind::ConnectionReset)));
        }
    }

    #[tokio::test]
    async fn vanished_peer_is_probed() {
        let side = Side::new(pair().await.0).unwrap();
        assert!(side.socket().keepalive().unwrap());
        assert_eq!(side.socket().tcp_keepalive_time().unwrap(), Duration::from_mins(1));
    }
}
