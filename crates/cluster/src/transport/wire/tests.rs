//! Tests of the encoding.

use std::io::IoSlice;

use bytes::Bytes;
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::strategy::Union;
use proptest::test_runner::FileFailurePersistence;
use warren_broker::arguments::{StreamConsumer, StreamStart};
use warren_broker::batch::{Batch, Message};
use warren_broker::channel::unacked::Settlement;
use warren_broker::codec::DecodeError;
use warren_broker::ids::QueueId;
use warren_broker::named::{self, Action, Failure};
use warren_broker::queue::{
    CommitKey, CommitPart, CommitSettlement, ConsumerSpec, Delivery, DeliveryEntry, ForwardedPart, GetReply,
    QueueCounts, TransactionId,
};
use warren_broker::source::Source;
use warren_broker::undeliverable::ObjectName;
use warren_node::base::commit::{Commit, CommitRefusal};
use warren_node::base::connections::replies::RemoteReply;
use warren_node::base::requests::Goal;
use warren_node::base::requests::{
    ConsumeError, DeleteCondition, DeleteError, Leadership, QueueRequest, QueueResponse,
};
use warren_protocol::translation::{Credit, Fence, RetainedQuery};

use super::*;
use crate::peer::{MetadataProgress, PeerMessage, SnapshotPiece};
use crate::queue_requests::{ForwardedRequest, QueueHome, RequestBatch, Response, ResponseBatch};

/// Returns the encoded frames after simulated writes of at most `step` bytes.
fn written(frames: &mut FrameBuffer, step: usize) -> Vec<u8> {
    let mut out = Vec::new();
    while out.len() < frames.len() {
        let mut slices = [IoSlice::new(&[]); SLICES_MAX];
        let filled = frames.slices(step, &mut slices);
        let bytes: Vec<u8> = slices[..filled].iter().flat_map(|slice| slice.to_vec()).collect();
        assert!((1..=step).contains(&bytes.len()), "there must be bytes to write");
        frames.advance(bytes.len());
        out.extend(bytes);
    }
    out
}

/// Splits the bytes into frames and returns their contents.
fn contents(mut bytes: &[u8]) -> Vec<Bytes> {
    let mut frames = Vec::new();
    while let Some((head, rest)) = bytes.split_first_chunk::<FRAME_HEADER_BYTES>() {
        let (content, rest) = rest.split_at(u32::from_le_bytes(*head) as usize);
        frames.push(Bytes::copy_from_slice(content));
        bytes = rest;
    }
    assert!(bytes.is_empty(), "all frames must be complete");
    frames
}

fn sent(messages: &[PeerMessage], step: usize) -> Vec<PeerMessage> {
    let mut frames = FrameBuffer::default();
    messages.iter().for_each(|message| encode(Some(message), &mut frames));
    let length = frames.len();
    let bytes = written(&mut frames, step);
    assert_eq!(bytes.len(), length);
    contents(&bytes).iter().map(|frame| decode(frame, 0).unwrap().unwrap()).collect()
}

fn records(bodies: &[usize]) -> Vec<u8> {
    let mut records = Vec::new();
    for (number, length) in bodies.iter().enumerate() {
        let body = vec![u8::try_from(number % 256).unwrap(); *length];
        Message { routing_key: b"key", body: &body, persistent: number % 2 == 0, ..Message::default() }
            .encode(&mut records);
    }
    records
}

fn batch(bodies: &[usize]) -> Batch {
    let mut batch = Batch::parse(records(bodies).into()).unwrap();
    batch.has_excess_capacity = false;
    batch
}

fn some_bytes() -> impl Strategy<Value = Bytes> {
    prop_oneof![vec(any::<u8>(), 0..40), vec(any::<u8>(), 3000..6000)].prop_map(Bytes::from)
}

