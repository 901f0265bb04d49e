//! Streams the input and output of any number of commands through one login, as the SSH user.
//!
//! A request is a line with the escaped command, followed by its input in chunks. Each chunk starts
//! with a line that has its size, and an empty chunk is the last. The reply is the command's output,
//! a random boundary and the exit code. A command must read its input before it prints much.

use std::{
    io::{Read as _, Write as _},
    process::Child,
};

use memchr::memmem;

use super::{Disconnected, Shell};

/// The shell loop that runs on the remote host. It first prints an empty reply with exit code 0 to
/// confirm the login. Then it runs each requested command with the chunks as its input, discards
/// any input that the command left unread, and prints the boundary and the exit code.
const SERVER: &str = r#"printf '%s000' "$boundary"
while read -r command; do
  while read -r size && [ "$size" != 0 ]; do head -c "$size"; done | {
    sh -c "$(printf %b "$command")"
    code=$?
    cat >/dev/null
    printf '%s%03d' "$boundary" $code
  }
done"#;
const CODE_DIGITS: usize = 3;
/// The amount of input to buffer before sending a chunk. It is large because the remote end starts
/// a process for each chunk.
const CHUNK_BYTES: usize = 4 << 20;

pub(crate) struct Channel {
    child: Child,
    boundary: String,
    /// Output that has been read, but not returned.
    unread: Vec<u8>,
    /// Input that does not fill a chunk yet.
    unsent: Vec<u8>,
}

/// The next part of a command's result.
pub(crate) enum Reply {
    Output(Vec<u8>),
    Exit(i32),
}

impl Channel {
    /// Logs in and runs `setup`, whose exported variables and open files every command inherits.
    /// `failures` explains its exit codes.
    pub(crate) fn open(
        shell: &Shell,
        setup: &str,
        failures: &[(i32, &'static str)],
    ) -> anyhow::Result<Self> {
        let boundary = format!("weft-{:032x}", rand::random::<u128>());
        let child = shell.start(&format!("{setup}\nboundary={boundary}\n{SERVER}"))?;
        let mut channel = Self { child, boundary, unread: Vec::new(), unsent: Vec::new() };

        // Wait for the first reply, which confirms the login. Discard its output, which is only the
        // login shell's banner.
        if channel.read_all().is_ok() {
            return Ok(channel);
        }

        let code = channel.child.wait()?.code();
        match failures.iter().find(|(known, _)| Some(*known) == code) {
            Some((_, reason)) => Err(anyhow::Error::msg(*reason)),
            None => Err(Disconnected.into()),
        }
    }

    pub(crate) fn start(&mut self, command: &str) -> Result<(), Disconnected> {
        let escaped = command.replace('\\', r"\\").replace('\n', r"\n");
        self.send(format!("{escaped}\n").as_bytes())
    }

    pub(crate) fn write(&mut self, input: &[u8]) -> Result<(), Disconnected> {
        self.unsent.extend_from_slice(input);
        if self.unsent.len() >= CHUNK_BYTES {
            self.send_chunk()?;
        }
        Ok(())
    }

    pub(crate) fn close_input(&mut self) -> Result<(), Disconnected> {
        if !self.unsent.is_empty() {
            self.send_chunk()?;
        }
        self.send(b"0\n")
    }

    /// Waits for the next part of the command's output, or for its exit code once the output has
    /// ended.
    pub(crate) fn read(&mut self) -> Result<Reply, Disconnected> {
        let trailer_bytes = self.boundary.len() + CODE_DIGITS;
        loop {
            // Hold back the bytes that may be the start of the boundary.
            let output_bytes = memmem::find(&self.unread, self.boundary.as_bytes())
                .unwrap_or_else(|| self.unread.len().saturating_sub(self.boundary.len()));
            if output_bytes > 0 {
                let rest = self.unread.split_off(output_bytes);
                return Ok(Reply::Output(std::mem::replace(&mut self.unread, rest)));
            }

            // No output precedes the boundary, so parse the exit code after it if all its digits
            // have arrived.
            if let Some(digits) = self.unread.get(self.boundary.len()..trailer_bytes) {
                let code = String::from_utf8_lossy(digits).parse().map_err(|_| Disconnected)?;
                self.unread.clear();
                return Ok(Reply::Exit(code));
            }

            let mut buffer = [0; 1 << 16];
            match self.child.stdout.as_mut().expect("stdout is piped").read(&mut buffer) {
                Ok(0) | Err(_) => return Err(Disconnected),
                Ok(length) => self.unread.extend_from_slice(&buffer[..length]),
            }
        }
    }

    /// Ends the command's input, and returns its output if it succeeds.
    pub(crate) fn finish(&mut self) -> anyhow::Result<Vec<u8>> {
        self.close_input()?;
        self.read_all()
    }

    fn read_all(&mut self) -> anyhow::Result<Vec<u8>> {
        let mut output = Vec::new();
        loop {
            match self.read()? {
                Reply::Output(bytes) => output.extend(bytes),
                Reply::Exit(0) => return Ok(output),
                Reply::Exit(_) => anyhow::bail!("see the output above"),
            }
        }
    }

    fn send_chunk(&mut self) -> Result<(), Disconnected> {
        let chunk = std::mem::take(&mut self.unsent);
        self.send(format!("{}\n", chunk.len()).as_bytes())?;
        self.send(&chunk)
    }

    fn send(&mut self, bytes: &[u8]) -> Result<(), Disconnected> {
        let requests = self.child.stdin.as_mut().expect("stdin is piped");
        requests.write_all(bytes).map_err(|_| Disconnected)
    }
}

impl Drop for Channel {
    fn drop(&mut self) {
        // Close the output too, or a command that is still printing would never exit.
        self.child.stdout.take();
        let _ = self.child.wait();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_stream_through_one_login() {
        let mut channel = Channel::open(&Shell::local(), "echo banner; export A=1", &[]).unwrap();

        channel.start("exit 7").unwrap();
        channel.write(&vec![b'\n'; CHUNK_BYTES]).unwrap();
        assert!(channel.finish().is_err());

        channel.start("printf $A\ncat; head -c 200000 /dev/zero").unwrap();
        channel.write(b"\xff\n0\n").unwrap();
        assert_eq!(channel.finish().unwrap(), [&b"1\xff\n0\n"[..], &[0; 200_000]].concat());
    }

    #[test]
    fn failed_setup_is_explained() {
        let open = |setup| Channel::open(&Shell::local(), setup, &[(80, "busy")]).err().unwrap();

        assert_eq!(open("exit 80").to_string(), "busy");
        assert!(open("exit 0").is::<Disconnected>());
    }
}
