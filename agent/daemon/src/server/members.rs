use axum::extract::{Path, State};
use weft_api::types::{AdmitNode, BlockNode, ConnectPeer, MemberStatus, RenameNode};

use super::{Answer, Api, Body, Json, routes::routes};

routes! { Api;
    "/v1/members": get members, post admit_node;
    "/v1/members/{node}/name": post rename_node;
    "/v1/blocks": post block_node;
    "/v1/blocks/{node}": delete unblock_node;
    "/v1/peers": post connect_peer;
}

async fn members(State(api): State<Api>) -> Json<Vec<MemberStatus>> {
    Json(api.decisions.members())
}

async fn admit_node(State(api): State<Api>, Body(request): Body<AdmitNode>) -> Answer<()> {
    Ok(Json(api.decisions.admit(request.id).await?))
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

async fn connect_peer(State(api): State<Api>, Body(request): Body<ConnectPeer>) -> Answer<()> {
    Ok(Json(api.decisions.connect(request.address).await?))
}
