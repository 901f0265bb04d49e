//! Starts a command through SSH and the remote user's login shell.
//!
//! Under sudo, OpenSSH uses root's keys and configuration. If that login fails, weft runs SSH once
//! more as the user who ran sudo. The command receives no input until a login has succeeded.

use std::{
    env,
    io::{self, BufRead as _, BufReader, Read, Write as _},
    mem,
    path::Path,
    process::{Child, ChildStderr, Stdio},
    sync::mpsc::{self, Receiver},
    thread,
    time::Duration,
};

use anyhow::{Context as _, bail};
use weft_terminal::output;

use super::{Disconnected, account::Account};

/// A program that takes a shell command line as its last argument.
#[derive(Debug, Default)]
pub(super) struct Login {
    pub(super) program: String,
    pub(super) arguments: Vec<String>,
    /// Whether the program is this host's own shell.
    pub(super) is_local: bool,
    pub(super) is_under_sudo: bool,
    /// The account to retry with if the first login fails.
    pub(super) fallback: Option<Account>,
    account: Account,
    pub(super) log: Log,
}

/// Delivers the text of a login's standard error once that stream has closed. Dropping it waits
/// until the text has been forwarded.
#[derive(Debug, Default)]
pub(super) struct Log(Option<Receiver<String>>);

/// The way in which a login is connected to this process.
#[derive(Clone, Copy, Eq, PartialEq)]
pub(super) enum Mode {
    Piped,
    /// Like `Piped`, but the program ignores the signals that [interrupt](weft_terminal::interrupt)
    /// this process. The login is then still there for the clean-up.
    Shielded,
    /// Everything that the login scripts print is discarded.
    Attached(Input),
}

/// The standard input of an attached command.
#[derive(Clone, Copy, Eq, PartialEq)]
pub enum Input {
    /// A pipe, which closes when this process ends.
    Pipe,
    /// This process's standard input.
    Own,
    /// A terminal on the host, which is connected to this process's.
    Terminal,
}

impl Login {
    pub(super) fn new(program: String, arguments: Vec<String>) -> Self {
        Self { program, arguments, ..Self::default() }
    }

    pub(super) fn is_openssh(&self) -> bool {
        Path::new(&self.program).ends_with("ssh")
    }

    /// Starts `command` in `sh`, with a pipe as its standard output. Under sudo, or for an attached
    /// command, waits for the login, and tries the fallback account once if it fails.
    pub(super) fn start(&mut self, command: &str, mode: Mode) -> anyhow::Result<Child> {
        if !self.is_under_sudo && !matches!(mode, Mode::Attached(_)) {
            return self.spawn(command, mode, Stdio::inherit());
        }

        // A terminal merges both streams into the standard output.
        let marks_errors = matches!(mode, Mode::Attached(Input::Pipe | Input::Own));
        let mark = if marks_errors { format!("printf {READY} >&2; ") } else { String::new() };
        let script = format!("{mark}printf {READY}; {command}");

        let mut child = self.spawn(&script, mode, Stdio::piped())?;
        let fallback = self.fallback.take();
        self.log.0 =
            child.stderr.take().map(|stderr| forward(stderr, marks_errors.then_some(READY)));
        super::await_login(&mut child)?;
        let Err(banner) = await_ready(&mut child) else { return Ok(child) };

        // The login has failed.
        let code = child.wait()?.code();
        let log = self.log.finish();
        // Show the output, because cloud images that refuse a login print which user to log in as.
        io::stderr().write_all(&banner)?;

        // Do not try again after a signal, or if the host key has changed or is revoked. Without
        // the log, a bad key cannot be ruled out.
        let Some(log) = log else { bail!(Disconnected) };
        if code.is_none() || BAD_HOST_KEY.iter().any(|message| log.contains(message)) {
            bail!(Disconnected);
        }

        if let Some(account) = fallback {
            output::report("SSH failed as root; trying again as the user who ran sudo");
            self.account = account;
            return self.start(command, mode);
        }
        if self.is_under_sudo
            && log.contains("Permission denied")
            && env::var_os("SSH_AUTH_SOCK").is_none()
        {
            output::report(
                "sudo hides your SSH agent; if it has your key, repeat the command with \
                 `sudo --preserve-env=SSH_AUTH_SOCK`",
            );
        }
        bail!(Disconnected)
    }

