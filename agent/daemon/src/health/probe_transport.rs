//! Opens probe sockets and starts check programs inside network namespaces.
//!
//! Each socket or program needs a thread to enter the namespace, so concurrency is limited. No
//! thread waits for a backend, so a slow backend cannot delay other probes. Programs have a
//! separate limit, because a slow disk can block their start.

use std::net::{IpAddr, SocketAddr};

use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::{TcpSocket, TcpStream},
    process::Command,
    sync::Semaphore,
};
use weft_model::NetworkId;
use weft_vxlan::DataPlane;

use super::{
    exec::{self, Running},
    failure::Failure,
    targets::ProgramContext,
};

/// The I/O operations of a health probe. Tests substitute a fake.
pub(super) trait ProbeTransport: Send + Sync + 'static {
    type Socket: Send;
    type Stream: AsyncRead + AsyncWrite + Unpin + Send;

    /// Opens a socket in the network's namespace, bound to the gateway address `from`. Without the
    /// bind, the kernel could pick a service VIP as the source, and replies would be misrouted.
    fn socket(
        &self,
        network: NetworkId,
        to: SocketAddr,
        from: IpAddr,
    ) -> impl Future<Output = Result<Self::Socket, Failure>> + Send;

    /// Connects `socket` to `to`, without a timeout.
    fn connect(
        socket: Self::Socket,
        to: SocketAddr,
    ) -> impl Future<Output = Result<Self::Stream, Failure>> + Send;

    /// Starts a check program in the endpoint's network namespace.
    fn start(
        &self,
        command: Command,
        context: &ProgramContext,
    ) -> impl Future<Output = Result<Running, Failure>> + Send;
}

impl ProbeTransport for DataPlane {
    type Socket = TcpSocket;
    type Stream = TcpStream;

    async fn socket(
        &self,
        network: NetworkId,
        to: SocketAddr,
        from: IpAddr,
    ) -> Result<TcpSocket, Failure> {
        let open = move || {
            let socket = match to {
                SocketAddr::V4(_) => TcpSocket::new_v4(),
                SocketAddr::V6(_) => TcpSocket::new_v6(),
            }?;
            socket.bind(SocketAddr::new(from, 0))?;
            Ok(socket)
        };
        self.socket_in(network, move || open().map_err(|error| Failure::connect(to, &error))).await
    }

    async fn connect(socket: TcpSocket, to: SocketAddr) -> Result<TcpStream, Failure> {
        socket.connect(to).await.map_err(|error| Failure::connect(to, &error))
    }

    async fn start(&self, command: Command, context: &ProgramContext) -> Result<Running, Failure> {
        exec::start(command, Some(exec::namespace_of(context)?)).await
    }
}

/// Limits the number of threads that are inside a namespace at the same time.
#[derive(Debug)]
pub(super) struct NamespaceLimits {
    sockets: Semaphore,
    programs: Semaphore,
}

impl NamespaceLimits {
    pub(super) async fn for_socket<T>(&self, work: impl Future<Output = T>) -> T {
        let _permit = self.sockets.acquire().await;
        work.await
    }

    pub(super) async fn for_program<T>(&self, work: impl Future<Output = T>) -> T {
        let _permit = self.programs.acquire().await;
        work.await
    }
}

impl Default for NamespaceLimits {
    fn default() -> Self {
        Self { sockets: Semaphore::new(THREADS), programs: Semaphore::new(THREADS) }
    }
}

/// The maximum number of threads that open sockets concurrently. The same limit applies separately
/// to starting programs.
const THREADS: usize = 16;
