//! Limits of virtual hosts and users.

use axum::Router;
use axum::extract::Path;
use axum::routing::{get, put};
use serde_json::{Map, Value, json};
use warren_broker::topology::{Command, User, UserLimits, VhostLimits};
use warren_server::Control;

use super::common::erlang_term;
use super::policies::invalid;
use super::vhosts;
use crate::http::{Administrator, Api, ApiError, ApiResult, Body, ListQuery, ListScope, ObjectPath, reply};

/// The limit that a negative number sets, and that is never reached. It is shown as -1, as in RabbitMQ: tools such as
/// Ansible compare it with what they have set, and would otherwise report a change in each run.
const UNLIMITED: u64 = u64::MAX;

pub(super) fn routes() -> Router<Api> {
    Router::new()
        .route("/api/vhost-limits", get(list_vhost_limits))
        .route("/api/vhost-limits/{vhost}", get(list_vhost_limits))
        .route("/api/vhost-limits/{vhost}/{name}", put(set_vhost_limit).delete(clear_vhost_limit))
        .route("/api/user-limits", get(list_user_limits))
        .route("/api/user-limits/{user}", get(show_user_limits))
        .route("/api/user-limits/{user}/{name}", put(set_user_limit).delete(clear_user_limit))
}

/// The limits of a virtual host or user by name.
type Limits<const N: usize> = [(&'static str, Option<u64>); N];

/// Returns the limits that are set as a JSON object.
pub(crate) fn limits_object<const N: usize>(limits: Limits<N>) -> Map<String, Value> {
    let shown = |value| if value == UNLIMITED { Value::from(-1) } else { Value::from(value) };
    limits.into_iter().filter_map(|(name, value)| Some((name.to_owned(), shown(value?)))).collect()
}

fn row<const N: usize>(kind: &str, name: &str, limits: Limits<N>) -> Option<Value> {
    let value = limits_object(limits);
    (!value.is_empty()).then(|| json!({kind: name, "value": value}))
}

async fn list_vhost_limits(ListScope { caller, vhost }: ListScope, query: ListQuery) -> ApiResult {
    let names = vhost.map_or_else(|| vhosts::visible(&caller), |vhost| vec![vhost.into()]);
    let row = |name: &str| row("vhost", name, vhosts::settings(&caller.control, name)?.limits.named());
    query.reply(names.iter().filter_map(|name| row(name)).collect())
}

async fn set_vhost_limit(caller: Administrator, Path((vhost, name)): ObjectPath, body: Body) -> ApiResult {
    let mut limits = vhosts::settings(&caller.control, &vhost).ok_or_else(ApiError::vhost_not_found)?.limits;
    *vhost_limit(&mut limits, &name).ok_or_else(|| unknown(&name, body.get("value")))? = value(&name, &body)?;
    caller.control.apply(Command::SetVhostLimits { name: vhost, limits }).await?;
    Ok(reply::no_content())
}

async fn clear_vhost_limit(caller: Administrator, Path((vhost, name)): ObjectPath) -> ApiResult {
    let mut limits = vhosts::settings(&caller.control, &vhost).ok_or_else(ApiError::object_not_found)?.limits;
    if let Some(limit) = vhost_limit(&mut limits, &name) {
        *limit = None;
        caller.control.apply(Command::SetVhostLimits { name: vhost, limits }).await?;
    }
    Ok(reply::no_content())
}

fn limits_of(control: &Control, user: &str) -> Option<UserLimits> {
    control.topology().user(user).map(|user| user.limits)
}

async fn list_user_limits(caller: Administrator, query: ListQuery) -> ApiResult {
    let row = |user: &User| row("user", &user.name, user.limits.named());
    let rows: Vec<_> = caller.control.topology().users().into_iter().filter_map(row).collect();
    query.reply(rows)
}

async fn show_user_limits(caller: Administrator, Path(user): Path<String>, query: ListQuery) -> ApiResult {
    let limits = limits_of(&caller.control, &user).ok_or_else(ApiError::object_not_found)?;
    query.reply(row("user", &user, limits.named()).into_iter().collect::<Vec<_>>())
}

async fn set_user_limit(
    caller: Administrator,
    Path((user, name)): Path<(String, String)>,
    body: Body,
) -> ApiResult {
    let mut limits =
        limits_of(&caller.control, &user).ok_or_else(|| ApiError::not_found("user_not_found"))?;
    *user_limit(&mut limits, &name).ok_or_else(|| unknown(&name, body.get("value")))? = value(&name, &body)?;
    caller.control.apply(Command::SetUserLimits { name: user, limits }).await?;
    Ok(reply::no_content())
}

async fn clear_user_limit(caller: Administrator, Path((user, name)): Path<(String, String)>) -> ApiResult {
    let mut limits = limits_of(&caller.control, &user).ok_or_else(ApiError::object_not_found)?;
    if let Some(limit) = user_limit(&mut limits, &name) {
        *limit = None;
        caller.control.apply(Command::SetUserLimits { name: user, limits }).await?;
    }
    Ok(reply::no_content())
}

fn vhost_limit<'a>(limits: &'a mut VhostLimits, name: &str) -> Option<&'a mut Option<u64>> {
    match name {
        "max-connections" => Some(&mut limits.max_connections),
        "max-queues" => Some(&mut limits.max_queues),
        "max-stored-bytes" => Some(&mut limits.max_stored_bytes),
        _ => None,
    }
}

fn user_limit<'a>(limits: &'a mut UserLimits, name: &str) -> Option<&'a mut Option<u64>> {
    match name {
        "max-connections" => Some(&mut limits.max_connections),
        "max-channels" => Some(&mut limits.max_channels),
        _ => None,
    }
}

fn unknown(name: &str, value: Option<&Value>) -> ApiError {
    let value = erlang_term(value.unwrap_or(&Value::Null));
    invalid(&format!("Unrecognised terms [{{<<\"{name}\">>,{value}}}] in limits"))
}

/// Parses all limits of a virtual host. Missing limits are removed.
pub(super) fn parse_vhost_limits(value: &Value) -> Result<VhostLimits, ApiError> {
    let fields =
        value.as_object().ok_or_else(|| invalid(&format!("limits not a list {}", erlang_term(value))))?;
    let mut limits = VhostLimits::default();
    for (name, value) in fields {
        *vhost_limit(&mut limits, name).ok_or_else(|| unknown(name, Some(value)))? =
            parse_limit(name, value)?;
    }
    Ok(limits)
}

/// Parses the limit in a request body.
fn value(name: &str, body: &Body) -> Result<Option<u64>, ApiError> {
    body.require(&["value"])?;
    parse_limit(name, &body.0["value"])
}

/// Parses a limit; a negative number means no limit.
fn parse_limit(name: &str, value: &Value) -> Result<Option<u64>, ApiError> {
    if value.as_i64().is_some_and(|value| value < 0) {
        return Ok(negative_limit(name));
    }
    let type_error = || invalid(&format!("{name} should be a number, actually was {}", erlang_term(value)));
    value.as_u64().map(Some).ok_or_else(type_error)
}

/// Returns what a negative number sets, in a request and in definitions. For stored bytes it removes the limit, because any
/// such limit makes the nodes count them.
pub(crate) fn negative_limit(name: &str) -> Option<u64> {
    (name != "max-stored-bytes").then_some(UNLIMITED)
}
