//! The record of what goes wrong for clients. Users see the failures of those connections that they could list.

use axum::Router;
use axum::routing::get;
use serde_json::{Value, json};
use warren_server::statistics::{FailingClient, FailureEntry};

use crate::http::{Api, ApiResult, Caller, ListQuery, ListScope};

pub(super) fn routes() -> Router<Api> {
    Router::new().route("/api/failures", get(list)).route("/api/failures/{vhost}", get(list))
}

async fn list(scope: ListScope, query: ListQuery) -> ApiResult {
    let mut entries = scope.caller.control.statistics().failures(false).await;
    entries.retain(|(_, FailureEntry { client, .. })| {
        (scope.vhost.is_none() || client.vhost == scope.vhost) && is_visible(&scope.caller, client)
    });
    query.reply(entries.iter().map(row).collect())
}

fn is_visible(caller: &Caller, FailingClient { vhost, user, .. }: &FailingClient) -> bool {
    caller.is_monitoring()
        || vhost.as_ref().is_some_and(|vhost| caller.require_visible(vhost).is_ok())
            && user.as_ref().is_none_or(|user| user == caller.name())
}

fn row(
    (node, FailureEntry { client, failure, count, first_ms, last_ms, .. }): &(String, FailureEntry),
) -> Value {
    json!({
        "reason": failure.reason, "detail": failure.detail, "object": failure.object, "text": failure.text,
        "hint": failure.hint, "vhost": client.vhost, "user": client.user, "peer_host": client.host,
        "user_provided_name": client.name, "node": node, "count": count, "first_ms": first_ms, "last_ms": last_ms,
    })
}
