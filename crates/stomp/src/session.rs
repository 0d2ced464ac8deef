//! The commands of a client that has logged in, and the broker's answers to them.

use std::collections::BTreeSet;

use amq_protocol::protocol::{AMQPClass, basic, channel, confirm, queue};
use warren_protocol::error::not_found;
use warren_protocol::properties::body_size;
use warren_protocol::translation::{BrokerOutput, Delivery, Request, Response, Wires, short};

use crate::declarations::{consumer_arguments, declare, is_durable, subscription_queue};
use crate::destination::{Destination, Kind, TEMP_QUEUE};
use crate::error::Error;
use crate::frame::Frame;
use crate::message::{self, Envelope, Publish};
use crate::replies::{Replies, Step};
use crate::subscriptions::{self, AckMode, Outcome, Subscription, Subscriptions};
use crate::transactions::Transactions;
use crate::{CHANNEL, CLEANUP_CHANNEL, Settings, unsupported};

/// A client that uses more queues declares them again.
const DECLARED_QUEUES_MAX: usize = 1000;

/// An answer of the broker before which the next frame is not read.
#[derive(Debug)]
enum Awaited {
    /// The name of the queue for the subscription with this tag. The `SEND` that needs it is read again then.
    ReplyQueue(String),
    /// `basic.consume-ok` or `queue.delete-ok`, which the receipt follows.
    Done {
        receipt: Option<String>,
    },
    Cancelled {
        deletes_queue: bool,
        receipt: Option<String>,
    },
}

#[derive(Debug)]
struct NewQueue {
    name: String,
    /// The broker has answered that it had no such queue before the declaration.
    was_missing: bool,
}

#[derive(Debug)]
pub(crate) struct Session {
    settings: Settings,
    /// STOMP 1.2 has other headers for acknowledgements.
    is_latest_version: bool,
    subscriptions: Subscriptions,
    transactions: Transactions,
    replies: Replies,
    awaited: Option<Awaited>,
    /// The queue of the subscription that is being started, unless it is exclusive or has existed before.
    new_queue: Option<NewQueue>,
    /// The queues of `/queue/` that this connection has declared.
    declared: BTreeSet<Box<str>>,
    publishes: u64,
    private_queues: u64,
}

impl Session {
    pub(crate) fn open(settings: Settings, version: &str, wires: &mut Wires) -> Self {
        wires.send(CHANNEL, channel::Open::default());
        wires.send(CHANNEL, confirm::Select { nowait: true });
        Self {
            is_latest_version: version == "1.2",
            subscriptions: Subscriptions::default(),
            transactions: Transactions::new(settings.transaction_bytes_max),
            replies: Replies::default(),
            awaited: None,
            new_queue: None,
            declared: BTreeSet::new(),
            publishes: 0,
            private_queues: 0,
            settings,
        }
    }

    pub(crate) fn wants_input(&self) -> bool {
        self.awaited.is_none() && self.replies.wants_input()
    }

    pub(crate) fn replies(&mut self) -> &mut Replies {
        &mut self.replies
    }

    pub(crate) fn transaction_bytes(&self) -> usize {
        self.transactions.bytes()
    }

    /// Returns false if the frame must be passed again.
    pub(crate) fn on_frame(&mut self, frame: &Frame<'_>, wires: &mut Wires) -> bool {
        if let Err(error) = self.execute(frame, wires) {
            // Otherwise an `ACK` or a `COMMIT` that the client has already sent would acknowledge a job without its result.
            let may_have_job = || self.transactions.is_any_open() || self.subscriptions.has_unsettled();
            let is_fatal = self.transactions.contains(frame) || frame.command == "SEND" && may_have_job();
            let error = if is_fatal { error.fatal() } else { error };
            error.report(frame.command == "SEND", wires);
            let encoded = error.encode(frame.header("receipt").map(|id| ("receipt-id", id)));
            self.replies.push(
                if error.ends_connection() { Step::Close(encoded) } else { Step::Error(encoded) },
                wires,
            );
        }
        !matches!(self.awaited, Some(Awaited::ReplyQueue(_)))
    }

