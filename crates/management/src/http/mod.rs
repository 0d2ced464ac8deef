//! The HTTP layer in the style of RabbitMQ's management plugin, independent of the managed objects.
//!
//! - `server`: listeners, connections and shutdown; `unread_body`: connections after an early response
//! - `middleware`: path normalization, timeout and response headers for all requests
//! - `caller`: authentication and required tags
//! - `user_slots`: limits the concurrent requests and the memory of each user
//! - `body`: JSON request bodies; `reply`: responses; `error`: error responses
//! - `web_pages`: protection against web pages of other sites
//! - `websocket`: AMQP on the same port
//! - `list`: lists with filters, sorting, pages and columns; `select`: selects columns during serialization;
//!   `pattern`: regular expressions for names

mod body;
mod caller;
mod error;
mod json_parts;
mod list;
mod middleware;
mod pattern;
pub mod reply;
mod select;
mod server;
mod unread_body;
mod user_slots;
mod web_pages;
mod websocket;

use std::net::SocketAddr;
use std::sync::Arc;

use arc_swap::ArcSwap;
use axum::extract::Path;
use tokio::runtime::Handle;
use warren_config::{Config, EffectiveConfig};
use warren_server::{Control, LoginSource};

pub use body::{BODY_BYTES_MAX, Body, read_body, read_body_up_to};
pub use caller::{Administrator, Caller, ListScope, Monitoring, Policymaker, log_in};
pub use error::{ApiError, ApiResult};
pub use list::{List, ListQuery, Parameters};
pub(crate) use middleware::{doubt_refusals, handle_request, share_threads};
pub use pattern::NamePattern;
pub use server::HttpServer;
use user_slots::MESSAGE_MEMORY_SLOTS;
pub use user_slots::{CallerCell, Turns, UserSlots};
pub(crate) use websocket::amqp_over_websocket;

/// The virtual host and the name of an object in a path.
pub type ObjectPath = Path<(String, String)>;

/// State that is available to all handlers.
#[derive(Clone)]
pub struct Api {
    /// The node.
    pub control: Control,
    /// The configuration at startup.
    pub config: Arc<Config>,
    /// The effective settings, updated by a reload.
    pub effective: Arc<ArcSwap<EffectiveConfig>>,
    /// Limits the concurrent requests of each user.
    pub user_slots: Arc<UserSlots>,
    /// Lets one request of each user compute at a time.
    pub turns: Arc<Turns>,
    /// Limits the memory for responses with messages to each user.
    pub message_memory: Arc<UserSlots>,
    /// The threads for AMQP connections.
    pub amqp_threads: Handle,
}

impl Api {
    pub(super) fn new(control: Control, config: &Config, effective: Arc<ArcSwap<EffectiveConfig>>) -> Self {
        Self {
            control,
            config: Arc::new(config.clone()),
            effective,
            user_slots: Arc::new(UserSlots::new(config.management_requests_per_user)),
            turns: Arc::default(),
            message_memory: Arc::new(UserSlots::new(MESSAGE_MEMORY_SLOTS)),
            amqp_threads: Handle::current(),
        }
    }
}

/// The client, stored as an extension of each request from the network.
#[derive(Clone, Copy, Debug)]
pub struct Peer {
    /// The address of the connection.
    pub address: SocketAddr,
    /// The origin of a login with this request.
    pub login_source: LoginSource,
}
