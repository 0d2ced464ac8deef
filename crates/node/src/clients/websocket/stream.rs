//! The payload of a WebSocket as a stream of bytes. Nothing is buffered on the way in.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::frames::{
    FrameDecoder, FrameError, NORMAL_CLOSURE, encode_binary, encode_close, encode_fragment, encode_pong,
    encode_text_or_binary,
};

/// Maximum payload of a sent frame.
const FRAME_BYTES_MAX: usize = 64 * 1024;

/// A longer message is sent while it arrives, as binary, because it is not known in time whether it is UTF-8.
const TEXT_BYTES_MAX: usize = 1024 * 1024;

/// Returns the length of the message at the start of some output, if that is known yet.
pub(super) type MessageLength = fn(&[u8]) -> Option<usize>;

/// Divides the output of a text protocol into one message for each of its frames, which simple web pages rely on.
#[derive(Debug)]
struct TextMessages {
    length_of: MessageLength,
    incomplete: Vec<u8>,
    /// The rest of a long message that has begun.
    missing_bytes: usize,
}

impl TextMessages {
    fn encode(&mut self, bytes: &[u8], out: &mut Vec<u8>) {
        self.incomplete.extend_from_slice(bytes);
        let mut rest = &self.incomplete[..];
        while !rest.is_empty() {
            let is_first = self.missing_bytes == 0;
            let Some(length) = (if is_first { (self.length_of)(rest) } else { Some(self.missing_bytes) })
            else {
                break;
            };
            let (part, next) = rest.split_at(length.min(rest.len()));
            if !is_first || length > TEXT_BYTES_MAX {
                self.missing_bytes = length - part.len();
                encode_fragment(part, is_first, self.missing_bytes == 0, out);
            } else if part.len() == length {
                encode_text_or_binary(part, out);
            } else {
                self.incomplete.drain(..self.incomplete.len() - rest.len());
                return;
            }
            rest = next;
        }
        self.incomplete = rest.to_vec();
    }
}

/// Sends and receives bytes in messages.
#[derive(Debug)]
pub struct WebSocketStream<T> {
    stream: T,
    decoder: FrameDecoder,
    /// `None` for a binary protocol, whose messages may end anywhere.
    text: Option<TextMessages>,
    /// Encoded frames; those bytes from `written` on are not written yet.
    output: Vec<u8>,
    written: usize,
    /// A close frame is the last one in the output.
    is_closing: bool,
}

impl<T: AsyncRead + AsyncWrite + Unpin> WebSocketStream<T> {
    /// `message_length` is given for a text protocol.
    pub fn new(stream: T, message_length: Option<MessageLength>) -> Self {
        let text = message_length.map(|length_of| TextMessages {
            length_of,
            incomplete: Vec::new(),
            missing_bytes: 0,
        });
        Self {
            stream,
            decoder: FrameDecoder::new(text.is_some()),
            text,
            output: Vec::new(),
            written: 0,
            is_closing: false,
        }
    }

    /// Writes all encoded frames, and answers the latest ping.
    fn poll_output(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        loop {
            while let Some(rest) = self.output.get(self.written..).filter(|rest| !rest.is_empty()) {
                let count = ready!(Pin::new(&mut self.stream).poll_write(cx, rest))?;
                if count == 0 {
                    return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
                }
                self.written += count;
            }
            self.output.clear();
            self.written = 0;
            let Some(ping) = self.decoder.ping.take().filter(|_| !self.is_closing) else { break };
            encode_pong(&ping, &mut self.output);
        }
        Poll::Ready(Ok(()))
    }

    fn queue_close(&mut self, reason: FrameError) {
        if !self.is_closing {
            self.is_closing = true;
            encode_close(reason, &mut self.output);
        }
    }
}

const CLOSED: FrameError = FrameError { code: NORMAL_CLOSURE, text: "" };

