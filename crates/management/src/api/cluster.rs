//! Cluster status and commands. RabbitMQ's API does not have these paths.

use axum::Router;
use axum::extract::State;
use axum::routing::{get, post};
use serde_json::json;
use warren_server::ClusterCommand;

use crate::http::{Administrator, Api, ApiError, ApiResult, Body, Monitoring, Parameters, reply};

pub(super) fn routes() -> Router<Api> {
    Router::new()
        .route("/api/cluster", get(status))
        .route("/api/cluster/status", get(status))
        .route("/api/cluster/rebalance", post(|caller| execute(caller, ClusterCommand::Rebalance)))
        .route("/api/cluster/transfer", post(transfer))
        .route("/api/cluster/drain", post(drain))
        .route("/api/cluster/leave", post(leave))
        .route("/api/cluster/forget", post(forget))
        .route("/api/cluster/continue-alone", post(|caller| execute(caller, ClusterCommand::ContinueAlone)))
        .route(
            "/api/cluster/finalize-upgrade",
            post(|caller| execute(caller, ClusterCommand::FinalizeUpgrade)),
        )
}

async fn status(caller: Monitoring, parameters: Parameters) -> ApiResult {
    let status = caller.control.cluster().status(parameters.is_set("queues")).await?;
    Ok(reply::json(&status))
}

async fn transfer(caller: Administrator, body: Body) -> ApiResult {
    body.require(&["group", "node"])?;
    let group = body.0["group"].as_u64().and_then(|group| u16::try_from(group).ok());
    let group = group.ok_or_else(|| ApiError::bad_request("group should be a number"))?;
    execute(caller, ClusterCommand::TransferLeadership { group, node: node(&body)? }).await
}

async fn drain(caller: Administrator, body: Body) -> ApiResult {
    let on = body.get("on").is_none() || body.boolean("on")?;
    let node = body.text("node")?.map(str::to_owned);
    execute(caller, ClusterCommand::Drain { node, on }).await
}

async fn leave(State(api): State<Api>, caller: Administrator, body: Body) -> ApiResult {
    let node = body.text("node")?.unwrap_or(&api.config.node.name).to_owned();
    execute(caller, ClusterCommand::Leave { node }).await
}

async fn forget(caller: Administrator, body: Body) -> ApiResult {
    body.require(&["node"])?;
    execute(caller, ClusterCommand::Forget { node: node(&body)? }).await
}

fn node(body: &Body) -> Result<String, ApiError> {
    let name = body.text("node")?.map(str::to_owned);
    name.ok_or_else(|| ApiError::bad_request("node should be a string"))
}

async fn execute(caller: Administrator, request: ClusterCommand) -> ApiResult {
    let message = caller.control.cluster().run(request).await?;
    Ok(reply::json(&json!({"message": message})))
}
