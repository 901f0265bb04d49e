//! Reads the parts of a container's configuration that do not fit into its endpoint record.

use weft_model::{Chain, Labels};

use super::Handle;

impl Handle {
    /// Returns all labels of a container, and its exposed ports in the form `80/tcp`.
    pub(crate) async fn details(&self, container: &str) -> Result<(Labels, Vec<String>), String> {
        let inspected = self.driver.client.container(container).await;
        let config = inspected.map_err(|error| Chain(&error).to_string())?.config;
        let ports = config.exposed_ports.unwrap_or_default().into_keys().collect();
        Ok((config.labels.unwrap_or_default(), ports))
    }
}
