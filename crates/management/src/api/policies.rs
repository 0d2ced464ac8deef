//! Policies and operator policies.

use std::ops::Deref;
use std::sync::Arc;

use axum::extract::{FromRequestParts, Path};
use axum::routing::{MethodRouter, get};
use axum::{Extension, Router};
use serde::{Serialize, Serializer};
use serde_json::{Value, json};
use warren_broker::policy::{ObjectKind, Policy, PolicyPreview, PolicyScope, PolicySpec};
use warren_broker::topology::Command;
use warren_server::{Control, ControlError};

use super::common::{Object, Table, erlang_term};
use crate::http::{
    Administrator, Api, ApiError, ApiResult, Body, Caller, ListQuery, ObjectPath, Parameters, Policymaker,
    reply,
};
use crate::json::table_from_json;

/// Maximum number of objects that a preview lists.
const PREVIEWED_MAX: usize = 100;

pub(super) fn routes() -> Router<Api> {
    Router::new()
        .route("/api/policies", lists(PolicyScope::User))
        .route("/api/policies/{vhost}", lists(PolicyScope::User))
        .route("/api/policies/{vhost}/{name}", one::<Policymaker>(PolicyScope::User))
        .route("/api/operator-policies", lists(PolicyScope::Operator))
        .route("/api/operator-policies/{vhost}", lists(PolicyScope::Operator))
        .route("/api/operator-policies/{vhost}/{name}", one::<Administrator>(PolicyScope::Operator))
}

struct Row {
    vhost: Arc<str>,
    policy: Arc<Policy>,
}

impl Serialize for Row {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut object = Object::new(serializer)?;
        object.field("vhost", &*self.vhost)?;
        object.field("name", &*self.policy.name)?;
        object.field("pattern", self.policy.pattern.as_str())?;
        object.field("apply-to", self.policy.apply_to.name())?;
        object.field("definition", Table(&self.policy.definition))?;
        object.field("priority", self.policy.priority)?;
        object.end()
    }
}

/// Returns the policies of a virtual host, sorted by name.
fn rows(control: &Control, vhost: &Arc<str>, scope: PolicyScope) -> Vec<Row> {
    let mut policies = control.topology().policies(vhost, scope);
    policies.sort_unstable_by(|a, b| a.name.cmp(&b.name));
    policies.into_iter().map(|policy| Row { vhost: Arc::clone(vhost), policy }).collect()
}

fn lists(scope: PolicyScope) -> MethodRouter<Api> {
    get(list).layer(Extension(scope))
}

async fn list(
    caller: Caller,
    Extension(scope): Extension<PolicyScope>,
    vhost: Option<Path<String>>,
    query: ListQuery,
) -> ApiResult {
    let vhosts = match vhost {
        Some(Path(vhost)) => caller.require_access(&vhost).map(|()| vec![vhost.into()])?,
        None => caller.vhosts(),
    };
    query.reply(vhosts.iter().flat_map(|vhost| rows(&caller.control, vhost, scope)).collect())
}

/// Returns the handlers for one policy. Only a `Writer` may change it.
fn one<Writer: FromRequestParts<Api> + Deref<Target = Caller> + Send + Sync + 'static>(
    scope: PolicyScope,
) -> MethodRouter<Api> {
    get(show).put(put::<Writer>).delete(delete::<Writer>).layer(Extension(scope))
}

/// Like [`Caller::require_access`], with RabbitMQ's 401 for policies.
fn require_policy_access(caller: &Caller, vhost: &str) -> Result<(), ApiError> {
    caller.require_vhost(vhost)?;
    caller.require_access(vhost).map_err(|_| ApiError::no_access())
}

async fn show(
    caller: Policymaker,
    Extension(scope): Extension<PolicyScope>,
    Path((vhost, name)): ObjectPath,
    query: ListQuery,
) -> ApiResult {
    require_policy_access(&caller, &vhost)?;
    let policy = caller.control.topology().policy(&vhost, scope, &name).cloned();
    let policy = policy.ok_or_else(ApiError::object_not_found)?;
    Ok(query.reply_one(&Row { vhost: vhost.into(), policy }))
}

