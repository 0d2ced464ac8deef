//! Publishing: confirms, transactions and duplicates.

mod confirms;
mod deduplication;
mod large_messages;
mod producer_sequences;
mod publishing;
mod repeated_publishes;
mod reply_to;
mod transactional_messages;
mod transactions;
mod ways;
