//! The internal queue of an exchange, in which delayed messages and half messages wait, and the requests that change them.
//! It has no consumers and no options of its own.
//!
//! A [`Request`] takes effect at once, without reading the disk.
//!
//! - `half_messages`: commits, rollbacks and checks

pub(in crate::queue) mod half_messages;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

pub(in crate::queue) use half_messages::FailedResolutions;

use crate::batch::{self, Batch, Message, Role};
use crate::exit::{Exit, MessageFlow};
use crate::named::{Action, Failure, Refusal, Request};
use crate::queue::core::Core;
use crate::queue::incoming::{publishing, quota};
use crate::queue::kinds::Kind;
use crate::queue::states::MessageStates;
use crate::queue::store::{Change, NameHash, Segment};
use crate::queue::{DeathReason, Effect, OperationResult};
use crate::role::QueueRole;
use crate::source::Source;

/// Returns an operator's result for [`Refusal::Undecided`].
fn undecided() -> OperationResult {
    OperationResult::Conflict("the message is being moved or loaded: try again".to_owned())
}

/// Statistics of the delayed messages or the half messages of an exchange.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WaitingStats {
    /// Messages with a due time.
    pub pending: u64,
    pub in_doubt: u64,
    /// Unix milliseconds. If the message is on disk, it may have been cancelled.
    pub next_due_at_ms: Option<u64>,
    /// Commits and rollbacks that have failed since the leader took over.
    pub failed_resolutions: u64,
    pub flow: MessageFlow,
}

impl WaitingStats {
    pub(in crate::queue) fn new(
        states: &MessageStates,
        failed: Option<&FailedResolutions>,
        to_unix_ms: &dyn Fn(u64) -> u64,
    ) -> Self {
        let in_doubt = states.store.in_doubt().min(states.ready());
        let on_disk = states.store.segments().filter_map(Segment::next_unloaded).map(|next| next.due);
        let next = on_disk.chain(states.due_times.first()).min().filter(|_| states.ready() > in_doubt);
        Self {
            pending: states.ready() - in_doubt,
            in_doubt,
            next_due_at_ms: next.map(|(at_ms, _)| to_unix_ms(at_ms)),
            failed_resolutions: failed.map_or(0, FailedResolutions::count),
            flow: states.flow(),
        }
    }
}

/// Enqueues the messages of a publisher, some of which may replace others.
pub(in crate::queue) fn enqueue(
    core: &mut Core,
    kind: &mut Kind,
    mut rest: Batch,
    now_ms: u64,
    effects: &mut Vec<Effect>,
) {
    let count = rest.count;
    while rest.count > 0 {
        let position = count - rest.count;
        let run = rest.split_while(|message| message.role != Role::Replacement);
        if run.count > 0 {
            publishing::admit(core, kind, Source::Publisher, run, position, now_ms, effects);
            continue;
        }
        let mut is_first = true;
        let replacement = rest.split_while(|_| std::mem::take(&mut is_first));
        if enqueue_replacement(core, kind, replacement, now_ms, effects).is_none() {
            effects.push(Effect::PublishRejected { position, count: 1, records: Bytes::new() });
        }
    }
}

/// Enqueues one message in the place of those with its ID. Returns `None` if it is refused.
fn enqueue_replacement(
    core: &mut Core,
    kind: &mut Kind,
    batch: Batch,
    now_ms: u64,
    effects: &mut Vec<Effect>,
) -> Option<()> {
    // A replacement is stored even if no message has its ID, so it needs room like any other.
    let (message, _) = batch::read(&batch.records).filter(|_| quota::room_bytes(core) > 0)?;
    for seq in removable(core, NameHash::of(&message)?).ok()? {
        core.states.discard_ready(seq, Exit::Replaced);
    }
    quota::use_room(core, batch.records.len());
    publishing::enqueue(core, kind, batch, now_ms, effects);
    Some(())
}

pub(in crate::queue) fn execute_request(
    core: &mut Core,
    kind: &mut Kind,
    request: &Request,
    now_ms: u64,
    effects: &mut Vec<Effect>,
) -> Result<(), Refusal> {
    let hash = NameHash::new(&request.id);
    let result = match request.action {
        Action::Cancel => cancel(core, hash, request.is_mandatory),
        Action::Resolve(resolution) => half_messages::resolve(core, kind, hash, resolution, now_ms, effects),
    };
    // A leader that was replaced does not know the newest messages. An empty log record makes its answer wait for a
    // majority.
    if core.options.replicated
        && matches!(result, Err(Refusal::Failed(Failure::NoDelayedMessage | Failure::NoHalfMessage)))
    {
        core.states.store.record(&Change::Nothing);
    }
    result
}

pub(in crate::queue) fn request_by_operator(
    core: &mut Core,
    kind: &mut Kind,
    action: Action,
    id: String,
    now_ms: u64,
    effects: &mut Vec<Effect>,
) -> OperationResult {
    match execute_request(core, kind, &Request { action, id: id.into(), is_mandatory: true }, now_ms, effects)
    {
        Ok(()) => OperationResult::Done(1),
        Err(Refusal::Failed(failure @ Failure::AlreadyResolved(_))) => {
            OperationResult::Conflict(failure.reply_text().to_owned())
        }
        Err(Refusal::Failed(_)) => OperationResult::NotFound,
        Err(Refusal::Undecided) => undecided(),
    }
}

