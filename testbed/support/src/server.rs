//! TCP and UDP servers. The caller binds the socket, and so chooses the network namespace.

use std::{
    io::{self, Write as _},
    mem,
    net::{IpAddr, Shutdown, TcpListener, TcpStream, UdpSocket},
    os::fd::AsFd,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread::{self, JoinHandle},
};

use socket2::SockRef;

/// A server on a blocking socket. Dropping it frees the port, and leaves accepted connections open.
#[must_use = "the server stops when it is dropped"]
pub struct Server {
    socket: Arc<dyn AsFd + Send + Sync>,
    is_stopped: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Server {
    /// Calls `handle` on a new thread with each connection and its client's address.
    pub fn tcp(
        listener: TcpListener,
        handle: impl Fn(TcpStream, IpAddr) -> io::Result<()> + Send + Sync + 'static,
    ) -> Self {
        let handle = Arc::new(handle);
        Self::start(listener, move |listener| {
            let (stream, client) = listener.accept()?;
            let handle = Arc::clone(&handle);
            thread::spawn(move || handle(stream, client.ip().to_canonical()));
            Ok(())
        })
    }

    /// Echoes the input of each connection.
    pub fn tcp_echo(listener: TcpListener) -> Self {
        Self::tcp(listener, |stream, _| echo(&stream))
    }

    /// Closes each connection at once.
    pub fn tcp_close(listener: TcpListener) -> Self {
        Self::start(listener, |listener| listener.accept().map(drop))
    }

    /// Calls `reply` with each datagram and its client's address, and sends back the result, if any.
    pub fn udp(
        socket: UdpSocket,
        mut reply: impl FnMut(&[u8], IpAddr) -> Option<Vec<u8>> + Send + 'static,
    ) -> Self {
        let mut buffer = vec![0; 65_536];
        Self::start(socket, move |socket| {
            let (length, client) = socket.recv_from(&mut buffer)?;
            if let Some(datagram) = reply(&buffer[..length], client.ip().to_canonical()) {
                socket.send_to(&datagram, client)?;
            }
            Ok(())
        })
    }

    /// Echoes each datagram.
    pub fn udp_echo(socket: UdpSocket) -> Self {
        Self::udp(socket, |datagram, _| Some(datagram.to_vec()))
    }

    /// Keeps the server running until the process exits.
    pub fn detach(self) {
        mem::forget(self);
    }

    fn start<S: AsFd + Send + Sync + 'static>(
        socket: S,
        mut serve_one: impl FnMut(&S) -> io::Result<()> + Send + 'static,
    ) -> Self {
        let socket = Arc::new(socket);
        let is_stopped = Arc::new(AtomicBool::new(false));

        let thread = thread::spawn({
            let socket = Arc::clone(&socket);
            let is_stopped = Arc::clone(&is_stopped);
            move || {
                while !is_stopped.load(Ordering::SeqCst) {
                    // Ignore errors, because the client notices a missing reply.
                    let _ = serve_one(&socket);
                }
            }
        });
        Self { socket, is_stopped, thread: Some(thread) }
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.is_stopped.store(true, Ordering::SeqCst);
        // Wake the thread. That works for an unconnected socket too, although the call fails.
        let _ = SockRef::from(&self.socket.as_fd()).shutdown(Shutdown::Read);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

/// Sends `greeting` as one line, then echoes all input.
pub fn greet_and_echo(mut stream: &TcpStream, greeting: &str) -> io::Result<()> {
    // Write once, because some clients read the line with a single call.
    let line = format!("{greeting}\n");
    stream.write_all(line.as_bytes())?;
    echo(stream)
}

fn echo(stream: &TcpStream) -> io::Result<()> {
    let mut reader = stream;
    let mut writer = stream;
    io::copy(&mut reader, &mut writer).map(drop)
}
