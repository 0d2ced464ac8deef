//! The requests of tests to a temporary broker: advance the time, reset, and start or end alarms.
//!
//! An advance goes from one due time to the next, and waits at each until the node is at rest. Otherwise a message that
//! passes two queues with a TTL of an hour each would enter the second one only at the end of an advance of two hours:
//!
//! ```text
//! ask for the next due time --> skip to it --> wait until its messages have arrived --> ask again ...
//! ```
//!
//! The clock keeps running meanwhile, and only the skipped time counts against the advance. So the moment that a message
//! needs from one queue to the next does not put its second expiry behind the end.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout_at};
use warren_broker::topology::{Command, UserLimits};
use warren_node::base::inputs::{ClientInput, ClientLink, MetadataInput, ShardInput};
use warren_node::base::resources::resource_alarm::Resource;
use warren_node::base::shared::Shared;
use warren_protocol::error::AmqpError;
use warren_protocol::reply_code::ReplyCode;

use super::control::{Control, ControlError, NO_CONNECTION};
use crate::admin::Admin;

const DAY_MS: u64 = 24 * 3_600_000;
/// Ten years with their leap days.
const ADVANCE_MS_MAX: u64 = 3653 * DAY_MS;
/// Limit for all advances since a reset. New queues derive the numbers of their messages from the time.
const TOTAL_ADVANCE_MS_MAX: u64 = 5 * ADVANCE_MS_MAX;
/// Limit for the due times of one advance. Work that repeats every second would otherwise block it for hours.
const STEPS_MAX: u32 = 100_000;
/// A due time is one millisecond after the end of its TTL or delay, because arrival times are truncated. So a message
/// that passes ten queues with a TTL of an hour needs ten hours and ten milliseconds. An advance adds that millisecond
/// for each step of at least this length. With shorter ones it would run through a dense series of due times.
const EXTENDED_STEP_MS_MIN: u64 = 100;
/// Connections round the age of a delivery down by up to this time. An advance by exactly the consumer timeout goes
/// that much further, so that the timeout has happened when it answers.
const DELIVERY_AGE_ROUNDING_MS: u64 = 20;
/// Maximum time for connections to answer. One that publishes without a pause never does.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum time for connections and message jobs to end.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(15);

/// An alarm that tests can start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TestAlarm {
    Memory,
    Disk,
}

/// Reason why the time has not advanced as far as requested.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AdvanceError {
    #[error("advance_ms must be at most {ADVANCE_MS_MAX}, which is ten years")]
    TooLong,
    #[error("the clock can be advanced by at most fifty years in total: reset the broker")]
    TooLongInTotal,
    /// The advance has stopped after this part of its time.
    #[error("the advance has stopped after {STEPS_MAX} due times and {advanced_ms} ms")]
    TooManySteps { advanced_ms: u64 },
}

/// Handle for the requests of tests.
#[derive(Clone)]
pub struct TestControl {
    shared: Arc<Shared>,
    admin: Arc<Admin>,
}

/// The next times at which something happens, if the node is left alone.
struct DueTimes {
    queues_ms: u64,
    clients_ms: u64,
}

impl TestControl {
    pub(super) fn new(admin: Arc<Admin>) -> Self {
        Self { shared: Arc::clone(&admin.shared), admin }
    }

    /// Moves the node's time forward. Returns when everything that became due has reached its queue.
    ///
    /// # Errors
    /// If the advance is too long, or has too many due times.
    pub async fn advance(&self, by_ms: u64) -> Result<(), AdvanceError> {
        let _request = self.admin.test_request.lock().await;
        let clock = &self.shared.clock;
        if by_ms > ADVANCE_MS_MAX {
            return Err(AdvanceError::TooLong);
        }
        // In whole days, so that the milliseconds which earlier advances have added do not count.
        if clock.advanced_ms() / DAY_MS * DAY_MS + by_ms > TOTAL_ADVANCE_MS_MAX {
            return Err(AdvanceError::TooLongInTotal);
        }
        // The additional millisecond is that of the last due time.
        let (mut left_ms, mut steps) = (by_ms + u64::from(by_ms > 0), 0);
        let started_ms = clock.advanced_ms();
        let mut due = self.wait_for_rest().await;
        while left_ms > 0 {
            if steps == STEPS_MAX {
                return Err(AdvanceError::TooManySteps { advanced_ms: clock.advanced_ms() - started_ms });
            }
            let step_ms = due.queues_ms.min(due.clients_ms).saturating_sub(clock.now_ms()).min(left_ms);
            clock.advance(step_ms);
            let is_extended = step_ms >= EXTENDED_STEP_MS_MIN && step_ms < left_ms;
            (left_ms, steps) = (left_ms - step_ms + u64::from(is_extended), steps + 1);
            due = self.wait_for_rest().await;
        }
        let rest_ms = due.clients_ms.saturating_sub(clock.now_ms());
        if rest_ms <= DELIVERY_AGE_ROUNDING_MS {
            clock.advance(rest_ms);
            self.wait_for_rest().await;
        }
        Ok(())
    }

    /// Wakes all tasks that have timers for messages, and waits until they have done what is due.
    async fn wait_for_rest(&self) -> DueTimes {
        loop {
            let version = self.shared.topology_version();
            // Connections come first, because they send publishes and the messages of consumer timeouts to the queues.
            self.ask_clients().await;
            let queues_ms = self.ask_shards().await;
            self.wait_for_metadata().await;
            // Queues have delivered messages meanwhile, whose timeouts begin now.
            let clients_ms = self.ask_clients().await;
            // Deleting an expired queue gives the shard more work.
            if version == self.shared.topology_version() {
                return DueTimes { queues_ms, clients_ms };
            }
        }
    }

