use std::{
    io::Write,
    path::{Path, PathBuf},
    str::FromStr,
};

use anyhow::Context;
use clap::Args;
use serde_json::json;
use weft_api::progress;
use weft_gossip::identity::{Identity, InvalidToken, Token};
use weft_host::{
    advertise::{Advertise, AdvertiseOption, Selector},
    config,
    join::{Joined, Plan},
    underlay_address,
};
use weft_model::Label;
use weft_terminal::output::{self, Output};
use weft_vxlan::UnderlayError;

use super::over_ssh::{Answer, Message};
use crate::read_input;

/// Join a cluster without starting the agent (see `weft up`)
///
/// Requests a certificate from an issuer named in the token, and writes this node's identity to the
/// state directory. The agent does not need to be running. Start it afterwards, or use `weft up` to
/// do both.
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  ssh h1 weft token create | weft join - --advertise 192.0.2.12
  weft join --token-file /run/secrets/weft-token
  systemctl start weft")]
pub(crate) struct Join {
    /// Join token from `weft token create`, or - for standard input. Other users of this host can
    /// see a token passed as an argument
    #[arg(required_unless_present = "token_file")]
    token: Option<TokenArgument>,
    /// Read the join token from a file, or - for standard input
    #[arg(long, value_name = "PATH", conflicts_with = "token")]
    token_file: Option<PathBuf>,
    #[command(flatten)]
    node: NodeOptions,
}

/// A join whose token, name and address are valid.
pub(crate) struct CheckedJoin {
    pub(crate) plan: Plan,
    name: Label,
    advertise: Option<(AdvertiseOption, Advertise)>,
    state_dir: PathBuf,
}

/// The token argument of `weft join`.
#[derive(Clone, Debug)]
enum TokenArgument {
    Given(Token),
    Stdin,
}

/// Node options shared by `weft init`, `weft join` and `weft up`.
#[derive(Args, Debug)]
pub(crate) struct NodeOptions {
    /// Node name (default: the hostname up to the first dot)
    #[arg(long, value_name = "NODE")]
    pub(crate) name: Option<Label>,
    /// Underlay address, interface or subnet through which other nodes reach this host, or its public
    /// address behind 1:1 NAT (default: the address of the route to the issuer, or on the first
    /// host that of the default route)
    #[arg(long, value_name = "ADDR|INTERFACE[:PORT]", value_parser = AdvertiseOption::parse_local)]
    pub(crate) advertise: Option<AdvertiseOption>,
    /// Directory that holds the node's identity
    #[arg(long, value_name = "DIR", default_value = config::DEFAULT_STATE_DIR)]
    pub(crate) state_dir: PathBuf,
}

impl Join {
    pub(crate) fn with_token_file(file: PathBuf, node: NodeOptions) -> Self {
        Self { token: None, token_file: Some(file), node }
    }

    pub(crate) async fn run(self, out: &mut Output<'_>) -> anyhow::Result<()> {
        let state_dir = self.node.state_dir.clone();
        self.check()?.join(out).await?;
        show_identity(&state_dir, out)?;
        writeln!(out, "Next, start the agent.")?;
        Ok(())
    }

    /// Reads the token and checks this host's address. Changes nothing.
    pub(crate) fn check(self) -> anyhow::Result<CheckedJoin> {
        let token = self.token()?;
        let NodeOptions { name, advertise, state_dir } = self.node;
        let name: Label = name.map_or_else(host_label, Ok)?;
        let address = advertise.map(AdvertiseOption::address).transpose()?;

        let plan = Plan::new(token, &state_dir, advertise)?;
        Ok(CheckedJoin { plan, name, advertise: advertise.zip(address), state_dir })
    }

    fn token(&self) -> anyhow::Result<Token> {
        let text = match (&self.token, &self.token_file) {
            (Some(TokenArgument::Given(token)), _) => return Ok(token.clone()),
            (None, Some(path)) => read_input(path)
                .with_context(|| format!("cannot read the join token from {}", path.display()))?,
            (Some(TokenArgument::Stdin), _) | (None, None) => read_input(Path::new("-"))
                .context("cannot read the join token from standard input")?,
        };
        text.trim()
            .parse()
            .context("invalid join token (expected the output of `weft token create`)")
    }
}

