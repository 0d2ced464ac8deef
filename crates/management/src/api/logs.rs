//! The newest log lines of this node, and its log filter. RabbitMQ's API does not have these paths.

use axum::Router;
use axum::extract::State;
use axum::response::Response;
use axum::routing::get;
use serde_json::json;
use warren_server::Logging;

use crate::http::{Administrator, Api, ApiError, ApiResult, Body, Monitoring, Parameters, reply};

pub(super) fn routes() -> Router<Api> {
    Router::new().route("/api/log-level", get(show).put(put)).route("/api/logs", get(lines))
}

/// Only administrators may read the log, because it names users and objects of all vhosts.
async fn lines(State(api): State<Api>, _: Administrator, parameters: Parameters) -> ApiResult {
    let after = parameters.get("after").map_or(Ok(0), str::parse);
    let after = after.map_err(|_| ApiError::bad_request("'after' must be the ID of a log line"))?;
    Ok(reply::json(&json!({"node": api.config.node.name, "lines": logging(&api)?.output.lines_after(after)})))
}

async fn show(State(api): State<Api>, _: Monitoring) -> ApiResult {
    Ok(response(&api, logging(&api)?))
}

/// Changes the given filters until the next restart or reload of the configuration.
async fn put(State(api): State<Api>, caller: Administrator, body: Body) -> ApiResult {
    let logging = logging(&api)?;
    let (filter, exchange) = (body.text("filter")?, body.text("exchange")?);
    if filter.or(exchange).is_none() {
        return Err(ApiError::bad_request("'filter' or 'exchange' is required, for example \"info\""));
    }
    let before = (logging.filter.text(), logging.exchange.text());
    logging.set_filters(filter, exchange).map_err(ApiError::bad_request)?;
    let after = (logging.filter.text(), logging.exchange.text());
    tracing::warn!(user = caller.name(), ?before, ?after, "log filters changed over HTTP");
    Ok(response(&api, logging))
}

fn logging(api: &Api) -> Result<&Logging, ApiError> {
    api.control
        .logging()
        .ok_or_else(|| ApiError::not_found("the log of this process is not available through the HTTP API"))
}

fn response(api: &Api, logging: &Logging) -> Response {
    reply::json(&json!({
        "node": api.config.node.name,
        "filter": logging.filter.text(),
        "exchange": logging.exchange.text(),
    }))
}
