//! Headers of messages that wait in an exchange under an ID: delayed messages that can be cancelled or replaced, and
//! the half messages of transactions. See `docs/guides/delayed-messages.md` and `docs/guides/transactional-messages.md`.

use amq_protocol::types::AMQPValue;
use serde::{Deserialize, Serialize};
use warren_protocol::table::Field;
use warren_protocol::{properties, table};

use super::arguments::ValueCheck;
use super::batch::{Message, Role};

const DELAY_ID: &[u8] = b"x-delay-id";
pub(super) const DELAY_REPLACE: &[u8] = b"x-delay-replace";
pub(super) const DELAY_CANCEL: &[u8] = b"x-delay-cancel";
const TRANSACTION_ID: &[u8] = b"x-transaction-id";
const ACTION: &[u8] = b"x-transaction-action";
const CHECK_COUNT: &[u8] = b"x-transaction-check-count";

/// A header that closes the channel.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InvalidHeader {
    pub name: &'static [u8],
    /// In the words for invalid arguments.
    pub reason: String,
}

/// The meaning of a publish for the internal queue of its exchange.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Intent {
    Store(Role),
    Request(Action),
}

/// A change of the messages that wait under an ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Action {
    /// Removes delayed messages.
    Cancel,
    /// Ends a half message.
    Resolve(Resolution),
}

/// The outcome of a half message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Resolution {
    Commit,
    Rollback,
}

/// A request of a publisher or an operator to the internal queue of an exchange.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Request {
    pub action: Action,
    /// The `x-delay-id` or `x-transaction-id`.
    pub id: Vec<u8>,
    /// The requester learns the [`Failure`]. A cancellation without one then promises that no consumer gets the message.
    pub is_mandatory: bool,
}

impl Request {
    /// Returns the request in a publish with this content header payload, whose ID was checked.
    #[must_use]
    pub fn of(action: Action, header: &[u8], is_mandatory: bool) -> Self {
        let name = if action == Action::Cancel { DELAY_ID } else { TRANSACTION_ID };
        let id = table::find(properties::headers(header), name).and_then(|field| field.as_bytes());
        Self { action, id: id.unwrap_or_default().to_vec(), is_mandatory }
    }
}

/// Reason why a [`Request`] has had no effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
    Failed(Failure),
    /// It is not known yet whether the message has left. The request should be repeated.
    Undecided,
}

/// Reason for which the internal queue of an exchange returns a mandatory publish.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Failure {
    NoDelayedMessage,
    NoHalfMessage,
    /// The half message has this outcome, which is the opposite of the request.
    AlreadyResolved(Resolution),
}

impl Failure {
    /// Returns the text for `basic.return`.
    #[must_use]
    pub fn reply_text(self) -> &'static str {
        match self {
            Self::NoDelayedMessage => "NO_ROUTE",
            Self::NoHalfMessage => "NO_HALF_MESSAGE",
            Self::AlreadyResolved(Resolution::Commit) => "ALREADY_COMMITTED",
            Self::AlreadyResolved(Resolution::Rollback) => "ALREADY_ROLLED_BACK",
        }
    }

    /// Whether the publish is confirmed all the same. A publisher must be able to repeat a cancellation, whereas the confirm
    /// of a commit or rollback promises that outcome.
    #[must_use]
    pub fn is_confirmed(self) -> bool {
        self == Self::NoDelayedMessage
    }
}

/// Reads the headers of a publish to a delayed exchange.
///
/// # Errors
/// If a header has the wrong type, or the ID is missing or invalid.
pub fn delay_intent(headers: &[u8]) -> Result<Intent, InvalidHeader> {
    let intent = match (flag(headers, DELAY_CANCEL)?, flag(headers, DELAY_REPLACE)?) {
        (true, _) => Intent::Request(Action::Cancel),
        (false, true) => Intent::Store(Role::Replacement),
        (false, false) if table::find(headers, DELAY_ID).is_some() => Intent::Store(Role::Named),
        (false, false) => return Ok(Intent::Store(Role::Message)),
    };
    check_id(headers, DELAY_ID).map(|()| intent)
}

/// Whether a header has this name and makes a publish transactional.
#[inline]
#[must_use]
pub fn is_action(name: &[u8]) -> bool {
    name == ACTION
}

