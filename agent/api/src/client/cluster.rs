//! The calls for nodes, members, tokens and the cluster CA.

use super::{Client, ClientError, route::Route};
use crate::types::{
    AdmitNode, AuthorityStatus, BlockNode, ConnectName, ConnectPeer, ConnectedName, CreateToken,
    CreatedToken, IssuerRequest, IssuerStatus, JoinRequest, JoinResponse, MemberStatus, NodeStatus,
    RenameNode, TokenStatus,
};

impl Client {
    pub async fn nodes(&self) -> Result<Vec<NodeStatus>, ClientError> {
        self.get("/v1/nodes").await
    }

    pub async fn remove_node(&self, node: &str) -> Result<(), ClientError> {
        self.delete(&Route::new("nodes").join(node)).await
    }

    /// Lists the cluster's members, including members from which this host has received no records.
    pub async fn members(&self) -> Result<Vec<MemberStatus>, ClientError> {
        self.get("/v1/members").await
    }

    pub async fn admit_node(&self, request: &AdmitNode) -> Result<(), ClientError> {
        self.post("/v1/members", request).await
    }

    pub async fn admit_join(&self, request: &JoinRequest) -> Result<JoinResponse, ClientError> {
        self.post("/v1/joins", request).await
    }

    pub async fn rename_node(&self, node: &str, request: &RenameNode) -> Result<(), ClientError> {
        self.post(&Route::new("members").join(node).join("name"), request).await
    }

    pub async fn connect_peer(&self, request: &ConnectPeer) -> Result<(), ClientError> {
        self.post("/v1/peers", request).await
    }

    pub async fn connect_name(&self, request: &ConnectName) -> Result<ConnectedName, ClientError> {
        self.post("/v1/peer-names", request).await
    }

    pub async fn block_node(&self, request: &BlockNode) -> Result<(), ClientError> {
        self.post("/v1/blocks", request).await
    }

    pub async fn unblock_node(&self, node: &str) -> Result<(), ClientError> {
        self.delete(&Route::new("blocks").join(node)).await
    }

    pub async fn tokens(&self) -> Result<Vec<TokenStatus>, ClientError> {
        self.get("/v1/tokens").await
    }

    pub async fn create_token(&self, request: &CreateToken) -> Result<CreatedToken, ClientError> {
        self.post("/v1/tokens", request).await
    }

    pub async fn remove_token(&self, id: &str) -> Result<(), ClientError> {
        self.delete(&Route::new("tokens").join(id)).await
    }

    pub async fn issuers(&self) -> Result<Vec<IssuerStatus>, ClientError> {
        self.get("/v1/issuers").await
    }

    pub async fn add_issuer(&self, request: &IssuerRequest) -> Result<(), ClientError> {
        self.post("/v1/issuers", request).await
    }

    pub async fn dismiss_issuer(&self, request: &IssuerRequest) -> Result<(), ClientError> {
        self.post("/v1/issuers/dismiss", request).await
    }

    pub async fn authorities(&self) -> Result<Vec<AuthorityStatus>, ClientError> {
        self.get("/v1/authorities").await
    }

    pub async fn replace_authority(&self) -> Result<(), ClientError> {
        self.post("/v1/authorities", &()).await
    }
}
