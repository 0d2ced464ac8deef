//! Limits the concurrent requests of each user. A request can need megabytes of memory until the client has
//! read the response, so a single user could otherwise exhaust the memory of the node. The requests also take turns to
//! compute, so that a user occupies at most one core.

use std::collections::HashMap;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex, OnceLock, PoisonError, Weak};
use std::task::{Context, Poll, ready};

use axum::body::{Body, HttpBody};
use axum::response::Response;
use bytes::Bytes;
use hyper::body::{Frame, SizeHint};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use warren_platform::task;

/// Size of the parts in which a response is passed on. The HTTP server copies each part.
pub(super) const PART_BYTES: usize = 64 << 10;

/// Memory for responses with messages to one user. Larger responses are sent alone.
pub(super) const MESSAGE_MEMORY_SLOTS: usize = 64;
/// Size of the messages for which a response needs one of these slots, which are 1 MiB. In JSON a message can be six
/// times as long, and buffers grow in steps.
const MESSAGE_BYTES_PER_SLOT: usize = (1 << 20) / 8;

/// Size of a list or export from which it is sent alone.
const LONG_RESPONSE_BYTES: u64 = 8 << 20;

/// The users with requests.
#[derive(Debug)]
pub struct UserSlots {
    slots_per_user: usize,
    users: Mutex<HashMap<Arc<str>, Weak<Semaphore>>>,
}

impl UserSlots {
    pub(super) fn new(slots_per_user: usize) -> Self {
        Self { slots_per_user, users: Mutex::default() }
    }

    fn of_user(&self, user: &Arc<str>) -> Arc<Semaphore> {
        let mut users = self.users.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(slots) = users.get(user).and_then(Weak::upgrade) {
            return slots;
        }
        users.retain(|_, slots| slots.strong_count() > 0);
        let slots = Arc::new(Semaphore::new(self.slots_per_user));
        users.insert(Arc::clone(user), Arc::downgrade(&slots));
        slots
    }
}

/// Lets each user compute one response at a time, and receive one long response at a time.
#[derive(Debug)]
pub struct Turns {
    computing: UserSlots,
    sending: UserSlots,
}

impl Default for Turns {
    fn default() -> Self {
        Self { computing: UserSlots::new(1), sending: UserSlots::new(1) }
    }
}

#[derive(Debug)]
struct UserTurns {
    computing: Arc<Semaphore>,
    sending: Arc<Semaphore>,
}

/// A request extension with the authenticated user and its slot, shared by extractors and middleware.
#[derive(Clone, Debug, Default)]
pub struct CallerCell(Arc<CallerState>);

#[derive(Debug, Default)]
struct CallerState {
    name: OnceLock<Arc<str>>,
    slot: OnceLock<OwnedSemaphorePermit>,
    turns: OnceLock<UserTurns>,
    sending_turn: OnceLock<OwnedSemaphorePermit>,
    message_memory: OnceLock<OwnedSemaphorePermit>,
}

impl CallerCell {
    /// Returns the user name if the request was authenticated.
    #[must_use]
    pub fn name(&self) -> Option<&str> {
        self.0.name.get().map(|name| &**name)
    }

    /// Sets the user, and waits until the user has a free slot for this request.
    pub(super) async fn set_user(&self, user: &Arc<str>, slots: &UserSlots) {
        // Several extractors may authenticate the same request; all of them find the same user.
        if self.0.name.set(Arc::clone(user)).is_ok()
            && let Ok(slot) = slots.of_user(user).acquire_owned().await
        {
            let _ = self.0.slot.set(slot);
        }
    }

    /// Continues the request only in the turns of its user.
    pub(super) async fn join_turns(&self, all: &Turns) {
        let turns =
            |user| UserTurns { computing: all.computing.of_user(user), sending: all.sending.of_user(user) };
        if self.0.name.get().is_some_and(|user| self.0.turns.set(turns(user)).is_ok()) {
            tokio::task::yield_now().await;
        }
    }

    /// Runs a request. It has its user's turn while it computes, and not while it waits. If `is_slow`, other users' requests
    /// and probes move to another thread meanwhile.
    ///
    /// A long response keeps the turn until the previous one was sent. Otherwise a user who reads none of them could fill
    /// the memory with one copy of all its bindings for each slot.
    pub(super) async fn run_in_turns(
        &self,
        request: impl Future<Output = Response>,
        is_slow: bool,
    ) -> Response {
        let mut request = pin!(request);
        loop {
            let turn = match self.0.turns.get() {
                Some(turns) => turns.computing.acquire().await.ok(),
                None => None,
            };
            let step = poll_fn(|cx| {
                let mut step = || request.as_mut().poll(cx);
                Poll::Ready(if is_slow { task::block_in_place(step) } else { step() })
            });
            if let Poll::Ready(response) = step.await {
                // The memory for responses with messages was reserved before they were computed.
                if response.size_hint().lower() >= LONG_RESPONSE_BYTES
                    && self.0.message_memory.get().is_none()
                    && let Some(turns) = self.0.turns.get()
                    && let Ok(turn) = Arc::clone(&turns.sending).acquire_owned().await
                {
                    let _ = self.0.sending_turn.set(turn);
                }
                return response;
            }
            drop(turn);
            // The request wakes this task when it can continue.
            let mut has_waited = false;
            poll_fn(
                |_| if std::mem::replace(&mut has_waited, true) { Poll::Ready(()) } else { Poll::Pending },
            )
            .await;
        }
    }

