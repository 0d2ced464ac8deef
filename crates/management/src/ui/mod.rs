//! The web UI at `/`: static files in the binary. It uses the HTTP API like any other client.
//!
//! The page at `/` refers to its files under `/ui/<version>/`, where the version is a hash of all files.
//! Browsers cache these files forever and revalidate only the page.

mod assets;

use std::fmt::Write;
use std::sync::LazyLock;

use axum::Router;
use axum::extract::Path;
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;

use assets::{ASSETS, Asset};

/// Allows only scripts and styles from this server, none inline, and no conversion of strings to HTML.
const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
     form-action 'none'; base-uri 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'";

/// Security headers of all responses.
const SECURITY_HEADERS: [(&str, &str); 6] = [
    ("content-security-policy", CONTENT_SECURITY_POLICY),
    ("x-content-type-options", "nosniff"),
    ("x-frame-options", "DENY"),
    ("referrer-policy", "no-referrer"),
    ("cross-origin-opener-policy", "same-origin"),
    ("cross-origin-resource-policy", "same-origin"),
];

const CACHE_FOREVER: &str = "public, max-age=31536000, immutable";
const CACHE_REVALIDATE: &str = "no-cache";

/// Placeholder for the version in the page.
const VERSION_PLACEHOLDER: &str = "{version}";

static VERSION: LazyLock<String> = LazyLock::new(|| {
    let mut digest = aws_lc_rs::digest::Context::new(&aws_lc_rs::digest::SHA256);
    for asset in ASSETS.iter() {
        digest.update(asset.path.as_bytes());
        digest.update(asset.content);
    }
    digest.finish().as_ref().iter().take(8).fold(String::new(), |mut text, byte| {
        // Writing to a string does not fail.
        let _ = write!(text, "{byte:02x}");
        text
    })
});

static PAGE: LazyLock<String> =
    LazyLock::new(|| include_str!("assets/index.html").replace(VERSION_PLACEHOLDER, &VERSION));

/// Returns the routes of the web UI.
pub(super) fn routes<S: Clone + Send + Sync + 'static>() -> Router<S> {
    Router::new().route("/", get(page)).route("/ui/{version}/{*path}", get(file))
}

async fn page(headers: HeaderMap) -> Response {
    respond(&headers, "text/html; charset=utf-8", PAGE.as_bytes(), CACHE_REVALIDATE)
}

async fn file(Path((version, path)): Path<(String, String)>, headers: HeaderMap) -> Response {
    match ASSETS.iter().find(|asset| asset.path == path) {
        // Behind a load balancer, the page may come from a node with another version.
        Some(asset) if version != *VERSION => {
            respond(&headers, content_type(asset), asset.content, CACHE_REVALIDATE)
        }
        Some(asset) => respond(&headers, content_type(asset), asset.content, CACHE_FOREVER),
        None => (StatusCode::NOT_FOUND, SECURITY_HEADERS, "file not found").into_response(),
    }
}

/// Sends the content, or 304 if the browser already has it.
fn respond(
    request_headers: &HeaderMap,
    content_type: &'static str,
    content: &'static [u8],
    cache_control: &'static str,
) -> Response {
    let tag = format!("\"{}\"", *VERSION);
    let etags = request_headers.get(header::IF_NONE_MATCH).and_then(|etags| etags.to_str().ok());
    let common = [(header::ETAG, tag.clone()), (header::CACHE_CONTROL, cache_control.to_owned())];
    if etags.is_some_and(|etags| etags.split(',').any(|etag| etag.trim().trim_start_matches("W/") == tag)) {
        return (StatusCode::NOT_MODIFIED, SECURITY_HEADERS, common).into_response();
    }
    (SECURITY_HEADERS, common, [(header::CONTENT_TYPE, content_type)], content).into_response()
}

fn content_type(asset: &Asset) -> &'static str {
    match asset.path.rsplit_once('.') {
        Some((_, "js")) => "text/javascript; charset=utf-8",
        Some((_, "css")) => "text/css; charset=utf-8",
        Some((_, "svg")) => "image/svg+xml",
        _ => "application/octet-stream",
    }
}

#[cfg(test)]
mod tests;