impl CheckedJoin {
    /// Joins the cluster, and prints the cluster and node IDs.
    pub(crate) async fn join(self, out: &mut impl Write) -> anyhow::Result<()> {
        let joining = self.plan.join(self.name.clone());
        let joined = progress::show("joining the cluster", joining).await?;

        self.save_address(&joined)?;
        let identity = &joined.identity;
        writeln!(out, "cluster {}", identity.cluster())?;
        writeln!(out, "node {} ({})", identity.name(), identity.node())?;
        show_routed_address(&joined, out)
    }

    /// Joins the cluster for `weft node add`, which carries the request if the issuer does not
    /// respond.
    pub(crate) async fn join_over_ssh(self, out: &mut Output<'_>) -> anyhow::Result<Joined> {
        let mut carry = |request, address| {
            Message::Join { request, address }.send(out.verbatim())?;
            Ok(match Answer::receive()? {
                Answer::Admitted(response) => Ok(response),
                Answer::Refused(reason) => Err(reason),
            })
        };
        let joined = self.plan.join_or_carry(self.name.clone(), &mut carry).await?;

        self.save_address(&joined)?;
        show_routed_address(&joined, out)?;
        Ok(joined)
    }

    fn save_address(&self, joined: &Joined) -> anyhow::Result<()> {
        let routed = joined.routed_address.map(|ip| {
            let option = AdvertiseOption { selector: Selector::Address(ip), port: None };
            (option, Advertise { ip, port: None })
        });
        save_underlay(self.advertise.or(routed), &self.state_dir)
    }
}

fn show_routed_address(joined: &Joined, out: &mut impl Write) -> anyhow::Result<()> {
    if let Some(ip) = joined.routed_address {
        writeln!(out, "Advertising {ip}, the address of this host's route to the issuer.")?;
    }
    Ok(())
}

impl FromStr for TokenArgument {
    type Err = InvalidToken;

    fn from_str(text: &str) -> Result<Self, InvalidToken> {
        match text {
            "-" => Ok(Self::Stdin),
            text => text.parse().map(Self::Given),
        }
    }
}

/// Stores the `--advertise` option and the address that it stands for.
pub(crate) fn save_underlay(
    advertise: Option<(AdvertiseOption, Advertise)>,
    state_dir: &Path,
) -> anyhow::Result<()> {
    let Some((option, address)) = advertise else { return Ok(()) };
    option.save(address, state_dir)?;
    match underlay_address::locate(option.selector) {
        // Record that the address is on this host. If it is missing at the agent's first start, the
        // agent then waits for it to appear.
        Ok(found) => found.save(state_dir)?,
        Err(UnderlayError::NoMatch(ip)) => output::warn(format_args!(
            "{ip} is not on this host, so it must be the host's public address behind 1:1 NAT; if \
             it belongs to a VPN, start the VPN before the agent"
        )),
        // Ignore other errors, because the agent reports them when it starts.
        Err(_) => {}
    }
    Ok(())
}

/// Prints the identity in `state_dir` if the output format is JSON.
pub(crate) fn show_identity(state_dir: &Path, out: &mut Output<'_>) -> anyhow::Result<()> {
    let identity = Identity::load(state_dir)?;
    let shown =
        json!({"cluster": identity.cluster(), "node": identity.node(), "name": identity.name()});
    Ok(out.show(&shown, |_| Ok(()))?)
}

/// Returns the hostname up to the first dot.
pub(crate) fn host_label() -> anyhow::Result<Label> {
    let name = nix::unistd::gethostname().context("cannot read the hostname")?;
    let name = name.to_string_lossy();
    let first = name.split('.').next().unwrap_or_default();
    first.parse().context("the hostname is not a valid node name (set one with --name)")
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;

    #[derive(clap::Parser)]
    struct Command {
        #[command(flatten)]
        join: Join,
    }

    #[test]
    fn token_is_read_from_file() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), "no token\n").unwrap();
        let path = file.path().to_str().unwrap();
        let command = Command::try_parse_from(["join", "--token-file", path]).unwrap();
        let error = command.join.token().unwrap_err();
        assert!(error.to_string().contains("weft token create"), "{error:#}");
        assert!(Command::try_parse_from(["join"]).is_err());
        assert!(Command::try_parse_from(["join", "weft1-x", "--token-file", path]).is_err());
    }
}
