use axum::extract::{Path, State};
use weft_api::types::{
    AdmitNode, BlockNode, ConnectName, ConnectPeer, ConnectedName, JoinRequest, JoinResponse,
    MemberStatus, RenameNode,
};
use weft_control::refusal::Refusal;
use weft_host::peer_name::PeerName;

use super::{Answer, Api, Body, Json, routes::routes};

routes! { Api;
    "/v1/members": get members, post admit_node;
    "/v1/members/{node}/name": post rename_node;
    "/v1/joins": post admit_join;
    "/v1/blocks": post block_node;
    "/v1/blocks/{node}": delete unblock_node;
    "/v1/peers": post connect_peer;
    "/v1/peer-names": post connect_name;
}

async fn members(State(api): State<Api>) -> Json<Vec<MemberStatus>> {
    Json(api.decisions.members())
}

async fn admit_node(State(api): State<Api>, Body(request): Body<AdmitNode>) -> Answer<()> {
    Ok(Json(api.decisions.admit(request.id).await?))
}

async fn admit_join(
    State(api): State<Api>,
    Body(request): Body<JoinRequest>,
) -> Answer<JoinResponse> {
    Ok(Json(api.decisions.admit_join(&request).await?))
}

async fn rename_node(
    State(api): State<Api>,
    Path(node): Path<String>,
    Body(request): Body<RenameNode>,
) -> Answer<()> {
    Ok(Json(api.decisions.rename(&node, request.name).await?))
}

async fn block_node(State(api): State<Api>, Body(request): Body<BlockNode>) -> Answer<()> {
    Ok(Json(api.decisions.block(&request.node).await?))
}

async fn unblock_node(State(api): State<Api>, Path(node): Path<String>) -> Answer<()> {
    Ok(Json(api.decisions.unblock(&node).await?))
}

async fn connect_name(
    State(api): State<Api>,
    Body(request): Body<ConnectName>,
) -> Answer<ConnectedName> {
    let name = request.name.parse::<PeerName>();
    let name = name.map_err(|error| Refusal::field("name", error.to_string()))?;
    Ok(Json(ConnectedName { address: api.peer_names.connect(name).await? }))
}

async fn connect_peer(State(api): State<Api>, Body(request): Body<ConnectPeer>) -> Answer<()> {
    Ok(Json(api.decisions.connect(request.address).await?))
}
