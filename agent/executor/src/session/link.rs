//! The client's end of the [frames](super::frame).

use std::{
    fs::File,
    io::{self, Write},
    os::fd::OwnedFd,
    process::Child,
    sync::{
        Arc, Mutex, PoisonError,
        mpsc::{self, RecvTimeoutError, Sender},
    },
    thread,
    time::Duration,
};

use anyhow::anyhow;
use weft_remote::Disconnected;

use super::frame::{self, CHUNK_BYTES, Frame, Kind, LEASE, WINDOW};
use crate::{compose_output::print_new_warnings, connection::Producer};

const RENEWALS_PER_LEASE: u32 = 9;
/// The time between two checks for an interruption, while waiting for the executor.
pub(super) const POLL_PERIOD: Duration = Duration::from_millis(200);

/// Fails once the caller no longer wants the result.
pub(super) type Check<'a> = &'a dyn Fn() -> anyhow::Result<()>;

/// The streams of an executor that is ready. Dropping the link closes them, which ends the executor.
pub(super) struct Link {
    requests: Arc<Mutex<File>>,
    replies: File,
    /// Whether a frame was lost, so that no later one can be trusted.
    is_broken: bool,
    _renewals: Sender<()>,
    /// The last field, because the process exits only when the streams have been dropped.
    _process: Option<Reaper>,
}

impl Link {
    /// Takes over a child with piped input and output.
    pub(super) fn to(mut child: Child) -> Self {
        let requests = child.stdin.take().expect("stdin is piped");
        let replies = child.stdout.take().expect("stdout is piped");

        let mut link = Self::new(requests.into(), replies.into(), LEASE / RENEWALS_PER_LEASE);
        link._process = Some(Reaper(child));
        link
    }

    pub(super) fn new(requests: OwnedFd, replies: OwnedFd, renewal_period: Duration) -> Self {
        let requests = Arc::new(Mutex::new(File::from(requests)));
        Self {
            _renewals: keep_renewing(Arc::clone(&requests), renewal_period),
            requests,
            replies: replies.into(),
            is_broken: false,
            _process: None,
        }
    }

    /// Sends a request with its input, and returns the response. Once `check` fails, the input is
    /// aborted and the request cancelled, but the executor's result is still awaited.
    pub(super) fn exchange(
        &mut self,
        request: &[u8],
        input: Producer<'_>,
        output: &mut dyn Write,
        check: Check<'_>,
    ) -> anyhow::Result<Vec<u8>> {
        check()?;
        self.send(Kind::Request, request)?;

        let mut exchange = Exchange {
            link: self,
            output,
            check,
            unsent: Vec::new(),
            unconsumed: 0,
            is_cancelled: false,
            output_error: None,
            result: None,
        };
        let result = exchange.run(input);
        if self.is_broken {
            return Err(Disconnected.into());
        }
        if result.is_err() {
            check()?;
        }
        result
    }

    pub(super) fn is_broken(&self) -> bool {
        self.is_broken
    }

    fn send(&mut self, kind: Kind, payload: &[u8]) -> Result<(), Disconnected> {
        self.is_broken = self.is_broken || write_frame(&self.requests, kind, payload).is_err();
        if self.is_broken { Err(Disconnected) } else { Ok(()) }
    }

    /// Returns the next frame, or `None` if none arrives within [`POLL_PERIOD`].
    fn receive(&mut self) -> Result<Option<Frame>, Disconnected> {
        let frame = match frame::is_readable(&self.replies, POLL_PERIOD) {
            Ok(true) => Frame::read(&mut self.replies).map(Some),
            Ok(false) => Ok(None),
            Err(error) => Err(error),
        };
        frame.map_err(|_| self.mark_broken())
    }

    fn mark_broken(&mut self) -> Disconnected {
        self.is_broken = true;
        Disconnected
    }
}

/// One request in progress. Writing to it sends the request's input.
struct Exchange<'a> {
    link: &'a mut Link,
    output: &'a mut dyn Write,
    check: Check<'a>,
    /// Input that does not fill a chunk yet.
    unsent: Vec<u8>,
    /// The number of frames of input that the operation has yet to take.
    unconsumed: usize,
    is_cancelled: bool,
    output_error: Option<io::Error>,
    result: Option<Result<Vec<u8>, String>>,
}

