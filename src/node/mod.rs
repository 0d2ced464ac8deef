//! A running node: drives the state machines of `broker` and `protocol` with tasks, sockets, a clock and a
//! disk.
//!
//! - `start`: starts and stops a node; `upgrade`: switches to the formats of a new release
//! - `clients`: connections of clients, login and TLS
//! - `queues`: the tasks that own queues, transactions, and storage with recovery
//! - `metadata`: declarations of exchanges, queues, users and other objects
//! - `cluster`: connects several nodes to one broker
//! - `admin`: what operators use: statistics, events, logs, message jobs, and the interface for the HTTP API
//! - `shovels`: tasks that move messages between brokers
//! - `demo`: the shop of `warren demo`
//! - `resources`: limits for memory, disk space and file descriptors
//! - `shared`, `concurrent_map`, `inputs`, `mailbox`: state shared by the tasks, and messages between them
//! - `clock`, `clock_monitor`, `timer`: time
//! - `errors`: errors for queues that do not respond; `containment`: limits the damage of a panic

mod admin;
mod clients;
mod clock;
mod clock_monitor;
mod cluster;
mod concurrent_map;
mod containment;
mod demo;
mod errors;
mod inputs;
mod mailbox;
mod metadata;
mod queues;
mod resources;
mod shared;
mod shovels;
mod start;
mod timer;
mod upgrade;

use warren_machine::sync::lock;

pub use admin::control::{ClusterAdmin, Control, ControlError, NO_CONNECTION, NewPassword, QueueSpec};
pub use admin::control::{
    ClusterResult, ClusterStatistics, ConnectionInfo, ConsumerInfo, QueueDetail, QueueInfo, QueueState,
};
pub use admin::events::log_lines::{LineWriter, LogLines};
pub use admin::logging::{
    ClientLineLimit, LogFilter, LogOutput, Logging, OutputLine, RecentLine, TextFields,
};
pub use admin::message_jobs::backup::BackupSource;
pub use admin::message_jobs::backup::plan::BackupPlan;
pub use admin::message_jobs::backup::read::ReadPosition;
pub use admin::message_jobs::backup::saved_message::{SAVED_BYTES_MAX, SavedMessage};
pub use admin::message_jobs::filter::MessageFilter;
pub use admin::message_jobs::found_message::FoundMessage;
pub use admin::message_jobs::handle::{
    Backups, FetchedMessage, GET_BYTES_MAX, Messages, Publication, RestoreOutcome, VhostSearchResult,
};
pub use admin::message_jobs::job_request::{
    JobAction, JobSpec, JobState, JobStatus, MessageSearch, MessageSource, QueueName, SearchResult,
    TransferDestination,
};
pub use admin::message_jobs::undeliverable::UndeliverableGroup;
pub use admin::statistics;
pub use admin::testing::{AdvanceError, TestAlarm, TestControl};
pub(crate) use clients::auth::{HashingAlgorithm, StoredHash};
pub use clients::auth::{
    Identity, LoginAttempts, LoginError, LoginProtocol, LoginSource, ObjectKind, Requester, rabbitmq_hash,
};
pub use clients::connection_slots::ConnectionSlot;
pub use clients::control_socket::control_socket_path;
pub use clients::http_listeners::{HttpClient, HttpConnection, HttpListener, HttpListeners, HttpStream};
pub use clients::proxy::read as read_proxy_header;
pub use clients::tls::{PeerCertificate, ReloadOutcome, Tls, TlsSession};
pub use cluster::decode_peer_bytes;
pub(crate) use cluster::manager::admin_requests::AdminRequest;
pub use cluster::manager::cluster_status::{
    ClusterStatus, GroupMember, GroupOverview, NodeStatus, QueueOverview,
};
pub use cluster::manager::join_command::join_cluster;
pub use cluster::repair::is_repair_due;
pub use demo::{DEMO_DEFINITIONS, start_demo_traffic};
pub use metadata::proposals::NO_MAJORITY;
pub use queues::recover::{Loss, SalvageReport};
pub use resources::machine::{FileLimits, memory_bytes};
pub use shovels::status::{ShovelState, ShovelStatus};
pub use start::{CheckResult, Node, StartError, check_directory};
pub use upgrade::NodeVersions;
