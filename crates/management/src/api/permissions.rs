//! Permissions and topic permissions of users.

use axum::Router;
use axum::extract::Path;
use axum::routing::get;
use serde::{Deserialize, Serialize};
use serde_json::json;
use warren_broker::policy::Pattern;
use warren_broker::rights::{PermissionSpec, TopicPermissionSpec, VhostRights};
use warren_broker::topology::{Command, Topology};
use warren_server::Control;

use crate::http::{Administrator, Api, ApiError, ApiResult, Body, Caller, ListQuery, ObjectPath, reply};

pub(super) fn routes() -> Router<Api> {
    let topics = "/api/topic-permissions/{vhost}/{user}";
    Router::new()
        .route("/api/permissions", get(list::<Row>))
        .route("/api/permissions/{vhost}/{user}", get(show).put(put).delete(delete))
        .route("/api/users/{user}/permissions", get(list_of_user::<Row>))
        .route("/api/vhosts/{vhost}/permissions", get(list::<Row>))
        .route("/api/topic-permissions", get(list::<TopicRow>))
        .route(topics, get(show_topics).put(put_topic).delete(delete_topics))
        .route("/api/topic-permissions/{vhost}/{user}/{exchange}", get(show_topic).delete(delete_topics))
        .route("/api/users/{user}/topic-permissions", get(list_of_user::<TopicRow>))
        .route("/api/vhosts/{vhost}/topic-permissions", get(list::<TopicRow>))
}

/// A row in a list of permissions or topic permissions.
pub(crate) trait PermissionRow: Serialize + Sized {
    /// Returns the rows for the rights of a user in a virtual host.
    fn of(user: &str, vhost: &str, rights: &VhostRights) -> impl Iterator<Item = Self>;

    /// Returns the rows for all users and virtual hosts, or for selected ones.
    fn rows(topology: &Topology, user: Option<&str>, vhost: Option<&str>) -> Vec<Self> {
        let users = topology.users().into_iter().filter(|known| user.is_none_or(|user| *known.name == *user));
        let all =
            users.flat_map(|user| user.permissions.iter().map(|(name, rights)| (&user.name, name, rights)));
        let selected = all.filter(|(_, name, _)| vhost.is_none_or(|vhost| ***name == *vhost));
        selected.flat_map(|(user, vhost, rights)| Self::of(user, vhost, rights)).collect()
    }
}

#[derive(Serialize)]
pub(crate) struct Row {
    user: String,
    vhost: String,
    configure: String,
    write: String,
    read: String,
}

impl PermissionRow for Row {
    fn of(user: &str, vhost: &str, rights: &VhostRights) -> impl Iterator<Item = Self> {
        rights.permission.iter().map(|permission| {
            let PermissionSpec { configure, write, read } = permission.spec();
            Self { user: user.to_owned(), vhost: vhost.to_owned(), configure, write, read }
        })
    }
}

#[derive(Serialize)]
pub(crate) struct TopicRow {
    user: String,
    vhost: String,
    exchange: String,
    write: String,
    read: String,
}

impl PermissionRow for TopicRow {
    fn of(user: &str, vhost: &str, rights: &VhostRights) -> impl Iterator<Item = Self> {
        rights.topics.iter().map(|(exchange, topic)| {
            let TopicPermissionSpec { write, read } = topic.spec().clone();
            Self { user: user.to_owned(), vhost: vhost.to_owned(), exchange: exchange.clone(), write, read }
        })
    }
}

/// Returns the permissions of one user in one virtual host.
fn rows_of<T: PermissionRow>(caller: &Caller, vhost: &str, user: &str) -> Result<Vec<T>, ApiError> {
    require_both(caller, vhost, user)?;
    Ok(T::rows(&caller.control.topology(), Some(user), Some(vhost)))
}

fn require_user(control: &Control, user: &str) -> Result<(), ApiError> {
    control.topology().user(user).map(drop).ok_or_else(ApiError::object_not_found)
}

fn require_both(caller: &Caller, vhost: &str, user: &str) -> Result<(), ApiError> {
    caller.require_vhost(vhost)?;
    require_user(&caller.control, user)
}