fn consumers() -> impl Strategy<Value = QueueRequest> {
    let start =
        prop::sample::select(vec![StreamStart::Offset(1), StreamStart::BeforeEnd(2), StreamStart::TimeMs(3)]);
    let stream =
        (start, prop::option::of("[a-z]"), any::<bool>()).prop_map(|(start, name, matches_unfiltered)| {
            Box::new(StreamConsumer { start, name, filter: [vec![4]].into(), matches_unfiltered })
        });
    (any::<(u64, bool, bool, u16, i32, u64, bool, bool)>(), prop::option::of(stream)).prop_map(
        |((id, no_ack, exclusive, prefetch, priority, window_bytes, is_recovered, was_active), stream)| {
            let consumer = Box::new(ConsumerSpec {
                id,
                no_ack,
                exclusive,
                prefetch,
                priority,
                window_bytes,
                is_remote: true,
                is_recovered,
                was_active,
                stream,
                ..ConsumerSpec::default()
            });
            QueueRequest::Consume(consumer)
        },
    )
}

fn requests() -> impl Strategy<Value = QueueRequest> {
    let how = prop::sample::select(vec![
        Settlement::Ack,
        Settlement::Requeue,
        Settlement::Fail,
        Settlement::Reject,
    ]);
    let settle =
        (any::<u64>(), how, vec((any::<u32>(), any::<u32>()), 0..5)).prop_map(|(consumer, kind, ranges)| {
            let ranges = ranges.into_iter().map(|(first, count)| (first.into(), count.into())).collect();
            QueueRequest::Settle { consumer, kind, ranges }
        });
    let recover = (any::<u64>(), vec((any::<u32>(), any::<u32>()), 0..5)).prop_map(|(consumer, ranges)| {
        let ranges = ranges.into_iter().map(|(first, count)| (first.into(), count.into())).collect();
        QueueRequest::RecoverDeliveries { consumer, ranges }
    });
    let source = prop::sample::select(vec![
        Source::Publisher,
        Source::DeadLetters,
        Source::Move,
        Source::Transaction(CommitKey { source: QueueId(3), number: 300, completed_below: 200 }),
    ]);
    let publish = (vec(0..6000usize, 0..5), source).prop_map(|(bodies, source)| QueueRequest::Publish {
        batch: Batch { publisher: 7, ..batch(&bodies) },
        source,
        leadership: (source == Source::DeadLetters).then_some(Leadership { group: 3, term: 300 }),
    });
    let request = named::Request { action: Action::Cancel, id: vec![1], is_mandatory: true };
    let change = QueueRequest::ChangeWaiting { request, publisher: 0, held_bytes: 0 };
    let publish = prop_oneof![4 => publish, 1 => Just(change)];
    let delete = any::<(bool, bool, Option<u64>)>().prop_map(|(if_unused, if_empty, idle_since_ms)| {
        QueueRequest::Delete(DeleteCondition {
            if_unused,
            if_empty,
            idle_since_ms,
            is_automatic: if_unused,
            only_closes: if_empty,
        })
    });
    let commit = (vec(vec(0..6000usize, 0..3), 0..3), any::<(Option<u64>, bool)>()).prop_map(
        |(batches, (consumer, is_check))| {
            let (queue, kind) = (QueueId(3), Settlement::Ack);
            let settlements =
                vec![CommitSettlement { consumer, kind, ranges: vec![(5, 2)], is_named: is_check }];
            let part = |bodies: &Vec<usize>| {
                (
                    queue,
                    CommitPart {
                        batch: batch(bodies),
                        settlements: settlements.clone(),
                        prepares_for: consumer.map(|token| TransactionId { coordinator: queue, token }),
                    },
                )
            };
            let forwards = batches
                .iter()
                .skip(1)
                .map(|bodies| ForwardedPart {
                    target: queue,
                    name: ObjectName::queue("q"),
                    is_prepared: false,
                    batch: batch(bodies),
                })
                .collect();
            QueueRequest::Commit(Box::new(Commit {
                parts: batches.iter().map(part).collect(),
                names: vec![(queue, ObjectName::queue("q"))],
                forwards,
                token: 9,
                is_check,
            }))
        },
    );
    prop_oneof![
        consumers(),
        commit,
        settle,
        recover,
        publish,
        delete,
        any::<u64>().prop_map(QueueRequest::Suspend),
        any::<u64>().prop_map(QueueRequest::Cancel),
        any::<(u64, u16)>().prop_map(|(consumer, prefetch)| QueueRequest::SetPrefetch(consumer, prefetch)),
        any::<(u64, u64)>().prop_map(|(consumer, bytes)| QueueRequest::RefillWindow(consumer, bytes)),
        Just(QueueRequest::SetCredit(7, Credit { limit: 300, drains: true })),
        any::<bool>().prop_map(|no_ack| QueueRequest::Get { no_ack }),
        Just(QueueRequest::Purge),
        Just(QueueRequest::Counts),
        Just(QueueRequest::MessageBytes),
        Just(QueueRequest::AwaitCounts(Goal::CommitsArrived(7))),
        Just(QueueRequest::ResolvePrepared { token: 9, is_committed: true }),
        Just(QueueRequest::Abandon(9)),
        Just(QueueRequest::ReadRetained(Box::new(RetainedQuery {
            filter: "a.#".to_owned(),
            from: "a.b".to_owned()
        }))),
        Just(QueueRequest::Marker(Box::new(warren_broker::queue::MarkerRequest {
            client_id: "c".to_owned(),
            fence: Fence { token: 3, session: 2, expiry_s: 1 },
            action: warren_broker::queue::MarkerAction::Remove(7),
        }))),
        Just(QueueRequest::Noop),
    ]
}

