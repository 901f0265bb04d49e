//! The calls for the status, observations and checks.

use serde_json::Value;
use weft_model::{NetworkId, NodeId, Protocol};

use super::{Client, ClientError, route::Route};
use crate::types::{
    ClusterFindings, ContainerTraffic, Event, Finding, FlowReport, NodeStatus, Note, Resolved,
    Status, Step, TunnelTest, Why,
};

impl Client {
    pub async fn status(&self) -> Result<Status, ClientError> {
        self.get("/v1/status").await
    }

    /// Reads a resource of `node`, such as `networks`, without parsing it.
    pub async fn resource_json(
        &self,
        node: &NodeStatus,
        resource: &str,
    ) -> Result<Value, ClientError> {
        self.get(&Route::on(node, resource)).await
    }

    pub async fn findings(&self) -> Result<ClusterFindings, ClientError> {
        self.get("/v1/findings").await
    }

    pub async fn local_findings(&self) -> Result<Vec<Finding>, ClientError> {
        self.get("/v1/findings/local").await
    }

    pub async fn notes(&self) -> Result<Vec<Note>, ClientError> {
        self.get("/v1/notes").await
    }

    pub async fn events(&self) -> Result<Vec<Event>, ClientError> {
        self.get("/v1/events").await
    }

    pub async fn events_after(
        &self,
        number: u64,
        wait_seconds: u64,
    ) -> Result<Vec<Event>, ClientError> {
        let route = Route::new("events").param("after", number).param("wait", wait_seconds);
        self.get(&route).await
    }

    pub async fn traffic_on(
        &self,
        node: &NodeStatus,
    ) -> Result<Vec<ContainerTraffic>, ClientError> {
        self.get(&Route::on(node, "traffic")).await
    }

    pub async fn flows(
        &self,
        network: Option<&str>,
        since_seconds: Option<u64>,
        only_denied: bool,
    ) -> Result<FlowReport, ClientError> {
        let route = Route::new("flows")
            .param("denied", only_denied)
            .optional("network", network)
            .optional("since", since_seconds);
        self.get(&route).await
    }

    pub async fn check(&self) -> Result<Vec<Step>, ClientError> {
        self.get("/v1/check").await
    }

    pub async fn ping(&self, target: &str, from: Option<&str>) -> Result<Vec<Step>, ClientError> {
        let route = Route::new("ping").param("target", target).optional("from", from);
        self.get(&route).await
    }

    pub async fn trace(
        &self,
        from: &str,
        to: &str,
        port: Option<(u16, Protocol)>,
    ) -> Result<Vec<Step>, ClientError> {
        let mut route = Route::new("trace").param("from", from).param("to", to);
        if let Some((port, protocol)) = port {
            route = route.param("port", port).param("protocol", protocol);
        }
        self.get(&route).await
    }

    pub async fn resolve(
        &self,
        name: &str,
        network: Option<&str>,
    ) -> Result<Resolved, ClientError> {
        let route = Route::new("resolve").param("name", name).optional("network", network);
        self.get(&route).await
    }

    pub async fn why(&self, name: &str) -> Result<Why, ClientError> {
        self.get(&Route::new("why").param("name", name)).await
    }

    pub async fn test_tunnels(&self, scope: TunnelScope) -> Result<TunnelTest, ClientError> {
        let route = Route::new("encryption/test");
        let route = match scope {
            TunnelScope::Network(id) => route.param("network", id),
            TunnelScope::Nodes(ids) => route
                .param("nodes", ids.iter().map(NodeId::to_string).collect::<Vec<_>>().join(",")),
        };
        self.get(&route).await
    }
}

/// The hosts whose tunnels to test.
#[derive(Debug)]
pub enum TunnelScope {
    Network(NetworkId),
    Nodes(Vec<NodeId>),
}
