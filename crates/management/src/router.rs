//! All paths of the HTTP API and the web UI.

use axum::Router;
use axum::middleware::{from_fn, from_fn_with_state};
use axum::response::IntoResponse;

use super::api;
use super::audit;
use super::definitions;
use super::health;
use super::http::{Api, ApiError, amqp_over_websocket, doubt_refusals, share_threads};
use super::ui;

/// Returns the router for all paths, and those of `further`.
pub(super) fn router(state: Api, further: Router<Api>) -> Router {
    let websocket = from_fn_with_state(state.clone(), amqp_over_websocket);
    let testing = api::testing::routes(&state.control);
    routes()
        .merge(testing)
        .merge(further)
        .fallback(not_found)
        .layer(from_fn_with_state(state.control.clone(), share_threads))
        .layer(from_fn_with_state(state.clone(), doubt_refusals))
        .layer(from_fn(audit::log_changes))
        .layer(websocket)
        .with_state(state)
}

/// Returns the routes that every broker has. A test compares them with the OpenAPI description.
pub(super) fn routes() -> Router<Api> {
    Router::new()
        .merge(api::routes())
        .merge(definitions::routes())
        .merge(ui::routes())
        .merge(health::routes(|api: &Api| &api.control))
}

async fn not_found() -> impl IntoResponse {
    ApiError::object_not_found()
}
