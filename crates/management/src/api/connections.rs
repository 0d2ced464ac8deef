//! Connections: list, show and close.

use std::collections::BTreeMap;

use axum::Router;
use axum::extract::Path;
use axum::routing::get;
use hyper::{HeaderMap, StatusCode};
use serde::{Serialize, Serializer};
use serde_json::json;
use warren_protocol::translation::LinkRole;
use warren_server::ConnectionInfo;
use warren_server::statistics::{ClientProtocol, ConnectionDetails, HistoryOf, TlsDetails};

use super::channels::channel_rows;
use super::common::{GarbageCollection, NULL, Object, Table};
use super::numbers::{Histories, Rate, reply_with_histories, rounded};
use crate::api::numbers::HasHistories;
use crate::http::{Api, ApiError, ApiResult, Caller, ListQuery, ListScope, reply};

/// Default reason for closing a connection.
const REASON: &str = "Closed via management plugin";

pub(super) fn routes() -> Router<Api> {
    Router::new()
        .route("/api/connections", get(list))
        .route("/api/connections/{name}", get(show).delete(close))
        .route("/api/connections/{name}/channels", get(channels))
        .route("/api/connections/{name}/sessions", get(sessions))
        .route("/api/connections/username/{user}", get(list_of_user).delete(close_of_user))
        .route("/api/vhosts/{vhost}/connections", get(list))
}

struct Row {
    connection: ConnectionInfo,
    histories: Histories,
}

impl HasHistories for Row {
    fn history_of(&self) -> HistoryOf {
        HistoryOf::Connection(self.connection.details.id)
    }

    fn set_histories(&mut self, histories: Histories) {
        self.histories = histories;
    }
}

impl Serialize for Row {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Self { connection: ConnectionInfo { details, stats }, histories } = self;
        let tls = details.tls.as_ref();
        let certificate = |field: fn(&TlsDetails) -> Option<&str>| tls.and_then(field);
        let mut object = Object::new(serializer)?;
        object.field("auth_mechanism", &details.auth_mechanism)?;
        object.field("channel_max", details.channel_max)?;
        object.field("channels", stats.channels.len())?;
        object.field("client_properties", Table(&details.client_properties))?;
        object.field("connected_at", details.connected_at_ms)?;
        object.field("frame_max", details.frame_max)?;
        object.field("garbage_collection", GarbageCollection::default())?;
        object.field("host", details.local.ip().to_string())?;
        object.field("name", details.name())?;
        object.field("node", &details.node)?;
        object.field("peer_cert_issuer", certificate(|tls| tls.peer_issuer.as_deref()))?;
        object.field("peer_cert_subject", certificate(|tls| tls.peer_subject.as_deref()))?;
        object.field("peer_cert_validity", certificate(|tls| tls.peer_validity.as_deref()))?;
        object.field("peer_host", details.peer.ip().to_string())?;
        object.field("peer_port", details.peer.port())?;
        object.field("port", details.local.port())?;
        object.field("protocol", &details.protocol)?;
        object.field("recv_cnt", stats.traffic.recv_cnt)?;
        object.field("recv_oct", stats.traffic.recv_oct)?;
        object.field("recv_oct_details", histories.rate("recv_oct", rounded(stats.rates.recv_oct)))?;
        object.field("reductions", 0)?;
        object.field("reductions_details", Rate::default())?;
        object.field("send_cnt", stats.traffic.send_cnt)?;
        object.field("send_oct", stats.traffic.send_oct)?;
        object.field("send_oct_details", histories.rate("send_oct", rounded(stats.rates.send_oct)))?;
        object.field("send_pend", 0)?;
        object.field("ssl", tls.is_some())?;
        object.field("ssl_cipher", tls.map(|tls| tls.cipher.as_str()))?;
        object.field("ssl_hash", NULL)?;
        object.field("ssl_key_exchange", NULL)?;
        object.field("ssl_protocol", tls.map(|tls| tls.protocol.as_str()))?;
        object.field("state", stats.state.as_str())?;
        object.field("timeout", details.timeout_s)?;
        object.field("type", "network")?;
        object.field("user", &details.user)?;
        object.optional("user_provided_name", details.user_provided_name())?;
        object.field("user_who_performed_action", &details.user)?;
        object.field("vhost", &details.vhost)?;
        object.end()
    }
}

/// Monitoring users see all connections, other users only their own.
fn is_visible(caller: &Caller, details: &ConnectionDetails) -> bool {
    caller.is_monitoring() || details.user == caller.name()
}

/// Returns the selected connections that are visible to the user.
pub(super) async fn visible(
    caller: &Caller,
    filter: impl Fn(&ConnectionDetails) -> bool,
) -> impl Iterator<Item = ConnectionInfo> {
    let all = caller.control.statistics().connection_list().await.into_iter();
    all.filter(move |connection| is_visible(caller, &connection.details) && filter(&connection.details))
}

