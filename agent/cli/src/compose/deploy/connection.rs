//! Runs shell functions on one host, through one login that holds the host's deployment lock.
//!
//! The functions are in three scripts. `user.sh` runs as the SSH user, and `data.sh` and `files.sh`
//! run as root.

use std::{cell::RefCell, io};

use anyhow::{Context as _, bail, ensure};
use serde::{Serialize, de::DeserializeOwned};
use weft_host::container::host_file::node_variable;
use weft_model::{NodeId, command, shell::quote};

use super::planner::Content;
use crate::common::remote::{Channel, Reply, Shell};

const LOGIN: &str = include_str!("scripts/login.sh");
const USER: &str = include_str!("scripts/user.sh");
const FILES: &str = include_str!("scripts/files.sh");
const DATA: &str = include_str!("scripts/data.sh");

const LOGIN_FAILURES: &[(i32, &str)] = &[
    (
        80,
        "the host runs another node, or a release before 0.6.0; pass its SSH destination with --host NODE=USER@HOST",
    ),
    (81, "another deployment is in progress there; wait until it has ended"),
    (
        82,
        "the user cannot reach Docker; start it, add the user to the group docker, or allow `sudo docker` without a password",
    ),
    (83, "Docker cannot import the image that reads volumes; see the output above"),
];

/// A login to one host, which holds that host's deployment lock.
pub(super) struct Connection {
    /// The channel to the remote shell. `None` after a failed transfer or reconnection.
    channel: RefCell<Option<Channel>>,
    shell: Shell,
    setup: String,
    project: String,
}

/// The state of a path, and of its file system.
#[derive(Clone, Default)]
pub(super) struct Probe {
    pub(super) content: Content,
    pub(super) is_file: bool,
    /// Whether the path is a symbolic link, a mount point or network storage. weft does not move
    /// such a path aside when its data becomes outdated.
    pub(super) is_fixed: bool,
    pub(super) free_bytes: u64,
    /// The directory for storing copies. It is on the path's file system, so a copy can be renamed
    /// to the path.
    pub(super) store: String,
}

impl Connection {
    /// Logs in to a host and takes its deployment lock. Fails if the host does not run `node`, or
    /// if another deployment holds the lock.
    pub(super) fn open(shell: Shell, node: NodeId, project: &str) -> anyhow::Result<Self> {
        let scripts = command!(
            "export WEFT_USER_SCRIPT={} WEFT_DATA_SCRIPT={} WEFT_FILES_SCRIPT={}",
            USER,
            DATA,
            FILES
        );
        let setup = format!("node_variable={}\n{LOGIN}\n{scripts}", node_variable(node));
        let connection =
            Self { channel: RefCell::default(), shell, setup, project: project.into() };
        connection.reconnect()?;
        Ok(connection)
    }

    /// Logs in again if the connection is lost. Use this only to clean up, because the deployment
    /// lock was released with the lost connection.
    pub(super) fn recover(&self) -> anyhow::Result<()> {
        self.user(&["true"]).map(drop).or_else(|_| self.reconnect())
    }

    /// Runs a function of `user.sh`, or a program.
    pub(super) fn user(&self, arguments: &[&str]) -> anyhow::Result<String> {
        Ok(text(&self.user_with_input(arguments, &[])?))
    }

    pub(super) fn user_with_input(
        &self,
        arguments: &[&str],
        input: &[u8],
    ) -> anyhow::Result<Vec<u8>> {
        self.user_streaming(arguments, &mut |writer| Ok(writer.write_all(input)?))
    }

    /// Runs a function of `user.sh`, whose input `write` produces.
    pub(super) fn user_streaming(
        &self,
        arguments: &[&str],
        write: Producer<'_>,
    ) -> anyhow::Result<Vec<u8>> {
        self.run(&user_command(arguments), write)
    }

    pub(super) fn docker(&self, arguments: &[&str]) -> anyhow::Result<String> {
        self.user(&[&["run_docker"], arguments].concat())
    }

    /// Runs a function of `data.sh`.
    pub(super) fn root(&self, arguments: &[&str]) -> anyhow::Result<String> {
        Ok(text(&self.run(&self.root_command(arguments), &mut |_| Ok(()))?))
    }

    /// Runs a function of `files.sh` on the project's `directory`.
    pub(super) fn files(
        &self,
        directory: &str,
        arguments: &[&str],
        write: Producer<'_>,
    ) -> anyhow::Result<Vec<u8>> {
        let arguments = quote_all(&[&[directory], arguments].concat());
        self.run(
            &format!(
                r#"{RUN_USER} as_writer bash --norc -c "$WEFT_FILES_SCRIPT" weft {arguments}"#
            ),
            write,
        )
    }

    pub(super) fn write_record(&self, name: &str, record: &impl Serialize) -> anyhow::Result<()> {
        let json = serde_json::to_vec(record)?;
        let command = self.root_command(&["write_record", name, &json.len().to_string()]);
        self.run(&command, &mut |writer| Ok(writer.write_all(&json)?)).map(drop)
    }

