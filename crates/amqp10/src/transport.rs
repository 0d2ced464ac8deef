//! The frames that a session sends, its two windows (section 2.5.6), and its unsettled deliveries.
//!
//! The client's window counts transfer frames. While it is closed, messages wait in one backlog, and so do the flows that
//! must follow them. Consumers take no more from their queues than the window allows, so the backlog is usually empty.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use crate::codec::{Fields, Item, Kind, Value, frame};
use crate::context::Context;
use crate::error::{Condition, Error};

/// The window for the client. It only has to be closed during an alarm: link credit and the socket limit the publishers.
const INCOMING_WINDOW: u32 = 400;
/// Room in a frame for all but the payload of a transfer.
const TRANSFER_OVERHEAD_BYTES: usize = 48;
/// Limit for the backlog. The driver stops deliveries long before, so only replies to the client can reach it.
const WITHHELD_BYTES_MAX: usize = 8 << 20;

/// The state of a link in a `flow`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LinkFlow {
    pub(crate) handle: u32,
    pub(crate) delivery_count: u32,
    pub(crate) credit: u32,
    pub(crate) is_drained: bool,
}

/// A delivery of the broker: its channel and its tag.
pub(crate) type BrokerTag = (u16, u64);

/// A message for the client, whose body may still be arriving from the broker.
#[derive(Debug, Default)]
pub(crate) struct Outgoing {
    pub(crate) handle: u32,
    /// `None` unless the broker waits for a settlement.
    pub(crate) tag: Option<BrokerTag>,
    pub(crate) is_settled: bool,
    /// The bytes that are not sent yet.
    pub(crate) bytes: Vec<u8>,
    /// The length of the body that must follow, and the sections after that.
    pub(crate) missing_bytes: usize,
    pub(crate) footer: Vec<u8>,
    /// Assigned with the first frame.
    pub(crate) id: Option<u32>,
}

#[derive(Debug)]
enum Waiting {
    Message(Outgoing),
    Flow(LinkFlow),
}

impl Waiting {
    fn memory_bytes(&self) -> usize {
        size_of::<Self>() + if let Self::Message(message) = self { message.bytes.len() } else { 0 }
    }
}

#[derive(Debug, Default)]
pub(crate) struct Transport {
    number: u16,
    next_incoming_id: u32,
    /// Transfers since the window was announced.
    received: u32,
    is_window_closed: bool,
    next_outgoing_id: u32,
    /// The transfers that the client still accepts.
    client_window: u32,
    next_delivery_id: u32,
    backlog: VecDeque<Waiting>,
    /// By delivery ID.
    unsettled: BTreeMap<u32, BrokerTag>,
    /// The channel and the ID of each, so that the end of a link does not visit the deliveries of all others.
    unsettled_by_channel: BTreeSet<(u16, u32)>,
}

impl Transport {
    /// Answers `begin`.
    pub(crate) fn begin(
        number: u16,
        fields: &Fields<'_>,
        handle_max: u32,
        context: &mut Context<'_>,
    ) -> Result<Self, Error> {
        let transport = Self {
            number,
            next_incoming_id: fields.required(1, "next-outgoing-id", Value::unsigned)?,
            client_window: fields.required(2, "incoming-window", Value::unsigned)?,
            ..Self::default()
        };
        let [first_id, incoming, outgoing, handle_max] =
            [0, INCOMING_WINDOW, u32::MAX, handle_max].map(Item::Uint);
        transport.put(
            Kind::Begin,
            &[Item::Ushort(number), first_id, incoming, outgoing, handle_max],
            context,
        );
        Ok(transport)
    }

    pub(crate) fn number(&self) -> u16 {
        self.number
    }

