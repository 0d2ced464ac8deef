//! Keeps the damage of a panic small, and lists the parts of the node that have stopped.
//!
//! A panic is a bug, but an input that causes one is sent again by its client, is replayed after a restart, and reaches
//! every node of a cluster. If it stopped the process, one input would stop the broker for good. So each part that
//! handles such inputs runs them in [`contain`], and knows how to continue without its memory, which may be half changed:
//!
//! | Panic in | Consequence | Code |
//! |---|---|---|
//! | a declaration | the draft of the topology is dropped, and the command fails | `crates/cluster/src/metadata/draft.rs`, `crates/cluster/src/metadata/refusals.rs` |
//! | a queue | the queue stops, and keeps its messages | `queues/shard/stopped.rs` |
//! | a group, outside its queues | this node takes no more part in the group | `crates/cluster/src/groups/stopped.rs` |
//! | a task that holds no messages | the task ends | `crates/server/src/start/tasks.rs` |
//!
//! The list is only in memory. A restart tries everything again, except the parts that `[recovery]` names.

use std::any::Any;
use std::collections::BTreeMap;
use std::fmt::Debug;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{LazyLock, Mutex};

use warren_broker::arguments::describe_object;
use warren_broker::ids::{GroupId, Home, QueueId};
use warren_broker::topology::QueueEntry;
use warren_platform::sync::lock;

use crate::base::statistics::StoppedPart;

/// Runs `work`, and returns the text of its panic as the error. Unit tests and simulations contain nothing, because
/// they exist to find panics.
#[inline]
pub fn contain<T>(work: impl FnOnce() -> T) -> Result<T, String> {
    if cfg!(any(test, feature = "testing")) {
        return Ok(work());
    }
    catch_unwind(AssertUnwindSafe(work)).map_err(|panic| describe_panic(&*panic))
}

pub fn describe_panic(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    format!("panic: {}", text.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("no text"))
}

/// Lets tests of the real program plant a bug. Panics if the variable `WARREN_TEST_PANIC` names this place, and the
/// subject contains the text `planted-panic`.
#[inline]
pub fn planted_panic(place: &str, subject: &dyn Debug) {
    static PLACE: LazyLock<Option<std::ffi::OsString>> =
        LazyLock::new(|| std::env::var_os("WARREN_TEST_PANIC"));
    if PLACE.as_ref().is_some_and(|planted| planted == place) {
        assert!(!format!("{subject:?}").contains("planted-panic"), "planted in the {place}");
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Part {
    Task(&'static str),
    Group(GroupId),
    Queue(QueueId),
}

/// Whether the memory of a stopped queue can be trusted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QueueStop {
    /// The queue was loaded from disk and has not run since. It is spilled and written like any other.
    Intact,
    /// The queue has panicked, and may have dropped messages in the middle of a change. Its memory is never written to
    /// the cold store, and the log must not forget its records.
    Broken,
}

#[derive(Debug)]
struct Stop {
    description: StoppedPart,
    broken_queue_home: Option<Home>,
}

/// The parts of this node that have stopped.
#[derive(Debug, Default)]
pub struct StoppedParts(Mutex<BTreeMap<Part, Stop>>);

impl StoppedParts {
    /// Adds a part. The first reason stays, because later ones are usually its consequences.
    fn add(&self, key: Part, part: String, reason: &str, broken_queue_home: Option<Home>) {
        let description = StoppedPart { part, reason: reason.to_owned() };
        let mut parts = lock(&self.0);
        if !parts.contains_key(&key) {
            tracing::error!(
                reason,
                "{} has stopped on this node, and everything else continues; see \"Stopped parts\" in the guide to \
                 operating Warren",
                description.part
            );
        }
        parts.entry(key).or_insert(Stop { description, broken_queue_home }).broken_queue_home =
            broken_queue_home;
    }

    pub fn add_task(&self, name: &'static str, reason: &str) {
        self.add(Part::Task(name), format!("the task '{name}'"), reason, None);
    }

    pub fn add_group(&self, group: GroupId, reason: &str) {
        self.add(Part::Group(group), format!("group {group}"), reason, None);
    }

    pub fn add_queue(&self, queue: &QueueEntry, stop: QueueStop, reason: &str) {
        let home = (stop == QueueStop::Broken).then_some(queue.home);
        self.add(Part::Queue(queue.id), describe_object("queue", &queue.name, &queue.vhost), reason, home);
    }

    pub fn remove_group(&self, group: GroupId) {
        lock(&self.0).remove(&Part::Group(group));
    }

    pub fn remove_queue(&self, id: QueueId) {
        lock(&self.0).remove(&Part::Queue(id));
    }

    /// Returns `None` if the queue has not stopped.
    pub fn queue(&self, id: QueueId) -> Option<QueueStop> {
        let is_broken = lock(&self.0).get(&Part::Queue(id))?.broken_queue_home.is_some();
        Some(if is_broken { QueueStop::Broken } else { QueueStop::Intact })
    }

    pub fn broken_queues(&self, home: Home) -> Vec<QueueId> {
        let id_if_broken = |(part, stop): (&Part, &Stop)| match part {
            Part::Queue(id) if stop.broken_queue_home == Some(home) => Some(*id),
            _ => None,
        };
        lock(&self.0).iter().filter_map(id_if_broken).collect()
    }

    pub fn list(&self) -> Vec<StoppedPart> {
        lock(&self.0).values().map(|stop| stop.description.clone()).collect()
    }
}
