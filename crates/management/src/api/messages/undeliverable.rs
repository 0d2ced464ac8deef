//! Undeliverable messages: their groups by source and reason, and the usual searches and jobs.

use axum::Router;
use axum::routing::{get, post};
use serde_json::json;
use warren_server::{MessageSource, QueueName};

use super::{browse, jobs};
use crate::http::{Api, ApiResult, ListQuery, ListScope};

pub(super) fn routes() -> Router<Api> {
    let mut router = Router::new()
        .route("/api/undeliverable", get(groups))
        .route("/api/undeliverable/{vhost}", get(groups));
    for subject in ["messages", "at-least-once"] {
        let path = format!("/api/undeliverable/{{vhost}}/{subject}");
        router = router
            .route(&path, get(browse::browse))
            .route(&format!("{path}/search"), post(browse::search))
            .route(&format!("{path}/retry"), post(jobs::retry))
            .route(&format!("{path}/move"), post(jobs::move_to))
            .route(&format!("{path}/copy"), post(jobs::copy_to))
            .route(&format!("{path}/delete"), post(jobs::delete));
    }
    router
}

async fn groups(scope: ListScope, query: ListQuery) -> ApiResult {
    let (messages, mut rows) = (scope.caller.control.messages(), Vec::new());
    for vhost in scope.vhosts() {
        for source in [MessageSource::Undeliverable, MessageSource::AtLeastOnce] {
            for group in messages.undeliverable_groups(&QueueName::of_vhost(&vhost, source)).await? {
                let mut row = json!(group);
                row["vhost"] = json!(&*vhost);
                row["at_least_once"] = json!(source == MessageSource::AtLeastOnce);
                row["remedy"] = json!(group.reason.remedy());
                rows.push(row);
            }
        }
    }
    query.reply(rows)
}
