//! Browsing and claims.

use super::*;

use crate::batch::{Batch, Message};
use crate::exit::Exit;
use crate::queue::{BrowseRequest, Changes, MessageState, Priorities};
use crate::source::Source;

const ALL: BrowseRequest = BrowseRequest { from: 0, skip: 0, messages_max: 100, bytes_max: usize::MAX };

fn filled(options: Options, priorities: &[u8]) -> Queue {
    let mut queue = Queue::new(options, 0);
    for (n, priority) in priorities.iter().enumerate() {
        let body = [u8::try_from(n).unwrap()];
        let mut records = Vec::new();
        Message { body: &body, priority: Some(*priority), persistent: true, ..Message::default() }
            .encode(&mut records);
        apply(&mut queue, QueueCommand::Enqueue(Batch::new(records, 1, 1), Source::Publisher));
    }
    queue
}

fn apply(queue: &mut Queue, command: QueueCommand) -> Vec<Effect> {
    let mut effects = Vec::new();
    queue.apply(command, 0, &mut effects);
    effects
}

fn get(queue: &mut Queue) -> Option<(u64, bool)> {
    let effects = apply(queue, QueueCommand::Get { no_ack: false });
    effects.into_iter().find_map(|effect| match effect {
        Effect::ReplyToGet(GetReply::Message { seq, redelivered, .. }) => Some((seq, redelivered)),
        _ => None,
    })
}

fn seqs(queue: &Queue, request: BrowseRequest) -> Vec<u64> {
    queue.browse(request).messages.iter().map(|message| message.seq).collect()
}

#[test]
fn browsing_returns_unsettled_messages_page_by_page() {
    let mut queue = filled(Options::default(), &[0; 7]);
    let (first, _) = get(&mut queue).unwrap();
    let (second, _) = get(&mut queue).unwrap();
    apply(&mut queue, QueueCommand::Settle(Settlement::Requeue, BASIC_GET_CONSUMER, vec![(second, 1)]));
    let all = queue.browse(ALL);
    assert_eq!(all.messages.len(), 7);
    assert_eq!((all.next, &*all.ends), (None, &[7][..]));
    assert_eq!((all.messages[0].seq, all.messages[0].state), (first, MessageState::Unacked));
    assert!(!all.messages[0].redelivered, "the message is delivered for the first time");
    assert_eq!((all.messages[1].state, all.messages[1].redelivered), (MessageState::Ready, true));
    assert!(
        all.messages[2..].iter().all(|message| message.state == MessageState::Ready && !message.redelivered)
    );
    let page = queue.browse(BrowseRequest { skip: 3, messages_max: 2, ..ALL });
    assert_eq!(page.messages.iter().map(|message| message.seq).collect::<Vec<_>>(), [3, 4]);
    assert_eq!(page.next, Some(5));
    assert_eq!(seqs(&queue, BrowseRequest { from: 5, ..ALL }), [5, 6]);
    assert_eq!(get(&mut queue), Some((second, true)), "the requeued message must be next");
    assert_eq!(get(&mut queue), Some((2, false)));
}

#[test]
fn browsing_starts_with_the_highest_priority() {
    let options = Options { priorities: Some(Priorities::up_to(9)), ..Options::default() };
    let mut queue = filled(options, &[1, 9, 1, 5]);
    let order: Vec<_> = queue.browse(ALL).messages.iter().map(body_of).collect();
    assert_eq!(order, [1, 3, 0, 2]);
    let ends = queue.browse(ALL).ends;
    let before = seqs(&queue, ALL);
    assert!(before.iter().all(|seq| is_before_ends(*seq, &ends)));
    for priority in [9, 7, 1] {
        let mut records = Vec::new();
        Message { body: &[77], priority: Some(priority), ..Message::default() }.encode(&mut records);
        apply(&mut queue, QueueCommand::Enqueue(Batch::new(records, 1, 0), Source::Publisher));
    }
    let later: Vec<_> = seqs(&queue, ALL).into_iter().filter(|seq| !before.contains(seq)).collect();
    assert_eq!(later.len(), 3);
    assert!(later.iter().all(|seq| !is_before_ends(*seq, &ends)));
}

