//! Keeps a connection usable after a request that was answered before its body was read.
//!
//! A refusal needs only the headers. If the body is still in flight then, hyper closes the connection after the
//! response, without saying so in it. The client has put the connection back into its pool by then, and its next
//! request fails. So the rest of a small body is read first, and otherwise the response announces the close.

use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;

use axum::http::HeaderValue;
use axum::http::header::CONNECTION;
use axum::response::Response;
use bytes::Bytes;
use http_body_util::{BodyExt, Limited};
use hyper::body::{Body, Frame, Incoming, SizeHint};

/// Limits for a body that is only discarded. Its sender may not have logged in.
const DISCARDED_BYTES_MAX: usize = 64 * 1024;
const DISCARD_TIMEOUT: Duration = Duration::from_millis(500);

/// The body of a request, of which the server keeps a handle while a handler may read it.
#[derive(Clone)]
pub(super) struct RequestBody(Arc<Mutex<Incoming>>);

impl RequestBody {
    pub(super) fn new(body: Incoming) -> Self {
        Self(Arc::new(Mutex::new(body)))
    }

    /// Discards the part that the handler has not read, or else marks the response as the last of its connection.
    pub(super) async fn finish(self, response: &mut Response) {
        if self.is_end_stream() {
            return;
        }
        let rest = Limited::new(self, DISCARDED_BYTES_MAX).collect();
        if !matches!(tokio::time::timeout(DISCARD_TIMEOUT, rest).await, Ok(Ok(_))) {
            response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
        }
    }

    fn incoming(&self) -> MutexGuard<'_, Incoming> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        Pin::new(&mut *self.incoming()).poll_frame(context)
    }

    fn is_end_stream(&self) -> bool {
        self.incoming().is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.incoming().size_hint()
    }
}
