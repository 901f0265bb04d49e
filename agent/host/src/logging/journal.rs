//! Writes log events to the systemd journal with its native protocol.
//!
//! `journalctl` shows only the `MESSAGE` field by default. Each value of an event is therefore
//! appended to the message, as well as stored in a field of its own. `tracing-journald` does only
//! the latter, which hides the container, network and error that a line is about.

use std::{
    fmt::{self, Write as _},
    os::unix::net::UnixDatagram,
};

use tracing::{
    Event, Level, Subscriber,
    field::{Field, Visit},
};
use tracing_subscriber::{Layer, layer::Context};

const SOCKET: &str = "/run/systemd/journal/socket";

/// A `tracing` layer that sends one datagram per event.
pub(super) struct Journal(UnixDatagram);

impl Journal {
    /// Returns a layer if standard error is connected to the journal. systemd then passes the
    /// stream's device and inode in `JOURNAL_STREAM` (`systemd.exec(5)`).
    pub(super) fn behind_stderr() -> Option<Self> {
        let stderr = nix::sys::stat::fstat(std::io::stderr()).ok()?;
        if std::env::var("JOURNAL_STREAM").ok()? != format!("{}:{}", stderr.st_dev, stderr.st_ino) {
            return None;
        }
        let socket = UnixDatagram::unbound().ok()?;
        // Test that the socket is reachable by sending an empty datagram, which journald ignores.
        socket.send_to(&[], SOCKET).ok()?;
        Some(Self(socket))
    }
}

impl<S: Subscriber> Layer<S> for Journal {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let entry = Entry::new(event);
        // Send to the path each time instead of connecting, so that logging continues after
        // journald restarts.
        if self.0.send_to(&entry.datagram, SOCKET).is_err() {
            #[expect(clippy::print_stderr, reason = "standard error also reaches the journal")]
            {
                eprintln!("{}{}", entry.message, entry.values);
            }
        }
    }
}

/// One journal entry.
#[derive(Default)]
struct Entry {
    datagram: Vec<u8>,
    message: String,
    /// The event's other fields, each as ` name=value`.
    values: String,
}

impl Entry {
    fn new(event: &Event<'_>) -> Self {
        let metadata = event.metadata();
        let priority = match *metadata.level() {
            Level::ERROR => "3",
            Level::WARN => "4",
            Level::INFO => "5",
            Level::DEBUG => "6",
            Level::TRACE => "7",
        };
        let mut entry = Self::default();
        entry.put("PRIORITY", priority);
        entry.put("SYSLOG_IDENTIFIER", "weft");
        entry.put("TARGET", metadata.target());
        if let (Some(file), Some(line)) = (metadata.file(), metadata.line()) {
            entry.put("CODE_FILE", file);
            entry.put("CODE_LINE", &line.to_string());
        }
        event.record(&mut entry);
        entry.put("MESSAGE", &format!("{}{}", entry.message, entry.values));
        entry
    }

    /// Appends a field in the length-prefixed form, which allows newlines in the value.
    fn put(&mut self, name: &str, value: &str) {
        self.datagram.extend(name.bytes().chain(*b"\n"));
        self.datagram.extend((value.len() as u64).to_le_bytes());
        self.datagram.extend(value.bytes().chain(*b"\n"));
    }
}

impl Visit for Entry {
    fn record_str(&mut self, field: &Field, value: &str) {
        if field.name() == "message" {
            value.clone_into(&mut self.message);
        } else {
            let _ = write!(self.values, " {field}={value}");
            self.put(&field.name().replace('.', "_").to_ascii_uppercase(), value);
        }
    }

    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.record_str(field, &format!("{value:?}"));
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use tracing_subscriber::layer::SubscriberExt as _;

    use super::*;

    #[test]
    fn values_appear_in_message_and_as_fields() {
        let (sender, datagrams) = mpsc::channel();
        tracing::subscriber::with_default(
            tracing_subscriber::registry().with(Capture(sender)),
            || {
                tracing::warn!(network = "billing", error = %"a\nb", "failed to attach");
            },
        );

        let datagram = datagrams.try_recv().unwrap();
        for field in [
            &b"PRIORITY\n\x01\0\0\0\0\0\0\x004\n"[..],
            b"NETWORK\n\x07\0\0\0\0\0\0\0billing\n",
            b"MESSAGE\n\x2a\0\0\0\0\0\0\0failed to attach network=billing error=a\nb\n",
        ] {
            assert!(memchr::memmem::find(&datagram, field).is_some(), "{}", field.escape_ascii());
        }
    }

    struct Capture(mpsc::Sender<Vec<u8>>);

    impl<S: Subscriber> Layer<S> for Capture {
        fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
            self.0.send(Entry::new(event).datagram).unwrap();
        }
    }
}
