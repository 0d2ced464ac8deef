//! Messages that wait, and messages that expire.

mod delayed_exchange;
mod delayed_messages;
mod delayed_retry;
mod expiry;
