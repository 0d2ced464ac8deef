//! Format of a group's Raft entries, little endian. An entry contains the log records of one round of the
//! leader.
//!
//! - version: u8
//! - metadata index of the leader: u64. A replica must have applied it before it replays the entry; otherwise
//!   it could not distinguish new queues from deleted ones.
//! - records: kind u8, head length u32, body length u32, head, body

use std::collections::BTreeMap;

use bytes::Bytes;
use warren_broker::ids::QueueId;
use warren_broker::{batch, queue};
use warren_storage::Append;

use warren_node::queues::replay::batches_in;
use warren_node::queues::shard::record;

const VERSION: u8 = 1;
const HEADER_BYTES: usize = 9;
const RECORD_HEADER_BYTES: usize = 9;

pub(super) fn encode(metadata_index: u64, appends: &[Append]) -> Bytes {
    let records: usize =
        appends.iter().map(|append| RECORD_HEADER_BYTES + append.head.len() + append.body.len()).sum();
    let mut entry = Vec::with_capacity(HEADER_BYTES + records);
    entry.push(VERSION);
    entry.extend_from_slice(&metadata_index.to_le_bytes());
    for append in appends {
        entry.push(append.kind);
        entry.extend_from_slice(&encode_length(append.head.len()));
        entry.extend_from_slice(&encode_length(append.body.len()));
        entry.extend_from_slice(&append.head);
        entry.extend_from_slice(&append.body);
    }
    entry.into()
}

/// Returns the required metadata index and the encoded records, or `None` if the entry is malformed.
pub(super) fn decode(entry: &Bytes) -> Option<(u64, Bytes)> {
    let ([version, metadata_index @ ..], _) = entry.split_first_chunk::<HEADER_BYTES>()?;
    (*version == VERSION).then(|| (u64::from_le_bytes(*metadata_index), entry.slice(HEADER_BYTES..)))
}

/// Removes the first record and returns its kind and payload, or `None` if it is malformed.
pub(super) fn take_record(rest: &mut Bytes) -> Option<(u8, Bytes)> {
    let (front, _) = rest.split_first_chunk::<RECORD_HEADER_BYTES>()?;
    let [kind, a, b, c, d, e, f, g, h] = *front;
    let head = usize::try_from(u32::from_le_bytes([a, b, c, d])).ok()?;
    let body = usize::try_from(u32::from_le_bytes([e, f, g, h])).ok()?;
    let end = RECORD_HEADER_BYTES.checked_add(head)?.checked_add(body)?;
    if end > rest.len() {
        return None;
    }
    let payload = rest.slice(RECORD_HEADER_BYTES..end);
    *rest = rest.slice(end..);
    Some((kind, payload))
}

/// Returns the records of the messages that these entries add to each queue.
pub(super) fn messages_in(entries: &[Bytes]) -> BTreeMap<QueueId, Vec<Bytes>> {
    let mut messages = BTreeMap::<_, Vec<_>>::new();
    let records = entries
        .iter()
        .filter_map(decode)
        .flat_map(|(_, mut rest)| std::iter::from_fn(move || take_record(&mut rest)));
    for (kind, payload) in records.filter(|(kind, _)| [record::ENQUEUE, record::CHANGES].contains(kind)) {
        for (id, changes) in
            queue::record::decode(kind, &payload, &batches_in(&payload)).into_iter().flatten()
        {
            let all = changes.appended().map(|(_, batch)| (id, &batch.records)).chain(changes.forwarded());
            for (target, records) in all.filter(|(_, records)| !records.is_empty()) {
                messages.entry(target).or_default().extend(batch::split_records(records.clone()));
            }
        }
    }
    messages
}

/// Records of a shard are far smaller than 4 GiB.
fn encode_length(length: usize) -> [u8; 4] {
    debug_assert!(u32::try_from(length).is_ok(), "record length exceeds 32 bits");
    u32::try_from(length).unwrap_or(u32::MAX).to_le_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read_all(entry: &Bytes) -> Option<(u64, Vec<(u8, Bytes)>)> {
        let (metadata_index, mut rest) = decode(entry)?;
        let mut records = Vec::new();
        while !rest.is_empty() {
            records.push(take_record(&mut rest)?);
        }
        Some((metadata_index, records))
    }

    #[test]
    fn entries_round_trip() {
        let append = |kind, head: &[u8], body: &'static [u8]| Append {
            kind,
            head: head.to_vec(),
            body: Bytes::from_static(body),
            ..Append::default()
        };
        let appends = [append(1, b"head", b"body"), append(2, b"", b""), append(3, b"only a head", b"")];
        let entry = encode(77, &appends);
        let (metadata_index, read) = read_all(&entry).unwrap();
        let expected = [(1, &b"headbody"[..]), (2, b""), (3, b"only a head")]
            .map(|(kind, all)| (kind, Bytes::from(all)));
        assert_eq!((metadata_index, read.as_slice()), (77, &expected[..]));
        let ends = [HEADER_BYTES, HEADER_BYTES + 17, HEADER_BYTES + 26];
        for cut in (0..entry.len()).filter(|cut| !ends.contains(cut)) {
            assert_eq!(read_all(&entry.slice(..cut)), None);
        }
        assert!(decode(&Bytes::from_static(b"\x02 another version")).is_none());
    }
}
