//! The parts of a connection that publishing, consuming and declaring all need.

use std::sync::Arc;

use amq_protocol::protocol::AMQPClass;
use warren_broker::channel::channels::Channels;
use warren_broker::channel::confirm::ConfirmReply;
use warren_broker::channel::{Channel, ChannelId};
use warren_broker::queue::SeqRange;
use warren_broker::topology::{QueueEntry, without_line_breaks};
use warren_protocol::error::{AmqpError, not_found};
use warren_protocol::reply_code::ReplyCode;

use super::counters::SessionCounters;
use super::output::Output;
use super::permissions::UserAccess;
use crate::base::inputs::ClientLink;
use crate::base::mailbox::Mailbox;
use crate::base::refused_publishes::RefusalReason;
use crate::base::shared::Shared;
use crate::clients::Clients;
use crate::clients::auth::Place;
use crate::clients::client_endpoint::ClientEndpoint;

pub(super) struct Context {
    pub(super) shared: Arc<Shared>,
    pub(super) clients: Arc<Clients>,
    pub(super) link: Arc<ClientLink>,
    /// Address, TLS session and transport of the client.
    pub(super) endpoint: ClientEndpoint,
    pub(super) access: UserAccess,
    pub(super) channels: Channels,
    pub(super) output: Output,
    pub(super) counters: SessionCounters,
    /// The time when the clock was last read.
    pub(super) now_ms: u64,
    /// The time of the last reading without the advances of tests: for heartbeats, timeouts of the socket, and tokens.
    pub(super) steady_ms: u64,
}

impl Context {
    /// Registers the link of a new client. The owner removes it from the links of the node at its end.
    pub(super) fn new(clients: Arc<Clients>, endpoint: ClientEndpoint) -> Self {
        let shared = Arc::clone(&clients.shared);
        let outbox_bytes = shared.config.limits.outbox_bytes;
        let link = Arc::new(ClientLink { id: shared.next_id(), mailbox: Mailbox::new(outbox_bytes) });
        shared.connections.links.insert(link.id, Arc::clone(&link));
        Self {
            link,
            endpoint,
            access: UserAccess::new(Arc::clone(&shared.current_topology)),
            channels: Channels::default(),
            output: Output::new(&shared.live_config.load(), outbox_bytes),
            counters: SessionCounters::default(),
            now_ms: shared.clock.now_ms(),
            steady_ms: shared.clock.steady_ms(),
            shared,
            clients,
        }
    }

    pub(super) fn read_clock(&mut self) {
        self.steady_ms = self.shared.clock.steady_ms();
        self.now_ms = self.steady_ms + self.shared.clock.advanced_ms();
    }

    /// Counts publishes that this connection drops before they reach a queue.
    pub(super) fn count_refused(&self, reason: RefusalReason, count: u64) {
        self.shared.failures.count_refused(reason, self.access.vhost(), None, count);
    }

    /// Returns a channel that the protocol machine knows to be open.
    #[inline(always)]
    pub(super) fn channel(&mut self, number: u16) -> Result<&mut Channel, AmqpError> {
        self.channels.get_mut(number).ok_or_else(channel_not_open)
    }

    /// Returns `name`, or the last declared queue of the channel if `name` is empty.
    pub(super) fn queue_name(&mut self, number: u16, name: &str) -> Result<String, AmqpError> {
        if !name.is_empty() {
            return Ok(name.to_owned());
        }
        let error = || not_found("no previously declared queue");
        self.channel(number)?.last_queue.clone().ok_or_else(error)
    }

    pub(super) fn reply(&mut self, number: u16, nowait: bool, method: AMQPClass) {
        if !nowait {
            self.output.frames.method(number, &method);
        }
    }

    /// Finds a queue that this connection may access and its user may read.
    pub(super) fn find_readable_queue(&self, name: String) -> Result<Arc<QueueEntry>, AmqpError> {
        // The lookup ignores line breaks, so the permission must ignore them too.
        self.access.check_messages(self.link.id, Place::Queue(&without_line_breaks(&name)))?;
        let found = self.shared.topology().check_queue(self.access.vhost(), name.clone(), self.link.id)?;
        found.queue.ok_or_else(|| queue_not_found(&name, self.access.vhost()))
    }

    /// Records one result for these publishes, unless their channel was closed.
    pub(super) fn on_confirmed(&mut self, id: ChannelId, ranges: &[SeqRange], accepted: bool) {
        let channel = self.channels.get_mut(id.number).filter(|channel| channel.epoch == id.epoch);
        if let Some(confirms) = channel.and_then(|channel| channel.confirms.as_mut()) {
            confirms.complete(ranges, accepted);
            self.write_confirms(id.number);
        }
    }

    /// Writes all confirms that are ready, if the channel is in confirm mode.
    pub(super) fn write_confirms(&mut self, number: u16) {
        let Some(confirms) = self.channels.get_mut(number).and_then(|channel| channel.confirms.as_mut())
        else {
            return;
        };
        let mut confirmed = 0;
        let mut answered = confirms.confirmed_up_to();
        while let Some(reply) = confirms.next_reply() {
            if let Some(returned) = confirms.take_return() {
                self.output.write_held_return(number, &returned);
            }
            match reply {
                ConfirmReply::Ack(last, multiple) => {
                    confirmed += last - answered;
                    self.output.frames.ack(number, last, multiple);
                }
                ConfirmReply::Nack(last, multiple) => self.output.frames.nack(number, last, multiple),
            }
            answered = confirms.confirmed_up_to();
        }
        if confirmed > 0 {
            self.count_messages(number, |counts| counts.confirm += confirmed);
        }
    }
}

pub(super) fn channel_not_open() -> AmqpError {
    AmqpError::connection(ReplyCode::ChannelError, "expected 'channel.open'")
}

pub(super) fn queue_not_found(name: &str, vhost: &str) -> AmqpError {
    not_found(format!("no queue '{name}' in vhost '{vhost}'")).about_queue(name)
}
