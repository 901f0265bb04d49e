use anyhow::Context as _;
use serde_json::Value;

use crate::Host;

/// A host's encryption state, as reported by `weft status`.
#[derive(Clone, Debug)]
pub struct SealingView {
    status: Value,
}

/// The state of the encrypted path from a host to one peer.
#[derive(Clone, Debug)]
pub struct PeerView {
    /// The path type: `direct`, `observed`, `relay` or `down`.
    pub path: String,
    /// The relay node, if the path is relayed.
    pub via: Option<String>,
    pub confirmed: bool,
    /// The path MTU to the peer in bytes.
    pub path_mtu: Option<u64>,
    pub fault: Option<String>,
}

impl SealingView {
    /// Reads the state from the host's agent.
    ///
    /// # Errors
    ///
    /// Fails if the agent does not respond.
    pub fn read(host: &Host) -> anyhow::Result<Self> {
        Ok(Self { status: host.status()? })
    }

    /// Returns the reason why encrypted networks are unavailable on the host, if they are.
    pub fn reason(&self) -> Option<String> {
        text(&self.status["encryption"]["reason"])
    }

    /// Returns the problem text of each finding.
    pub fn findings(&self) -> Vec<String> {
        let findings = self.status["findings"].as_array();
        findings.into_iter().flatten().filter_map(|found| text(&found["problem"])).collect()
    }

    /// Returns the state of the path to the peer `name`.
    ///
    /// # Errors
    ///
    /// Fails if the host does not list that peer yet.
    pub fn peer(&self, name: &str) -> anyhow::Result<PeerView> {
        let peers = self.status["encryption"]["peers"].as_array();
        let peer = peers.into_iter().flatten().find(|peer| peer["node"] == name);
        let peer = peer.with_context(|| format!("no peer {name} in {}", self.status))?;
        let missing = || format!("a field is missing in {peer}");
        Ok(PeerView {
            path: text(&peer["path"]).with_context(missing)?,
            via: text(&peer["via"]),
            confirmed: peer["confirmed"].as_bool().with_context(missing)?,
            path_mtu: peer["path_mtu"].as_u64(),
            fault: text(&peer["fault"]),
        })
    }

    /// Returns `Ok` if the encrypted network `name` is connected to other hosts, or else its fault.
    ///
    /// # Errors
    ///
    /// Fails if the host has no endpoints on that network.
    pub fn network(&self, name: &str) -> anyhow::Result<Result<(), String>> {
        let networks = self.status["encryption"]["networks"].as_array();
        let network = networks.into_iter().flatten().find(|network| network["network"] == name);
        let network = network.with_context(|| format!("no network {name} in {}", self.status))?;
        match network["carried"].as_bool() {
            Some(true) => Ok(Ok(())),
            _ => Ok(Err(text(&network["fault"]).unwrap_or_else(|| network.to_string()))),
        }
    }
}

fn text(value: &Value) -> Option<String> {
    value.as_str().map(str::to_owned)
}
