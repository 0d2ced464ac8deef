//! Code that the tests of several packages share. It uses nothing of the broker, so a test cannot share a mistake with
//! the code that it checks. Users who want a broker for their own tests need `warren-test` instead.
//!
//! - [`codec`], [`props`]: AMQP fields and properties, for the clients of `amqp-tests` and of the simulation
//! - [`amqp10`]: values and frames of AMQP 1.0
//! - [`golden`]: encoded values that must stay readable
//! - [`program()`]: finds the program under test
//! - [`skip`]: reports a test that cannot run on this machine
#![expect(clippy::unwrap_used, reason = "a failed unwrap fails the test")]

pub mod amqp10;
pub mod codec;
pub mod golden;
mod program;
pub mod props;
pub mod skip;

pub use program::program;
