//! Logs each successful change over HTTP with the user's name. Request bodies are not logged, because they
//! can contain passwords.

use axum::extract::Request;
use axum::middleware::Next;
use axum::response::Response;
use hyper::Method;

use super::http::CallerCell;

/// Handles a request and logs it if it was a successful change.
pub(super) async fn log_changes(request: Request, next: Next) -> Response {
    let (method, path) = (request.method().clone(), request.uri().path().to_owned());
    if !is_change(&method, &path) {
        return next.run(request).await;
    }
    let caller_cell = request.extensions().get::<CallerCell>().cloned().unwrap_or_default();
    let response = next.run(request).await;
    if let Some(caller) = caller_cell.name().filter(|_| response.status().is_success()) {
        tracing::info!(caller, %method, path, "object changed over HTTP");
    }
    response
}

/// Returns whether a request changes declared objects. Imports, backups, message jobs and changes of the
/// log level write their own log lines.
fn is_change(method: &Method, path: &str) -> bool {
    let parts: Vec<_> = path.trim_start_matches("/api/").split('/').collect();
    let has_own_log_line = matches!(
        parts.as_slice(),
        ["exchanges", _, _, "publish"]
            | ["queues", _, _, "get"]
            | ["queues", _, _, "messages", ..]
            | ["messages", "search"]
            | ["local", _]
            | ["definitions" | "all-configuration" | "log-level" | "backup" | "restore", ..]
    );
    !has_own_log_line && ![Method::GET, Method::HEAD, Method::OPTIONS].contains(method)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_of_declared_objects_are_logged() {
        let changes = [
            (Method::PUT, "/api/users/ann"),
            (Method::POST, "/api/users/bulk-delete"),
            (Method::DELETE, "/api/queues/%2F/q/contents"),
            (Method::POST, "/api/bindings/%2F/e/x/q/get"),
            (Method::DELETE, "/api/queues/%2F/get"),
        ];
        assert!(changes.iter().all(|(method, path)| is_change(method, path)));
        let not_logged = [
            (Method::GET, "/api/users/ann"),
            (Method::POST, "/api/exchanges/%2F/amq.default/publish"),
            (Method::POST, "/api/queues/%2F/q/get"),
            (Method::POST, "/api/queues/%2F/q/messages/move"),
            (Method::POST, "/api/definitions"),
        ];
        assert!(!not_logged.iter().any(|(method, path)| is_change(method, path)));
    }
}
