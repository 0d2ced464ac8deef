//! Tests of message pages and jobs. Queues without a shard answer the requests.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use warren_broker::batch::{Batch, Message};
use warren_broker::ids::{MailboxLayout, QueueId};
use warren_broker::queue::{
    BrowseRequest, BrowsedMessage, MemoryPressure, Options, Queue, QueueCommand, RecordLocation,
};
use warren_broker::source::Source;
use warren_broker::topology::Topology;
use warren_broker::{batch, topology};
use warren_config::Config;
use warren_node::base::clock::Clock;
use warren_node::base::inputs::ShardInput;
use warren_node::base::requests::{OperatorRequest, QueueRequest, QueueResponse, ReplyTo};
use warren_node::base::resources::resource_alarm::Resource;
use warren_node::base::shared::Shared;

use super::pages::{FIRST_PAGE, MessagePages};
use super::queue_access::QueueAccess;
use crate::admin::Admin;
use crate::admin::messages::filter::MessageFilter;
use crate::admin::messages::jobs::job;
use crate::admin::messages::jobs::registry::MessageJob;
use crate::admin::messages::requests::{
    JobAction, JobPosition, JobSpec, JobState, QueueName, TransferDestination,
};

const FROM: &str = "from";
const TO: &str = "to";

/// A node with one shard, whose queues are in this struct.
struct TestQueues {
    shared: Arc<Shared>,
    admin: Arc<Admin>,
    queues: BTreeMap<QueueId, Queue>,
    chunks: BTreeMap<u64, Bytes>,
    /// Number of messages that consumers take before the next claim.
    taken_by_consumers: usize,
    /// Called when the next messages arrive.
    on_publish: Option<Box<dyn FnOnce()>>,
    /// Publishers that wait for confirms, and the delay of these confirms.
    unconfirmed: Vec<ReplyTo>,
    confirm_delay: Duration,
    /// Changes never become durable, as on a leader that was replaced.
    is_log_lost: bool,
}

impl TestQueues {
    fn new() -> Self {
        let mut topology = Topology::new(MailboxLayout::single_node(1));
        topology.apply(topology::Command::CreateVhost { name: "/".to_owned() }).unwrap();
        let mut queues = BTreeMap::new();
        for name in [FROM, TO] {
            let declare = topology::Command::declare_queue("/", name, true);
            let id = topology.apply(declare).unwrap().queue.unwrap().id;
            queues.insert(id, Queue::new(Options { durable: true, ..Options::default() }, 0));
        }
        let shared = Arc::new(Shared::single_node(Config::load(None).unwrap(), Clock::start(), topology, 1));
        Self {
            admin: Admin::of_single_node(&shared),
            shared,
            queues,
            chunks: BTreeMap::new(),
            taken_by_consumers: 0,
            on_publish: None,
            unconfirmed: Vec::new(),
            confirm_delay: Duration::from_millis(100),
            is_log_lost: false,
        }
    }

    fn access(&self) -> QueueAccess {
        let entry = self.shared.topology().queue("/", FROM).cloned().unwrap();
        QueueAccess::new(&self.shared.queues, entry)
    }

    fn queue(&mut self, name: &str) -> &mut Queue {
        let id = self.shared.topology().queue("/", name).unwrap().id;
        self.queues.get_mut(&id).unwrap()
    }

    /// Adds messages whose bodies begin with these bytes.
    fn fill(&mut self, bodies: std::ops::Range<u8>, body_bytes: usize) {
        for first in bodies {
            let (mut body, mut records) = (vec![0; body_bytes], Vec::new());
            body[0] = first;
            Message { header: &[0; 14], body: &body, persistent: true, ..Message::default() }
                .encode(&mut records);
            self.queue(FROM).apply(
                QueueCommand::Enqueue(Batch::new(records, 1, 1), Source::Publisher),
                0,
                &mut Vec::new(),
            );
        }
    }

    /// Spills as much as possible to the cold store.
    fn spill(&mut self) {
        for write in self.queue(FROM).spill(usize::MAX, MemoryPressure::High, 0) {
            self.chunks.insert(write.first, write.parts[0].to_bytes());
            self.queue(FROM).chunk_stored(write.first, true, 0);
        }
    }

    /// Returns the first byte of each message body in a queue.
    fn bodies(&mut self, name: &str) -> Vec<u8> {
        let request = BrowseRequest { from: 0, skip: 0, messages_max: usize::MAX, bytes_max: usize::MAX };
        let messages = self.queue(name).browse(request).messages;
        let body = |message: BrowsedMessage| match message.record {
            RecordLocation::InMemory(record) => batch::read(&record).unwrap().0.body[0],
            RecordLocation::InChunk(..) => panic!("the record must be in memory"),
        };
        messages.into_iter().map(body).collect()
    }

