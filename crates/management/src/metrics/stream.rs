//! Streams long responses at the speed of the client.

use std::convert::Infallible;
use std::pin::Pin;
use std::task::{Context, Poll};

use axum::body::{Body, HttpBody};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use hyper::body::Frame;
use tokio::sync::mpsc;
use warren_platform::task;

use super::text::Text;

/// Maximum number of parts that wait for the client.
const QUEUED_PARTS_MAX: usize = 4;

/// Sends parts of a response.
pub(super) struct Writer(mpsc::Sender<Bytes>);

impl Writer {
    /// Sends the accumulated text; `None` if the client has disconnected.
    pub(super) async fn write(&self, text: &mut Text) -> Option<()> {
        if text.out.is_empty() {
            return Some(());
        }
        self.0.send(std::mem::take(&mut text.out).into()).await.ok()
    }
}

struct PartsBody(mpsc::Receiver<Bytes>);

impl HttpBody for PartsBody {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        self.0.poll_recv(cx).map(|part| part.map(|part| Ok(Frame::data(part))))
    }
}

/// Creates a response whose parts are written by a separate task.
#[expect(clippy::disallowed_methods, reason = "one task per streamed response")]
pub(super) fn respond<F>(content_type: &'static str, write: impl FnOnce(Writer) -> F) -> Response
where
    F: Future<Output = Option<()>> + Send + 'static,
{
    let (sender, receiver) = mpsc::channel(QUEUED_PARTS_MAX);
    task::spawn(write(Writer(sender)));
    ([("content-type", content_type)], Body::new(PartsBody(receiver))).into_response()
}
