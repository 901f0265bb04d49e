//! Runs shell scripts on other hosts over SSH, or on this host.
//!
//! [`Ssh`] is the option `--ssh`, and gives a [`Shell`] on a host. A shell runs a [`Script`] as
//! root, starts a program that outlasts a signal, or runs one command [`Attached`] to the user.

mod attached;
mod destinations;
mod login;
mod account;
mod session;

use std::{
    cell::RefCell,
    env,
    ffi::OsStr,
    io::{self, Write as _},
    os::fd::AsFd as _,
    process::Child,
};

use anyhow::{Context as _, bail, ensure};
use clap::{
    Arg, Args, Command,
    builder::{StringValueParser, TypedValueParser},
    parser::ValueSource,
};
use nix::poll::{PollFd, PollFlags, poll};
use weft_api::types::NodeStatus;
use weft_shell::{ShellCommand, quote};

use self::{
    account::Account,
    login::{Login, Mode},
    session::Session,
};
pub use self::{
    attached::{Attached, Exited},
    destinations::{Destination, Destinations},
    login::{Input, READY},
};
use weft_terminal::interrupt;

#[derive(Args, Debug)]
pub struct Ssh {
    /// SSH command, with options separated by spaces
    #[arg(long, value_name = "COMMAND", default_value = "ssh", env = "WEFT_SSH")]
    #[arg(value_parser = SshParser)]
    ssh: SshCommand,
}

#[derive(Clone, Debug)]
struct SshCommand {
    text: String,
    /// Whether neither `--ssh` nor `WEFT_SSH` is set.
    is_default: bool,
}

#[derive(Clone)]
struct SshParser;

impl TypedValueParser for SshParser {
    type Value = SshCommand;

    fn parse_ref(
        &self,
        command: &Command,
        arg: Option<&Arg>,
        value: &OsStr,
    ) -> Result<SshCommand, clap::Error> {
        self.parse_ref_(command, arg, value, ValueSource::CommandLine)
    }

    fn parse_ref_(
        &self,
        command: &Command,
        arg: Option<&Arg>,
        value: &OsStr,
        source: ValueSource,
    ) -> Result<SshCommand, clap::Error> {
        let text = StringValueParser::new().parse_ref(command, arg, value)?;
        Ok(SshCommand { text, is_default: source == ValueSource::DefaultValue })
    }
}

impl Ssh {
    /// Returns a shell on `destination`, which has the form `[USER@]HOST`.
    pub fn to(&self, destination: &str) -> anyhow::Result<Shell> {
        ensure!(
            !destination.is_empty() && !destination.starts_with('-'),
            "invalid SSH destination {destination:?}; pass SSH options with --ssh"
        );

        let mut words = self.ssh.text.split_whitespace().map(str::to_owned);
        let mut login = Login::new(words.next().context("--ssh is empty")?, words.collect());
        if login.is_openssh() {
            // Append the timeouts so that `--ssh` can override them: ssh uses the first value of an
            // option.
            login.arguments.extend(SSH_TIMEOUTS.map(str::to_owned));
            login.is_under_sudo = Account::sudo_caller().is_some();
            login.fallback = self.fallback();
        }
        login.arguments.push(destination.to_owned());
        Ok(Shell::new(login))
    }

    /// Adds this option to a command that a message suggests, unless the environment has it.
    pub fn add_to(&self, command: ShellCommand) -> ShellCommand {
        let is_implied =
            self.ssh.is_default || env::var("WEFT_SSH").is_ok_and(|text| text == self.ssh.text);
        command.option("ssh", (!is_implied).then_some(&self.ssh.text))
    }

    /// Returns the words with which the user can log in to `destination`, for a message.
    pub fn words(&self, destination: &str) -> Vec<String> {
        self.ssh.text.split_whitespace().chain([destination]).map(str::to_owned).collect()
    }

