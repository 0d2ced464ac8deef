//! Bytes from a socket. Where they form a stream, the first one is the size of the reads in which the others arrive.

use amq_protocol::protocol::{AMQPClass, basic, queue};
use bytes::{Bytes, BytesMut};
use futures_util::FutureExt;
use warren_broker::arguments::{QueueSettings, StreamConsumer};
use warren_protocol::connection::{Connection, Event, Limits};
use warren_protocol::frame::{self, Head};
use warren_protocol::inbound::{Inbound, Input};
use warren_protocol::outbound::Outbound;
use warren_protocol::server_frames::{RawFrame, ServerFrames};
use warren_protocol::{method, negotiation};
use warren_server::websocket::FrameDecoder;
use warren_server::{decode_peer_bytes, read_proxy_header};

pub(super) fn reads(input: &[u8]) -> std::slice::Chunks<'_, u8> {
    let (size, stream) = input.split_first().unwrap_or((&0, &[]));
    stream.chunks(if *size == 0 { usize::MAX } else { (*size).into() })
}

/// A client before and after its login. All answers must be valid frames.
pub(super) fn connection(input: &[u8]) {
    let limits = Limits::default();
    let mut connection = Connection::new(limits, negotiation::server_properties("node"), 0);
    let (mut inbound, mut out, mut received) = (Inbound::new(&limits), Outbound::new(4096), Vec::new());
    for read in reads(input) {
        received.extend(read);
        while connection.wants_input() {
            let (consumed, event) = match inbound.next(&received) {
                Ok(step) if step.consumed == 0 && step.input.is_none() => break,
                Ok(step) => {
                    (step.consumed, step.input.and_then(|input| connection.handle(input, &mut out, 0)))
                }
                Err(error) => (0, connection.fail_inbound(&error, &mut out, 0)),
            };
            if event.is_some_and(|event| answer(event, &mut connection, &mut out)) {
                inbound.set_frame_max(connection.tuning().frame_max);
            }
            received.drain(..consumed);
        }
    }
    let mut answers = out.buf.strip_prefix(&negotiation::PROTOCOL_HEADER).unwrap_or(&out.buf);
    while !answers.is_empty() {
        let (payload, _) = frame::payload(answers, &Head::parse(answers).unwrap()).unwrap();
        method::decode(payload).unwrap();
        answers = &answers[payload.len() + frame::OVERHEAD..];
    }
}

/// Does what the owner of a connection must do. Returns whether the tuning has changed.
pub(super) fn answer(event: Event<'_>, connection: &mut Connection, out: &mut Outbound) -> bool {
    match event {
        Event::Tuned => return true,
        Event::Login { mechanism, user, .. } if user.is_empty() => {
            connection.login_refused(mechanism, out, 0);
        }
        Event::Login { .. } => connection.login_ok(out),
        Event::Open { .. } => connection.open_ok(out),
        Event::UpdateSecret { .. } => connection.update_secret_ok(out),
        Event::ChannelClosing(channel) => connection.channel_close_ok(channel, out),
        Event::Closing => connection.close_ok(out),
        Event::Channel(_, Input::Publish(publish)) => super::values::properties(publish.header),
        Event::Channel(channel, Input::Method { method, .. }) => {
            let error = match &*method {
                AMQPClass::Queue(queue::AMQPMethod::Declare(declare)) => {
                    QueueSettings::parse(&declare.arguments, declare.queue.as_str(), "/").err()
                }
                AMQPClass::Basic(basic::AMQPMethod::Consume(consume)) => {
                    StreamConsumer::parse(&consume.arguments, "tag", consume.queue.as_str(), 1 << 40).err()
                }
                _ => None,
            };
            if let Some(error) = error {
                connection.fail_channel(channel, &error, method::method_id(&method), out);
            }
        }
        Event::ChannelOpened(_) | Event::Channel(..) | Event::Closed(_) => {}
    }
    false
}

/// The broker at the other end of a shovel.
pub(super) fn other_broker(input: &[u8]) {
    let (mut frames, mut received) = (ServerFrames::default(), BytesMut::new());
    frames.content_bytes_max = 1000;
    let _ = reads(input).try_for_each(|read| {
        received.extend_from_slice(read);
        while frames.next(&mut received)?.is_some() {}
        Ok::<(), &str>(())
    });
    let mut received = BytesMut::from(input.get(1..).unwrap_or_default());
    while let Some(frame) = RawFrame::take(&mut received, 100) {
        let _ = (
            frame.ends_connection(),
            frame.leaves_channel_open(),
            frame.content_bytes_after(100),
            frame.missing_bytes(),
        );
        let _ = frame.on_channel(1);
    }
}

/// PROXY headers and WebSocket frames. The payload of the frames must not depend on the size of the reads.
pub(super) fn envelopes(input: &[u8]) {
    let stream = input.get(1..).unwrap_or_default();
    let _ = read_proxy_header(&mut &*stream).now_or_never().unwrap();
    let payload = |reads: std::slice::Chunks<'_, u8>| {
        let (mut decoder, mut payload) = (FrameDecoder::default(), Vec::new());
        for mut read in reads.map(<[u8]>::to_vec) {
            let length = decoder.decode(&mut read)?;
            payload.extend_from_slice(&read[..length]);
        }
        Ok::<_, warren_server::websocket::FrameError>(payload)
    };
    assert_eq!(payload(reads(input)), payload(stream.chunks(usize::MAX)));
}

/// Handshakes, frames and log entries of other nodes.
pub(super) fn peer(input: &[u8]) {
    // A handshake asks its machine for the newest cluster version.
    super::stored::in_folder(|_| decode_peer_bytes(&Bytes::copy_from_slice(input)));
    let _ = warren_replication::has_entries(input);
}
