//! Tasks that look after a node in the background. No request of a client passes through them.
//!
//! - `checkpoint`: keeps the log within its size limit; `broken_queues`: the checkpoint of queues that have panicked
//! - `compaction`: frees the space of settled messages in the cold store
//! - `scrub`: looks for damage in log and cold store
//! - `resource_monitor`: measures memory and disk space, and raises alarms
//! - `disk_reserve`: disk space for a start on a full disk
//! - `clock_monitor`: notices changes of the system clock
//! - `certificates`: reloads changed certificates

mod broken_queues;
pub(crate) mod certificates;
pub(crate) mod checkpoint;
pub(crate) mod clock_monitor;
pub(crate) mod compaction;
pub(crate) mod disk_reserve;
pub(crate) mod resource_monitor;
pub(crate) mod scrub;
