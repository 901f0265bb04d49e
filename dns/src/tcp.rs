//! DNS over TCP (RFC 7766). Queries on a connection are pipelined and may be answered out of order.

use std::{io, net::IpAddr, time::Duration};

use bytes::{Buf, Bytes, BytesMut};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    sync::mpsc,
    time::{self, Instant},
};
use weft_zone::Transport;

use crate::{
    limiter::Slot,
    message::frame,
    responder::{Pending, Responder, Step},
};

/// Accepts connections on `listener` until the service is cancelled.
pub(crate) async fn serve(listener: TcpListener, responder: Responder) {
    loop {
        let accepted = tokio::select! {
            () = responder.cancel.cancelled() => return,
            accepted = listener.accept() => accepted,
        };

        match accepted {
            Ok((stream, from)) => {
                // If the client's queue is full, dropping the stream closes the connection.
                if let Some(slot) = responder.queue_connection(from.ip()) {
                    responder.tasks.spawn(serve_when_admitted(
                        stream,
                        from.ip(),
                        responder.clone(),
                        slot,
                    ));
                }
            }
            Err(error) => {
                tracing::warn!(%error, "failed to accept DNS connections");
                time::sleep(PAUSE_AFTER_ERROR).await;
            }
        }
    }
}

/// Waits for a connection permit, then serves the connection. Early queries stay in the socket
/// buffer.
async fn serve_when_admitted(
    stream: TcpStream,
    from: IpAddr,
    responder: Responder,
    mut slot: Slot,
) {
    let stop = responder.cancel.clone();
    match stop.run_until_cancelled(slot.enter()).await {
        None => return,
        Some(true) => responder.counters().connections_delayed.increment(),
        Some(false) => {}
    }
    Connection::new(stream, from, responder, slot).run().await;
}

/// A client's TCP connection. One task reads and writes, and each pending query runs in its own
/// task.
struct Connection {
    stream: TcpStream,
    from: IpAddr,
    responder: Responder,
    _slot: Slot,
    /// Received bytes that have not been parsed yet.
    input: BytesMut,
    /// Whether the client has closed its sending side.
    ended: bool,
    /// Number of queries that await an answer.
    pending: usize,
    replies: mpsc::Receiver<Vec<u8>>,
    reply: mpsc::Sender<Vec<u8>>,
    /// The idle deadline. Each answer resets it, and it does not apply while queries are pending.
    deadline: Instant,
}

enum Wake {
    Read(io::Result<usize>),
    Reply(Vec<u8>),
    Stop,
}

impl Connection {
    fn new(stream: TcpStream, from: IpAddr, responder: Responder, slot: Slot) -> Self {
        let limits = responder.tcp_limits();
        let (reply, replies) = mpsc::channel(limits.pipelined.max(1));
        let deadline = Instant::now() + limits.idle;
        Self {
            stream,
            from,
            responder,
            _slot: slot,
            input: BytesMut::new(),
            ended: false,
            pending: 0,
            replies,
            reply,
            deadline,
        }
    }

    /// Serves the connection until the client has finished sending and has all its answers, or
    /// until an error or a timeout.
    async fn run(mut self) {
        while !self.ended || self.pending > 0 {
            let keep_open = match self.wake().await {
                Wake::Stop => false,
                Wake::Read(read) => self.read(read).await,
                Wake::Reply(reply) => {
                    self.pending -= 1;
                    // A pipeline slot is now free, so process any buffered queries.
                    self.send(&reply).await && self.take_queries().await
                }
            };
            if !keep_open {
                return;
            }
        }
    }

    async fn wake(&mut self) -> Wake {
        let reads = !self.ended && self.pending < self.responder.tcp_limits().pipelined;
        tokio::select! {
            () = self.responder.cancel.cancelled() => Wake::Stop,
            // Pending queries have their own deadline, so the idle timeout does not apply.
            () = time::sleep_until(self.deadline), if self.pending == 0 => Wake::Stop,
            Some(reply) = self.replies.recv() => Wake::Reply(reply),
            read = self.stream.read_buf(&mut self.input), if reads => Wake::Read(read),
        }
    }

    /// Processes the result of a read. Returns whether to keep the connection open.
    async fn read(&mut self, read: io::Result<usize>) -> bool {
        match read {
            Ok(0) => self.ended = true,
            Ok(_) => {}
            Err(_) => return false,
        }
        self.take_queries().await
    }

    /// Processes the complete queries in the input buffer, up to the pipelining limit. Returns
    /// whether to keep the connection open.
    async fn take_queries(&mut self) -> bool {
        while self.pending < self.responder.tcp_limits().pipelined {
            let Some(query) = next_frame(&mut self.input) else {
                return true;
            };

            let keep_open = match self.responder.respond(&query, self.from, Transport::Tcp) {
                Step::Send(message) => self.send(&message).await,
                // Close the connection if the message is not a DNS query.
                Step::Nothing => false,
                Step::Wait(pending) => {
                    self.answer_later(pending);
                    true
                }
            };
            if !keep_open {
                return false;
            }
        }
        true
    }

    /// Completes a query in its own task, which passes the answer back through `replies`.
    fn answer_later(&mut self, pending: Pending) {
        self.pending += 1;
        let responder = self.responder.clone();
        let reply = self.reply.clone();
        self.responder.tasks.spawn(async move {
            let stop = responder.cancel.clone();
            tokio::select! {
                () = stop.cancelled() => {}
                // Ignore the send error: the connection may have closed in the meantime.
                message = responder.finish(pending) => drop(reply.send(message).await),
            }
        });
    }

    /// Sends one answer. Returns whether the write completed within the idle timeout.
    async fn send(&mut self, message: &[u8]) -> bool {
        let idle = self.responder.tcp_limits().idle;
        let framed = frame(message);
        let sent = tokio::select! {
            () = self.responder.cancel.cancelled() => return false,
            sent = time::timeout(idle, self.stream.write_all(&framed)) => sent,
        };
        self.deadline = Instant::now() + idle;
        matches!(sent, Ok(Ok(())))
    }
}

/// Removes and returns the first complete message in `input`.
fn next_frame(input: &mut BytesMut) -> Option<Bytes> {
    let len = usize::from(u16::from_be_bytes(*input.first_chunk()?));
    if input.len() < LENGTH_LEN + len {
        return None;
    }
    input.advance(LENGTH_LEN);
    Some(input.split_to(len).freeze())
}

const LENGTH_LEN: usize = 2;
const PAUSE_AFTER_ERROR: Duration = Duration::from_millis(100);
