//! Statistics of a running node.
//!
//! Each task counts its own work with plain integers, once per batch. Clients add their counts to the
//! registry at most twice a second; queues are queried. One task samples all counters for the histories. No
//! message waits for statistics.
//!
//! - `collector`: queries local queues, and answers requests of other nodes
//! - `histories`: the metrics whose history is kept
//! - `history`: history of metrics in several resolutions, for a limited number of objects
//! - `model`: statistics as values that nodes exchange
//! - `recent_keys`: routing keys that matched no queue
//! - `registry`: connections, consumers and counts reported by clients

pub(crate) mod collector;
mod histories;
mod history;
mod model;
mod recent_keys;
mod registry;
pub(crate) mod sampler;

pub use crate::storage::log::SYNC_BUCKETS_US;
pub use collector::HistoryOf;
pub use history::{MetricDetails, Sample, Series, Span, Spans};
pub use model::{
    ChannelStats, Churn, ClientStats, ConnectionDetails, ConnectionState, ConnectionStats, ConsumerDetails,
    ExchangeStats, GroupStats, MemberStats, NodeStats, QueueConsumers, QueueStats, QueueTotals,
    ResourceStats, SIZE_BOUNDS_BYTES, StoppedPart, StorageStats, TlsDetails, Traffic, TrafficRates,
    VhostStats,
};
pub use recent_keys::RecentKeys;
pub(crate) use registry::{
    ClientCounts, ClientSlots, ConnectionActivity, ConnectionRecord, ConsumerRecord, Statistics,
    TotalsByType, type_index,
};