    fn execute(&mut self, frame: &Frame<'_>, wires: &mut Wires) -> Result<(), Error> {
        let receipt = frame.header("receipt");
        match frame.command {
            "SEND" => return self.send(frame, wires),
            "SUBSCRIBE" => return self.subscribe(frame, wires),
            "UNSUBSCRIBE" => return self.unsubscribe(frame, wires),
            "ACK" => self.settle(frame, Outcome::Ack, wires)?,
            "NACK" if frame.flag("requeue")? == Some(false) => self.settle(frame, Outcome::Reject, wires)?,
            "NACK" => self.settle(frame, Outcome::Requeue, wires)?,
            "BEGIN" => self.transactions.begin(frame)?,
            "COMMIT" => self.commit(frame, wires)?,
            "ABORT" => drop(self.transactions.end(frame)?),
            "DISCONNECT" => match receipt {
                Some(id) => {
                    // The empty range waits for all publishes, and the failure of none ends the connection early.
                    self.replies.push(Step::Confirms(self.publishes + 1..=self.publishes), wires);
                    self.replies.push(Step::Disconnect(id.into()), wires);
                }
                None => self.replies.push(Step::Close(Vec::new()), wires),
            },
            "CONNECT" | "STOMP" => {
                return Err(Error::new("Illegal command", "You are logged in already").fatal());
            }
            command => {
                return Err(Error::new("Bad command", format!("Could not interpret command {command:?}\n")));
            }
        }
        self.replies.push_receipt(receipt, wires);
        Ok(())
    }

    fn send(&mut self, frame: &Frame<'_>, wires: &mut Wires) -> Result<(), Error> {
        if frame.header("message-id").is_some() {
            return Err(Error::new("Invalid header", "'message-id' is not allowed on 'SEND'.\n"));
        }
        let (Destination { kind, exchange, key }, transaction) =
            (destination_of(frame)?, self.transactions.of(frame)?);
        unsupported::check(frame, kind)?;
        let mut reply_queue = None;
        if let Some(id) = frame.header("reply-to").filter(|id| id.starts_with(TEMP_QUEUE)) {
            let tag = subscriptions::check_tag("reply-to", subscriptions::tag_for(id))?;
            reply_queue = self.subscriptions.get(&tag).map(Subscription::queue);
            if reply_queue.is_none() {
                wires.send(
                    CHANNEL,
                    queue::Declare { exclusive: true, auto_delete: true, ..Default::default() },
                );
                self.awaited = Some(Awaited::ReplyQueue(tag));
                return Ok(());
            }
        }
        let header = message::content_header(frame, reply_queue)?;
        let expires_ms = frame.number("expires")?.unwrap_or(0);
        if kind == Kind::Queue {
            self.declare_once(&key, frame, wires)?;
        }
        // The queue may have been deleted since its declaration, and a receipt would then stand for nothing.
        let is_mandatory = kind == Kind::Queue;
        let publish = Publish { exchange, key, is_mandatory, header, body: frame.body.into(), expires_ms };
        let receipt = frame.header("receipt");
        if let Some(name) = transaction {
            return self.transactions.add_publish(name, publish, receipt);
        }
        let first = self.publishes + 1;
        self.publishes += u64::from(publish.send(wires));
        if receipt.is_some() {
            self.replies.push(Step::Confirms(first..=self.publishes), wires);
            self.replies.push_receipt(receipt, wires);
        }
        Ok(())
    }

    /// Later frames need not repeat the arguments of the queue.
    fn declare_once(&mut self, name: &str, frame: &Frame<'_>, wires: &mut Wires) -> Result<(), Error> {
        if !self.declared.contains(name) {
            wires.send(
                CHANNEL,
                declare(name, frame.flag("durable")?.unwrap_or(true), true, frame, &self.settings)?,
            );
            if self.declared.len() == DECLARED_QUEUES_MAX {
                self.declared.clear();
            }
            self.declared.insert(name.into());
        }
        Ok(())
    }

    fn subscribe(&mut self, frame: &Frame<'_>, wires: &mut Wires) -> Result<(), Error> {
        let (durable, Destination { kind, exchange, key }) = (is_durable(frame)?, destination_of(frame)?);
        unsupported::check(frame, kind)?;
        let (tag, ack_mode, arguments) =
            (subscriptions::tag_of(frame)?, AckMode::of(frame)?, consumer_arguments(frame)?);
        let prefetch_count = frame.number("prefetch-count")?.unwrap_or(0);
        let is_auto_delete = frame.flag("auto-delete")?.unwrap_or(frame.flag("durable")? == Some(false));
        if self.subscriptions.get(&tag).is_some() {
            let text = format!("A subscription identified by '{tag}' already exists.");
            return Err(Error::new("Duplicated subscription identifier", text).fatal());
        }
        let mut name = key.to_string();
        if kind == Kind::Queue {
            self.declare_once(&name, frame, wires)?;
        } else if kind == Kind::Exchange {
            let chosen = frame.short("x-queue-name")?.filter(|name| !name.is_empty());
            self.private_queues += 1;
            name = match (chosen, frame.header("id")) {
                (Some(name), _) => name.to_owned(),
                (None, Some(id)) if durable => subscription_queue(&key, id, &exchange),
                (None, _) => {
                    subscription_queue(&self.settings.session, &self.private_queues.to_string(), &exchange)
                }
            };
            // As in RabbitMQ, several clients can share a named queue for a topic.
            let is_private =
                chosen.is_none() || frame.header("destination").is_some_and(|it| it.starts_with("/exchange"));
            let declaration = declare(&name, durable, is_private, frame, &self.settings)?;
            if !declaration.exclusive {
                wires.broker.request(CHANNEL, &Request::DescribeQueue(name.clone()));
                self.new_queue = Some(NewQueue { name: name.clone(), was_missing: false });
            }
            wires.send(CHANNEL, declaration);
            let (queue, exchange, routing_key) = (short(&name), short(&exchange), short(&key));
            wires.send(
                CHANNEL,
                queue::Bind { queue, exchange, routing_key, nowait: true, ..Default::default() },
            );
        }
        wires.send(CHANNEL, basic::Qos { prefetch_count, global: false });
        let (queue, consumer_tag, no_ack) = (short(&name), short(&tag), ack_mode == AckMode::Auto);
        wires.send(CHANNEL, basic::Consume { queue, consumer_tag, no_ack, arguments, ..Default::default() });
        self.subscriptions.insert(&tag, Subscription::new(kind, &name, ack_mode, is_auto_delete));
        self.awaited = Some(Awaited::Done { receipt: frame.header("receipt").map(str::to_owned) });
        Ok(())
    }

