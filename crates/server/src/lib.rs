//! Puts a broker together from `warren_node` and `warren_cluster`, and adds what operators use.
//!
//! The folders are floors. Each uses only those above it in this list, which `crates/tidy` enforces:
//!
//! | Floor | Content | Its handle |
//! |---|---|---|
//! | `shovels` | tasks that move messages between brokers | `Shovels` |
//! | `admin` | statistics, logs, message jobs, and the interface for the HTTP API | `Admin` |
//! | `demo` | the shop of `warren demo` | |
//! | `start` | recovers, starts and stops a node | |
//!
//! `start` creates the handles of all three crates, and gives each task those that it uses. Where a floor needs something
//! of a later one, it sends an input to a mailbox, or calls a function that `start` has given it.
//!
//! The HTTP API, the program and the simulation use only the names below, and not the two other crates.

mod admin;
mod demo;
mod shovels;
mod start;

pub use admin::control::{
    AlterationPreview, ClusterAdmin, ClusterCommand, Control, ControlError, NO_CONNECTION, NewPassword,
    QueueSpec,
};
pub use admin::control::{
    ClusterResult, ClusterStatistics, ConnectionInfo, ConsumerInfo, QueueDetail, QueueInfo, QueueState,
};
pub use admin::findings::{
    Finding, FindingKind, FindingObject, ObjectType, Severity, Waiting, WaitingClient,
};
pub use admin::logging::log_lines::{LineWriter, LogLines};
pub use admin::logging::{
    ClientLineLimit, LogFilter, LogOutput, Logging, OutputLine, RecentLine, TextFields,
};
pub use admin::messages::backup::BackupSource;
pub use admin::messages::backup::begin::{BackupPlan, PlannedSource};
pub use admin::messages::backup::file as backup_file;
pub use admin::messages::backup::requests::{BackupId, ReadPosition};
pub use admin::messages::backup::saved_message::{SAVED_BYTES_MAX, SavedMessage};
pub use admin::messages::backup::selection::BackupSelection;
pub use admin::messages::filter::MessageFilter;
pub use admin::messages::found_message::FoundMessage;
pub use admin::messages::handle::{
    Backups, FetchedMessage, GET_BYTES_MAX, Messages, Publication, RestoreOutcome, RetainedDeletion,
    RetainedTopics, VhostSearchResult,
};
pub use admin::messages::requests::{
    JobAction, JobSpec, JobState, JobStatus, MessageSearch, MessageSource, QueueName, SearchResult,
    TransferDestination,
};
pub use admin::messages::undeliverable::UndeliverableGroup;
pub use admin::testing::{AdvanceError, TestAlarm, TestControl};
pub use demo::{DEMO_DEFINITIONS, start_demo_traffic};
pub use shovels::status::{ShovelState, ShovelStatus};
pub use start::recover::{Loss, SalvageReport};
pub use start::{CheckResult, Node, StartError, check_directory};
pub use warren_cluster::decode_peer_bytes;
pub use warren_cluster::manager::cluster_status::{
    ClusterStatus, GroupMember, GroupOverview, NodeStatus, QueueOverview,
};
pub use warren_cluster::manager::join_command::join_cluster;
pub use warren_cluster::repair::is_repair_due;
pub use warren_cluster::upgrade::NodeVersions;
pub use warren_node::base::connections::slots::ConnectionSlot;
pub use warren_node::base::events::taps::{TapSpec, Tapped, TappedMessage};
pub use warren_node::base::resources::machine::{FileLimits, memory_bytes};
pub use warren_node::base::retry_deadline::OUTDATED;
pub use warren_node::base::statistics;
pub use warren_node::base::tls::{
    ExpiringCertificate, PeerCertificate, ReloadOutcome, Tls, TlsSession, expiring_certificates,
    install_crypto_provider,
};
pub use warren_node::clients::auth::{HashingAlgorithm, LoginThrottle, StoredHash};
pub use warren_node::clients::auth::{
    Identity, LoginAttempts, LoginError, LoginProtocol, LoginSource, ObjectKind, Place, Requester,
    rabbitmq_hash,
};
pub use warren_node::clients::bound_socket::ListenError;
pub use warren_node::clients::control_socket::control_socket_path;
pub use warren_node::clients::http_listeners::{
    HttpClient, HttpConnection, HttpListener, HttpListeners, HttpStream,
};
pub use warren_node::clients::proxy::read as read_proxy_header;
pub use warren_node::clients::websocket;
