//! Virtual hosts.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use axum::Router;
use axum::extract::{Path, State};
use axum::routing::{get, post};
use serde::Serialize;
use warren_broker::rights::PermissionSpec;
use warren_broker::topology::{Command, VhostSettings};
use warren_server::statistics::{HistoryOf, QueueTotals, VhostStats};
use warren_server::{Control, ControlError};

use super::common::{Object, read_tags, split_tags};
use super::numbers::{Histories, MessageStats, reply_with_histories, rounded};
use crate::api::numbers::HasHistories;
use crate::http::{Administrator, Api, ApiError, ApiResult, Body, Caller, ListQuery, reply};

pub(super) fn routes() -> Router<Api> {
    Router::new()
        .route("/api/vhosts", get(list))
        .route("/api/vhosts/{vhost}", get(show).put(put).delete(delete))
        .route("/api/vhosts/{vhost}/start/{node}", post(start))
        .route(
            "/api/vhosts/{vhost}/deletion/protection",
            post(set_protected::<true>).delete(set_protected::<false>),
        )
}

/// Totals of the queues and clients of virtual hosts.
#[derive(Clone, Debug, Default)]
pub(super) struct VhostTotals {
    pub(super) queues: QueueTotals,
    pub(super) clients: VhostStats,
    /// Measured only with the limit `max-stored-bytes`.
    stored_bytes: Option<u64>,
}

/// Returns the totals of all virtual hosts, or of one.
async fn fetch_totals(control: &Control, vhost: Option<&str>) -> HashMap<String, VhostTotals> {
    let statistics = control.statistics();
    let totals = |(name, clients): (String, VhostStats)| {
        let mut queues = clients.queues;
        // A queue whose node is down has no statistics, but it exists.
        queues.queues = control.topology().queue_count(&name) as u64;
        (name, VhostTotals { queues, clients, stored_bytes: None })
    };
    let mut totals: HashMap<_, _> = statistics.vhost_stats(vhost).await.into_iter().map(totals).collect();
    for (name, bytes, _) in statistics.stored_bytes() {
        totals.entry(name.to_string()).and_modify(|sum| sum.stored_bytes = Some(bytes));
    }
    totals
}

/// Returns the sums over the virtual hosts that are visible to the user.
pub(super) async fn fetch_visible_totals(caller: &Caller) -> VhostTotals {
    let (mut all, mut by_vhost) = (VhostTotals::default(), fetch_totals(&caller.control, None).await);
    for totals in caller.vhosts().iter().filter_map(|vhost| by_vhost.remove(&**vhost)) {
        all.queues.merge(&totals.queues);
        all.clients.add(&totals.clients);
    }
    all
}

#[derive(Serialize)]
struct Metadata<'a> {
    description: &'a str,
    tags: Vec<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    default_queue_type: Option<&'a str>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    protected_from_deletion: bool,
}

struct Row {
    name: Arc<str>,
    settings: VhostSettings,
    is_traced: bool,
    nodes: BTreeMap<String, &'static str>,
    totals: VhostTotals,
    histories: Histories,
}

impl HasHistories for Row {
    fn history_of(&self) -> HistoryOf {
        HistoryOf::Vhost(self.name.to_string())
    }

    fn set_histories(&mut self, histories: Histories) {
        self.histories = histories;
    }
}

impl Serialize for Row {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let VhostSettings { description, tags, default_queue_type, is_protected, .. } = &self.settings;
        let Self { totals: VhostTotals { queues, clients, stored_bytes }, histories, .. } = self;
        let traffic_rate = |name, current| histories.rate(name, rounded(current));
        let stats = || MessageStats::new(&clients.counts, &clients.rates).with(histories);
        let metadata = Metadata {
            description,
            tags: split_tags(tags),
            default_queue_type: default_queue_type.as_deref(),
            protected_from_deletion: *is_protected,
        };
        let mut object = Object::new(serializer)?;
        object.field("name", &*self.name)?;
        object.field("description", description)?;
        object.field("tags", split_tags(tags))?;
        object.field("default_queue_type", default_queue_type.as_deref().unwrap_or("undefined"))?;
        object.field("metadata", metadata)?;
        object.field("protected_from_deletion", *is_protected)?;
        object.field("tracing", self.is_traced)?;
        object.field("cluster_state", &self.nodes)?;
        object.field("messages", queues.messages())?;
        object.field("messages_delayed", queues.delayed)?;
        object.field("messages_delayed_details", histories.rate("messages_delayed", 0.0))?;
        object.field("messages_details", histories.depth_rate())?;
        object.field("messages_outside_backlog", queues.outside_backlog)?;
        object.field("messages_outside_backlog_details", histories.rate("messages_outside_backlog", 0.0))?;
        object.field("messages_ready", queues.ready)?;
        object.field("messages_ready_details", histories.rate("messages_ready", 0.0))?;
        object.field("messages_unacknowledged", queues.unacked)?;
        object.field("messages_unacknowledged_details", histories.rate("messages_unacknowledged", 0.0))?;
        if let Some(bytes) = stored_bytes {
            object.field("stored_bytes", bytes)?;
        }
        object.field("recv_oct", clients.recv_oct)?;
        object.field("recv_oct_details", traffic_rate("recv_oct", clients.traffic_rates.recv_oct))?;
        object.field("send_oct", clients.send_oct)?;
        object.field("send_oct_details", traffic_rate("send_oct", clients.traffic_rates.send_oct))?;
        object.optional("message_stats", (!clients.counts.is_zero()).then(stats))?;
        object.end()
    }
}

