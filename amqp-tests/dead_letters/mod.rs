//! Messages that leave their queue without a consumer, and those that have no place to go.

mod dead_letter;
mod delivery_limit;
mod length_limits;
mod undeliverable;
mod undeliverable_tools;
