//! Black-box tests: they start the real broker and connect over TCP, with a raw AMQP client or with lapin.
//!
//! "behaviour 48" in a comment refers to number 48 in `docs/reference/behaviours.md`.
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
