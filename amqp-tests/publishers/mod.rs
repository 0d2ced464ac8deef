//! Publishing: confirms, transactions and duplicates.

mod accounts;
mod confirms;
mod deduplication;
mod large_messages;
mod producer_sequences;
mod publishing;
mod repeated_publishes;
mod reply_to;
pub(crate) mod returns;
mod transactional_messages;
mod transactions;
mod ways;