    /// Returns the user who ran sudo, whose account is tried if root cannot log in. Returns `None`
    /// without sudo, or with a custom SSH command.
    fn fallback(&self) -> Option<Account> {
        let caller = Account::sudo_caller();
        if self.ssh.is_default { caller } else { None }
    }
}

/// A shell on one host.
#[derive(Debug)]
pub struct Shell {
    session: RefCell<Option<Session>>,
    login: RefCell<Login>,
}

impl Shell {
    pub fn local() -> Self {
        let mut login = Login::new("sh".into(), vec!["-c".into()]);
        login.is_local = true;
        Self::new(login)
    }

    pub fn is_local(&self) -> bool {
        self.login.borrow().is_local
    }

    fn new(login: Login) -> Self {
        Self { session: RefCell::default(), login: login.into() }
    }

    /// Runs `script` as root and returns its standard output. Its standard error goes to the user.
    pub fn run(
        &self,
        script: &Script,
        arguments: &[&str],
        input: &[u8],
    ) -> anyhow::Result<Vec<u8>> {
        let session = match self.session.take().and_then(Session::if_open) {
            Some(open) => open,
            None => Session::new(self.start(&session::command())?),
        };

        let mut slot = self.session.borrow_mut();
        let (code, output) = slot.insert(session).run(&script.command(arguments), input)?;
        script.result(code, output)
    }

    /// Starts `script` in a process of its own, with pipes as its standard input and output.
    pub fn spawn(&self, script: &Script, arguments: &[&str]) -> anyhow::Result<Child> {
        self.start(&script.command(arguments))
    }

    fn start(&self, command: &str) -> anyhow::Result<Child> {
        self.login.borrow_mut().start(command, Mode::Piped)
    }

    /// Starts `command` as the SSH user, with pipes as its standard input and output. SSH ignores
    /// the signals that [`interrupt`] this process, so the login is still there for the clean-up.
    pub fn start_shielded(&self, command: &str) -> anyhow::Result<Child> {
        self.login.borrow_mut().start(command, Mode::Shielded)
    }
}

/// Waits for the first output of a login, or for its end. A signal ends the login, which may be
/// asking for a password.
fn await_login(child: &mut Child) -> anyhow::Result<()> {
    while !has_output(child) {
        if let Err(interrupted) = interrupt::check() {
            child.kill()?;
            return Err(interrupted.into());
        }
    }
    Ok(())
}

/// Waits briefly, and returns whether a read of the child's output would not block.
fn has_output(child: &Child) -> bool {
    let stdout = child.stdout.as_ref().expect("stdout is piped");
    let mut descriptors = [PollFd::new(stdout.as_fd(), PollFlags::POLLIN)];
    poll(&mut descriptors, SIGNAL_POLL_MS).is_ok_and(|ready| ready > 0)
}

/// Returns the error for a login that has ended with `code` before it was ready.
fn login_failure(code: Option<i32>, failures: &[(i32, &'static str)]) -> anyhow::Error {
    match failures.iter().find(|(known, _)| Some(*known) == code) {
        Some((_, reason)) => anyhow::Error::msg(*reason),
        None => Disconnected.into(),
    }
}

/// A shell script and the meaning of its exit codes.
pub struct Script {
    pub text: &'static str,
    pub failures: &'static [(i32, &'static str)],
}

impl Script {
    /// Waits until `child`, which runs this script, has exited. Returns its standard output, of which
    /// the caller has already read `output`.
    pub fn finish(&self, child: Child, mut output: Vec<u8>) -> anyhow::Result<Vec<u8>> {
        let ended = child.wait_with_output().context("cannot wait for the shell to exit")?;
        output.extend(ended.stdout);
        self.result(ended.status.code(), output)
    }

    fn command(&self, arguments: &[&str]) -> String {
        let words = ["sh", "-c", AS_ROOT, "weft", self.text];
        words.iter().chain(arguments).map(|word| quote(word)).collect::<Vec<_>>().join(" ")
    }

