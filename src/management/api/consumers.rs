//! Consumers.

use axum::Router;
use axum::routing::get;
use serde::{Serialize, Serializer};

use super::common::Table;
use crate::management::http::{Api, ApiResult, ListQuery, ListScope};
use crate::node::ConsumerInfo;

pub(super) fn routes() -> Router<Api> {
    Router::new().route("/api/consumers", get(list)).route("/api/consumers/{vhost}", get(list))
}

/// A row in the list of consumers.
#[derive(Clone, Debug)]
pub(super) struct ConsumerRow(pub(super) ConsumerInfo);

#[derive(Serialize)]
struct ConsumerFields<'a> {
    arguments: Table<'a>,
    ack_required: bool,
    active: bool,
    activity_status: &'static str,
    channel_details: ChannelDetails<'a>,
    consumer_tag: &'a str,
    consumer_timeout: u64,
    exclusive: bool,
    prefetch_count: u16,
    queue: QueueName<'a>,
}

#[derive(Serialize)]
struct ChannelDetails<'a> {
    connection_name: &'a str,
    name: String,
    node: &'a str,
    number: u16,
    peer_host: String,
    peer_port: u16,
    user: &'a str,
}

#[derive(Serialize)]
struct QueueName<'a> {
    name: &'a str,
    vhost: &'a str,
}

impl Serialize for ConsumerRow {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let ConsumerInfo { details, active, timeout_ms } = &self.0;
        let fields = ConsumerFields {
            arguments: Table(&details.arguments),
            ack_required: details.ack_required,
            active: *active,
            activity_status: if *active { "up" } else { "waiting" },
            channel_details: ChannelDetails {
                connection_name: &details.connection_name,
                name: format!("{} ({})", details.connection_name, details.channel),
                node: &details.node,
                number: details.channel,
                peer_host: details.peer.ip().to_string(),
                peer_port: details.peer.port(),
                user: &details.user,
            },
            consumer_tag: &details.tag,
            consumer_timeout: *timeout_ms,
            exclusive: details.exclusive,
            prefetch_count: details.prefetch,
            queue: QueueName { name: &details.queue, vhost: &details.vhost },
        };
        fields.serialize(serializer)
    }
}

async fn list(scope: ListScope, query: ListQuery) -> ApiResult {
    let vhosts = scope.vhosts();
    let mut all = scope.caller.control.statistics().consumer_list(scope.vhost.as_deref()).await;
    all.retain(|consumer| vhosts.iter().any(|vhost| **vhost == *consumer.details.vhost));
    query.reply(all.into_iter().map(ConsumerRow).collect())
}