    /// Returns the state of each path. `directory` is the project's directory on the host.
    pub(super) fn probe(&self, directory: &str, paths: &[&str]) -> anyhow::Result<Vec<Probe>> {
        let output = self.root(&[&["probe", directory], paths].concat())?;
        let probes: Vec<Probe> = output.lines().filter_map(Probe::parse).collect();
        ensure!(probes.len() == paths.len(), "unexpected description of paths: {output}");
        Ok(probes)
    }

    /// Streams `path` into the directory `store` on the host `to`, and reports the bytes sent so
    /// far to `progress`. The data passes through this process.
    pub(super) fn send(
        &self,
        path: &str,
        to: &Self,
        store: &str,
        progress: &mut dyn FnMut(u64),
    ) -> anyhow::Result<()> {
        let receive = to.root_command(&["receive", store]);
        self.relay(&self.root_command(&["send", path]), to, &receive, progress).map(drop)
    }

    /// Like [`Self::send`], but connects two functions of `user.sh`. Returns the second's output.
    pub(super) fn pipe(
        &self,
        producer: &[&str],
        to: &Self,
        consumer: &[&str],
        progress: &mut dyn FnMut(u64),
    ) -> anyhow::Result<String> {
        Ok(text(&self.relay(&user_command(producer), to, &user_command(consumer), progress)?))
    }

    fn relay(
        &self,
        producer: &str,
        to: &Self,
        consumer: &str,
        progress: &mut dyn FnMut(u64),
    ) -> anyhow::Result<Vec<u8>> {
        // Take the channel, and put it back only on success. After a failure the sender may still
        // be writing, and dropping its channel terminates it.
        let mut source = self.channel.take().context(CLOSED)?;
        source.start(producer)?;
        source.close_input()?;

        let mut sent_bytes = 0;
        let output = to.run(consumer, &mut |destination| loop {
            match source.read()? {
                Reply::Output(bytes) => {
                    destination.write_all(&bytes)?;
                    sent_bytes += bytes.len() as u64;
                    progress(sent_bytes);
                }
                Reply::Exit(0) => return Ok(()),
                Reply::Exit(_) => bail!("cannot read the source; see the output above"),
            }
        })?;

        self.channel.replace(Some(source));
        Ok(output)
    }

    fn reconnect(&self) -> anyhow::Result<()> {
        self.channel.take();
        self.channel.replace(Some(Channel::open(&self.shell, &self.setup, LOGIN_FAILURES)?));
        Ok(())
    }

    fn root_command(&self, arguments: &[&str]) -> String {
        let arguments = quote_all(&[&[self.project.as_str()], arguments].concat());
        format!(r#"{RUN_USER} as_root bash --norc -c "$WEFT_DATA_SCRIPT" weft {arguments}"#)
    }

    fn run(&self, command: &str, write: Producer<'_>) -> anyhow::Result<Vec<u8>> {
        let mut channel = self.channel.borrow_mut();
        let channel = channel.as_mut().context(CLOSED)?;
        channel.start(command)?;

        // Finish the command even if writing its input fails, so that the channel is ready for the
        // next command.
        let written = write(&mut Input(channel));
        let output = channel.finish();
        written.and(output)
    }
}

/// Writes the standard input of a remote command.
pub(super) type Producer<'a> = &'a mut dyn FnMut(&mut dyn io::Write) -> anyhow::Result<()>;

struct Input<'a>(&'a mut Channel);

impl io::Write for Input<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.write(bytes).map_err(io::Error::other)?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The command that runs `user.sh`. Without `--norc`, bash would read `.bashrc` under SSH, and its
/// output would mix with the function's output.
const RUN_USER: &str = r#"exec bash --norc -c "$WEFT_USER_SCRIPT" weft"#;
const CLOSED: &str = "the connection is closed";

impl Probe {
    /// Parses a line of the form `CONTENT KIND FREE_BYTES STORE`. Returns `None` if it is
    /// malformed.
    fn parse(line: &str) -> Option<Self> {
        let mut fields = line.splitn(4, ' ');
        let content = match fields.next()? {
            "missing" => Content::Missing,
            "placeholder" => Content::Placeholder,
            "empty" => Content::Empty,
            "filled" => Content::Filled,
            _ => return None,
        };
        let kind = fields.next()?;
        Some(Self {
            content,
            is_file: kind == "file",
            is_fixed: kind == "fixed",
            free_bytes: fields.next()?.parse().ok()?,
            store: fields.next()?.into(),
        })
    }
}

pub(super) fn parse_lines<T: DeserializeOwned>(output: &str) -> anyhow::Result<Vec<T>> {
    output
        .lines()
        .map(|line| serde_json::from_str(line).context("cannot parse Docker's output"))
        .collect()
}

fn user_command(arguments: &[&str]) -> String {
    format!("{RUN_USER} {}", quote_all(arguments))
}

fn quote_all(words: &[&str]) -> String {
    Vec::from_iter(words.iter().map(|word| quote(word))).join(" ")
}

fn text(output: &[u8]) -> String {
    String::from_utf8_lossy(output).trim_end_matches('\n').into()
}
