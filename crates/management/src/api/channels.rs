//! Channels.

use std::sync::Arc;

use axum::Router;
use axum::extract::Path;
use axum::routing::get;
use serde::{Serialize, Serializer};
use warren_server::ConnectionInfo;
use warren_server::statistics::{ChannelStats, ConnectionDetails, HistoryOf};

use super::common::{ConnectionSummary, EMPTY_LIST, GarbageCollection, Object};
use super::connections;
use super::consumers::ConsumerRow;
use super::numbers::{Histories, MessageStats, Rate, reply_with_histories, time_text};
use crate::api::numbers::HasHistories;
use crate::http::{Api, ApiError, ApiResult, Caller, ListQuery, ListScope};

/// Time without activity after which a channel is idle.
const IDLE_MS: u64 = 5_000;

pub(super) fn routes() -> Router<Api> {
    Router::new()
        .route("/api/channels", get(list))
        .route("/api/channels/{name}", get(show))
        .route("/api/vhosts/{vhost}/channels", get(list))
}

/// A channel and its connection.
pub(super) struct Row {
    connection: Arc<ConnectionDetails>,
    channel: ChannelStats,
    now_ms: u64,
    /// Only included when a single channel is requested.
    consumers: Option<Vec<ConsumerRow>>,
    histories: Histories,
}

impl Row {
    fn name(&self) -> String {
        format!("{} ({})", self.connection.name(), self.channel.number)
    }
}

impl HasHistories for Row {
    fn history_of(&self) -> HistoryOf {
        HistoryOf::Channel(self.connection.id, self.channel.number)
    }

    fn set_histories(&mut self, histories: Histories) {
        self.histories = histories;
    }
}

impl Serialize for Row {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Self { connection, channel, now_ms, consumers, histories } = self;
        let rates = channel.rates.as_deref().map_or(&[][..], |rates| &rates[..]);
        let stats =
            (!channel.counts.is_zero()).then(|| MessageStats::new(&channel.counts, rates).with(histories));
        let is_idle = now_ms.saturating_sub(channel.active_ms) >= IDLE_MS && channel.active_ms > 0;
        let mut object = Object::new(serializer)?;
        object.field("acks_uncommitted", channel.acks_uncommitted)?;
        object.field("confirm", channel.confirm)?;
        object.field("connection_details", ConnectionSummary::of(connection))?;
        object.field("consumer_count", channel.consumer_count)?;
        object.optional("consumer_details", consumers.as_deref())?;
        object.optional("deliveries", consumers.as_ref().map(|_| EMPTY_LIST))?;
        object.field("garbage_collection", GarbageCollection::default())?;
        object.field("global_prefetch_count", channel.global_prefetch)?;
        object.optional("idle_since", is_idle.then(|| time_text(channel.active_ms)))?;
        object.optional("link", channel.link.as_deref())?;
        object.optional("message_stats", stats)?;
        object.field("messages_unacknowledged", channel.unacked)?;
        object.field("messages_uncommitted", channel.uncommitted)?;
        object.field("messages_unconfirmed", channel.unconfirmed)?;
        object.field("name", self.name())?;
        object.field("node", &connection.node)?;
        object.field("number", channel.number)?;
        object.field("pending_raft_commands", 0)?;
        object.field("prefetch_count", channel.prefetch)?;
        object.optional("publishes", consumers.as_ref().map(|_| EMPTY_LIST))?;
        object.field("reductions", 0)?;
        object.field("reductions_details", Rate::default())?;
        object.field("state", "running")?;
        object.field("transactional", channel.transactional)?;
        object.field("user", &connection.user)?;
        object.field("user_who_performed_action", &connection.user)?;
        object.field("vhost", &connection.vhost)?;
        object.end()
    }
}

/// Returns the channels of a connection.
pub(super) fn channel_rows(connection: ConnectionInfo, now_ms: u64) -> impl Iterator<Item = Row> {
    let details = Arc::new(connection.details);
    let channels = connection.stats.channels.into_iter();
    channels.map(move |channel| Row {
        connection: Arc::clone(&details),
        channel,
        now_ms,
        consumers: None,
        histories: Histories::default(),
    })
}

async fn rows(caller: &Caller, filter: impl Fn(&ConnectionDetails) -> bool) -> Vec<Row> {
    let now_ms = caller.control.now_ms();
    let visible = connections::visible(caller, filter).await;
    visible.flat_map(|connection| channel_rows(connection, now_ms)).collect()
}

async fn list(ListScope { caller, vhost }: ListScope, query: ListQuery) -> ApiResult {
    let rows = rows(&caller, |details| vhost.as_ref().is_none_or(|vhost| details.vhost == *vhost)).await;
    reply_with_histories(
        &caller.control,
        &query.with_second_name("connection_details.user_provided_name"),
        rows,
    )
    .await
}

async fn show(caller: Caller, Path(name): Path<String>, query: ListQuery) -> ApiResult {
    let (connection, _) = name.rsplit_once(" (").ok_or_else(ApiError::object_not_found)?;
    let connection = connections::find(&caller, connection).await?;
    let mut rows = channel_rows(connection, caller.control.now_ms());
    let mut row = rows.find(|row| row.name() == name).ok_or_else(ApiError::object_not_found)?;
    let consumers = caller.control.statistics().consumer_list(None).await.into_iter();
    let own_consumers = consumers.filter(|consumer| {
        consumer.details.connection == row.connection.id && consumer.details.channel == row.channel.number
    });
    row.histories = Histories::fetch(&caller.control, row.history_of(), &query.parameters).await;
    row.consumers = Some(own_consumers.map(ConsumerRow).collect());
    Ok(query.reply_one(&row))
}
