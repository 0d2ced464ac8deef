//! The format of messages between members.

use std::sync::Arc;

use bytes::Bytes;
use raft::eraftpb::{Entry, Message, MessageType};

use super::disk::Disk;
use crate::entries::{Entries, EntryPositions};
use crate::record::{EntryHeader, EntryKind};
use crate::term_leaders::TermLeaders;
use crate::wire::{Note, decode, encode, encode_removal_notice};

#[test]
fn the_format_is_unchanged() {
    let data = Bytes::from_static(b"data");
    let mut entries = Entries::new(1, Arc::new(Disk::default()), EntryPositions::starting_after(4, 2));
    entries.push(EntryHeader::new(5, 3, EntryKind::Normal, 4), 1, data.clone());
    let mut message = Message { from: 1, to: 2, term: 3, log_term: 2, index: 4, ..Message::default() };
    message.set_msg_type(MessageType::MsgAppend);
    let append =
        Message { entries: vec![Entry { index: 5, term: 3, ..Entry::default() }], ..message.clone() };
    let values = vec![
        (append, vec![data], true, Some(Note::Leaders(TermLeaders::of_term(3, 6, (2, 7)))), false),
        (message.clone(), Vec::new(), false, Some(Note::LogEnd { term: 7, index: 8 }), false),
        (message.clone(), Vec::new(), false, Some(Note::Question(9)), false),
        (message.clone(), Vec::new(), false, Some(Note::Answer { question: 9, index: 10 }), false),
        (message, Vec::new(), false, None, true),
    ];
    warren_test_support::golden::check_sent(
        "raft-message",
        warren_broker::versions::supported(),
        proptest::sample::select(values),
        |(message, _, needs_snapshot, note, is_removal)| match is_removal {
            true => encode_removal_notice(message).to_vec(),
            false => {
                encode(message.clone(), &entries, *needs_snapshot, note.clone()).unwrap().unwrap().to_vec()
            }
        },
        |bytes| {
            let received = decode(&Bytes::copy_from_slice(bytes))?;
            Some((
                received.message,
                received.data,
                received.needs_snapshot,
                received.note,
                received.is_removal_notice,
            ))
        },
    );
}
