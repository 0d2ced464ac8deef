//! Connections of clients.
//!
//! - `listener`: accepts connections; `proxy`: the PROXY protocol; `websocket`: the transport of web pages;
//!   `other_protocol`: clients at the wrong port
//! - `connection`: one task for each connection
//! - `service`: closes connections while the node is drained or cut off
//! - `auth`: authentication and permissions
//! - `client_endpoint`: the address and transport of a client
//! - `bound_socket`, `http_listeners`: sockets for AMQP and HTTP; `control_socket`: HTTP without a login

pub mod auth;
pub mod bound_socket;
pub mod client_endpoint;
pub mod connection;
pub mod control_socket;
pub mod http_listeners;
pub mod listener;
mod other_protocol;
pub mod proxy;
pub mod service;
pub mod websocket;

use std::sync::Arc;

use tokio::sync::Semaphore;
use warren_storage::LogHandle;

use crate::base::connections::slots::ConnectionSlots;
use crate::base::shared::Shared;
use auth::Logins;

/// The handle for the tasks that accept and serve clients.
#[derive(Debug)]
pub struct Clients {
    pub shared: Arc<Shared>,
    /// For large messages, whose bodies are written before they go to their queues.
    log: Option<LogHandle>,
    pub logins: Logins,
    /// Every connection holds a slot. The configuration and the limit of open files determine their number.
    pub slots: Arc<ConnectionSlots>,
    /// Connections with expensive routing or translating wait here, so that only about one of them for each thread is ready to run.
    busy_turns: Semaphore,
    retained_reads: connection::RetainedReads,
}

impl Clients {
    pub fn new(shared: Arc<Shared>, log: Option<LogHandle>) -> Self {
        Self {
            log,
            logins: Logins::new(&shared.config),
            slots: ConnectionSlots::new(shared.config.listener.connections_max),
            busy_turns: Semaphore::new(usize::from(shared.queues.layout().shards.max(1))),
            retained_reads: connection::RetainedReads::default(),
            shared,
        }
    }
}
