//! The table of queue arguments and policy keys, from which the web UI builds its forms and tags.

use axum::Router;
use axum::response::Response;
use axum::routing::get;
use serde::Serialize;
use warren_broker::arguments::{Objects, SETTINGS, Setting};

use crate::http::{Api, Caller, reply};

pub(super) fn routes() -> Router<Api> {
    Router::new().route("/api/queue-settings", get(list))
}

/// `openapi.json` describes the fields.
#[derive(Serialize)]
struct Row {
    argument: Option<&'static str>,
    policy_key: Option<&'static str>,
    operator_policy: bool,
    alterable: bool,
    objects: &'static [&'static str],
    queue_types: Vec<&'static str>,
    #[serde(rename = "type")]
    json_type: &'static str,
    values: Option<Vec<&'static str>>,
    help: Option<&'static str>,
    example: Option<&'static str>,
    suggests: Option<&'static str>,
    tag: Option<&'static str>,
}

impl Row {
    fn new(setting: &Setting) -> Self {
        let types = if setting.objects == Objects::Exchanges { &[] } else { setting.types };
        Self {
            argument: setting.argument(),
            policy_key: setting.policy_key(),
            operator_policy: setting.merge.is_some(),
            alterable: setting.is_alterable(),
            objects: match setting.objects {
                Objects::Queues => &["queues"],
                Objects::Exchanges => &["exchanges"],
                Objects::QueuesAndExchanges => &["queues", "exchanges"],
            },
            queue_types: types.iter().map(|queue_type| queue_type.name()).collect(),
            // Some arguments accept any value, but only those that a policy accepts have an effect.
            json_type: setting.policy_check.json_type(),
            values: setting.policy_check.words(),
            help: setting.help,
            example: setting.example,
            suggests: setting.suggests,
            tag: setting.tag,
        }
    }
}

async fn list(_: Caller) -> Response {
    reply::json(&SETTINGS.iter().map(Row::new).collect::<Vec<_>>())
}
