//! A link on which the client receives, and its credit (section 2.6.7).
//!
//! The queue enforces the credit, so that other consumers get the messages that this one may not. Deliveries may therefore be
//! in flight when the client lowers it. A client that must know when they have ended asks for a drain or an echo. Both are
//! answered only after the queue has stopped: an echo is a drain without credit, after which the credit is set again.

use warren_protocol::translation::{BrokerOutput, Credit, Delivery, Request, Response};

use crate::codec::{Fields, Value};
use crate::context::Context;
use crate::error::{Condition, Error};
use crate::message;
use crate::transport::{LinkFlow, Outgoing, Transport};

/// The origin of a link's messages.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Supply {
    Queue,
    /// Direct replies. As in RabbitMQ, they are dropped without credit.
    Replies,
    /// The responses to the link with this name.
    Responses(String),
}

/// The last `flow` of the client.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Demand {
    /// The delivery count that the client has seen, from which `credit` counts.
    delivery_count: u32,
    credit: u32,
    drains: bool,
    wants_echo: bool,
}

#[derive(Debug)]
pub(crate) struct Consumer {
    handle: u32,
    channel: u16,
    supply: Supply,
    is_settled: bool,
    message_bytes_max: Option<usize>,
    demand: Demand,
    /// The count of the link, which a drain advances too.
    delivery_count: u32,
    /// The deliveries that have come from the queue.
    delivered: u64,
    /// The value of `delivered` at which the queue stops.
    limit: u64,
    /// The demand for which the queue is draining.
    draining: Option<Demand>,
}

impl Consumer {
    pub(super) fn new(
        handle: u32,
        channel: u16,
        supply: Supply,
        is_settled: bool,
        message_bytes_max: Option<usize>,
    ) -> Self {
        let (demand, delivery_count, delivered, limit, draining) = Default::default();
        Self {
            handle,
            channel,
            supply,
            is_settled,
            message_bytes_max,
            demand,
            delivery_count,
            delivered,
            limit,
            draining,
        }
    }

    pub(super) fn gets_responses_for(&self, name: &str) -> bool {
        matches!(&self.supply, Supply::Responses(own) if own == name)
    }

    fn credit(&self) -> u32 {
        self.demand.credit.saturating_sub(self.delivery_count.wrapping_sub(self.demand.delivery_count))
    }

    pub(super) fn on_flow(&mut self, fields: &Fields<'_>) -> Result<(), Error> {
        if let Some(credit) = fields.optional(6, "link-credit", Value::unsigned)? {
            let delivery_count = fields.optional(5, "delivery-count", Value::unsigned)?.unwrap_or(0);
            self.demand = Demand { delivery_count, credit, ..self.demand };
        }
        self.demand.drains = fields.flag(8, "drain")?;
        self.demand.wants_echo |= fields.flag(9, "echo")?;
        Ok(())
    }

    /// Passes the credit to the queue if it has changed.
    pub(super) fn apply_credit(&mut self, transport: &mut Transport, context: &mut Context<'_>) {
        let needs_answer = self.demand.drains || self.demand.wants_echo;
        if self.supply != Supply::Queue {
            if needs_answer {
                self.answer(transport, context);
            }
            return;
        }
        let count = match self.demand {
            Demand { drains: true, .. } => self.credit(),
            Demand { wants_echo: true, .. } => 0,
            // When these are used up, so is the window, and the client's next `flow` leads here again.
            _ => self.credit().min(transport.client_window()),
        };
        let limit = self.delivered + u64::from(count);
        if self.draining.is_none() && (needs_answer || limit != self.limit) {
            (self.limit, self.draining) = (limit, needs_answer.then_some(self.demand));
            context.request(self.channel, &Request::SetCredit(Credit { limit, drains: needs_answer }));
        }
    }

    /// Sends the state of the link. A drain uses up the credit.
    fn answer(&mut self, transport: &mut Transport, context: &mut Context<'_>) {
        let is_drained = std::mem::take(&mut self.demand.drains);
        self.demand.wants_echo = false;
        if is_drained {
            self.delivery_count = self.delivery_count.wrapping_add(self.credit());
        }
        let flow = LinkFlow {
            handle: self.handle,
            delivery_count: self.delivery_count,
            credit: self.credit(),
            is_drained,
        };
        transport.send_flow(flow, context);
    }

    pub(super) fn on_output(
        &mut self,
        output: &BrokerOutput<'_>,
        transport: &mut Transport,
        context: &mut Context<'_>,
    ) -> Result<(), Error> {
        match output {
            BrokerOutput::Deliver(delivery) => self.deliver(delivery, transport, context)?,
            BrokerOutput::Body(piece) => transport.continue_message(piece, context),
            BrokerOutput::Response(Response::Drained) => {
                // A newer drain may allow more messages, so the queue must be asked again.
                if self.draining.take() == Some(self.demand) || self.demand.wants_echo && !self.demand.drains
                {
                    self.answer(transport, context);
                }
                self.limit = self.delivered;
                self.apply_credit(transport, context);
            }
            _ => {}
        }
        Ok(())
    }

    fn deliver(
        &mut self,
        delivery: &Delivery<'_>,
        transport: &mut Transport,
        context: &mut Context<'_>,
    ) -> Result<(), Error> {
        if self.supply == Supply::Replies && self.credit() == 0 {
            context.request(self.channel, &Request::CountDroppedReply);
            context.report(&Condition::TransferLimitExceeded.with(
                "a direct reply was dropped: grant credit to the reply link before sending the request",
            ));
            return Ok(());
        }
        self.delivered += 1;
        let message = message::from_delivery(delivery);
        let bytes = message.bytes.len() + message.missing_bytes + message.footer.len();
        if let Some(bytes_max) = self.message_bytes_max.filter(|bytes_max| bytes > *bytes_max) {
            return Err(Error::too_large(bytes, bytes_max));
        }
        let tag = (self.supply == Supply::Queue).then_some((self.channel, delivery.tag));
        self.send(Outgoing { tag, is_settled: self.is_settled, ..message }, transport, context);
        Ok(())
    }

    pub(crate) fn send_response(
        &mut self,
        bytes: Vec<u8>,
        transport: &mut Transport,
        context: &mut Context<'_>,
    ) -> Result<(), Error> {
        if self.credit() == 0 {
            return Err(Condition::PreconditionFailed
                .with("insufficient credit (0) for management link from RabbitMQ to client"));
        }
        self.send(Outgoing { bytes, is_settled: true, ..Outgoing::default() }, transport, context);
        Ok(())
    }

    fn send(&mut self, message: Outgoing, transport: &mut Transport, context: &mut Context<'_>) {
        self.delivery_count = self.delivery_count.wrapping_add(1);
        transport.send_message(Outgoing { handle: self.handle, ..message }, context);
    }
}
