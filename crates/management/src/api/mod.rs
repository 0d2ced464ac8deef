//! Handlers for all paths below `/api` (RabbitMQ: HTTP API Reference).

mod backup;
mod bindings;
mod channels;
mod cluster;
mod common;
mod connections;
mod consumers;
mod exchanges;
mod failures;
mod features;
mod federation;
mod findings;
mod health;
mod limits;
mod logins;
mod logs;
mod messages;
mod nodes;
mod numbers;
mod openapi;
mod overview;
mod parameters;
mod permissions;
mod policies;
mod queue_settings;
mod queues;
mod rights;
mod shovels;
pub(super) mod testing;
mod users;
mod vhosts;

use axum::Router;

use super::http::Api;
pub(super) use common::split_tags;
pub(super) use federation::status_name as link_status_name;
pub(super) use limits::{limits_object, negative_limit};
pub(super) use permissions::{PermissionRow, Row as VhostPermission, TopicRow as TopicPermission};

/// Returns the routes of all paths below `/api`.
pub(super) fn routes() -> Router<Api> {
    Router::new()
        .merge(backup::routes())
        .merge(bindings::routes())
        .merge(channels::routes())
        .merge(cluster::routes())
        .merge(connections::routes())
        .merge(consumers::routes())
        .merge(nodes::routes())
        .merge(openapi::routes())
        .merge(overview::routes())
        .merge(parameters::routes())
        .merge(exchanges::routes())
        .merge(failures::routes())
        .merge(features::routes())
        .merge(findings::routes())
        .merge(health::routes())
        .merge(limits::routes())
        .merge(logs::routes())
        .merge(logins::routes())
        .merge(messages::routes())
        .merge(permissions::routes())
        .merge(users::routes())
        .merge(policies::routes())
        .merge(queue_settings::routes())
        .merge(queues::routes())
        .merge(shovels::routes())
        .merge(federation::routes())
        .merge(vhosts::routes())
}
