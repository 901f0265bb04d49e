//! The executor's end of the [frames](super::frame).
//!
//! The main thread only reads frames, and each request has a thread of its own. An operation that
//! blocks on its output, as it does when the client's host loses power, therefore cannot keep the
//! executor and its lock beyond the lease.

use std::{
    fs::File,
    io::{self, BufWriter, Cursor, Read, Write},
    panic::{self, AssertUnwindSafe},
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, Ordering},
        mpsc::{self, Receiver, Sender},
    },
    thread,
    time::Duration,
};

use anyhow::anyhow;

use super::frame::{self, CHUNK_BYTES, Frame, Kind};
use crate::operations::step::{CANCELLED, Host, Login, Step};

/// The time in which a cancelled operation can clean up. It is abandoned afterwards, because a
/// program that runs through sudo cannot be killed.
const GRACE: Duration = Duration::from_secs(3);

/// A decoded request.
pub(super) struct Task {
    pub(super) is_cancellable: bool,
    pub(super) perform: Perform,
}

/// Carries out a request, and returns its response as JSON.
pub(super) type Perform = Box<dyn FnOnce(&mut Step<'_>) -> anyhow::Result<Vec<u8>> + Send>;

pub(super) struct Server {
    pub(super) project: String,
    pub(super) login: Arc<Login>,
    pub(super) lease: Duration,
}

impl Server {
    /// Serves requests until the connection closes or the lease expires.
    pub(super) fn serve(
        &self,
        requests: File,
        replies: File,
        decode: impl Fn(Vec<u8>) -> anyhow::Result<Task>,
    ) {
        let mut requests = Leased { stream: requests, lease: self.lease };
        let replies = Arc::new(Mutex::new(replies));
        let mut current: Option<Running> = None;

        let end = loop {
            match (Frame::read(&mut requests), &mut current) {
                (Err(error), _) => break error,
                (Ok(Frame { kind: Kind::Request, payload }), _) => {
                    current = Some(self.start(decode(payload), Reply::new(&replies)));
                }
                (Ok(frame), Some(running)) => running.accept(frame),
                (Ok(_), None) => {}
            }
        };

        let Some(mut running) = current else { return };
        running.input = None;
        if end.kind() != io::ErrorKind::TimedOut && !running.is_cancellable {
            running.wait(self.lease);
        }
        running.host.cancel();
        running.wait(GRACE);
    }

    fn start(&self, task: anyhow::Result<Task>, reply: Reply) -> Running {
        let task = task.unwrap_or_else(|error| Task {
            is_cancellable: true,
            perform: Box::new(|_| Err(error)),
        });

        let progress = reply.clone();
        let report = move |line: &str| drop(progress.send(Kind::Progress, line.as_bytes()));
        let host = Arc::new(Host::new(&self.project, Arc::clone(&self.login), Box::new(report)));

        let (input, parts) = mpsc::channel();
        let (alive, finished) = mpsc::channel();
        let running = Running {
            is_cancellable: task.is_cancellable,
            host: Arc::clone(&host),
            input: Some(input),
            reply: reply.clone(),
            finished: Arc::new(Mutex::new(finished)),
        };

        thread::spawn(move || {
            let _alive: Sender<()> = alive;
            let mut input =
                Input { parts, chunk: Cursor::default(), has_ended: false, reply: reply.clone() };
            let mut output = BufWriter::with_capacity(CHUNK_BYTES, reply.clone());
            let mut step = Step { input: &mut input, output: &mut output, host: &host };

            let result = panic::catch_unwind(AssertUnwindSafe(|| (task.perform)(&mut step)))
                .unwrap_or_else(|_| Err(anyhow!("weft has crashed; see the output above")));
            let flushed = output.flush();
            reply.finish(result.and_then(|response| Ok(flushed.map(|()| response)?)));
        });
        running
    }
}

/// The main thread's handle on the latest request, which may have finished.
struct Running {
    is_cancellable: bool,
    host: Arc<Host>,
    /// Dropping the sender before [`Part::End`] makes the operation's input fail.
    input: Option<Sender<Part>>,
    reply: Reply,
    /// Disconnects when the request's thread ends.
    finished: Arc<Mutex<Receiver<()>>>,
}

impl Running {
    fn accept(&mut self, frame: Frame) {
        match frame.kind {
            Kind::Input => self.feed(Part::Chunk(frame.payload)),
            Kind::End => self.feed(Part::End),
            Kind::Abort => self.input = None,
            Kind::Cancel if self.is_cancellable => self.cancel(),
            _ => {}
        }
    }

    fn feed(&self, part: Part) {
        if let Some(input) = &self.input {
            // The operation may have finished without reading all of its input.
            let _ = input.send(part);
        }
    }

    fn cancel(&mut self) {
        self.input = None;
        self.host.cancel();

        let finished = Arc::clone(&self.finished);
        let reply = self.reply.clone();
        thread::spawn(move || {
            wait_for(&finished, GRACE);
            reply.finish(Err(anyhow!(CANCELLED)));
        });
    }

    fn wait(&self, timeout: Duration) {
        wait_for(&self.finished, timeout);
    }
}

fn wait_for(finished: &Mutex<Receiver<()>>, timeout: Duration) {
    let _ = finished.lock().unwrap_or_else(PoisonError::into_inner).recv_timeout(timeout);
}

enum Part {
    Chunk(Vec<u8>),
    End,
}

/// A request's input, as its operation reads it.
struct Input {
    parts: Receiver<Part>,
    chunk: Cursor<Vec<u8>>,
    has_ended: bool,
    reply: Reply,
}

impl Read for Input {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while !self.has_ended && self.chunk.position() == self.chunk.get_ref().len() as u64 {
            match self.parts.recv().map_err(|_| io::Error::other("the input is incomplete"))? {
                Part::Chunk(chunk) => {
                    self.chunk = Cursor::new(chunk);
                    // Complete input stays readable after the client has gone.
                    let _ = self.reply.send(Kind::Consumed, &[]);
                }
                Part::End => self.has_ended = true,
            }
        }
        self.chunk.read(buffer)
    }
}