    pub(crate) fn put(&self, kind: Kind, fields: &[Item<'_>], context: &mut Context<'_>) {
        frame::put(&mut context.wires.client, self.number, kind, fields);
    }

    /// Settles a range of deliveries, as their receiver or as their sender.
    pub(crate) fn put_disposition(
        &self,
        is_receiver: bool,
        (first, last): (u32, u32),
        state: Item<'_>,
        context: &mut Context<'_>,
    ) {
        let last = if last == first { Item::Null } else { Item::Uint(last) };
        self.put(
            Kind::Disposition,
            &[Item::Bool(is_receiver), Item::Uint(first), last, Item::Bool(true), state],
            context,
        );
    }

    /// Sends a `flow` at once.
    pub(crate) fn put_flow(&mut self, link: Option<LinkFlow>, context: &mut Context<'_>) {
        let window = if self.is_window_closed { 0 } else { INCOMING_WINDOW };
        let mut fields = [Item::Null; 9];
        fields[..4].copy_from_slice(
            &[self.next_incoming_id, window, self.next_outgoing_id, u32::MAX].map(Item::Uint),
        );
        if let Some(LinkFlow { handle, delivery_count, credit, is_drained }) = link {
            fields[4..7].copy_from_slice(&[handle, delivery_count, credit].map(Item::Uint));
            fields[8] = if is_drained { Item::Bool(true) } else { Item::Null };
        }
        self.received = 0;
        self.put(Kind::Flow, &fields, context);
    }

    pub(crate) fn set_window_closed(&mut self, is_closed: bool, context: &mut Context<'_>) {
        if std::mem::replace(&mut self.is_window_closed, is_closed) != is_closed {
            self.put_flow(None, context);
        }
    }

    /// Counts a transfer frame of the client.
    pub(crate) fn count_transfer(&mut self, context: &mut Context<'_>) {
        self.next_incoming_id = self.next_incoming_id.wrapping_add(1);
        self.received += 1;
        if self.received >= INCOMING_WINDOW / 2 {
            self.put_flow(None, context);
        }
    }

    /// Takes the client's window from its `flow`.
    pub(crate) fn on_flow(&mut self, fields: &Fields<'_>, context: &mut Context<'_>) -> Result<(), Error> {
        let (seen, sent) =
            (fields.optional(0, "next-incoming-id", Value::unsigned)?.unwrap_or(0), self.next_outgoing_id);
        let in_flight = sent.wrapping_sub(seen);
        if in_flight.cast_signed() < 0 {
            return Err(Condition::WindowViolation
                .with(format!("next-incoming-id from FLOW ({seen}) leads next-outgoing-id ({sent})")));
        }
        self.client_window =
            fields.required(1, "incoming-window", Value::unsigned::<u32>)?.saturating_sub(in_flight);
        self.send_backlog(context);
        Ok(())
    }

    pub(crate) fn client_window(&self) -> u32 {
        self.client_window
    }

    pub(crate) fn check_backlog(&self, context: &Context<'_>) -> Result<(), Error> {
        // One delivery may bring a header and a piece of its body beyond the driver's limit.
        let bytes_max = WITHHELD_BYTES_MAX + 4 * context.table_bytes_max();
        if context.common.withheld_bytes > bytes_max && !self.backlog.is_empty() {
            return Err(Condition::ResourceLimitExceeded
                .with("too many replies are waiting for the client to open the session's incoming window"));
        }
        Ok(())
    }

    /// Sends a `flow` after all earlier messages.
    pub(crate) fn send_flow(&mut self, flow: LinkFlow, context: &mut Context<'_>) {
        self.push(Waiting::Flow(flow), context);
    }

    pub(crate) fn send_message(&mut self, message: Outgoing, context: &mut Context<'_>) {
        self.push(Waiting::Message(message), context);
    }

    /// Adds a piece of the body to the message that lacks it, unless that was dropped.
    pub(crate) fn continue_message(&mut self, piece: &[u8], context: &mut Context<'_>) {
        let is_incomplete =
            |it: &&mut Waiting| matches!(it, Waiting::Message(message) if message.missing_bytes > 0);
        if let Some(Waiting::Message(message)) = self.backlog.iter_mut().rfind(is_incomplete) {
            message.bytes.extend_from_slice(piece);
            message.missing_bytes = message.missing_bytes.saturating_sub(piece.len());
            context.common.withheld_bytes += piece.len();
            self.send_backlog(context);
        }
    }

    fn push(&mut self, waiting: Waiting, context: &mut Context<'_>) {
        context.common.withheld_bytes += waiting.memory_bytes();
        self.backlog.push_back(waiting);
        self.send_backlog(context);
    }

    fn send_backlog(&mut self, context: &mut Context<'_>) {
        while let Some(mut waiting) = self.backlog.pop_front() {
            context.common.withheld_bytes -= waiting.memory_bytes();
            match &mut waiting {
                Waiting::Flow(flow) => self.put_flow(Some(*flow), context),
                Waiting::Message(message) => {
                    if !self.put_transfers(message, context) {
                        context.common.withheld_bytes += waiting.memory_bytes();
                        return self.backlog.push_front(waiting);
                    }
                }
            }
        }
    }

    /// Sends as much of a message as is here and fits the window. Returns whether it is complete.
    fn put_transfers(&mut self, message: &mut Outgoing, context: &mut Context<'_>) -> bool {
        if message.missing_bytes == 0 {
            message.bytes.append(&mut message.footer);
        }
        let mut sent = 0;
        let payloads = message.bytes.chunks(context.common.client_frame_bytes_max - TRANSFER_OVERHEAD_BYTES);
        for payload in payloads.take(self.client_window as usize) {
            let id = *message
                .id
                .get_or_insert_with(|| self.begin_delivery(message.tag.filter(|_| !message.is_settled)));
            sent += payload.len();
            let has_more = sent < message.bytes.len() || message.missing_bytes > 0;
            let (handle, tag, settled) =
                (Item::Uint(message.handle), id.to_be_bytes(), Item::Bool(message.is_settled));
            let fields =
                [handle, Item::Uint(id), Item::Binary(&tag), Item::Uint(0), settled, Item::Bool(has_more)];
            frame::put_with_payload(&mut context.wires.client, self.number, Kind::Transfer, &fields, payload);
            self.next_outgoing_id = self.next_outgoing_id.wrapping_add(1);
            self.client_window -= 1;
        }
        message.bytes.drain(..sent);
        let is_complete = message.bytes.is_empty() && message.missing_bytes == 0;
        if let Some((channel, tag)) = message.tag.filter(|_| is_complete && message.is_settled) {
            context.wires.broker.ack(channel, tag, false);
        }
        is_complete
    }

    fn begin_delivery(&mut self, unsettled: Option<BrokerTag>) -> u32 {
        let id = self.next_delivery_id;
        self.next_delivery_id = id.wrapping_add(1);
        self.unsettled.extend(unsettled.map(|tag| (id, tag)));
        self.unsettled_by_channel.extend(unsettled.map(|(channel, _)| (channel, id)));
        id
    }

    /// Removes the first unsettled delivery in a range of IDs, which may wrap round.
    pub(crate) fn take_unsettled(&mut self, (first, last): (u32, u32)) -> Option<BrokerTag> {
        let (&id, _) = if first <= last {
            self.unsettled.range(first..=last).next()
        } else {
            self.unsettled.range(first..).chain(self.unsettled.range(..=last)).next()
        }?;
        self.unsettled
            .remove(&id)
            .inspect(|(channel, _)| _ = self.unsettled_by_channel.remove(&(*channel, id)))
    }

    /// Forgets the deliveries of a link. A late settlement must not reach the next link on the same channel.
    pub(crate) fn forget_unsettled(&mut self, channel: u16) {
        while let Some(&(_, id)) = self.unsettled_by_channel.range((channel, 0)..=(channel, u32::MAX)).next()
        {
            self.unsettled_by_channel.remove(&(channel, id));
            self.unsettled.remove(&id);
        }
    }

    /// Drops the frames of a link that wait for the client's window.
    pub(crate) fn drop_backlog(&mut self, handle: u32, context: &mut Context<'_>) {
        self.backlog.retain(|waiting| {
            let (Waiting::Message(Outgoing { handle: own, .. })
            | Waiting::Flow(LinkFlow { handle: own, .. })) = waiting;
            context.common.withheld_bytes -= if *own == handle { waiting.memory_bytes() } else { 0 };
            *own != handle
        });
        self.send_backlog(context);
    }

    pub(crate) fn forget_all(&mut self, context: &mut Context<'_>) {
        self.unsettled.clear();
        self.unsettled_by_channel.clear();
        context.common.withheld_bytes -=
            std::mem::take(&mut self.backlog).iter().map(Waiting::memory_bytes).sum::<usize>();
    }
}
