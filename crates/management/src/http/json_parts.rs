//! A JSON text in parts. A single buffer would be copied whenever it grows, and a response with large messages would
//! need twice its size.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use axum::body::HttpBody;
use bytes::Bytes;
use hyper::body::{Frame, SizeHint};

use super::user_slots::PART_BYTES;

/// Filled as a writer, sent as a response body. The memory of each part is released when it was sent.
#[derive(Default)]
pub(super) struct JsonParts(VecDeque<Vec<u8>>);

impl io::Write for JsonParts {
    fn write(&mut self, text: &[u8]) -> io::Result<usize> {
        if self.0.back().is_none_or(|part| part.len() == PART_BYTES) {
            self.0.push_back(Vec::new());
        }
        let Some(part) = self.0.back_mut() else { return Ok(0) };
        let count = text.len().min(PART_BYTES - part.len());
        part.extend_from_slice(&text[..count]);
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl HttpBody for JsonParts {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        Poll::Ready(self.0.pop_front().map(|part| Ok(Frame::data(part.into()))))
    }

    fn is_end_stream(&self) -> bool {
        self.0.is_empty()
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.0.iter().map(|part| part.len() as u64).sum())
    }
}

#[cfg(test)]
mod tests {
    use http_body_util::BodyExt;
    use serde_json::json;

    use super::*;

    #[tokio::test]
    async fn the_parts_are_the_whole_text() {
        let value = json!({ "payload": "\u{1}".repeat(PART_BYTES), "name": "q" });
        let mut parts = JsonParts::default();
        serde_json::to_writer(&mut parts, &value).unwrap();
        assert!(parts.0.len() > 6 && parts.0.iter().all(|part| part.capacity() <= PART_BYTES));
        let text = value.to_string();
        assert_eq!(parts.size_hint().exact(), Some(text.len() as u64));
        assert_eq!(parts.collect().await.unwrap().to_bytes(), text);
    }
}