/// Sends the frames of one request, and none after its result. Writing to it sends output.
#[derive(Clone)]
struct Reply {
    stream: Arc<Mutex<File>>,
    is_finished: Arc<AtomicBool>,
}

impl Reply {
    fn new(stream: &Arc<Mutex<File>>) -> Self {
        Self { stream: Arc::clone(stream), is_finished: Arc::default() }
    }

    fn send(&self, kind: Kind, payload: &[u8]) -> io::Result<()> {
        let mut stream = self.stream.lock().unwrap_or_else(PoisonError::into_inner);
        let is_result = matches!(kind, Kind::Response | Kind::Failure);
        if self.is_finished.fetch_or(is_result, Ordering::Relaxed) {
            return Err(io::Error::other(CANCELLED));
        }
        kind.write(payload, &mut *stream)
    }

    /// Sends the result, unless the request already has one or the client has gone.
    fn finish(&self, result: anyhow::Result<Vec<u8>>) {
        let _ = match result {
            Ok(response) => self.send(Kind::Response, &response),
            Err(error) => self.send(Kind::Failure, format!("{error:#}").as_bytes()),
        };
    }
}

impl Write for Reply {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let length = bytes.len().min(CHUNK_BYTES);
        self.send(Kind::Output, &bytes[..length])?;
        Ok(length)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// A stream that fails once it has been silent for a whole lease.
struct Leased {
    stream: File,
    lease: Duration,
}

impl Read for Leased {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if !frame::is_readable(&self.stream, self.lease)? {
            return Err(io::ErrorKind::TimedOut.into());
        }
        self.stream.read(buffer)
    }
}