    fn unsubscribe(&mut self, frame: &Frame<'_>, wires: &mut Wires) -> Result<(), Error> {
        let (durable, tag) = (is_durable(frame)?, subscriptions::tag_of(frame)?);
        let Some(subscription) = self.subscriptions.get(&tag) else {
            let which = subscriptions::describe(&tag);
            let text = format!(
                "UNSUBSCRIBE must refer to an existing subscription.\nSubscription to {which} not found.\n"
            );
            return Err(Error::new("No subscription found", text));
        };
        wires.send(CHANNEL, basic::Cancel { consumer_tag: short(&tag), nowait: false });
        let (deletes_queue, receipt) =
            (durable && subscription.has_own_queue(), frame.header("receipt").map(str::to_owned));
        self.awaited = Some(Awaited::Cancelled { deletes_queue, receipt });
        Ok(())
    }

    fn settle(&mut self, frame: &Frame<'_>, outcome: Outcome, wires: &mut Wires) -> Result<(), Error> {
        let (command, name) = (frame.command, if self.is_latest_version { "id" } else { "message-id" });
        let missing =
            || Error::new("Missing header", format!("{command:?} must include the {name:?} header\n"));
        let invalid =
            || Error::new("Invalid header", format!("{command:?} must include a valid {name:?} header\n"));
        let (id, transaction) = (frame.header(name).ok_or_else(missing)?, self.transactions.of(frame)?);
        subscriptions::split_message_id(id).ok_or_else(invalid)?;
        match transaction {
            Some(name) => self.transactions.add_settlement(name, id, outcome)?,
            None => {
                let settlement = self.subscriptions.take(id, &self.settings.session, outcome)?;
                self.replies.push_settlement(settlement, self.publishes, wires);
            }
        }
        Ok(())
    }

    fn commit(&mut self, frame: &Frame<'_>, wires: &mut Wires) -> Result<(), Error> {
        let transaction = self.transactions.end(frame)?;
        let take =
            |(id, outcome): &(Box<str>, _)| self.subscriptions.take(id, &self.settings.session, *outcome);
        let settlements: Vec<_> =
            transaction.settlements.iter().map(take).collect::<Result<_, _>>().map_err(Error::fatal)?;
        let first = self.publishes + 1;
        for publish in transaction.publishes {
            self.publishes += u64::from(publish.send(wires));
        }
        self.replies.push(Step::Confirms(first..=self.publishes), wires);
        settlements.into_iter().for_each(|it| self.replies.push_settlement(it, self.publishes, wires));
        transaction.receipts.into_iter().for_each(|id| self.replies.push(Step::Receipt(id), wires));
        Ok(())
    }

    pub(crate) fn on_output(&mut self, output: BrokerOutput<'_>, wires: &mut Wires) {
        match output {
            BrokerOutput::Deliver(delivery) => self.deliver(&delivery, wires),
            BrokerOutput::Body(piece) => self.replies.continue_body(piece, wires),
            BrokerOutput::Confirm { last, is_ack } => {
                self.replies.on_confirm(last, is_ack, self.subscriptions.has_unsettled(), wires);
            }
            BrokerOutput::Method(AMQPClass::Basic(method)) => self.on_basic(method, wires),
            BrokerOutput::Method(AMQPClass::Queue(method)) => self.on_queue(&method, wires),
            BrokerOutput::Response(Response::Queue(found)) => {
                self.new_queue.iter_mut().for_each(|queue| queue.was_missing = found.is_none());
            }
            BrokerOutput::Response(Response::ChannelClosed(error)) => {
                self.awaited = None;
                wires.send(CHANNEL, channel::CloseOk {});
                self.delete_new_queue(wires);
                self.replies.fail(&Error::of_broker(&error), wires);
            }
            _ => {}
        }
    }