/// Returns the messages with an ID that have not begun to leave.
pub(super) fn removable(core: &Core, hash: NameHash) -> Result<Vec<u64>, Refusal> {
    let mut seqs: Vec<_> = core.states.store.named(hash).collect();
    if seqs.iter().any(|seq| core.states.is_claimed(*seq)) {
        return Err(Refusal::Undecided);
    }
    seqs.retain(|seq| core.states.is_ready(*seq));
    Ok(seqs)
}

/// Asks for the records of the messages that wait under an ID.
pub(in crate::queue) fn find(core: &Core, id: &str) -> OperationResult {
    removable(core, NameHash::new(id.as_bytes())).map_or_else(|_| undecided(), OperationResult::NeedsRecords)
}

/// Removes the messages with an ID. With `is_mandatory`, success promises that no consumer gets them.
fn cancel(core: &mut Core, hash: NameHash, is_mandatory: bool) -> Result<(), Refusal> {
    let mut cancelled = Vec::new();
    for seq in removable(core, hash)? {
        if !is_mandatory || !may_have_left(core, seq).ok_or(Refusal::Undecided)? {
            cancelled.push(seq);
        }
    }
    cancelled.iter().for_each(|seq| core.states.discard_ready(*seq, Exit::Cancelled));
    if cancelled.is_empty() { Err(Refusal::Failed(Failure::NoDelayedMessage)) } else { Ok(()) }
}

/// Logs that a delayed message is about to leave, if it has an ID. Returns whether that is new.
///
/// The message is sent only when this record is durable. Otherwise a crash could leave it both here and in its target,
/// and the next leader would confirm its cancellation although a consumer gets it. A job always needs the record. For a
/// message that is due, it saves the next leader from refusing cancellations until it has read the due times from disk.
pub(in crate::queue) fn log_release(core: &mut Core, seq: u64) -> bool {
    let store = &mut core.states.store;
    let is_new = store.has_name(seq) && !store.tables().released().contains_key(&seq);
    if is_new {
        let number = store.issue_stamp();
        store.record(&Change::Release { seq, number });
    }
    is_new
}

/// Releases the delayed messages that a job has claimed and is about to move.
pub(in crate::queue) fn prepare_move(core: &mut Core, seqs: Vec<u64>) -> OperationResult {
    // The release of a half message would commit it.
    let has_delays = matches!(core.options.role, QueueRole::Delayed | QueueRole::Orphan);
    let mut count = 0;
    for seq in seqs {
        if has_delays && core.states.is_claimed(seq) && log_release(core, seq) {
            core.states.set_undoes_release(seq, true);
            count += 1;
        }
    }
    OperationResult::Done(count)
}

/// Whether a message with an ID may have left before a restart or leader change, or through a job. A queue without
/// replicas sends due messages without waiting for its log, so after a crash it returns `None` until they are loaded.
fn may_have_left(core: &Core, seq: u64) -> Option<bool> {
    let is_released = core.states.store.tables().released().contains_key(&seq);
    if is_released || core.options.replicated || !core.states.may_have_left(seq) {
        return Some(is_released);
    }
    let segment = core.states.store.segment_of(seq)?;
    if let Some(record) = segment.record(seq) {
        return Some(core.may_have_sent(seq, DeathReason::Due, record));
    }
    segment
        .next_unloaded()
        .is_none_or(|next| !core.dead_letters.was_due_before_recovery(next.due.0))
        .then_some(false)
}

/// Replaces a ready message by a copy with another due time. Both changes are in the record of one command, so a
/// crash leaves exactly one of the two. `set_count` writes the number of copies or checks into the new record.
pub(super) fn replace(
    core: &mut Core,
    kind: &mut Kind,
    seq: u64,
    message: &Message<'_>,
    set_count: impl FnOnce(&mut [u8]),
    now_ms: u64,
    effects: &mut Vec<Effect>,
) {
    let mut record = Vec::new();
    message.encode(&mut record);
    set_count(&mut record);
    core.states.discard_ready(seq, Exit::Rescheduled);
    publishing::add_messages(core, kind, Batch::new(record, 1, 1), now_ms, effects);
}

/// Gives a message a new delay. Returns false if it is not waiting any more.
pub(in crate::queue) fn reschedule(
    core: &mut Core,
    kind: &mut Kind,
    seq: u64,
    record: &[u8],
    delay_ms: u64,
    now_ms: u64,
    effects: &mut Vec<Effect>,
) -> bool {
    let due_at_ms = Some(now_ms.saturating_add(delay_ms.min(half_messages::NEVER_MS)) + 1);
    let may_have_left =
        || may_have_left(core, seq).unwrap_or_else(|| core.may_have_sent(seq, DeathReason::Due, record));
    let is_waiting = core.states.is_ready(seq) && !may_have_left();
    let Some((message, _)) = batch::read(record).filter(|_| is_waiting) else { return false };
    replace(
        core,
        kind,
        seq,
        &Message { due_at_ms, ..message },
        |new| batch::set_copies(new, batch::copies(record)),
        now_ms,
        effects,
    );
    true
}
