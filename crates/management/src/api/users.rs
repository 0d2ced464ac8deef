//! Users.

use axum::Router;
use axum::extract::Path;
use axum::routing::{get, post};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::Serialize;
use serde_json::{Map, Value, json};
use warren_broker::topology::{Command, User};
use warren_server::{Control, NewPassword, StoredHash, rabbitmq_hash};

use super::common::read_tags;
use super::limits::limits_object;
use crate::http::{Administrator, Api, ApiError, ApiResult, Body, Caller, ListQuery, reply};

pub(super) fn routes() -> Router<Api> {
    Router::new()
        .route("/api/users", get(list))
        .route("/api/users/without-permissions", get(list_without_permissions))
        .route("/api/users/bulk-delete", post(delete_many))
        .route("/api/users/{user}", get(show).put(put).delete(delete))
        .route("/api/auth/hash_password/{password}", get(hash))
}

#[derive(Serialize)]
struct Row {
    name: String,
    password_hash: String,
    hashing_algorithm: &'static str,
    tags: Vec<String>,
    limits: Map<String, Value>,
}

impl From<&User> for Row {
    fn from(user: &User) -> Self {
        let (algorithm, hash) = StoredHash(&user.password_hash).parts();
        Self {
            name: user.name.to_string(),
            password_hash: hash.to_owned(),
            hashing_algorithm: algorithm.name(),
            tags: user.tag_list().map(str::to_owned).collect(),
            limits: limits_object(user.limits.named()),
        }
    }
}

fn rows(control: &Control, filter: impl Fn(&User) -> bool) -> Vec<Row> {
    control.topology().users().into_iter().filter(|user| filter(user)).map(Row::from).collect()
}

async fn list(caller: Administrator, query: ListQuery) -> ApiResult {
    query.reply(rows(&caller.control, |_| true))
}

async fn list_without_permissions(caller: Administrator, query: ListQuery) -> ApiResult {
    let has_none = |user: &User| user.permissions.values().all(|rights| rights.permission.is_none());
    query.reply(rows(&caller.control, has_none))
}

/// Users can see themselves. A user with a token may have the same name as an internal user, but is a
/// different user.
async fn show(caller: Caller, Path(name): Path<String>, query: ListQuery) -> ApiResult {
    caller.require_user(&name)?;
    if caller.identity.has_token() && !caller.is_administrator() {
        return Err(ApiError::no_access());
    }
    let row = caller.control.topology().user(&name).map(Row::from).ok_or_else(ApiError::object_not_found)?;
    Ok(query.reply_one(&row))
}

async fn put(caller: Administrator, Path(name): Path<String>, body: Body) -> ApiResult {
    let tags = read_tags(&body)?.ok_or_else(|| ApiError::bad_request("tags_not_present"))?;
    let password = password(&body)?;
    Ok(reply::put(caller.control.put_user(&name, password, &tags).await?))
}

fn password(body: &Body) -> Result<NewPassword<'_>, ApiError> {
    match (body.text("password")?, body.text("password_hash")?) {
        (Some(_), Some(_)) => Err(ApiError::bad_request("both_password_and_password_hash_are_provided")),
        (Some(""), None) | (None, Some("") | None) => Ok(NewPassword::None),
        (Some(password), None) => Ok(NewPassword::Clear(password)),
        (None, Some(hash)) => {
            let algorithm = body.text("hashing_algorithm")?;
            if algorithm != Some("argon2") && STANDARD.decode(hash).is_err() {
                return Err(ApiError::bad_request(json!(["not_base64", hash])));
            }
            Ok(NewPassword::Hashed { hash, algorithm })
        }
    }
}

async fn delete(caller: Administrator, Path(name): Path<String>) -> ApiResult {
    if caller.control.topology().user(&name).is_none() {
        return Err(ApiError::object_not_found());
    }
    caller.control.apply(Command::DeleteUser { name }).await?;
    Ok(reply::no_content())
}

async fn delete_many(caller: Administrator, body: Body) -> ApiResult {
    body.require(&["users"])?;
    let names = body.0["users"].as_array().map(|names| names.iter().map(Value::as_str).collect());
    let names: Option<Option<Vec<_>>> = names;
    let names = names.flatten().ok_or_else(|| ApiError::bad_request("users should be an array of names"))?;
    if let Some(unknown) = names.iter().find(|name| caller.control.topology().user(name).is_none()) {
        return Err(ApiError::bad_request(json!(["no_such_user", unknown])));
    }
    for name in names {
        caller.control.apply(Command::DeleteUser { name: name.to_owned() }).await?;
    }
    Ok(reply::no_content())
}

async fn hash(_: Caller, Path(password): Path<String>) -> ApiResult {
    let hash = rabbitmq_hash(&password).map_err(|error| ApiError::unavailable(error.to_string()))?;
    Ok(reply::json(&json!({"ok": hash})))
}
