//! Sends requests to one host's executor, and decodes the responses.

use std::io::{self, Write};

use anyhow::Context as _;

use crate::protocol::{Call, Request};

/// Writes the input of a request.
pub type Producer<'a> = &'a mut dyn FnMut(&mut dyn Write) -> anyhow::Result<()>;

/// Carries requests to an executor, one at a time. A simulation implements it with a model.
pub trait Transport: Send + Sync {
    /// Sends `request`, followed by the bytes from `input`. Copies the executor's stream to
    /// `output`, and returns its response as JSON.
    ///
    /// Fails with [`weft_remote::Disconnected`] if the result is unknown.
    fn exchange(
        &self,
        request: Request,
        input: Producer<'_>,
        output: &mut dyn Write,
    ) -> anyhow::Result<Vec<u8>>;

    /// Replaces a lost login. The new one does not hold the lock.
    fn reopen(&self) -> anyhow::Result<()>;

    /// Ends the login, which releases the lock. Every later request fails.
    fn close(&self);
}

/// A login to one host.
pub struct Connection(Box<dyn Transport>);

impl Connection {
    pub fn new(transport: impl Transport + 'static) -> Self {
        Self(Box::new(transport))
    }

    pub fn call<C: Call>(&self, call: C) -> anyhow::Result<C::Response> {
        self.exchange(call, &mut |_| Ok(()), &mut io::sink())
    }

    pub fn call_with_input<C: Call>(
        &self,
        call: C,
        input: Producer<'_>,
    ) -> anyhow::Result<C::Response> {
        self.exchange(call, input, &mut io::sink())
    }

    /// Streams the output of `producer` on this host to `consumer` on the host `to`, through this
    /// process. Reports the bytes sent so far to `progress`.
    pub fn relay<P: Call + Clone, C: Call>(
        &self,
        producer: P,
        to: &Self,
        consumer: C,
        progress: &mut dyn FnMut(u64),
    ) -> anyhow::Result<C::Response> {
        to.call_with_input(consumer, &mut |input| {
            let mut counter = Counter { inner: input, bytes: 0, progress };
            self.exchange(producer.clone(), &mut |_| Ok(()), &mut counter).map(drop)
        })
    }

    /// See [`Transport::reopen`].
    pub fn reopen(&self) -> anyhow::Result<()> {
        self.0.reopen()
    }

    /// See [`Transport::close`].
    pub fn close(&self) {
        self.0.close();
    }

    fn exchange<C: Call>(
        &self,
        call: C,
        input: Producer<'_>,
        output: &mut dyn Write,
    ) -> anyhow::Result<C::Response> {
        let response = self.0.exchange(call.into(), input, output)?;
        serde_json::from_slice(&response).context("cannot parse the host's response")
    }
}

struct Counter<'a> {
    inner: &'a mut dyn Write,
    bytes: u64,
    progress: &'a mut dyn FnMut(u64),
}

impl Write for Counter<'_> {
    fn write(&mut self, buffer: &[u8]) -> io::Result<usize> {
        let length = self.inner.write(buffer)?;
        self.bytes += length as u64;
        (self.progress)(self.bytes);
        Ok(length)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}