/// Reads the headers of a publish in a transaction. A check that a client forwards is an ordinary message.
///
/// # Errors
/// If the action is unknown, or the ID is missing or invalid.
pub fn transaction_intent(headers: &[u8]) -> Result<Intent, InvalidHeader> {
    let intent = match table::find(headers, ACTION).map(|action| long_string(&action)) {
        None | Some(Some(b"check")) => return Ok(Intent::Store(Role::Message)),
        Some(Some(b"prepare")) => Intent::Store(Role::Half),
        Some(Some(b"commit")) => Intent::Request(Action::Resolve(Resolution::Commit)),
        Some(Some(b"rollback")) => Intent::Request(Action::Resolve(Resolution::Rollback)),
        Some(_) => {
            let reason = "expected one of the strings prepare, commit or rollback".to_owned();
            return Err(InvalidHeader { name: ACTION, reason });
        }
    };
    check_id(headers, TRANSACTION_ID).map(|()| intent)
}

/// Whether this content header payload belongs to a commit or a rollback.
#[must_use]
pub fn is_resolution(header: &[u8]) -> bool {
    matches!(transaction_intent(properties::headers(header)), Ok(Intent::Request(_)))
}

fn flag(headers: &[u8], name: &'static [u8]) -> Result<bool, InvalidHeader> {
    match table::find(headers, name).and_then(|field| field.to_value()) {
        None => Ok(false),
        Some(AMQPValue::Boolean(flag)) => Ok(flag),
        Some(other) => Err(InvalidHeader { name, reason: ValueCheck::Bool.expected(&other) }),
    }
}

fn long_string<'a>(field: &Field<'a>) -> Option<&'a [u8]> {
    field.as_bytes().filter(|_| field.kind == b'S')
}

/// Checks the ID of a half message, or of a named delayed message, as that of a publish is checked.
///
/// # Errors
/// If the ID is missing or invalid.
pub fn check_waiting_id(headers: &[u8], is_half: bool) -> Result<(), InvalidHeader> {
    check_id(headers, if is_half { TRANSACTION_ID } else { DELAY_ID })
}

fn check_id(headers: &[u8], name: &'static [u8]) -> Result<(), InvalidHeader> {
    let id = table::find(headers, name);
    // Only the text of an error needs the decoded value.
    if id.as_ref().and_then(long_string).is_some_and(|id| matches!(u8::try_from(id.len()), Ok(1..))) {
        return Ok(());
    }
    let reason = match id.and_then(|field| field.to_value()) {
        Some(id) => ValueCheck::Identifier.expected(&id),
        None => "it is missing; expected a string of 1 to 255 bytes".to_owned(),
    };
    Err(InvalidHeader { name, reason })
}

/// Returns the ID of a named message or a half message.
#[must_use]
pub fn id_of<'a>(message: &Message<'a>) -> Option<&'a [u8]> {
    let name = match message.role {
        Role::Message | Role::AtLeastOnce | Role::Undeliverable => return None,
        role if role.is_transactional() => TRANSACTION_ID,
        _ => DELAY_ID,
    };
    table::find(properties::headers(message.header), name)?.as_bytes()
}

/// Returns the content header payload of a message that a delayed exchange routes without a delay, if it changes.
#[must_use]
pub fn undelayed_header(header: &[u8]) -> Option<Vec<u8>> {
    let is_dropped = |name: &[u8]| [DELAY_REPLACE, DELAY_CANCEL].contains(&name);
    let is_changed = table::fields(properties::headers(header)).flatten().any(|field| is_dropped(field.name));
    is_changed.then(|| properties::replace_headers(header, is_dropped, &[])).flatten()
}

/// Returns the content header payload of a half message after its commit. `BCC` is needed until it is routed.
#[must_use]
pub fn committed_header(header: &[u8], keeps_bcc: bool) -> Option<Vec<u8>> {
    let is_dropped = |name: &[u8]| name.starts_with(b"x-transaction-") || name == b"BCC" && !keeps_bcc;
    properties::replace_headers(header, is_dropped, &[])
}

/// Returns the content header payload for a check of a half message. `count` begins with 1.
#[must_use]
pub fn check_header(header: &[u8], count: u32) -> Option<Vec<u8>> {
    let mut added = Vec::new();
    table::put_field(&mut added, ACTION, &AMQPValue::LongString("check".into()));
    table::put_field(&mut added, CHECK_COUNT, &AMQPValue::LongLongInt(count.into()));
    properties::replace_headers(header, |name| [ACTION, CHECK_COUNT, b"BCC"].contains(&name), &added)
}
