//! Tasks that look after a node in the background. No request of a client passes through them.
//!
//! - `checkpoint`: keeps the log within its size limit; `broken_queues`: the checkpoint of queues that have panicked
//! - `compaction`: frees the space of settled messages in the cold store
//! - `scrub`: looks for damage in log and cold store
//! - `resource_monitor`: measures memory and disk space, and raises alarms
//! - `disk_reserve`: disk space for a start on a full disk
//! - `clock_monitor`: notices changes of the system clock
//! - `certificates`: reloads changed certificates
//! - `majorities`: finds the groups that new queues must avoid
//! - `mqtt_sessions`: ends expired sessions

mod broken_queues;
pub mod certificates;
pub mod checkpoint;
pub mod clock_monitor;
pub mod compaction;
pub mod disk_reserve;
pub mod majorities;
pub mod mqtt_sessions;
pub mod resource_monitor;
pub mod scrub;