fn replies() -> impl Strategy<Value = QueueResponse> {
    let counts = any::<Option<(u64, u64, u64, u64, u32)>>().prop_map(|counts| {
        QueueResponse::Counts(counts.map(|(ready, delayed, unacked, dead_lettering, consumers)| {
            QueueCounts {
                ready,
                delayed,
                unacked,
                dead_lettering,
                consumers,
                pending_commits: Some((delayed, unacked)),
                is_starved: ready % 2 == 0,
            }
        }))
    });
    let message = (any::<(u64, u64, bool, u32, u64)>(), some_bytes()).prop_map(|(rest, record)| {
        let (consumer, seq, redelivered, requeues, ready) = rest;
        QueueResponse::Get(Some(GetReply::Message { consumer, seq, record, redelivered, requeues, ready }))
    });
    let fixed = vec![
        QueueResponse::Consume(Ok(())),
        QueueResponse::Consume(Err(ConsumeError::QueueGone)),
        QueueResponse::Consume(Err(ConsumeError::Exclusive)),
        QueueResponse::Consume(Err(ConsumeError::TooManyNames)),
        QueueResponse::Done,
        QueueResponse::Commit(Ok(())),
        QueueResponse::Commit(Err(CommitRefusal::Target(QueueId(3), "is full".to_owned()))),
        QueueResponse::Get(None),
        QueueResponse::Get(Some(GetReply::Empty)),
        QueueResponse::Delete(Err(DeleteError::InUse)),
        QueueResponse::Delete(Err(DeleteError::NotEmpty)),
    ];
    prop_oneof![
        counts,
        message,
        prop::sample::select(fixed),
        any::<Option<u64>>().prop_map(QueueResponse::Purge),
        any::<u64>().prop_map(|count| QueueResponse::Delete(Ok(count))),
    ]
}

