//! Consumers.

use axum::Router;
use axum::routing::get;
use serde::{Serialize, Serializer};
use warren_broker::arguments::{PARTITION_INDEX, integer};
use warren_server::ConsumerInfo;

use super::common::{Object, Table};
use crate::http::{Api, ApiResult, ListQuery, ListScope};

pub(super) fn routes() -> Router<Api> {
    Router::new().route("/api/consumers", get(list)).route("/api/consumers/{vhost}", get(list))
}

/// A row in the list of consumers.
#[derive(Clone, Debug)]
pub(super) struct ConsumerRow(pub(super) ConsumerInfo);

#[derive(Serialize)]
struct ChannelDetails<'a> {
    connection_name: &'a str,
    name: String,
    node: &'a str,
    number: u16,
    peer_host: String,
    peer_port: u16,
    user: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    user_provided_name: Option<&'a str>,
}

#[derive(Serialize)]
struct QueueName<'a> {
    name: &'a str,
    vhost: &'a str,
}

impl Serialize for ConsumerRow {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let ConsumerInfo { details, active, timeout_ms } = &self.0;
        let channel = ChannelDetails {
            connection_name: &details.connection_name,
            name: format!("{} ({})", details.connection_name, details.channel),
            node: &details.node,
            number: details.channel,
            peer_host: details.peer.ip().to_string(),
            peer_port: details.peer.port(),
            user: &details.user,
            user_provided_name: details.client_name.as_deref(),
        };
        let mut object = Object::new(serializer)?;
        object.field("arguments", Table(&details.arguments))?;
        object.field("ack_required", details.ack_required)?;
        object.field("active", active)?;
        object.field("activity_status", if *active { "up" } else { "waiting" })?;
        object.field("channel_details", channel)?;
        object.field("consumer_tag", &details.tag)?;
        object.field("consumer_timeout", timeout_ms)?;
        object.field("exclusive", details.exclusive)?;
        object.field("messages_unacknowledged", details.unacked)?;
        object.field("oldest_unacknowledged_age_ms", details.oldest_unacked_age_ms)?;
        object
            .optional("partition_index", details.arguments.inner().get(PARTITION_INDEX).and_then(integer))?;
        object.field("prefetch_count", details.prefetch)?;
        object.field("queue", QueueName { name: &details.queue, vhost: &details.vhost })?;
        object.end()
    }
}

async fn list(scope: ListScope, query: ListQuery) -> ApiResult {
    let vhosts = scope.vhosts();
    let mut all = scope.caller.control.statistics().consumer_list(scope.vhost.as_deref()).await;
    all.retain(|consumer| vhosts.iter().any(|vhost| **vhost == *consumer.details.vhost));
    query.reply(all.into_iter().map(ConsumerRow).collect())
}