async fn rows(caller: &Caller, filter: impl Fn(&ConnectionDetails) -> bool) -> Vec<Row> {
    let row = |connection| Row { connection, histories: Histories::default() };
    visible(caller, filter).await.map(row).collect()
}

async fn list(ListScope { caller, vhost }: ListScope, query: ListQuery) -> ApiResult {
    let rows = rows(&caller, |details| vhost.as_ref().is_none_or(|vhost| details.vhost == *vhost)).await;
    reply_with_histories(&caller.control, &query.with_second_name("user_provided_name"), rows).await
}

async fn list_of_user(caller: Caller, Path(user): Path<String>, query: ListQuery) -> ApiResult {
    query.reply(rows(&caller, |details| details.user == user).await)
}

pub(super) async fn find(caller: &Caller, name: &str) -> Result<ConnectionInfo, ApiError> {
    let connection =
        caller.control.statistics().connection_detail(name).await.ok_or_else(ApiError::object_not_found)?;
    if is_visible(caller, &connection.details) {
        return Ok(connection);
    }
    Err(ApiError::no_access())
}

async fn show(caller: Caller, Path(name): Path<String>, query: ListQuery) -> ApiResult {
    let connection = find(&caller, &name).await?;
    let history_of = HistoryOf::Connection(connection.details.id);
    let histories = Histories::fetch(&caller.control, history_of, &query.parameters).await;
    Ok(query.reply_one(&Row { connection, histories }))
}

async fn channels(caller: Caller, Path(name): Path<String>, query: ListQuery) -> ApiResult {
    let connection = find(&caller, &name).await?;
    query.reply(channel_rows(connection, caller.control.now_ms()).collect())
}

/// Sessions exist only for AMQP 1.0 connections. The broker knows them by their links.
async fn sessions(caller: Caller, Path(name): Path<String>) -> ApiResult {
    let ConnectionInfo { details, stats } = find(&caller, &name).await?;
    if !details.protocol.ends_with(ClientProtocol::Amqp10.name()) {
        return Err(ApiError::bad_request("connection does not use AMQP 1.0"));
    }
    let mut sessions = BTreeMap::<_, (Vec<_>, Vec<_>)>::new();
    for link in stats.channels.iter().filter_map(|channel| channel.link.as_deref()) {
        let (incoming, outgoing) = sessions.entry(link.session).or_default();
        let (links, end) = if link.role == LinkRole::Sender {
            (incoming, "target_address")
        } else {
            (outgoing, "source_address")
        };
        links.push(json!({"handle": link.handle, "link_name": link.name, end: link.address}));
    }
    let to_row = |(number, (incoming, outgoing))| json!({"channel_number": number, "incoming_links": incoming, "outgoing_links": outgoing});
    Ok(reply::json(&sessions.into_iter().map(to_row).collect::<Vec<_>>()))
}

async fn close(caller: Caller, Path(name): Path<String>, headers: HeaderMap) -> ApiResult {
    let connection = find(&caller, &name).await?;
    close_one(&caller, &connection.details, &headers).await?;
    Ok(reply::no_content())
}

async fn close_of_user(caller: Caller, Path(user): Path<String>, headers: HeaderMap) -> ApiResult {
    let mut errors = Vec::new();
    for row in rows(&caller, |details| details.user == user).await {
        errors.extend(close_one(&caller, &row.connection.details, &headers).await.err());
    }
    reply_after_closing(errors)
}

/// Reports the first error. A connection that has ended in the meantime is not an error.
fn reply_after_closing(errors: Vec<ApiError>) -> ApiResult {
    let error = errors.into_iter().find(|error| error.status != StatusCode::NOT_FOUND);
    error.map_or_else(|| Ok(reply::no_content()), Err)
}

/// Closes a connection. Only administrators may close connections of other users.
async fn close_one(
    caller: &Caller,
    details: &ConnectionDetails,
    headers: &HeaderMap,
) -> Result<(), ApiError> {
    caller.require_user(&details.user)?;
    let reason = headers.get("x-reason").and_then(|reason| reason.to_str().ok()).unwrap_or(REASON);
    let existed = caller.control.statistics().close_connection(details.id, reason).await;
    let existed =
        existed.ok_or_else(|| ApiError::unavailable("the node of the connection does not respond"))?;
    if existed { Ok(()) } else { Err(ApiError::object_not_found()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_connections_that_may_still_be_open_are_reported() {
        let ended = ApiError::object_not_found;
        assert_eq!(reply_after_closing(vec![ended()]).unwrap().status(), StatusCode::NO_CONTENT);
        let error = reply_after_closing(vec![ended(), ApiError::unavailable("no response")]).unwrap_err();
        assert_eq!(error.status, StatusCode::SERVICE_UNAVAILABLE);
    }
}
