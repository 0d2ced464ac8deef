//! Serves the OpenAPI description of this API, which is written by hand in `openapi.json`.
//!
//! Two tests keep it true. The one below compares its operations with the routes, and
//! `amqp-tests/python/test_openapi.py` compares its schemas with real responses.

use axum::Router;
use axum::response::IntoResponse;
use axum::routing::get;
use hyper::header::CONTENT_TYPE;

use crate::http::Api;

const DESCRIPTION: &str = include_str!("openapi.json");

pub(super) fn routes() -> Router<Api> {
    Router::new().route("/api/openapi.json", get(show))
}

/// Needs no login, because the description says nothing about this broker and tools fetch it without one.
async fn show() -> impl IntoResponse {
    ([(CONTENT_TYPE, "application/json")], DESCRIPTION)
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use serde_json::Value;

    use super::*;
    use crate::api::testing;
    use crate::router;

    /// Returns a line such as `GET /api/queues/{}`. The names of parameters are left out, because clients do not see them.
    fn operation(method: &str, path: &str) -> String {
        let parts: Vec<_> =
            path.split('/').map(|part| if part.starts_with('{') { "{}" } else { part }).collect();
        format!("{} {}", method.to_uppercase(), parts.join("/"))
    }

    /// Axum cannot list the routes of a router, but its debug output has the methods and the path for each route ID.
    fn operations_of(router: &Router<Api>) -> BTreeSet<String> {
        let text = format!("{router:?}");
        let (routes, _) = text.split_once("fallback_router").unwrap();
        let (methods, paths) = routes.split_once("paths:").unwrap();
        let by_id = |text: &str| -> BTreeMap<String, String> {
            let entries = text.split("RouteId(").skip(1).map(|entry| entry.split_once(')').unwrap());
            entries.map(|(id, rest)| (id.to_owned(), rest.split('"').nth(1).unwrap().to_owned())).collect()
        };
        let methods = by_id(methods);
        let mut operations = BTreeSet::new();
        for (id, path) in by_id(paths) {
            let own = methods[&id].split(',').filter(|method| *method != "HEAD");
            operations.extend(own.map(|method| operation(method, &path)));
        }
        operations
    }

    #[test]
    fn exactly_the_routes_are_described() {
        let description: Value = serde_json::from_str(DESCRIPTION).unwrap();
        let mut described = BTreeSet::new();
        for (path, item) in description["paths"].as_object().unwrap() {
            let methods = item.as_object().unwrap().keys().filter(|key| *key != "parameters");
            described.extend(methods.map(|method| operation(method, path)));
        }
        // The files of the web UI are no API.
        described.extend(["GET /", "GET /ui/{}/{}"].map(str::to_owned));
        // The path of a delayed message has further routes for IDs that are also the last part of other paths.
        for id in ["search", "delete", "move", "copy", "release"] {
            let path = format!("/api/exchanges/{{}}/{{}}/delayed/{id}");
            described.extend(["PATCH", "DELETE"].map(|method| operation(method, &path)));
        }

        let routed = operations_of(&router::routes().merge(testing::routes_without_broker()));

        let missing: Vec<_> = routed.difference(&described).collect();
        assert!(missing.is_empty(), "describe these routes in openapi.json: {missing:#?}");
        let obsolete: Vec<_> = described.difference(&routed).collect();
        assert!(obsolete.is_empty(), "openapi.json describes routes that do not exist: {obsolete:#?}");
    }
}