fn nodes(api: &Api) -> BTreeMap<String, &'static str> {
    BTreeMap::from([(api.config.node.name.clone(), "running")])
}

/// Returns the virtual hosts that the user may monitor or access.
pub(super) fn visible(caller: &Caller) -> Vec<Arc<str>> {
    let mut names = caller.control.topology().vhosts();
    names.retain(|name| caller.is_monitoring() || caller.control.may_access_vhost(name));
    names
}

pub(super) fn settings(control: &Control, vhost: &str) -> Option<VhostSettings> {
    control.topology().vhost_settings(vhost).cloned()
}

async fn list(State(api): State<Api>, caller: Caller, query: ListQuery) -> ApiResult {
    let nodes = nodes(&api);
    let mut all_totals = fetch_totals(&api.control, None).await;
    let row = |name: Arc<str>| {
        let settings = settings(&api.control, &name)?;
        let totals = all_totals.remove(&*name).unwrap_or_default();
        let is_traced = api.control.is_traced(&name);
        Some(Row { name, settings, is_traced, nodes: nodes.clone(), totals, histories: Histories::default() })
    };
    let rows = visible(&caller).into_iter().filter_map(row).collect();
    reply_with_histories(&api.control, &query, rows).await
}

async fn show(
    State(api): State<Api>,
    caller: Caller,
    Path(vhost): Path<String>,
    query: ListQuery,
) -> ApiResult {
    let settings = settings(&api.control, &vhost).ok_or_else(ApiError::object_not_found)?;
    caller.require_visible(&vhost)?;
    let totals = fetch_totals(&api.control, Some(&vhost)).await.remove(&vhost).unwrap_or_default();
    let is_traced = api.control.is_traced(&vhost);
    let histories = Histories::fetch(&api.control, HistoryOf::Vhost(vhost.clone()), &query.parameters).await;
    let (name, nodes) = (vhost.into(), nodes(&api));
    Ok(query.reply_one(&Row { name, settings, is_traced, nodes, totals, histories }))
}

async fn put(caller: Administrator, Path(vhost): Path<String>, body: Body) -> ApiResult {
    let tracing = body.get("tracing").map(|_| body.boolean("tracing")).transpose()?;
    let description = body.text("description")?.map(str::to_owned);
    let tags = read_tags(&body)?;
    // The original name of the field (RabbitMQ 3.11).
    let default_queue_type = body.text("default_queue_type")?.or(body.text("defaultqueuetype")?);
    let default_queue_type = default_queue_type.filter(|name| *name != "undefined");
    let control = &caller.control;
    let before = settings(control, &vhost);
    let is_new = before.is_none() && control.apply(Command::CreateVhost { name: vhost.clone() }).await?;
    let before = before.unwrap_or_default();
    let has_metadata = ["description", "tags", "default_queue_type", "defaultqueuetype"]
        .iter()
        .any(|field| body.0.contains_key(*field));
    if has_metadata {
        let description = description.unwrap_or(before.description);
        let tags = tags.unwrap_or(before.tags);
        let default_queue_type = default_queue_type.map(str::to_owned).or(before.default_queue_type);
        let update =
            Command::UpdateVhostMetadata { name: vhost.clone(), description, tags, default_queue_type };
        if let Err(error) = control.apply(update).await {
            if is_new {
                control.apply(Command::DeleteVhost { name: vhost }).await?;
            }
            return Err(error.into());
        }
    }
    if is_new && !caller.identity.has_token() && control.topology().user(caller.name()).is_some() {
        // As in RabbitMQ, the creator gets all permissions. Users with a token are limited by its scopes
        // instead.
        let (user, vhost) = (caller.name().to_owned(), vhost.clone());
        control.apply(Command::SetPermissions { user, vhost, spec: PermissionSpec::all() }).await?;
    }
    if let Some(tracing) = tracing {
        control.set_tracing(&vhost, tracing)?;
    }
    Ok(reply::put(is_new))
}

async fn delete(caller: Administrator, Path(vhost): Path<String>) -> ApiResult {
    caller.require_vhost(&vhost)?;
    caller.control.apply(Command::DeleteVhost { name: vhost }).await.map_err(|error| match error {
        ControlError::Invalid(reason) => ApiError::precondition_failed(reason),
        other => other.into(),
    })?;
    Ok(reply::no_content())
}

async fn set_protected<const IS_PROTECTED: bool>(
    caller: Administrator,
    Path(name): Path<String>,
) -> ApiResult {
    caller.require_vhost(&name)?;
    caller.control.apply(Command::ProtectVhost { name, is_protected: IS_PROTECTED }).await?;
    Ok(reply::no_content())
}

/// Virtual hosts always run on all nodes, so there is nothing to start.
async fn start(caller: Administrator, Path((vhost, _node)): Path<(String, String)>) -> ApiResult {
    caller.require_vhost(&vhost).map(|()| reply::no_content())
}
