//! The messages from `weft up --over-ssh` on a new host to `weft node add` on the issuer.
//!
//! A message is a line of standard output with a prefix and JSON. An answer is a line of standard
//! input. The two hosts may run different releases, so both are wire format.

use std::{
    io::{self, Write},
    net::SocketAddr,
};

use anyhow::{Context as _, ensure};
use serde::{Deserialize, Serialize};

const PREFIX: &str = "weft-message ";

#[derive(Debug, Deserialize, Eq, PartialEq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Message {
    /// The host cannot reach the issuer, and waits for the [`Answer`] to its certificate request.
    Join { request: String, address: SocketAddr },
    /// The host's agent is running, and the issuer should dial it.
    Dial { address: SocketAddr },
}

#[derive(Debug, Deserialize, Eq, PartialEq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Answer {
    Admitted(String),
    Refused(String),
}

impl Message {
    /// Returns the message in `line`, or `None` if the line is text for the user.
    pub(crate) fn parse(line: &str) -> serde_json::Result<Option<Self>> {
        line.strip_prefix(PREFIX).map(serde_json::from_str).transpose()
    }

    pub(crate) fn send(&self, stdout: &mut dyn Write) -> io::Result<()> {
        writeln!(stdout, "{PREFIX}{}", serde_json::to_string(self)?)?;
        stdout.flush()
    }
}

impl Answer {
    pub(crate) fn send(&self, host: &mut impl Write) -> io::Result<()> {
        writeln!(host, "{}", serde_json::to_string(self)?)
    }

    pub(crate) fn receive() -> anyhow::Result<Self> {
        let mut line = String::new();
        let length = io::stdin().read_line(&mut line).context("cannot read the issuer's answer")?;
        ensure!(length > 0, "the SSH connection closed before the issuer answered");
        serde_json::from_str(&line).context("cannot parse the issuer's answer")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wire_format_is_stable() {
        let address = "203.0.113.2:6790".parse().unwrap();
        let mut sent = Vec::new();

        Message::Join { request: "a\nb".into(), address }.send(&mut sent).unwrap();
        Message::Dial { address }.send(&mut sent).unwrap();
        Answer::Admitted("a\nb".into()).send(&mut sent).unwrap();
        Answer::Refused("no".into()).send(&mut sent).unwrap();

        let sent = String::from_utf8(sent).unwrap();
        insta::assert_snapshot!(sent, @r#"
        weft-message {"join":{"request":"a\nb","address":"203.0.113.2:6790"}}
        weft-message {"dial":{"address":"203.0.113.2:6790"}}
        {"admitted":"a\nb"}
        {"refused":"no"}
        "#);
        let dial = sent.lines().nth(1).unwrap();
        assert_eq!(Message::parse(dial).unwrap(), Some(Message::Dial { address }));
        assert_eq!(Message::parse("Running: ufw allow 6790/udp").unwrap(), None);
    }
}
