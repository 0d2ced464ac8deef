//! Headers of messages that wait in an exchange under an ID: delayed messages that can be cancelled or replaced, and
//! the half messages of transactions. See `docs/guides/delayed-messages.md` and `docs/guides/transactional-messages.md`.

use amq_protocol::types::AMQPValue;

use super::arguments::ArgumentCheck;
use super::batch::{Message, Role};
use crate::protocol::table::Field;
use crate::protocol::{properties, table};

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

/// Reason why a request had no effect.
///
/// The result of a request takes the same way as that of a publish, so that a new leader repeats it: as a list of
/// rejected positions. [`Self::position`] and [`Self::of_results`] are the only code that knows them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Failure {
    /// No message waits under the ID; or a message has passed deduplication and matches no queue.
    NotFound = 1,
    /// The transaction has the opposite outcome.
    Conflict = 2,
}

impl Failure {
    /// Number of positions in the result of a mandatory request: one for the request itself, and one for each variant.
    pub const RESULTS: u32 = 3;

    /// Returns the position whose rejection reports this failure.
    #[must_use]
    pub fn position(self) -> u32 {
        self as u32
    }

    /// Returns the result of a request from whether each position was accepted, or `None` if it was not executed.
    #[must_use]
    pub fn of_results(are_accepted: [bool; Self::RESULTS as usize]) -> Option<Result<(), Self>> {
        let failure =
            [Self::NotFound, Self::Conflict].into_iter().find(|failure| !are_accepted[*failure as usize]);
        are_accepted[0].then(|| failure.map_or(Ok(()), Err))
    }

    /// Returns the text for `basic.return`.
    #[must_use]
    pub fn reply_text(self, request: Role) -> &'static str {
        match (self, request) {
            (Self::NotFound, Role::Commit | Role::Rollback) => "NO_HALF_MESSAGE",
            (Self::NotFound, _) => "NO_ROUTE",
            (Self::Conflict, Role::Commit) => "ALREADY_ROLLED_BACK",
            (Self::Conflict, _) => "ALREADY_COMMITTED",
        }
    }
}

/// Returns the role of a publish to a delayed exchange.
///
/// # Errors
/// If a header has the wrong type, or the ID is missing or invalid.
pub fn delay_role(headers: &[u8]) -> Result<Role, InvalidHeader> {
    let role = match (flag(headers, DELAY_CANCEL)?, flag(headers, DELAY_REPLACE)?) {
        (true, _) => Role::Cancel,
        (false, true) => Role::Replacement,
        (false, false) if table::find(headers, DELAY_ID).is_some() => Role::Named,
        (false, false) => return Ok(Role::Message),
    };
    check_id(headers, DELAY_ID).map(|()| role)
}

/// Whether a header has this name and makes a publish transactional.
#[inline]
#[must_use]
pub fn is_action(name: &[u8]) -> bool {
    name == ACTION
}

/// Returns the role of a publish in a transaction. A check that a client forwards is an ordinary message.
///
/// # Errors
/// If the action is unknown, or the ID is missing or invalid.
pub fn transaction_role(headers: &[u8]) -> Result<Role, InvalidHeader> {
    let role = match table::find(headers, ACTION).map(|action| long_string(&action)) {
        None | Some(Some(b"check")) => return Ok(Role::Message),
        Some(Some(b"prepare")) => Role::Half,
        Some(Some(b"commit")) => Role::Commit,
        Some(Some(b"rollback")) => Role::Rollback,
        Some(_) => {
            let reason = "expected one of the strings prepare, commit or rollback".to_owned();
            return Err(InvalidHeader { name: ACTION, reason });
        }
    };
    check_id(headers, TRANSACTION_ID).map(|()| role)
}

/// Whether this content header payload belongs to a commit or a rollback.
#[must_use]
pub fn is_resolution(header: &[u8]) -> bool {
    transaction_role(properties::headers(header)).is_ok_and(Role::is_request)
}

fn flag(headers: &[u8], name: &'static [u8]) -> Result<bool, InvalidHeader> {
    match table::find(headers, name).and_then(|field| field.to_value()) {
        None => Ok(false),
        Some(AMQPValue::Boolean(flag)) => Ok(flag),
        Some(other) => Err(InvalidHeader { name, reason: ArgumentCheck::Bool.expected(&other) }),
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
        Some(id) => ArgumentCheck::Identifier.expected(&id),
        None => "it is missing; expected a string of 1 to 255 bytes".to_owned(),
    };
    Err(InvalidHeader { name, reason })
}

/// Returns the ID of a named message, a half message or a request.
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