    fn begin(&self, action: JobAction, limit: Option<u64>) -> Arc<MessageJob> {
        let spec = JobSpec {
            name: QueueName { vhost: "/".to_owned(), queue: FROM.to_owned(), source: Default::default() },
            action,
            filter: MessageFilter::default(),
            limit,
            rate: None,
            dry_run: false,
            user: "guest".to_owned(),
        };
        self.admin.message_jobs.begin(1, spec, 0).unwrap()
    }

    async fn run(&mut self, job: &Arc<MessageJob>) {
        let (admin, queue) = (Arc::clone(&self.admin), self.access());
        self.serve(job::run(&admin, queue.clone(), job, JobPosition::start_of(queue.entry.id))).await;
    }

    /// Answers requests to the shard until `work` is done.
    async fn serve<T>(&mut self, work: impl Future<Output = T>) -> T {
        let (mut work, shard) = (pin!(work), Arc::clone(&self.shared.queues.all()[0]));
        loop {
            let done = tokio::select! {
                biased;
                done = &mut work => Some(done),
                () = shard.wait_until_filled() => None,
                () = tokio::time::sleep(self.confirm_delay), if !self.unconfirmed.is_empty() => {
                    for reply_to in self.unconfirmed.drain(..) {
                        reply_to.complete(true);
                    }
                    None
                }
            };
            let mut inputs = Vec::new();
            shard.take(&mut inputs);
            inputs.into_iter().for_each(|input| self.answer(input));
            if let Some(done) = done {
                return done;
            }
        }
    }

    fn answer(&mut self, input: ShardInput) {
        let ShardInput::Request(id, request, reply_to) = input else { panic!("{input:?}") };
        match request {
            QueueRequest::Counts => {
                reply_to.respond(QueueResponse::Counts(Some(self.queues[&id].counts())));
            }
            QueueRequest::Publish { batch, source: Source::Move, .. } => {
                self.apply(id, QueueCommand::Enqueue(batch, Source::Move));
                self.unconfirmed.push(reply_to);
                self.on_publish.take().into_iter().for_each(|callback| callback());
            }
            QueueRequest::Operator(request) => self.answer_operator(id, *request, reply_to),
            other => panic!("{other:?}"),
        }
    }

    fn answer_operator(&mut self, id: QueueId, request: OperatorRequest, reply_to: ReplyTo) {
        let response = match request {
            OperatorRequest::Browse(request) => {
                QueueResponse::Browse(Some(Box::new(self.queues[&id].browse(request))))
            }
            OperatorRequest::BrowseMessages(seqs) => {
                QueueResponse::BrowseMessages(Some(self.queues[&id].find_messages(&seqs)))
            }
            OperatorRequest::ReadChunk(first) => QueueResponse::ReadChunk(self.chunks.get(&first).cloned()),
            OperatorRequest::Claim(seqs) => {
                for _ in 0..std::mem::take(&mut self.taken_by_consumers) {
                    self.apply(id, QueueCommand::Get { no_ack: true });
                }
                QueueResponse::Claim(Some(self.queues.get_mut(&id).unwrap().claim(&seqs)))
            }
            OperatorRequest::SettleClaimed(seqs, exit) => {
                return self.apply(id, QueueCommand::SettleClaimed(seqs, exit));
            }
            OperatorRequest::ReleaseClaims(seqs) => return self.apply(id, QueueCommand::ReleaseClaims(seqs)),
            OperatorRequest::MarkAsSent(seqs) => {
                return self.queues.get_mut(&id).unwrap().mark_as_sent(&seqs);
            }
            OperatorRequest::Sync if self.is_log_lost => return,
            OperatorRequest::Sync => QueueResponse::Done,
            OperatorRequest::Operate { operation, .. } => panic!("{operation:?}"),
        };
        assert!(reply_to.respond(response), "the request was dropped");
    }

    fn apply(&mut self, id: QueueId, command: QueueCommand) {
        self.queues.get_mut(&id).unwrap().apply(command, 0, &mut Vec::new());
    }
}

#[tokio::test]
async fn page_size_is_limited_by_bytes_read_from_disk() {
    let mut queues = TestQueues::new();
    queues.fill(0..9, 300 * 1024);
    queues.spill();
    assert!(queues.chunks.len() > 4, "most messages must be on disk");
    let all: Vec<u64> = (0..9).collect();
    for ids in [None, Some(&all[..])] {
        let mut pages = MessagePages::new(queues.access(), FIRST_PAGE);
        let mut pages_seen = Vec::new();
        while let Some(page) = queues.serve(pages.next(ids)).await.unwrap() {
            pages_seen.push(page.iter().map(|message| message.seq).collect::<Vec<_>>());
        }
        assert_eq!(pages_seen, [&all[..4], &all[4..8], &all[8..]]);
    }
}

