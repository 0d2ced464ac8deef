//! Tests of groups with simulated networks and disks that fail.

#![expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    clippy::cast_precision_loss,
    reason = "numbers in tests are small"
)]

mod changes;
mod checker;
mod cluster;
mod damage;
mod disk;
mod faults;
mod limits;
mod member;
mod single;
mod ticks;
mod wire;