    /// Deletes the queue that a refused subscription has created. If only its consumer was refused, the queue is bound already,
    /// and would collect messages for ever. A queue that has existed before holds the messages of an earlier subscription.
    fn delete_new_queue(&mut self, wires: &mut Wires) {
        if let Some(NewQueue { name, was_missing: true }) = self.new_queue.take() {
            let queue = short(&name);
            wires.send(CLEANUP_CHANNEL, channel::Open::default());
            wires.send(
                CLEANUP_CHANNEL,
                queue::Delete { queue, if_unused: true, if_empty: false, nowait: true },
            );
        }
    }

    fn deliver(&mut self, delivery: &Delivery<'_>, wires: &mut Wires) {
        let tag = str::from_utf8(delivery.consumer_tag).unwrap_or_default();
        let envelope = Envelope {
            subscription: subscriptions::id_of(tag),
            message_id: &subscriptions::message_id(tag, &self.settings.session, delivery.tag),
            has_ack: self.subscriptions.on_delivery(tag, delivery.tag) && self.is_latest_version,
        };
        let body_bytes = body_size(delivery.header).unwrap_or(0);
        message::put_head(&mut wires.client, &envelope, delivery, body_bytes);
        self.replies.begin_body(body_bytes, delivery.body, wires);
    }

    fn on_basic(&mut self, method: basic::AMQPMethod, wires: &mut Wires) {
        match method {
            basic::AMQPMethod::ConsumeOk(_) => self.on_done(wires),
            basic::AMQPMethod::CancelOk(ok) => {
                let Some(Awaited::Cancelled { deletes_queue, receipt }) = self.awaited.take() else { return };
                self.awaited = Some(Awaited::Done { receipt });
                match self.subscriptions.remove(ok.consumer_tag.as_str(), wires) {
                    Some(it) if deletes_queue => {
                        return wires
                            .send(CHANNEL, queue::Delete { queue: short(it.queue()), ..Default::default() });
                    }
                    Some(it) if it.is_auto_delete() => _ = self.declared.remove(it.queue()),
                    _ => {}
                }
                self.on_done(wires);
            }
            basic::AMQPMethod::Cancel(cancel) => {
                let tag = cancel.consumer_tag.as_str();
                let Some(subscription) = self.subscriptions.remove(tag, wires) else { return };
                self.declared.remove(subscription.queue());
                let which = subscriptions::describe(tag);
                let text = format!(
                    "The server has canceled a subscription.\nNo more messages will be delivered for {which}.\n"
                );
                let cause = tag.get(2..).map(|id| ("subscription", id));
                self.replies.push(
                    Step::Error(Error::new("Server cancelled subscription", text).encode(cause)),
                    wires,
                );
            }
            basic::AMQPMethod::Return(returned) if returned.reply_text.as_str() == "NO_ROUTE" => {
                let name = returned.routing_key.as_str();
                self.declared.remove(name);
                let error = Error::of_broker(&not_found(format!("queue '{name}' was deleted")));
                self.replies.on_return(&error, self.subscriptions.has_unsettled(), wires);
            }
            _ => {}
        }
    }

    fn on_queue(&mut self, method: &queue::AMQPMethod, wires: &mut Wires) {
        match (method, &self.awaited) {
            (queue::AMQPMethod::DeclareOk(ok), Some(Awaited::ReplyQueue(tag))) => {
                let (queue, consumer_tag) = (ok.queue.clone(), short(tag));
                wires.send(
                    CHANNEL,
                    basic::Consume { queue, consumer_tag, no_ack: true, ..Default::default() },
                );
                self.subscriptions
                    .insert(tag, Subscription::new(Kind::ReplyQueue, ok.queue.as_str(), AckMode::Auto, true));
                self.awaited = Some(Awaited::Done { receipt: None });
            }
            (queue::AMQPMethod::DeleteOk(_), _) => self.on_done(wires),
            _ => {}
        }
    }

    fn on_done(&mut self, wires: &mut Wires) {
        self.new_queue = None;
        if let Some(Awaited::Done { receipt }) = self.awaited.take() {
            self.replies.push_receipt(receipt.as_deref(), wires);
        }
    }
}

fn destination_of<'a>(frame: &'a Frame<'_>) -> Result<Destination<'a>, Error> {
    let missing = || {
        Error::new(
            "Missing destination",
            format!("{:?} must include a 'destination' header\n", frame.command),
        )
    };
    Destination::parse(frame.header("destination").ok_or_else(missing)?, frame.command)
}