fn responses() -> impl Strategy<Value = Response> {
    // Every record has an entry, so the encoding must not trim the data.
    let delivery = (any::<u64>(), vec(0..6000usize, 0..6)).prop_map(|(consumer, bodies)| {
        let (data, mut offset) = (Bytes::from(records(&bodies)), 0);
        let entries = bodies.iter().enumerate().map(|(number, _)| {
            let entry =
                DeliveryEntry { seq: number as u64 + 7, offset, redelivered: number == 1, requeues: 3 };
            let length = warren_broker::batch::summarize(&data[offset as usize..]).unwrap().length;
            offset += u32::try_from(length).unwrap();
            entry
        });
        Response::Deliver(Delivery { consumer, entries: entries.collect(), data: data.clone() })
    });
    prop_oneof![
        delivery,
        (any::<u64>(), vec(any::<(u32, u32)>(), 0..5))
            .prop_map(|(number, positions)| Response::Rejected(number, positions)),
        any::<u64>().prop_map(|number| Response::Failed(number, Failure::NoHalfMessage)),
        any::<(u64, u64)>().prop_map(|(first, last)| Response::Done(first, last)),
        any::<(u64, u64)>().prop_map(|(first, last)| Response::PublishesDone(first, last)),
        (any::<u64>(), replies()).prop_map(|(number, reply)| Response::Reply(number, reply)),
        any::<u64>().prop_map(Response::ConsumerCancelled),
        any::<u64>().prop_map(Response::Drained),
        Just(Response::NotLeader),
        any::<(u64, u64)>().prop_map(|(consumer, offset)| Response::StreamPosition(consumer, offset)),
        Just(Response::DeliveriesReturned),
        any::<u64>().prop_map(Response::ResendFrom),
        any::<bool>().prop_map(Response::AcceptsMessages),
    ]
}

fn homes() -> impl Strategy<Value = QueueHome> {
    prop_oneof![any::<u16>().prop_map(QueueHome::Group), any::<u16>().prop_map(QueueHome::Node)]
}

fn pieces() -> impl Strategy<Value = PeerMessage> {
    let piece =
        (any::<(u16, u64, u64, u64)>(), some_bytes(), 0..7).prop_map(|((group, id, a, b), bytes, kind)| {
            match kind {
                0 => SnapshotPiece::Begin { group, id, index: a, term: b, context: bytes },
                1 => SnapshotPiece::Rows { group, id, rows: bytes },
                2 => SnapshotPiece::End { group, id },
                3 => SnapshotPiece::Received { group, id, pieces: a },
                4 => SnapshotPiece::Done { group, id },
                5 => SnapshotPiece::NoRoom { group, id },
                _ => SnapshotPiece::Failed { group, id },
            }
        });
    piece.prop_map(PeerMessage::Snapshot)
}

fn messages() -> impl Strategy<Value = PeerMessage> {
    let queue_requests = vec((any::<u64>(), requests()), 0..6);
    let request_batch = (any::<(u64, u16, u64, u64, u64, u64, u64)>(), homes(), queue_requests).prop_map(
        |(rest, home, queue_requests)| {
            let (session, from, attempt, completed_below, metadata_index, first_number, recovered_below) =
                rest;
            let requests = queue_requests
                .into_iter()
                .map(|(queue, operation)| ForwardedRequest { queue: QueueId(queue), operation })
                .collect();
            PeerMessage::Requests(RequestBatch {
                session,
                from,
                home,
                attempt,
                completed_below,
                metadata_index,
                first_number,
                recovered_below,
                holds_since: attempt.checked_sub(1),
                is_awaited: attempt % 2 == 0,
                requests,
            })
        },
    );
    let responses = (any::<(u64, u64)>(), homes(), vec(responses(), 0..6)).prop_map(
        |((session, attempt), home, responses)| {
            PeerMessage::Responses(ResponseBatch { session, home, attempt, responses })
        },
    );
    Union::new([
        request_batch.boxed(),
        responses.boxed(),
        pieces().boxed(),
        (any::<u16>(), vec(some_bytes(), 0..5))
            .prop_map(|(group, list)| PeerMessage::Raft(group, list))
            .boxed(),
        vec(any::<(u16, u64)>(), 0..20).prop_map(PeerMessage::Leadership).boxed(),
        (any::<u64>(), some_bytes()).prop_map(|(number, bytes)| PeerMessage::Propose(number, bytes)).boxed(),
        any::<(u64, u16)>().prop_map(|(number, node)| PeerMessage::ProposalRejected(number, node)).boxed(),
        (any::<u64>(), some_bytes())
            .prop_map(|(number, bytes)| PeerMessage::AdminRequest(number, bytes))
            .boxed(),
        (any::<u64>(), some_bytes())
            .prop_map(|(number, bytes)| PeerMessage::AdminResponse(number, bytes))
            .boxed(),
        any::<u64>()
            .prop_map(|index| PeerMessage::MetadataProgress(MetadataProgress::Applied(index)))
            .boxed(),
        any::<u64>().prop_map(|at_ms| PeerMessage::MetadataProgress(MetadataProgress::Query(at_ms))).boxed(),
        any::<u64>()
            .prop_map(|at_ms| PeerMessage::MetadataProgress(MetadataProgress::QueryWhileApplying(at_ms)))
            .boxed(),
        any::<u64>().prop_map(|index| PeerMessage::MetadataProgress(MetadataProgress::Known(index))).boxed(),
        any::<(u64, u64)>()
            .prop_map(|(at_ms, index)| {
                PeerMessage::MetadataProgress(MetadataProgress::Committed(at_ms, index))
            })
            .boxed(),
        (some_bytes(), some_bytes(), some_bytes())
            .prop_map(|(vhost, name, record)| PeerMessage::DirectReply(RemoteReply { vhost, name, record }))
            .boxed(),
    ])
}

