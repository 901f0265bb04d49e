//! Follows the output of the setup script, and acts on the messages of `weft up`.

use std::{
    io::{self, BufRead as _, BufReader, Write},
    net::SocketAddr,
    process::Child,
};

use anyhow::Context as _;
use weft_api::types::{ConnectPeer, JoinRequest};
use weft_model::Label;
use weft_terminal::escape;

use crate::{
    Client,
    client::ClientError,
    setup::over_ssh::{Answer, Message},
};

/// The lines with which `node_add.sh` encloses the output of `weft up`.
const BEGIN: &[u8] = b"weft-up-begin";
const END: &[u8] = b"weft-up-end";

/// The issuer's side of the setup of one host.
pub(super) struct Dialogue<'a> {
    /// The host's SSH destination.
    pub(super) target: &'a str,
    /// This host's node name.
    pub(super) issuer: &'a Label,
    pub(super) agent: &'a Client,
}

impl Dialogue<'_> {
    /// Sends `input` to the script in `child`, and serves it until its output ends. Shows what
    /// `weft up` prints, and returns the rest of the output.
    pub(super) async fn run(&self, child: &mut Child, input: &[u8]) -> anyhow::Result<Vec<u8>> {
        let mut stdin = child.stdin.take().expect("stdin is piped");
        let stdout = child.stdout.take().expect("stdout is piped");
        // Ignore write errors: if ssh exits early, it has already printed the reason.
        let _ = stdin.write_all(input);

        let mut rest = Vec::new();
        let mut is_from_up = false;
        for line in BufReader::new(stdout).split(b'\n') {
            let line = line.context("cannot read the host's output")?;
            match line.as_slice() {
                BEGIN => is_from_up = true,
                END => is_from_up = false,
                line if is_from_up => {
                    self.serve(&String::from_utf8_lossy(line), &mut stdin).await?
                }
                b"" => {}
                line => rest.extend([line, b"\n"].concat()),
            }
        }
        Ok(rest)
    }

    /// Acts on one line of `weft up`.
    async fn serve(&self, line: &str, host: &mut impl Write) -> anyhow::Result<()> {
        match Message::parse(line).context("cannot parse a message from the host")? {
            None => self.show(line),
            Some(Message::Join { request, address }) => {
                self.show(&format!(
                    "no response from {}, which may be behind NAT or a firewall; joining over SSH",
                    self.issuer
                ));
                let answer = self.admit(&JoinRequest { request, address }).await?;
                // Ignore a write error, because the script's exit code reports a lost connection.
                let _ = answer.send(host);
            }
            Some(Message::Dial { address }) => {
                self.show(&format!("waiting for {} to connect to {address}", self.issuer));
                self.dial(address).await?;
            }
        }
        Ok(())
    }

    async fn admit(&self, join: &JoinRequest) -> Result<Answer, ClientError> {
        match self.agent.admit_join(join).await {
            Ok(admitted) => Ok(Answer::Admitted(admitted.response)),
            Err(ClientError::Refused { problem, .. }) => Ok(Answer::Refused(problem.error)),
            Err(error) => Err(error),
        }
    }

    async fn dial(&self, address: SocketAddr) -> Result<(), ClientError> {
        match self.agent.connect_peer(&ConnectPeer { address }).await {
            // The agent keeps dialling after its timeout, and the host reports whether that works.
            Ok(()) | Err(ClientError::Refused { .. }) => Ok(()),
            Err(error) => Err(error),
        }
    }

    fn show(&self, text: &str) {
        // Ignore write errors: a closed terminal must not interrupt the host's setup.
        let _ = writeln!(io::stderr(), "{}: {}", self.target, escape::line(text));
    }
}