async fn list<T: PermissionRow>(
    caller: Administrator,
    vhost: Option<Path<String>>,
    query: ListQuery,
) -> ApiResult {
    let vhost = vhost.as_ref().map(|Path(vhost)| vhost.as_str());
    vhost.map_or(Ok(()), |vhost| caller.require_vhost(vhost))?;
    let rows = T::rows(&caller.control.topology(), None, vhost);
    query.reply(rows)
}

/// Users can see their own permissions.
async fn list_of_user<T: PermissionRow>(
    caller: Caller,
    Path(user): Path<String>,
    query: ListQuery,
) -> ApiResult {
    caller.require_user(&user)?;
    require_user(&caller.control, &user)?;
    let rows = T::rows(&caller.control.topology(), Some(&user), None);
    query.reply(rows)
}

async fn show(caller: Administrator, Path((vhost, user)): ObjectPath, query: ListQuery) -> ApiResult {
    let row = rows_of::<Row>(&caller, &vhost, &user)?.pop().ok_or_else(ApiError::object_not_found)?;
    Ok(query.reply_one(&row))
}

async fn put(caller: Administrator, Path((vhost, user)): ObjectPath, body: Body) -> ApiResult {
    body.require(&["configure", "write", "read"])?;
    let pattern = |field| pattern(&body, field);
    let spec =
        PermissionSpec { configure: pattern("configure")?, write: pattern("write")?, read: pattern("read")? };
    require_both(&caller, &vhost, &user).map_err(|_| ApiError::bad_request("vhost_or_user_not_found"))?;
    Ok(reply::put(caller.control.apply(Command::SetPermissions { user, vhost, spec }).await?))
}

/// Parses a regular expression in a request body.
fn pattern(body: &Body, field: &str) -> Result<String, ApiError> {
    let pattern = body.text(field)?.unwrap_or_default();
    let invalid = |reason: String| ApiError::bad_request(json!(["invalid_regexp", pattern, reason]));
    Pattern::new(pattern.to_owned()).map(|_| pattern.to_owned()).map_err(invalid)
}

async fn delete(caller: Administrator, Path((vhost, user)): ObjectPath) -> ApiResult {
    rows_of::<Row>(&caller, &vhost, &user)?.pop().ok_or_else(ApiError::object_not_found)?;
    caller.control.apply(Command::ClearPermissions { user, vhost }).await?;
    Ok(reply::no_content())
}

async fn show_topics(caller: Administrator, Path((vhost, user)): ObjectPath, query: ListQuery) -> ApiResult {
    let rows = rows_of::<TopicRow>(&caller, &vhost, &user)?;
    if rows.is_empty() { Err(ApiError::object_not_found()) } else { query.reply(rows) }
}

async fn show_topic(
    caller: Administrator,
    Path((vhost, user, exchange)): Path<(String, String, String)>,
    query: ListQuery,
) -> ApiResult {
    let mut rows = rows_of::<TopicRow>(&caller, &vhost, &user)?.into_iter();
    let row = rows.find(|row| row.exchange == exchange).ok_or_else(ApiError::object_not_found)?;
    Ok(query.reply_one(&row))
}

async fn put_topic(caller: Administrator, Path((vhost, user)): ObjectPath, body: Body) -> ApiResult {
    body.require(&["exchange", "write", "read"])?;
    let exchange = body.text("exchange")?.unwrap_or_default().to_owned();
    let spec = TopicPermissionSpec { write: pattern(&body, "write")?, read: pattern(&body, "read")? };
    require_both(&caller, &vhost, &user).map_err(|_| ApiError::bad_request("vhost_or_user_not_found"))?;
    let command = Command::SetTopicPermissions { user, vhost, exchange, spec };
    Ok(reply::put(caller.control.apply(command).await?))
}

#[derive(Deserialize)]
struct TopicPath {
    vhost: String,
    user: String,
    /// `None` means all exchanges.
    exchange: Option<String>,
}

async fn delete_topics(caller: Administrator, Path(path): Path<TopicPath>) -> ApiResult {
    let TopicPath { vhost, user, exchange } = path;
    let rows = rows_of::<TopicRow>(&caller, &vhost, &user)?;
    if !rows.iter().any(|row| exchange.as_ref().is_none_or(|exchange| *exchange == row.exchange)) {
        return Err(ApiError::object_not_found());
    }
    caller.control.apply(Command::ClearTopicPermissions { user, vhost, exchange }).await?;
    Ok(reply::no_content())
}