async fn put<Writer: Deref<Target = Caller>>(
    caller: Writer,
    Extension(scope): Extension<PolicyScope>,
    Path((vhost, name)): ObjectPath,
    parameters: Parameters,
    body: Body,
) -> ApiResult {
    caller.require_vhost(&vhost).map_err(|_| ApiError::vhost_not_found())?;
    require_policy_access(&caller, &vhost)?;
    if parameters.is_set("dry_run") {
        return preview(&caller.control, &vhost, scope, &name, &body);
    }
    set(&caller.control, &vhost, scope, &name, &body).await
}

fn preview(control: &Control, vhost: &str, scope: PolicyScope, name: &str, body: &Body) -> ApiResult {
    let PolicyPreview { objects, warnings } =
        control.preview_policy(vhost, scope, name, spec(body)?).map_err(validation_error)?;
    let row = |(kind, name): &(ObjectKind, Arc<str>)| json!({"type": if *kind == ObjectKind::Exchange { "exchange" } else { "queue" }, "name": **name});
    let listed: Vec<_> = objects.iter().take(PREVIEWED_MAX).map(row).collect();
    Ok(reply::json(&json!({"count": objects.len(), "objects": listed, "warnings": warnings})))
}

/// Creates or updates a policy from a request body.
pub(super) async fn set(
    control: &Control,
    vhost: &str,
    scope: PolicyScope,
    name: &str,
    body: &Body,
) -> ApiResult {
    let command =
        Command::SetPolicy { vhost: vhost.to_owned(), scope, name: name.to_owned(), spec: spec(body)? };
    control.apply(command).await.map(reply::put).map_err(validation_error)
}

/// Parses the policy in a request body.
fn spec(body: &Body) -> Result<PolicySpec, ApiError> {
    body.require(&["pattern", "definition"])?;
    let pattern = match &body.0["pattern"] {
        Value::String(pattern) => pattern.clone(),
        other => return Err(invalid(&format!("pattern should be a binary but was {}", erlang_term(other)))),
    };
    let priority = match body.get("priority") {
        None => 0,
        Some(value) => value.as_i64().ok_or_else(|| {
            invalid(&format!("priority should be a number, actually was {}", erlang_term(value)))
        })?,
    };
    let definition = body.object("definition")?;
    if definition.is_empty() {
        return Err(invalid("no policy provided"));
    }
    let definition = table_from_json(&Value::Object(definition)).map_err(ApiError::bad_request)?;
    let apply_to = body.text("apply-to")?.unwrap_or_default().to_owned();
    Ok(PolicySpec { pattern, apply_to, priority, definition })
}

/// Formats a validation error like RabbitMQ.
pub(super) fn invalid(reason: &str) -> ApiError {
    ApiError::bad_request(format!("Validation failed\n\n{reason}\n"))
}

pub(super) fn validation_error(error: ControlError) -> ApiError {
    match error {
        ControlError::Invalid(reason) => invalid(&reason),
        ControlError::InvalidWithHint { text, hint, .. } => ApiError { hint: Some(hint), ..invalid(&text) },
        other => other.into(),
    }
}

async fn delete<Writer: Deref<Target = Caller>>(
    caller: Writer,
    Extension(scope): Extension<PolicyScope>,
    Path((vhost, name)): ObjectPath,
) -> ApiResult {
    require_policy_access(&caller, &vhost)?;
    clear(&caller.control, &vhost, scope, &name).await
}

/// Deletes a policy.
pub(super) async fn clear(control: &Control, vhost: &str, scope: PolicyScope, name: &str) -> ApiResult {
    let command = Command::ClearPolicy { vhost: vhost.to_owned(), scope, name: name.to_owned() };
    control.apply(command).await.map_err(|error| match error {
        ControlError::NotFound(_) => ApiError::object_not_found(),
        other => other.into(),
    })?;
    Ok(reply::no_content())
}