proptest! {
    #![proptest_config(ProptestConfig {
        failure_persistence: Some(Box::new(FileFailurePersistence::WithSource("regressions"))),
        ..ProptestConfig::default()
    })]
    #[test]
    fn encoded_messages_decode_to_the_same_value(messages in vec(messages(), 0..6), step in 1..5000usize) {
        prop_assert_eq!(format!("{:?}", sent(&messages, step)), format!("{messages:?}"));
    }

    #[test]
    fn truncated_and_extended_messages_are_rejected(message in messages(), cut in any::<prop::sample::Index>()) {
        let mut frames = FrameBuffer::default();
        encode(Some(&message), &mut frames);
        let bytes = written(&mut frames, usize::MAX)[FRAME_HEADER_BYTES..].to_vec();
        let short = Bytes::copy_from_slice(&bytes[..cut.index(bytes.len())]);
        prop_assert!(decode(&short, 0).is_err());
        prop_assert!(decode(&[bytes.as_slice(), &[0]].concat().into(), 0).is_err());
    }

    #[test]
    fn any_bytes_are_decoded_without_a_panic(kind in 0..20u8, bytes in vec(any::<u8>(), 0..300)) {
        let _ = decode(&[&[kind], bytes.as_slice()].concat().into(), 0);
    }

    #[test]
    fn damaged_messages_are_decoded_without_a_panic(
        message in messages(), wrong in vec((any::<prop::sample::Index>(), any::<u8>()), 1..4),
    ) {
        let mut frames = FrameBuffer::default();
        encode(Some(&message), &mut frames);
        let mut bytes = written(&mut frames, usize::MAX)[FRAME_HEADER_BYTES..].to_vec();
        for (at, value) in wrong {
            let at = at.index(bytes.len());
            bytes[at] = value;
        }
        if let Ok(Some(message)) = decode(&bytes.into(), 0) {
            let _ = (estimated_bytes(&message), sent(&[message], usize::MAX));
        }
    }
}

#[test]
fn a_ping_contains_no_message() {
    let mut frames = FrameBuffer::default();
    encode(None, &mut frames);
    let frames = contents(&written(&mut frames, usize::MAX));
    assert!(matches!(frames.as_slice(), [frame] if decode(frame, 0).unwrap().is_none()));
}

