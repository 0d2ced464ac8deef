//! Requests and views for operators.
//!
//! - `operations`: their requests; `poison`: lets them take a message that consumers return again and again
//! - `browse`, `counters`, `image`, `sizes`: the content of the queue; `obstacles`: why it does not drain
//! - `forecast`: the messages that other limits would remove

pub(super) mod browse;
pub(super) mod counters;
pub(super) mod forecast;
pub(super) mod image;
pub(super) mod obstacles;
pub(super) mod operations;
pub(super) mod poison;
pub(super) mod sizes;
