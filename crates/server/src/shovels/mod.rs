//! Runs shovels. Each is a task with two AMQP connections, so it is an ordinary client of both brokers. A connection
//! to this broker is a pipe in memory.
//!
//! - `supervisor`: starts and stops the tasks; `placement`: selects the shovels of this node
//! - `worker`: the task of one shovel; `end`: reconnects one of its connections; `forwarder`: moves the messages
//! - `subscription`: its consumer at the source
//! - `client`: an AMQP client; `transport`, `tls`: its socket, TLS stream or pipe; `sharing`: one connection for many
//! - `budget`: counts sockets and memory against the limits for clients
//! - `federation`: what a federation link does besides moving messages
//! - `status`: state and counters for operators

mod budget;
pub(super) mod client;
mod end;
mod federation;
mod forwarder;
mod placement;
mod sharing;
pub(crate) mod status;
mod subscription;
pub(crate) mod supervisor;
mod tls;
mod transport;
mod worker;