fn body_of(message: &BrowsedMessage) -> u8 {
    let RecordLocation::InMemory(record) = &message.record else { panic!("the record must be in memory") };
    crate::batch::read(record).unwrap().0.body[0]
}

#[test]
fn claimed_messages_are_withheld_until_they_are_released() {
    let mut queue = filled(Options { durable: true, ..Options::default() }, &[0; 5]);
    let (unacked, _) = get(&mut queue).unwrap();
    assert_eq!(
        queue.claim(&[unacked, 1, 2, 2, 99]),
        [1, 2],
        "only ready messages can be claimed, and only once"
    );
    assert_eq!(queue.counts().ready, 2);
    assert_eq!(queue.find_messages(&[1])[0].state, MessageState::DeadLettering);
    assert_eq!(get(&mut queue), Some((3, false)));
    apply(&mut queue, QueueCommand::ReleaseClaims(vec![1, 2, 4]));
    assert_eq!(queue.counts().ready, 3);
    assert_eq!([get(&mut queue), get(&mut queue)], [Some((1, false)), Some((2, false))]);
    assert_eq!(get(&mut queue), Some((4, false)));
    assert_eq!(get(&mut queue), None);
}

#[test]
fn a_claimed_message_that_another_queue_may_have_stays_marked() {
    let mut queue = filled(Options::default(), &[0; 2]);
    assert_eq!(queue.claim(&[0]), [0]);
    queue.mark_as_sent(&[0, 1]);
    apply(&mut queue, QueueCommand::ReleaseClaims(vec![0]));
    let marks: Vec<_> = queue.find_messages(&[0, 1]).iter().map(|message| message.may_have_left).collect();
    assert_eq!(marks, [true, false]);
    assert_eq!([get(&mut queue), get(&mut queue)], [Some((0, true)), Some((1, false))]);
}

#[test]
fn settled_claims_are_logged() {
    let mut queue = filled(Options { durable: true, ..Options::default() }, &[0; 4]);
    assert_eq!(queue.claim(&[1, 2]), [1, 2]);
    let effects = apply(&mut queue, QueueCommand::SettleClaimed(vec![1, 2, 3], Exit::Moved));
    assert!(effects.contains(&Effect::Log(Changes::for_test(0, Vec::new(), &[(1, 2)]))), "{effects:?}");
    assert_eq!(seqs(&queue, ALL), [0, 3]);
    apply(&mut queue, QueueCommand::ReleaseClaims(vec![1, 2]));
    assert_eq!(queue.counts().ready, 2, "settled messages must not return");
}

#[test]
fn a_purge_keeps_claimed_messages() {
    let mut queue = filled(Options::default(), &[0; 3]);
    assert_eq!(queue.claim(&[1]), [1]);
    apply(&mut queue, QueueCommand::Purge);
    assert_eq!(seqs(&queue, ALL), [1]);
    apply(&mut queue, QueueCommand::ReleaseClaims(vec![1]));
    assert_eq!(get(&mut queue), Some((1, false)));
}

#[test]
fn a_late_acknowledgement_settles_a_claimed_message() {
    let mut queue = filled(
        Options { durable: true, replicated: true, dead_letters: true, ..Options::default() },
        &[0; 3],
    );
    // A dead letter of another message is in flight.
    assert_eq!(get(&mut queue), Some((0, false)));
    apply(&mut queue, QueueCommand::Settle(Settlement::Reject, BASIC_GET_CONSUMER, vec![(0, 1)]));
    assert_eq!(queue.claim(&[1]), [1]);
    // The consumer had received the message from a previous leader.
    let effects = apply(&mut queue, QueueCommand::Settle(Settlement::Ack, BASIC_GET_CONSUMER, vec![(1, 1)]));
    assert!(effects.contains(&Effect::Log(Changes::for_test(0, Vec::new(), &[(1, 1)]))), "{effects:?}");
    assert_eq!(queue.core.dead_letters.in_flight(&queue.core.states), 1);
    apply(&mut queue, QueueCommand::ReleaseClaims(vec![1]));
    assert_eq!((queue.counts().ready, seqs(&queue, ALL)), (1, vec![0, 2]));
    assert_eq!([get(&mut queue), get(&mut queue)], [Some((2, false)), None]);
}