    /// Waits until the user's other responses leave enough memory for one with messages of this size.
    pub async fn reserve_memory(&self, message_bytes: usize, slots: &UserSlots) {
        let Some(user) = self.0.name.get() else { return };
        let count = message_bytes.div_ceil(MESSAGE_BYTES_PER_SLOT).min(slots.slots_per_user);
        let count = u32::try_from(count).unwrap_or(u32::MAX);
        if let Ok(memory) = slots.of_user(user).acquire_many_owned(count).await {
            let _ = self.0.message_memory.set(memory);
        }
    }

    /// Keeps the slot and the memory until the response has been sent.
    pub(super) fn hold_until_sent(self, response: Response) -> Response {
        if self.0.slot.get().is_none() {
            return response;
        }
        response.map(|content| Body::new(SlotBody { content, part: Bytes::new(), _slot: self }))
    }
}

/// A response body that is passed on in small parts and holds a slot until the last one.
struct SlotBody {
    content: Body,
    /// Received from `content` but not passed on yet.
    part: Bytes,
    _slot: CallerCell,
}

impl HttpBody for SlotBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        while self.part.is_empty() {
            match ready!(Pin::new(&mut self.content).poll_frame(cx)) {
                Some(Ok(frame)) => match frame.into_data() {
                    Ok(data) => self.part = data,
                    Err(trailers) => return Poll::Ready(Some(Ok(trailers))),
                },
                end => return Poll::Ready(end),
            }
        }
        let length = self.part.len().min(PART_BYTES);
        Poll::Ready(Some(Ok(Frame::data(self.part.split_to(length)))))
    }

    fn is_end_stream(&self) -> bool {
        self.part.is_empty() && self.content.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        let (rest, mut hint) = (self.part.len() as u64, SizeHint::new());
        let content = self.content.size_hint();
        if let Some(upper) = content.upper() {
            hint.set_upper(upper + rest);
        }
        hint.set_lower(content.lower() + rest);
        hint
    }
}

#[cfg(test)]
mod tests {
    use http_body_util::BodyExt;

    use super::*;

    #[tokio::test]
    async fn a_user_waits_for_a_slot_until_a_response_was_sent() {
        let (slots, ann, bob) = (UserSlots::new(1), "ann".into(), "bob".into());
        let first = CallerCell::default();
        first.set_user(&ann, &slots).await;
        first.set_user(&ann, &slots).await;
        let response = first.hold_until_sent(Response::new(Body::from(vec![7; 3 * PART_BYTES + 1])));
        assert_eq!(response.size_hint().exact(), Some(3 * PART_BYTES as u64 + 1));
        CallerCell::default().set_user(&bob, &slots).await;
        let second = CallerCell::default();
        let mut waiting = pin!(second.set_user(&ann, &slots));
        assert!(futures_util::poll!(&mut waiting).is_pending(), "the only slot of the user is in use");
        let (mut body, mut sizes) = (response.into_body(), Vec::new());
        while let Some(frame) = body.frame().await {
            sizes.push(frame.unwrap().into_data().unwrap().len());
        }
        assert_eq!(sizes, [PART_BYTES, PART_BYTES, PART_BYTES, 1]);
        drop(body);
        waiting.await;
        assert_eq!(second.name(), Some("ann"));
    }

    #[tokio::test]
    async fn a_user_with_unread_long_responses_computes_no_more_of_them() {
        let (slots, turns, computed) = (UserSlots::new(9), Turns::default(), std::cell::Cell::new(0));
        let list = async |user: &str| {
            let cell = CallerCell::default();
            let request = async {
                cell.set_user(&user.into(), &slots).await;
                cell.join_turns(&turns).await;
                computed.set(computed.get() + 1);
                Response::new(Body::from(vec![0; 8 << 20]))
            };
            let response = cell.run_in_turns(request, true).await;
            cell.hold_until_sent(response)
        };
        let first = list("ann").await;
        let mut others = pin!(futures_util::future::join(async { drop(list("ann").await) }, list("ann")));
        for _ in 0..10 {
            assert!(futures_util::poll!(&mut others).is_pending());
        }
        assert_eq!(computed.get(), 2);
        list("bob").await;
        drop(first);
        others.await;
        assert_eq!(computed.get(), 4);
    }

    #[tokio::test]
    async fn large_responses_wait_until_others_to_the_same_user_were_sent() {
        let (requests, memory) = (UserSlots::new(9), UserSlots::new(MESSAGE_MEMORY_SLOTS));
        let mut cells = Vec::new();
        for user in ["ann", "ann", "ann", "bob"] {
            let cell = CallerCell::default();
            cell.set_user(&user.into(), &requests).await;
            cells.push(cell);
        }
        let [large, small, other_large, bob] = &cells[..] else { panic!() };
        small.reserve_memory(50_000, &memory).await;
        let mut waiting = Box::pin(large.reserve_memory(128 << 20, &memory));
        assert!(futures_util::poll!(&mut waiting).is_pending(), "a response is not sent yet");
        bob.reserve_memory(128 << 20, &memory).await;
        drop(waiting);
        other_large.reserve_memory(4 << 20, &memory).await;
    }
}