    /// Returns the next consumer timeout, or `u64::MAX`.
    async fn ask_clients(&self) -> u64 {
        let ask = |link: Arc<ClientLink>| {
            let (reply, answer) = oneshot::channel();
            link.mailbox.push(ClientInput::NextDue(reply));
            answer
        };
        let answers: Vec<_> = self.open_connections().into_iter().map(ask).collect();
        let (deadline, mut due_ms) = (Instant::now() + CLIENT_TIMEOUT, u64::MAX);
        for answer in answers {
            if let Ok(Ok(Some(at_ms))) = timeout_at(deadline, answer).await {
                due_ms = due_ms.min(at_ms);
            }
        }
        due_ms
    }

    fn open_connections(&self) -> Vec<Arc<ClientLink>> {
        let ids: Vec<_> = self.shared.statistics.connections.iter().map(|record| record.id).collect();
        ids.iter().filter_map(|id| Some(Arc::clone(self.shared.connections.links.get(id)?.value()))).collect()
    }

    /// Returns the next timer of a queue, or `u64::MAX`.
    async fn ask_shards(&self) -> u64 {
        let mut due_ms = u64::MAX;
        for shard in self.shared.queues.local() {
            let (reply, answer) = oneshot::channel();
            shard.push(ShardInput::NextDue(reply));
            due_ms = due_ms.min(answer.await.ok().flatten().unwrap_or(u64::MAX));
        }
        due_ms
    }

    /// Waits until the metadata task has executed its earlier commands, by sending one that changes nothing.
    async fn wait_for_metadata(&self) {
        let check = Command::CheckQueue { vhost: String::new(), name: String::new(), owner: NO_CONNECTION };
        let (reply, answer) = oneshot::channel();
        self.shared.metadata.push(MetadataInput::Apply(Box::new(check), reply));
        let _ = answer.await;
    }

    /// Starts or ends an alarm. A real alarm is independent of it.
    pub fn set_alarm(&self, alarm: TestAlarm, on: bool) {
        let resource = match alarm {
            TestAlarm::Memory => Resource::TestMemory,
            TestAlarm::Disk => Resource::TestDisk,
        };
        if self.shared.resources.alarms.is_active(resource) != on {
            self.shared.set_alarm(resource, on);
        }
    }

    /// Closes all connections, without waiting for their clients to answer. Those of a test that has ended never do.
    pub async fn close_connections(&self, reason: &str) {
        let links = &self.shared.connections.links;
        let open = self.open_connections();
        let text = format!("broker forced connection closure with reason '{reason}'");
        let error = AmqpError::connection(ReplyCode::ConnectionForced, text);
        links.iter().for_each(|link| link.mailbox.push(ClientInput::Close(Box::new(error.clone()))));
        wait_while(|| open.iter().any(|link| links.contains_key(&link.id))).await;
    }

    /// Closes all connections, deletes all objects, and returns to the real time. Then `restore` declares the objects of
    /// the start; clients can log in again when it has ended. The users in `kept_users` are not deleted, so that their
    /// HTTP requests are accepted meanwhile.
    ///
    /// # Errors
    /// Fails if the node is stopping, or another request deletes an object at the same time.
    pub async fn reset<T>(
        &self,
        kept_users: &[&str],
        restore: impl Future<Output = T>,
    ) -> Result<T, ControlError> {
        let Self { shared, admin } = self;
        let _request = admin.test_request.lock().await;
        let _logins = admin.clients.logins.reset.write().await;
        let jobs = &admin.message_jobs;
        jobs.list().iter().for_each(|job| job.cancel());
        self.close_connections("reset").await;
        self.set_alarm(TestAlarm::Memory, false);
        self.set_alarm(TestAlarm::Disk, false);
        let control = Control::new(Arc::clone(admin));
        for command in self.deletions(kept_users) {
            if let Command::DeleteVhost { name } = &command {
                shared.events.tracing.set(name, false);
            }
            control.apply(command).await?;
        }
        wait_while(|| jobs.are_running()).await;
        jobs.list().iter().for_each(|job| jobs.remove(job));
        // A shard that still delayed a log record until a time in the skipped future would never write it.
        self.ask_shards().await;
        shared.clock.rewind();
        admin.clients.logins.attempts.clear();
        shared.statistics.clear();
        Ok(restore.await)
    }

    /// Returns the commands that delete all objects. Most of them end with their vhost.
    fn deletions(&self, kept_users: &[&str]) -> Vec<Command> {
        let topology = self.shared.topology();
        let mut commands = Vec::new();
        for name in topology.vhosts() {
            if topology.vhost_settings(&name).is_some_and(|settings| settings.is_protected) {
                commands.push(Command::ProtectVhost { name: name.to_string(), is_protected: false });
            }
            commands.push(Command::DeleteVhost { name: name.to_string() });
        }
        for user in topology.users() {
            let name = user.name.to_string();
            if !kept_users.contains(&name.as_str()) {
                commands.push(Command::DeleteUser { name });
            } else if user.limits != UserLimits::default() {
                commands.push(Command::SetUserLimits { name, limits: UserLimits::default() });
            }
        }
        let parameters = topology.parameters();
        commands
            .extend(parameters.map(|(name, _)| Command::PutParameter { name: name.to_owned(), value: None }));
        commands
    }
}

/// Waits while `is_busy`, for at most [`CLOSE_TIMEOUT`].
async fn wait_while(is_busy: impl Fn() -> bool) {
    let deadline = Instant::now() + CLOSE_TIMEOUT;
    while is_busy() && Instant::now() < deadline {
        sleep(Duration::from_millis(1)).await;
    }
}
