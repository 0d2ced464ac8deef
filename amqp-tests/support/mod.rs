//! Shared by all tests: the broker under test, a raw AMQP client, and helpers for waiting.

pub(crate) mod amqp10;
pub(crate) mod backup;
pub(crate) mod bad_sector;
pub(crate) mod broker;
pub(crate) mod call;
pub(crate) mod certificates;
pub(crate) mod channel;
pub(crate) mod conn;
pub(crate) mod container;
pub(crate) mod event;
pub(crate) mod fixtures;
pub(crate) mod http_api;
pub(crate) mod kill_at_sync;
pub(crate) mod lapin_client;
pub(crate) mod mqtt;
mod preload;
pub(crate) mod program;
pub(crate) mod publish;
pub(crate) mod request;
pub(crate) mod setup;
pub(crate) mod stomp;
pub(crate) mod through_cluster;
pub(crate) mod tunnel;
pub(crate) mod wait;
pub(crate) mod waiting;

use std::path::Path;

pub(crate) use warren_test_support::{codec, props, skip};

/// Returns the top folder of the repository.
pub(crate) fn repository() -> &'static Path {
    Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/.."))
}

/// The complete raw client, for `use crate::support::wire::*`.
pub(crate) mod wire {
    pub(crate) use super::broker::{Broker, program};
    pub(crate) use super::channel::Channel;
    pub(crate) use super::codec::{Encoder, Table, Value, lookup, table};
    pub(crate) use super::conn::{Conn, Dial};
    pub(crate) use super::event::{Confirm, Delivery, Event};
    pub(crate) use super::http_api::HttpApi;
    pub(crate) use super::props::Props;
    pub(crate) use super::through_cluster::single_node;
    pub(crate) use super::wait::{assert_punctual, eventually, is_long, scaled, unique};
}