#[tokio::test]
async fn pages_by_id_skip_only_existing_messages_with_these_ids() {
    let mut queues = TestQueues::new();
    queues.fill(0..9, 8);
    // The first message leaves the queue.
    queues.queue(FROM).apply(QueueCommand::Get { no_ack: true }, 0, &mut Vec::new());
    let request = BrowseRequest { skip: 2, messages_max: 2, ..FIRST_PAGE };
    let (mut pages, mut seen) = (MessagePages::new(queues.access(), request), Vec::new());
    while let Some(page) = queues.serve(pages.next(Some(&[0, 3, 5, 6, 8]))).await.unwrap() {
        seen.extend(page.iter().map(|message| message.seq));
    }
    assert_eq!(seen, [6, 8]);
}

fn move_all() -> JobAction {
    JobAction::Move(TransferDestination::Queue(TO.to_owned()))
}

#[tokio::test(start_paused = true)]
async fn messages_taken_by_consumers_do_not_count_towards_the_limit() {
    let mut queues = TestQueues::new();
    queues.fill(0..10, 8);
    queues.taken_by_consumers = 2;
    let job = queues.begin(move_all(), Some(4));
    queues.run(&job).await;
    let progress = job.status().clone();
    assert_eq!((progress.done, progress.failed), (4, 0));
    assert_eq!((queues.bodies(TO), queues.bodies(FROM)), (vec![2, 3, 4, 5], vec![6, 7, 8, 9]));
}

#[tokio::test(start_paused = true)]
async fn messages_in_flight_are_not_duplicated_when_a_job_is_interrupted() {
    for (stops, state) in [(false, JobState::Cancelled), (true, JobState::Failed)] {
        let mut queues = TestQueues::new();
        queues.fill(0..3, 8);
        let job = queues.begin(move_all(), None);
        let (shared, cancelled) = (Arc::clone(&queues.shared), Arc::clone(&job));
        queues.on_publish =
            Some(Box::new(move || if stops { shared.shutdown.begin() } else { cancelled.cancel() }));
        queues.run(&job).await;
        let progress = job.status().clone();
        assert_eq!((progress.done, progress.state), (3, state));
        assert_eq!((queues.bodies(TO), queues.bodies(FROM)), (vec![0, 1, 2], vec![]));
    }
}

#[tokio::test(start_paused = true)]
async fn a_job_is_finished_only_if_its_removals_are_durable() {
    for (is_log_lost, state) in [(false, JobState::Finished), (true, JobState::Failed)] {
        let mut queues = TestQueues { is_log_lost, ..TestQueues::new() };
        queues.fill(0..3, 8);
        let job = queues.begin(JobAction::Delete, None);
        queues.run(&job).await;
        assert_eq!(job.status().state, state);
    }
}

#[tokio::test(start_paused = true)]
async fn cancelled_job_ends_without_confirms() {
    let mut queues = TestQueues::new();
    queues.fill(0..3, 8);
    queues.confirm_delay = Duration::from_secs(1000);
    let job = queues.begin(move_all(), None);
    let cancelled = Arc::clone(&job);
    queues.on_publish = Some(Box::new(move || cancelled.cancel()));
    queues.run(&job).await;
    assert_eq!(job.status().done, 0);
    assert_eq!(queues.queue(FROM).counts().ready, 3, "unconfirmed messages must be kept");
}

#[tokio::test(start_paused = true)]
async fn moves_wait_for_resource_alarms() {
    let mut queues = TestQueues::new();
    queues.fill(0..3, 8);
    queues.shared.resources.alarms.set(Resource::Disk, true);
    let job = queues.begin(move_all(), None);
    let (admin, queue) = (Arc::clone(&queues.admin), queues.access());
    let mut run = pin!(job::run(&admin, queue.clone(), &job, JobPosition::start_of(queue.entry.id)));
    assert!(queues.serve(tokio::time::timeout(Duration::from_secs(60), run.as_mut())).await.is_err());
    assert_eq!((queues.bodies(TO), queues.bodies(FROM)), (vec![], vec![0, 1, 2]));
    let deletion = queues.begin(JobAction::Delete, Some(1));
    queues.run(&deletion).await;
    assert_eq!(deletion.status().done, 1, "deletes must not wait for alarms");
    let cancelled = queues.begin(move_all(), None);
    cancelled.cancel();
    queues.run(&cancelled).await;
    assert_eq!(cancelled.status().done, 0);
    admin.shared.resources.alarms.set(Resource::Disk, false);
    queues.serve(run).await;
    assert_eq!((queues.bodies(TO), queues.bodies(FROM)), (vec![1, 2], vec![]));
}
