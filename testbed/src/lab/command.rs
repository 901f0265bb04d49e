use std::{
    fmt,
    process::{Command, Stdio},
    time::{Duration, Instant},
};

use anyhow::Context as _;

/// The result of a finished command, whether it succeeded or not.
#[derive(Clone, Debug)]
pub struct Ran {
    /// The command line, for error messages.
    pub line: String,
    /// The exit code, or 128 plus the signal number if the command was killed.
    pub code: i32,
    pub stdout: String,
    pub stderr: String,
    pub took: Duration,
}

impl Ran {
    /// Runs `command` to completion. `line` describes the command in error messages.
    ///
    /// # Errors
    ///
    /// Fails if the command cannot be started.
    pub(crate) fn run(mut command: Command, line: String) -> anyhow::Result<Self> {
        let start = Instant::now();
        let output = command
            .stdin(Stdio::null())
            .output()
            .with_context(|| format!("cannot start `{line}`"))?;
        Ok(Self {
            line,
            code: exit_code(output.status),
            stdout: String::from_utf8_lossy_owned(output.stdout),
            stderr: String::from_utf8_lossy_owned(output.stderr),
            took: start.elapsed(),
        })
    }

    /// Returns the command's stdout without trailing whitespace.
    ///
    /// # Errors
    ///
    /// Fails if the exit code is not 0. The error includes the command line and its output.
    pub fn ok(self) -> anyhow::Result<String> {
        anyhow::ensure!(self.code == 0, "{self}");
        Ok(self.stdout.trim_end().to_owned())
    }

    /// Checks that the command failed with exit code `code`, and returns its stderr.
    ///
    /// # Errors
    ///
    /// Fails if the exit code differs or stderr lacks one of `words`.
    pub fn refused(self, code: i32, words: &[&str]) -> anyhow::Result<String> {
        anyhow::ensure!(self.code == code, "expected exit code {code}: {self}");
        for word in words {
            anyhow::ensure!(self.stderr.contains(word), "stderr does not contain {word:?}: {self}");
        }
        Ok(self.stderr)
    }
}

impl fmt::Display for Ran {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { line, code, stdout, stderr, took } = self;
        write!(f, "`{line}` exited with code {code} after {took:.1?}")?;
        for (stream, text) in [("stdout", stdout), ("stderr", stderr)] {
            if !text.trim().is_empty() {
                write!(f, "\n  {stream}: {}", text.trim_end().replace('\n', "\n          "))?;
            }
        }
        Ok(())
    }
}

fn exit_code(status: std::process::ExitStatus) -> i32 {
    use std::os::unix::process::ExitStatusExt as _;

    status.code().unwrap_or_else(|| 128 + status.signal().unwrap_or_default())
}
