//! Black-box tests: they start the real broker and connect over TCP, with a raw AMQP client or with lapin.
//!
//! "behaviour 48" in a comment refers to number 48 in `docs/internals/behaviours.md`.
//!
//! Most of a test is waiting, so `scripts/test` runs several for each core, and fewer of those in `cluster`. A test must
//! therefore wait for a condition, not for a time. Two marks change when a test runs:
//!
//! - In a module `measurements`, only `scripts/check` runs it, last and alone. That is for tests that check a rate, a response time or the
//!   free disk space, and for those that keep all cores busy.
//! - If it is ignored with the reason "long", it runs only in `scripts/test --long`. So do the full sizes of
//!   [`support::wait::scaled`].
#![expect(
    clippy::print_stderr,
    reason = "measurements print their results, and failed tests print the broker's log"
)]
#![expect(
    clippy::disallowed_methods,
    reason = "tests read clocks and the environment and start threads; src/ may not"
)]

mod admin;
mod cluster;
mod connections;
mod consumers;
mod dead_letters;
mod delays;
mod differential;
mod durability;
mod first_steps;
mod management;
mod policies;
mod publishers;
mod resources;
mod support;
mod topology;
mod transfers;
