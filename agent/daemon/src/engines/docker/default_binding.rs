//! Finds the host address on which the Docker daemon publishes ports by default.
//!
//! No API route reports `--default-network-opt`, but Docker copies those options into each new
//! bridge network. The agent therefore creates one with `ConfigOnly`, which changes nothing in the
//! kernel, reads its options and removes it.

use std::net::IpAddr;

use serde_json::json;
use tokio::time;
use weft_api::types::FindingId;
use weft_host::container::labels::BINDING_OPTION;
use weft_model::Chain;

use super::{
    client::ClientError,
    driver::{API_TIMEOUT, Driver},
};
use crate::findings::found;

const PROBE: &str = "weft_default_options";

impl Driver {
    /// Returns the daemon's default address for bridge networks, if it has one. Returns the last
    /// known address while Docker's API does not respond, as at boot.
    pub(super) async fn default_binding(&self) -> Option<IpAddr> {
        let failure = match time::timeout(API_TIMEOUT, self.refresh_default_binding()).await {
            Ok(refreshed) => refreshed.err(),
            Err(_) => Some("request timed out".into()),
        };
        self.unread_binding.set(failure.map(|error| {
            found(
                FindingId::ContainerEngine,
                "Docker's default binding address",
                format!(
                    "cannot read Docker's default address for published ports, so weft uses the \
                     last known one, or else all addresses: {error}"
                ),
                "check that `docker network create --config-only test` succeeds; the agent \
                 retries every 30 s",
            )
        }));
        self.registry.read(|known| known.default_binding).await
    }

    /// Marks the address as outdated, because the daemon may restart with other options.
    pub(super) async fn expire_default_binding(&self) {
        *self.is_default_binding_current.lock().await = false;
    }

    async fn refresh_default_binding(&self) -> Result<(), String> {
        let mut is_current = self.is_default_binding_current.lock().await;
        if !*is_current {
            let address = self.probe().await.map_err(|error| Chain(&error).to_string())?;
            let stored = self.change(|known| known.default_binding = address).await;
            stored.map_err(|refusal| refusal.message)?;
            *is_current = true;
        }
        Ok(())
    }

    async fn probe(&self) -> Result<Option<IpAddr>, ClientError> {
        // An interrupted probe leaves its network behind.
        match self.client.remove_network(PROBE).await {
            Err(error) if !error.is_missing() => return Err(error),
            Ok(()) | Err(_) => {}
        }
        let definition = json!({"Name": PROBE, "Driver": "bridge", "ConfigOnly": true});
        self.client.create_network(&definition).await?;
        let network = self.client.network_named(PROBE).await;
        self.client.remove_network(PROBE).await?;
        Ok(network?.options.get(BINDING_OPTION).and_then(|address| address.parse().ok()))
    }
}
