//! The requests that a deployment sends to this host's agent while it changes the hosts.

use async_trait::async_trait;
use weft_api::{
    client::{Client, ClientError},
    types::{Drain, DrainStatus, EndpointStatus},
};
use weft_model::{EndpointId, NodeId};

use super::facts::Traffic;

/// The agent's [`Client`], or a simulation's model of the cluster.
#[async_trait]
pub(crate) trait Agent: Sync {
    async fn traffic(&self) -> Result<Traffic, ClientError>;

    async fn endpoints(&self) -> Result<Vec<EndpointStatus>, ClientError>;

    async fn drains(&self, host: NodeId) -> Result<Vec<DrainStatus>, ClientError>;

    async fn drain(&self, host: NodeId, endpoint: EndpointId) -> Result<(), ClientError>;

    async fn undo_drain(&self, host: NodeId, endpoint: EndpointId) -> Result<(), ClientError>;
}

#[async_trait]
impl Agent for Client {
    async fn traffic(&self) -> Result<Traffic, ClientError> {
        let quiet = self.without_progress();
        Ok(Traffic {
            endpoints: Self::endpoints(&quiet).await?,
            services: quiet.services_by_project(None).await?,
        })
    }

    async fn endpoints(&self) -> Result<Vec<EndpointStatus>, ClientError> {
        Self::endpoints(self).await
    }

    async fn drains(&self, host: NodeId) -> Result<Vec<DrainStatus>, ClientError> {
        Self::drains(self, Some(&host.to_string())).await
    }

    async fn drain(&self, host: NodeId, endpoint: EndpointId) -> Result<(), ClientError> {
        Self::drain(self, Some(&host.to_string()), &request(endpoint)).await.map(drop)
    }

    async fn undo_drain(&self, host: NodeId, endpoint: EndpointId) -> Result<(), ClientError> {
        Self::undo_drain(self, Some(&host.to_string()), &request(endpoint)).await.map(drop)
    }
}

fn request(endpoint: EndpointId) -> Drain {
    Drain { target: endpoint.to_string(), network: None, to_stop: false }
}