    fn spawn(&self, command: &str, mode: Mode, stderr: Stdio) -> anyhow::Result<Child> {
        let mut process = self.account.command(&self.program);
        if mode == Mode::Shielded && !self.is_local {
            process = self.account.command("sh");
            process.args(["-c", r#"trap '' HUP INT TERM; exec "$0" "$@""#, &self.program]);
        }
        if self.fallback.is_some() && self.is_openssh() {
            // Set the log level. A quieter level in root's configuration could hide the warning
            // about a changed host key, which `start` looks for before it retries.
            process.arg("-oLogLevel=INFO");
            // Without a terminal, SSH would send empty passwords for root, which fail2ban counts.
            // The caller's attempt can still ask for one.
            process.args(["-oPasswordAuthentication=no", "-oKbdInteractiveAuthentication=no"]);
        }

        let mut arguments = self.arguments.clone();
        if mode == Mode::Attached(Input::Terminal) {
            // The destination is the last argument. At its usual level, OpenSSH would report the
            // end of a connection with a terminal.
            let options: &[&str] =
                if self.is_openssh() { &["-t", "-oLogLevel=ERROR"] } else { &["-t"] };
            let position = arguments.len() - 1;
            arguments.splice(position..position, options.iter().map(ToString::to_string));
        }
        let stdin = match mode {
            Mode::Attached(Input::Terminal) => Stdio::inherit(),
            Mode::Attached(Input::Own | Input::Pipe) | Mode::Piped | Mode::Shielded => {
                Stdio::piped()
            }
        };

        process
            .args(arguments)
            .arg(for_any_shell(command))
            .stdin(stdin)
            .stdout(Stdio::piped())
            .stderr(stderr)
            .spawn()
            .with_context(|| format!("cannot run {}", self.program))
    }
}

impl Log {
    /// Waits until the exited program's standard error has been forwarded, and returns its text.
    /// Returns `None` if it was not captured, or stays open for too long.
    pub(super) fn finish(&mut self) -> Option<String> {
        self.0.take()?.recv_timeout(LOG_TIMEOUT).ok()
    }
}

impl Drop for Log {
    fn drop(&mut self) {
        self.finish();
    }
}

/// Returns a command line that runs `command` in `sh`, whatever the login shell is.
///
/// Special characters are sent as octal escapes, because single quotes do not protect them: tcsh
/// rejects a newline and expands `!`, and fish unescapes a backslash.
fn for_any_shell(command: &str) -> String {
    let mut escaped = command.to_owned();
    for &byte in b"\\\n!'" {
        escaped = escaped.replace(char::from(byte), &format!(r"\0{byte:03o}"));
    }
    format!(r#"sh -c 'exec sh -c "$(printf %b "$1")"' weft '{escaped}'"#)
}

/// Reads the output up to [`READY`], and no further. If the output ends first, the error holds the
/// bytes read so far.
pub(super) fn await_ready(child: &mut Child) -> Result<(), Vec<u8>> {
    skip_past(READY, child.stdout.as_mut().expect("stdout is piped"))
}

fn skip_past(mark: &str, stream: &mut impl Read) -> Result<(), Vec<u8>> {
    let mut banner = Vec::new();
    while !banner.ends_with(mark.as_bytes()) {
        let mut byte = [0];
        stream.read_exact(&mut byte).map_err(|_| mem::take(&mut banner))?;
        banner.extend(byte);
    }
    Ok(())
}

/// Copies `stderr` to this process's standard error in a thread. If it contains `mark`, only the
/// part after that is copied. When it closes, the returned channel receives the first
/// [`MAX_LOG_BYTES`] of the copied bytes.
fn forward(mut stderr: ChildStderr, mark: Option<&'static str>) -> Receiver<String> {
    let (sender, receiver) = mpsc::channel();
    thread::spawn(move || {
        let unmarked = mark.and_then(|mark| skip_past(mark, &mut stderr).err()).unwrap_or_default();
        let mut stderr = BufReader::new(unmarked.as_slice().chain(stderr));
        let mut log = Vec::new();
        while let Ok(chunk @ [_, ..]) = stderr.fill_buf() {
            let _ = io::stderr().write_all(chunk);
            log.extend(chunk.iter().take(MAX_LOG_BYTES - log.len()));
            let length = chunk.len();
            stderr.consume(length);
        }
        let _ = sender.send(String::from_utf8_lossy_owned(log));
    });
    receiver
}

/// The output which proves that a login has succeeded, and later that its command is ready.
pub const READY: &str = "weft-ready";
/// Parts of OpenSSH's messages about a changed or revoked host key. They are never translated.
const BAD_HOST_KEY: [&str; 4] = ["HAS CHANGED", "Offending", "REVOKED", "revoked"];
const MAX_LOG_BYTES: usize = 1 << 16;
/// The time to wait for the standard error, which a proxy command can keep open after ssh exits.
const LOG_TIMEOUT: Duration = Duration::from_secs(5);

#[cfg(test)]
mod tests {
    use std::{fs, os::unix::fs::symlink};

    use weft_shell::quote;

    use super::*;

    #[test]
    fn command_line_has_nothing_that_login_shells_read_differently() {
        let text = "a!1\n2 'b' \\\\ \\c %s ä";
        let command = format!("printf %s {}", quote(text));
        let line = for_any_shell(&command);
        assert!(!["\n", "!", r"\\", r"\'"].iter().any(|it| line.contains(it)), "{line}");
        let child =
            Login::new("sh".into(), vec!["-c".into()]).start(&command, Mode::Piped).unwrap();
        assert_eq!(child.wait_with_output().unwrap().stdout, text.as_bytes());
    }

    #[test]
    fn only_the_callers_attempt_may_send_a_password() {
        let directory = tempfile::tempdir().unwrap();
        // As `ssh`, echo prints the options of an attempt.
        let ssh = directory.path().join("ssh");
        symlink("/bin/echo", &ssh).unwrap();
        let mut login = Login::new(ssh.display().to_string(), vec!["h2".into()]);

        for (fallback, allows_password) in [(Some(Account::Own), false), (None, true)] {
            login.fallback = fallback;
            let child = login.spawn("true", Mode::Piped, Stdio::null()).unwrap();
            let options = String::from_utf8(child.wait_with_output().unwrap().stdout).unwrap();
            assert_eq!(!options.contains("-oPasswordAuthentication=no"), allows_password);
        }
    }

    #[test]
    fn only_a_failed_first_login_is_repeated() {
        for (first, attempts) in [
            ("echo Permission denied >&2; exit 255", 2),
            ("echo REMOTE HOST IDENTIFICATION HAS CHANGED >&2; exit 255", 1),
            ("echo REVOKED HOST KEY DETECTED >&2; exit 255", 1),
            ("echo Please login as ubuntu; exit 142", 2),
            (r#"printf banner; sh -c "$1"; exit 255"#, 1),
        ] {
            let count = tempfile::NamedTempFile::new().unwrap();
            let script = format!(r#"[ -s "$0" ] && echo >>"$0" && exit 255; echo >>"$0"; {first}"#);
            let arguments = vec!["-c".into(), script, count.path().display().to_string()];
            let mut login = Login::new("sh".into(), arguments);
            (login.is_under_sudo, login.fallback) = (true, Some(Account::Own));
            for expected in [attempts, attempts + 1] {
                if let Ok(child) = login.start("printf out", Mode::Piped) {
                    assert_eq!(child.wait_with_output().unwrap().stdout, b"out");
                }
                assert_eq!(fs::read(count.path()).unwrap().len(), expected, "{first}");
            }
        }
    }
}