#[test]
fn a_delivery_contains_only_its_own_records() {
    let bodies = [5000, 2000, 30, 40];
    let data = Bytes::from(records(&bodies));
    let mut offsets = vec![0];
    for _ in &bodies {
        let at = *offsets.last().unwrap();
        offsets.push(at + warren_broker::batch::summarize(&data[at..]).unwrap().length);
    }
    // Another consumer received the first and the third message.
    let entry = |number: usize| DeliveryEntry {
        seq: number as u64,
        offset: u32::try_from(offsets[number]).unwrap(),
        redelivered: false,
        requeues: 0,
    };
    let delivery = Delivery { consumer: 1, data: data.clone(), entries: vec![entry(1), entry(3)] };
    let responses = ResponseBatch {
        session: 1,
        home: QueueHome::Group(1),
        attempt: 1,
        responses: vec![Response::Deliver(delivery)],
    };
    let message = PeerMessage::Responses(responses);
    assert!(estimated_bytes(&message) < data.len());
    let arrived = sent(std::slice::from_ref(&message), usize::MAX).remove(0);
    let PeerMessage::Responses(responses) = arrived else { panic!("{arrived:?}") };
    let Response::Deliver(delivery) = &responses.responses[0] else { panic!("{responses:?}") };
    assert_eq!(delivery.data, [&data[offsets[1]..offsets[2]], &data[offsets[3]..]].concat());
    let ends: Vec<_> = delivery.entries.iter().map(|entry| (entry.seq, entry.offset as usize)).collect();
    assert_eq!(ends, [(1, 0), (3, offsets[2] - offsets[1])]);
}

#[test]
fn a_list_allocates_no_more_than_its_bytes_allow() {
    for message in [PeerMessage::Leadership(Vec::new()), PeerMessage::Raft(1, Vec::new())] {
        let mut frames = FrameBuffer::default();
        encode(Some(&message), &mut frames);
        let mut claim = written(&mut frames, usize::MAX)[FRAME_HEADER_BYTES..].to_vec();
        // Lists that claim to have four billion elements but contain none.
        assert_eq!(claim.pop(), Some(0));
        warren_broker::codec::put(&mut claim, &u32::MAX);
        assert_eq!(decode(&claim.into(), 0).map(|_| ()), Err(DecodeError::Malformed));
    }
}

#[test]
fn large_batches_are_not_copied_and_small_ones_are_marked_loose() {
    let batch = batch(&[100_000]);
    let mut frames = FrameBuffer::default();
    let request = ForwardedRequest {
        queue: QueueId(1),
        operation: QueueRequest::publish(batch.clone(), Source::Publisher),
    };
    let request_batch = RequestBatch {
        session: 1,
        from: 1,
        home: QueueHome::Group(1),
        attempt: 1,
        completed_below: 0,
        metadata_index: 1,
        first_number: 1,
        recovered_below: 0,
        holds_since: None,
        is_awaited: false,
        requests: vec![request],
    };
    encode(Some(&PeerMessage::Requests(request_batch)), &mut frames);
    let mut slices = [IoSlice::new(&[]); SLICES_MAX];
    let filled = frames.slices(usize::MAX, &mut slices);
    assert!(slices[..filled].iter().any(|slice| std::ptr::eq(slice.as_ptr(), batch.records.as_ptr())));
    let frame = contents(&written(&mut frames, usize::MAX)).remove(0);
    for (backing, is_loose) in [(frame.len(), false), (frame.len() * 2, true)] {
        let Ok(Some(PeerMessage::Requests(request_batch))) = decode(&frame, backing) else {
            panic!("expected queue requests")
        };
        let QueueRequest::Publish { batch: read, .. } = &request_batch.requests[0].operation else {
            panic!("{request_batch:?}")
        };
        assert_eq!((read.has_excess_capacity, &read.records), (is_loose, &batch.records));
        // The records must reference the frame instead of a copy.
        assert!(frame.as_ptr_range().contains(&read.records.as_ptr()));
    }
}

#[test]
fn the_format_is_unchanged() {
    let frame = |message: &PeerMessage| {
        let mut frames = FrameBuffer::default();
        encode(Some(message), &mut frames);
        written(&mut frames, 4096)
    };
    let short = messages().prop_filter("a short frame", |message| estimated_bytes(message) < 1000);
    warren_test_support::golden::check_sent(
        "peer-frame",
        warren_broker::versions::supported(),
        short,
        frame,
        |bytes| decode(&contents(bytes)[0], 0).ok()?,
    );
}
