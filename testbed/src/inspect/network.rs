use std::time::Duration;

use anyhow::Context as _;
use serde_json::Value;

use crate::{Host, Lab, eventually};

/// A network as reported by `weft network inspect` on one host.
#[derive(Clone, Debug)]
pub struct NetworkView {
    pub id: String,
    pub name: String,
    pub vni: u32,
    pub mtu_bytes: u16,
    pub subnets: Vec<String>,
    /// The names of the network's endpoints on all hosts.
    pub endpoints: Vec<String>,
}

impl NetworkView {
    /// Reads the network `name` from the agent on `host`.
    ///
    /// # Errors
    ///
    /// Fails if the network does not exist on the host or the response lacks a field.
    pub fn read(host: &Host, name: &str) -> anyhow::Result<Self> {
        let answer = host.weft_json(&format!("network inspect {name}"))?;
        let network = answer.get(0).and_then(|shown| shown.get("Weft"));
        let network = network.with_context(|| format!("no network in {answer}"))?;
        let missing = |field: &str| format!("no {field} in {network}");
        let texts = |list: &str, field: &str| -> anyhow::Result<Vec<String>> {
            let items =
                network.get(list).and_then(Value::as_array).with_context(|| missing(list))?;
            let text = |item: &Value| item.get(field).and_then(Value::as_str).map(str::to_owned);
            items.iter().map(|item| text(item).with_context(|| missing(field))).collect()
        };
        let number = |field: &str| {
            network.get(field).and_then(Value::as_u64).with_context(|| missing(field))
        };
        let id = network.get("id").and_then(Value::as_str).with_context(|| missing("id"))?;
        Ok(Self {
            id: id.to_owned(),
            name: name.to_owned(),
            vni: number("vni")?.try_into()?,
            mtu_bytes: number("mtu")?.try_into()?,
            subnets: texts("pools", "subnet")?,
            endpoints: texts("endpoints", "name")?,
        })
    }

    /// Returns the name of the network's namespace, as listed by `ip netns` on hosts that use it.
    pub fn namespace(&self) -> String {
        format!("weft-{}", self.id.chars().take(12).collect::<String>())
    }

    /// Runs a shell script in the network's namespace on `host`.
    ///
    /// # Errors
    ///
    /// Fails if the host does not use the network or the script fails.
    pub fn sh(&self, host: &Host, script: &str) -> anyhow::Result<String> {
        host.exec(&["ip", "netns", "exec", &self.namespace(), "sh", "-ec", script])?.ok()
    }
}

impl Lab {
    /// Runs `weft network create ARGS` on host 1 and waits until every host has the network.
    ///
    /// # Errors
    ///
    /// Fails if the command fails or the network does not reach a host within 60 s.
    pub fn create_network(&self, args: &str) -> anyhow::Result<NetworkView> {
        self.host(1).weft(&format!("network create {args}"))?.ok()?;
        let name = args
            .split_whitespace()
            .next()
            .context("the arguments must start with the network name")?;
        for host in self.hosts() {
            eventually(
                Duration::from_mins(1),
                &format!("{} has network {name}", host.name()),
                || host.weft(&format!("network inspect {name}"))?.ok(),
            )?;
        }
        NetworkView::read(self.host(1), name)
    }
}
