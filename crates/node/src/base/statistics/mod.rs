//! Statistics of a running node.
//!
//! Each task counts its own work with plain integers, once per batch. Clients add their counts to the
//! registry at most twice a second; shards report the queues that have changed. One task samples all counters for the histories. No
//! message waits for statistics.
//!
//! - `declarations`: clients that declare the previous arguments of a queue
//! - `episodes`: repeated unroutable publishes, and expensive habits of clients
//! - `failures`: the record of what goes wrong for clients
//! - `histories`: the metrics whose history is kept
//! - `history`: history of metrics in several resolutions, for a limited number of objects
//! - `model`: statistics as values that nodes exchange
//! - `queues`: asks the queues that this node leads
//! - `recent_keys`: routing keys that matched no queue
//! - `registry`: connections, consumers and counts reported by clients
//! - `totals`: sums over several queues

pub mod declarations;
pub mod episodes;
pub mod failures;
pub mod histories;
pub mod history;
pub mod model;
mod protocol;
pub mod queues;
mod recent_keys;
pub mod registry;
mod totals;

pub use warren_storage::log::SYNC_BUCKETS_US;

pub(crate) use failures::FailureRecorder;
pub use failures::{FailingClient, Failure, FailureEntry, FailureObject, FailureReason};
pub use history::{HistoryOf, MetricDetails, Sample, Series, Span, Spans};
pub use model::{
    ChannelStats, Churn, ClientStats, ConnectionDetails, ConnectionState, ConnectionStats, ConsumerDetails,
    ExchangeStats, GroupStats, HeldDeliveries, MemberStats, NodeStats, QueueConsumers, QueueHead, QueueStats,
    ResourceStats, SIZE_BOUNDS_BYTES, StoppedPart, StorageStats, TlsDetails, Traffic, TrafficRates,
    VhostStats,
};
pub use protocol::ClientProtocol;
pub use recent_keys::RecentKeys;
pub use registry::{
    ClientCounts, ClientSlots, ConnectionActivity, ConnectionRecord, ConsumerRecord, Statistics,
    TotalsByType, type_index,
};
pub use totals::QueueTotals;