impl Exchange<'_> {
    fn run(&mut self, input: Producer<'_>) -> anyhow::Result<Vec<u8>> {
        let produced = input(self).and_then(|()| Ok(self.flush()?));
        // If the operation has failed first, the producer's error is only a consequence.
        let has_failed_first = matches!(self.result, Some(Err(_)));

        if produced.is_ok() {
            self.link.send(Kind::End, &[])?;
        } else {
            self.link.send(Kind::Abort, &[])?;
            self.cancel()?;
        }

        let result = loop {
            match self.result.take() {
                Some(result) => break result,
                None => self.advance()?,
            }
        };

        if let Some(error) = self.output_error.take() {
            return Err(error.into());
        }
        if !has_failed_first {
            produced?;
        }
        result.map_err(|message| anyhow!(message))
    }

    /// Waits briefly for one frame from the executor, and acts on it.
    fn advance(&mut self) -> Result<(), Disconnected> {
        if self.output_error.is_some() || (self.check)().is_err() {
            self.cancel()?;
        }

        let Some(Frame { kind, payload }) = self.link.receive()? else { return Ok(()) };
        match kind {
            Kind::Consumed => self.unconsumed = self.unconsumed.saturating_sub(1),
            Kind::Output if self.output_error.is_some() => {}
            Kind::Output => self.output_error = self.output.write_all(&payload).err(),
            Kind::Progress => print_new_warnings(&String::from_utf8_lossy(&payload)),
            Kind::Response => self.result = Some(Ok(payload)),
            Kind::Failure => self.result = Some(Err(String::from_utf8_lossy(&payload).into())),
            Kind::Request | Kind::Input | Kind::End | Kind::Abort | Kind::Cancel | Kind::Renew => {
                return Err(self.link.mark_broken());
            }
        }
        Ok(())
    }

    fn cancel(&mut self) -> Result<(), Disconnected> {
        if !self.is_cancelled {
            self.is_cancelled = true;
            self.link.send(Kind::Cancel, &[])?;
        }
        Ok(())
    }

    fn send_chunk(&mut self) -> anyhow::Result<()> {
        (self.check)()?;
        while self.unconsumed >= WINDOW && self.result.is_none() {
            self.advance()?;
            (self.check)()?;
        }

        let chunk = std::mem::take(&mut self.unsent);
        match &self.result {
            None => {
                self.unconsumed += 1;
                Ok(self.link.send(Kind::Input, &chunk)?)
            }
            // The operation needs no more input. Let the producer finish, because it can still fail.
            Some(Ok(_)) => Ok(()),
            Some(Err(message)) => Err(anyhow!("{message}")),
        }
    }
}

impl Write for Exchange<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let length = bytes.len().min(CHUNK_BYTES - self.unsent.len());
        self.unsent.extend_from_slice(&bytes[..length]);
        if self.unsent.len() == CHUNK_BYTES {
            self.flush()?;
        }
        Ok(length)
    }

    fn flush(&mut self) -> io::Result<()> {
        if self.unsent.is_empty() { Ok(()) } else { self.send_chunk().map_err(io::Error::other) }
    }
}

/// Waits for a process when it is dropped.
struct Reaper(Child);

impl Drop for Reaper {
    fn drop(&mut self) {
        let _ = self.0.wait();
    }
}

/// Renews the lease in a thread, until the returned sender is dropped.
fn keep_renewing(requests: Arc<Mutex<File>>, period: Duration) -> Sender<()> {
    let (sender, stop) = mpsc::channel();
    thread::spawn(move || {
        while stop.recv_timeout(period) == Err(RecvTimeoutError::Timeout) {
            if write_frame(&requests, Kind::Renew, &[]).is_err() {
                return;
            }
        }
    });
    sender
}

fn write_frame(stream: &Mutex<File>, kind: Kind, payload: &[u8]) -> io::Result<()> {
    kind.write(payload, &mut *stream.lock().unwrap_or_else(PoisonError::into_inner))
}
