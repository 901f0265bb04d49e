//! Reads the text files that users supply: the configuration, join tokens, backups and CA keys.
//!
//! A wrong path can name a device or a named pipe, so the size and the waiting time are bounded.
//! Files saved on Windows are accepted, with CRLF line ends, a byte order mark or UTF-16.

use std::{
    fs::File,
    io::{self, ErrorKind, Read},
    os::{fd::AsFd as _, unix::fs::OpenOptionsExt as _},
    path::Path,
    time::{Duration, Instant},
};

use nix::{
    errno::Errno,
    fcntl::OFlag,
    poll::{PollFd, PollFlags, poll},
};

/// The maximum size of a file. The largest valid input is the backup of a long-lived cluster.
const MAX_BYTES: usize = 16 << 20;

/// The time in milliseconds that another process has to open a named pipe for writing.
const WRITER_TIMEOUT_MS: u16 = 2_000;

/// The maximum time to read a pipe or device. The writer may be `ssh`, prompting for a password.
const READ_TIMEOUT: Duration = Duration::from_mins(1);

/// Reads the file at `path`.
pub fn read(path: &Path) -> io::Result<String> {
    // Without `O_NONBLOCK`, opening a named pipe blocks until it has a writer.
    let flags = OFlag::O_NONBLOCK | OFlag::O_NOCTTY;
    let file = File::options().read(true).custom_flags(flags.bits()).open(path)?;
    read_from(Timed { file, deadline: Instant::now() + READ_TIMEOUT })
}

/// Reads a file of the system, such as one in `/proc`, replacing bytes that are not UTF-8. Linux
/// allows such bytes in paths and in the names of processes and interfaces.
pub fn read_lossy(path: impl AsRef<Path>) -> io::Result<String> {
    Ok(String::from_utf8_lossy_owned(std::fs::read(path)?))
}

/// Reads `source` to its end.
pub fn read_from(source: impl Read) -> io::Result<String> {
    let mut bytes = Vec::new();
    source.take(MAX_BYTES as u64 + 1).read_to_end(&mut bytes)?;
    if bytes.len() > MAX_BYTES {
        let why = format!("the input is larger than {} MiB", MAX_BYTES >> 20);
        return Err(io::Error::new(ErrorKind::FileTooLarge, why));
    }
    let text = decode(&bytes).ok_or_else(|| {
        io::Error::new(ErrorKind::InvalidData, "the input is not text in UTF-8 or UTF-16")
    })?;
    Ok(text.replace("\r\n", "\n"))
}

/// Decodes UTF-8, or UTF-16 with a byte order mark as PowerShell writes it.
fn decode(bytes: &[u8]) -> Option<String> {
    let (text, _, is_malformed) = encoding_rs::UTF_8.decode(bytes);
    // Reject NUL bytes, or UTF-16 without a byte order mark would pass as UTF-8.
    (!is_malformed && !text.contains('\0')).then(|| text.into_owned())
}

/// A non-blocking file that is read until a deadline.
struct Timed {
    file: File,
    deadline: Instant,
}

impl Read for Timed {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while Instant::now() < self.deadline {
            let mut files = [PollFd::new(self.file.as_fd(), PollFlags::POLLIN)];
            let is_ready = match poll(&mut files, WRITER_TIMEOUT_MS) {
                Err(Errno::EINTR) => continue,
                ready => ready? > 0,
            };
            match self.file.read(buffer) {
                // End-of-file without a hang-up from `poll` means that the pipe never had a writer
                // (fifo(7)).
                Ok(0) if !is_ready => {
                    return Err(io::Error::other("it is a named pipe that no process writes to"));
                }
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                read => return read,
            }
        }
        let why = format!("the input did not end within {} s", READ_TIMEOUT.as_secs());
        Err(io::Error::new(ErrorKind::TimedOut, why))
    }
}

#[cfg(test)]
mod tests {
    use std::{io::Write as _, os::fd::AsRawFd as _};

    use nix::{sys::stat::Mode, unistd::mkfifo};

    use super::*;

    #[test]
    fn windows_encodings_are_decoded() {
        let text = "\u{feff}ä = 1\r\nb\r\n";
        let little: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let big: Vec<u8> = text.encode_utf16().flat_map(u16::to_be_bytes).collect();
        for bytes in [text.as_bytes(), &little, &big] {
            assert_eq!(read_from(bytes).unwrap(), "ä = 1\nb\n");
        }
        for bad in [&b"caf\xe9"[..], b"a\0b\0", &little[..5]] {
            assert!(read_from(bad).unwrap_err().to_string().contains("UTF-8"), "{bad:?}");
        }
    }

    #[test]
    fn endless_input_is_refused() {
        assert_eq!(read_from(io::repeat(b'a')).unwrap_err().kind(), ErrorKind::FileTooLarge);
    }

    #[test]
    fn pipe_is_read_but_never_blocks_forever() {
        let (reader, mut writer) = io::pipe().unwrap();
        let path = format!("/proc/self/fd/{}", reader.as_raw_fd());
        writer.write_all(b"token").unwrap();
        drop(writer);
        assert_eq!(read(Path::new(&path)).unwrap(), "token");

        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("pipe");
        mkfifo(&path, Mode::S_IRWXU).unwrap();
        assert!(read(&path).unwrap_err().to_string().contains("named pipe"));

        let flags = OFlag::O_NONBLOCK.bits();
        let file = File::options().read(true).write(true).custom_flags(flags).open(path).unwrap();
        let idle = Timed { file, deadline: Instant::now() + Duration::from_millis(1) };
        assert_eq!(read_from(idle).unwrap_err().kind(), ErrorKind::TimedOut);
    }
}