impl<T: AsyncRead + AsyncWrite + Unpin> AsyncRead for WebSocketStream<T> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        while !self.is_closing && buffer.remaining() > 0 {
            ready!(Pin::new(&mut self.stream).poll_read(cx, buffer))?;
            let received = buffer.filled_mut().get_mut(before..).unwrap_or_default();
            if received.is_empty() {
                return Poll::Ready(Ok(()));
            }
            let decoded = self.decoder.decode(received);
            buffer.set_filled(before + decoded.unwrap_or(0));
            if let Err(error) = decoded {
                self.queue_close(error);
            } else if self.decoder.is_closed {
                self.queue_close(CLOSED);
            }
            // Pongs do not wait for the next delivery. If the client does not read, its pings are dropped.
            if let Poll::Ready(Err(error)) = self.poll_output(cx) {
                return Poll::Ready(Err(error));
            }
            if buffer.filled().len() > before {
                break;
            }
        }
        Poll::Ready(Ok(()))
    }
}

impl<T: AsyncRead + AsyncWrite + Unpin> AsyncWrite for WebSocketStream<T> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        ready!(self.poll_output(cx))?;
        if self.is_closing {
            return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        }
        let payload = bytes.get(..FRAME_BYTES_MAX).unwrap_or(bytes);
        let Self { text, output, .. } = &mut *self;
        match text {
            Some(text) => text.encode(payload, output),
            None => encode_binary(payload, output),
        }
        match self.poll_output(cx) {
            Poll::Ready(Err(error)) => Poll::Ready(Err(error)),
            // The next call continues.
            _ => Poll::Ready(Ok(payload.len())),
        }
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_output(cx))?;
        // Idle connections keep no buffer.
        self.output = Vec::new();
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.queue_close(CLOSED);
        ready!(self.as_mut().poll_flush(cx))?;
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};

    use super::*;

    #[tokio::test]
    async fn bytes_pass_in_both_directions_until_the_client_closes() {
        let (mut client, server) = duplex(1000);
        let mut server = WebSocketStream::new(server, None);
        // "hello" in two frames with an empty ping between them, masked with zeros.
        client.write_all(b"\x02\x82\0\0\0\0he\x89\x80\0\0\0\0\x80\x83\0\0\0\0llo").await.unwrap();
        let mut received = [0; 5];
        server.read_exact(&mut received).await.unwrap();
        assert_eq!(&received, b"hello");
        server.write_all(b"answer").await.unwrap();
        server.flush().await.unwrap();
        assert_eq!(server.output.capacity(), 0);
        client.write_all(b"\x88\x80\0\0\0\0").await.unwrap();
        assert_eq!(server.read(&mut received).await.unwrap(), 0);
        server.shutdown().await.unwrap();
        assert!(server.write_all(b"late").await.is_err());
        let mut sent = Vec::new();
        client.read_to_end(&mut sent).await.unwrap();
        assert_eq!(sent, b"\x8a\0\x82\x06answer\x88\x02\x03\xe8");
    }

    #[tokio::test]
    async fn text_ends_the_connection_with_a_reason() {
        let (mut client, server) = duplex(1000);
        let mut server = WebSocketStream::new(server, None);
        client.write_all(b"\x81\x82\0\0\0\0hi").await.unwrap();
        assert_eq!(server.read(&mut [0; 10]).await.unwrap(), 0);
        server.shutdown().await.unwrap();
        let mut sent = Vec::new();
        client.read_to_end(&mut sent).await.unwrap();
        assert_eq!(sent, b"\x88\x16\x03\xebsend binary messages");
    }

    #[test]
    fn each_frame_of_a_text_protocol_is_one_message() {
        let mut text =
            TextMessages { length_of: warren_stomp::output_length, incomplete: Vec::new(), missing_bytes: 0 };
        let mut out = Vec::new();
        b"A\n\n\0\n\nB\ncontent-length:1\n\n\xff\0\n".chunks(3).for_each(|part| text.encode(part, &mut out));
        assert_eq!(out, b"\x81\x05A\n\n\0\n\x81\x01\n\x82\x17B\ncontent-length:1\n\n\xff\0\n");
        out.clear();
        text.encode(b"C\ncontent-length:2000000\n\n", &mut out);
        assert_eq!((&out[..3], text.incomplete.capacity()), (&b"\x02\x1aC"[..], 0));
        text.encode(&vec![0; 2_000_001], &mut out);
        text.encode(b"\n\n", &mut out);
        assert!(out[28] == CONTINUES && out.ends_with(b"\x80\x01\n\x81\x01\n"));
    }

    /// The first byte of a fragment that is neither the first nor the last.
    const CONTINUES: u8 = 0;
}