    /// Returns `output` if the script succeeded, or the error that its exit code stands for. Code
    /// 255 is ssh's own failure, and `None` means that the exit code is unknown.
    fn result(&self, code: Option<i32>, output: Vec<u8>) -> anyhow::Result<Vec<u8>> {
        let code = match code {
            Some(0) => return Ok(output),
            None | Some(255) => bail!(Disconnected),
            Some(NEEDS_TERMINAL) => bail!(
                "sudo requires a terminal there; log in as root, or add `Defaults:USER !requiretty` \
                 with `visudo` on that host"
            ),
            Some(code) => code,
        };

        if let Some((_, reason)) = self.failures.iter().find(|(known, _)| *known == code) {
            bail!("{reason}");
        }
        // Show the output, because cloud images that refuse a login print which user to log in as.
        io::stderr().write_all(&output)?;
        bail!("see the output above")
    }
}

/// The error for a script whose result is unknown.
#[derive(Debug, thiserror::Error)]
#[error("the connection failed or was lost")]
pub struct Disconnected;

/// Returns the host's own entry in the output of `weft nodes --format json`. The login shell may
/// print any text before and after the list.
pub fn own_node(output: &[u8]) -> Option<NodeStatus> {
    memchr::memchr_iter(b'[', output).find_map(|start| {
        let mut values = serde_json::Deserializer::from_slice(&output[start..]).into_iter();
        let nodes: Vec<NodeStatus> = values.next()?.ok()?;
        nodes.into_iter().find(|node| node.this)
    })
}

/// The exit code of every script if the user cannot become root.
pub const NOT_ROOT: i32 = 77;
/// The exit code if sudo has the option `requiretty`. weft cannot allocate a terminal, because that
/// would corrupt the binary on standard input.
const NEEDS_TERMINAL: i32 = 76;

/// A shell wrapper that runs the script in its first argument as root. It uses `sudo -n`, because
/// standard input carries the binary and is not available for a password prompt.
const AS_ROOT: &str = r#"script=$1; shift; sudo=
if [ "$(id -u)" != 0 ]; then
  sudo="sudo -n"
  if ! error=$(LC_ALL=C $sudo true 2>&1 </dev/null); then
    echo "$error" >&2
    case $error in *"must have a tty"*) exit 76 ;; *) exit 77 ;; esac
  fi
fi
exec $sudo sh -c "$script" weft "$@""#;

/// The time between two checks for a signal, while waiting for a login.
const SIGNAL_POLL_MS: u8 = 200;

/// The timeout options for OpenSSH. Without them, it waits for minutes to reach a dead host, and
/// for hours if a host dies later.
const SSH_TIMEOUTS: [&str; 2] = ["-oConnectTimeout=30", "-oServerAliveInterval=15"];

#[cfg(test)]
mod tests {
    use clap::FromArgMatches as _;

    use super::*;

    #[test]
    fn only_ssh_itself_gets_timeouts() {
        let arguments =
            |ssh| parse(&["--ssh", ssh]).to("h2").unwrap().login.get_mut().arguments.join(" ");
        assert_eq!(arguments("/bin/ssh -p 2"), format!("-p 2 {} h2", SSH_TIMEOUTS.join(" ")));
        assert_eq!(arguments("tsh ssh"), "ssh h2");
        assert!(parse(&[]).to("-v").is_err());
    }

    #[test]
    fn explicit_ssh_differs_from_the_default() {
        assert_eq!(parse(&[]).ssh.is_default, env::var_os("WEFT_SSH").is_none());
        assert!(!parse(&["--ssh", "ssh"]).ssh.is_default);
    }

    fn parse(arguments: &[&str]) -> Ssh {
        let command = Ssh::augment_args(Command::new("add").no_binary_name(true));
        Ssh::from_arg_matches(&command.get_matches_from(arguments)).unwrap()
    }
}
