//! The channels of a running connection: their states, and the methods answered by the connection itself
//! (AMQP 0-9-1, section 2.2.5).

use amq_protocol::protocol::AMQPClass;
use amq_protocol::protocol::access::{AMQPMethod as AccessMethod, RequestOk};
use amq_protocol::protocol::basic::AMQPMethod as BasicMethod;
use amq_protocol::protocol::channel::{AMQPMethod, Close, CloseOk, FlowOk, OpenOk};
use amq_protocol::protocol::confirm::AMQPMethod as ConfirmMethod;
use amq_protocol::protocol::exchange::AMQPMethod as ExchangeMethod;
use amq_protocol::protocol::queue::AMQPMethod as QueueMethod;
use amq_protocol::protocol::tx::AMQPMethod as TxMethod;

use super::closing::short_text;
use super::{Connection, Event};
use crate::error::{AmqpError, MethodId};
use crate::inbound::Input;
use crate::outbound::Outbound;
use crate::reply_code::ReplyCode;
use crate::translation::Response;

impl Connection {
    /// Closes the channel with a soft error. Inputs on it are ignored until the client's `channel.close-ok`,
    /// which frees its number. No effect if the channel is not open.
    pub fn fail_channel(&mut self, channel: u16, error: &AmqpError, cause: MethodId, out: &mut Outbound) {
        if !self.is_channel_open(channel) {
            return;
        }
        if self.is_translated {
            out.respond(channel, &Response::ChannelClosed(error.clone()));
        } else {
            let close = Close {
                reply_code: error.code.id(),
                reply_text: short_text(error),
                class_id: cause.0,
                method_id: cause.1,
            };
            put(out, channel, AMQPMethod::Close(close));
        }
        self.channels.set(channel, ChannelState::ClosedByBroker);
    }

    /// Answers the client's `channel.close`, which frees the channel number.
    pub fn channel_close_ok(&mut self, channel: u16, out: &mut Outbound) {
        if self.is_running() && self.channels.state(channel) == ChannelState::ClosedByClient {
            put(out, channel, AMQPMethod::CloseOk(CloseOk {}));
            self.channels.set(channel, ChannelState::Free);
        }
    }

    #[inline(always)]
    pub(super) fn on_channel<'a>(
        &mut self,
        channel: u16,
        input: Input<'a>,
        out: &mut Outbound,
        now_ms: u64,
    ) -> Option<Event<'a>> {
        if self.channels.is_open(channel) && !matches!(input, Input::Method { .. }) {
            return Some(Event::Channel(channel, input));
        }
        self.on_channel_method(channel, input, out, now_ms)
    }

    #[inline(never)]
    fn on_channel_method<'a>(
        &mut self,
        channel: u16,
        input: Input<'a>,
        out: &mut Outbound,
        now_ms: u64,
    ) -> Option<Event<'a>> {
        match self.channels.state(channel) {
            ChannelState::Open => self.on_open_channel(channel, input, out, now_ms),
            ChannelState::Free => self.on_free_channel(channel, &input, out, now_ms),
            ChannelState::ClosedByClient => None,
            ChannelState::ClosedByBroker => {
                self.on_closed_channel(channel, &input, out);
                None
            }
        }
    }

    fn on_free_channel(
        &mut self,
        channel: u16,
        input: &Input<'_>,
        out: &mut Outbound,
        now_ms: u64,
    ) -> Option<Event<'static>> {
        let (used, limit) = (self.channels.used, usize::from(self.tuning.channel_max));
        if limit != 0 && used >= limit {
            let text = format!(
                "number of channels opened ({used}) has reached the negotiated channel_max ({limit})"
            );
            return self.fail_with(ReplyCode::NotAllowed, &text, (0, 0), out, now_ms);
        }
        let is_open = |method: &AMQPClass| matches!(method, AMQPClass::Channel(AMQPMethod::Open(_)));
        if !matches!(input, Input::Method { method, .. } if is_open(method)) {
            let text = "expected 'channel.open'";
            return self.fail_with(ReplyCode::ChannelError, text, input.method_id(), out, now_ms);
        }
        self.channels.set(channel, ChannelState::Open);
        put(out, channel, AMQPMethod::OpenOk(OpenOk {}));
        Some(Event::ChannelOpened(channel))
    }

    fn on_open_channel<'a>(
        &mut self,
        channel: u16,
        input: Input<'a>,
        out: &mut Outbound,
        now_ms: u64,
    ) -> Option<Event<'a>> {
        let cause = input.method_id();
        let Input::Method { method, .. } = &input else { return Some(Event::Channel(channel, input)) };
        let error = match &**method {
            AMQPClass::Channel(AMQPMethod::Open(_)) => {
                (ReplyCode::ChannelError, "second 'channel.open' seen")
            }
            AMQPClass::Channel(AMQPMethod::Close(_)) => {
                self.channels.set(channel, ChannelState::ClosedByClient);
                return Some(Event::ChannelClosing(channel));
            }
            AMQPClass::Channel(AMQPMethod::Flow(flow)) if flow.active => {
                put(out, channel, AMQPMethod::FlowOk(FlowOk { active: true }));
                return None;
            }
            AMQPClass::Channel(AMQPMethod::Flow(_)) => (ReplyCode::NotImplemented, "active=false"),
            AMQPClass::Access(AccessMethod::Request(_)) => {
                out.method(channel, &AMQPClass::Access(AccessMethod::RequestOk(RequestOk {})));
                return None;
            }
            // Some clients mistake the broker's `basic.cancel` for a request and answer it.
            AMQPClass::Basic(BasicMethod::CancelOk(_)) => return None,
            method if is_request(method) => return Some(Event::Channel(channel, input)),
            _ => (ReplyCode::CommandInvalid, "unimplemented method"),
        };
        self.fail_with(error.0, error.1, cause, out, now_ms)
    }

    fn on_closed_channel(&mut self, channel: u16, input: &Input<'_>, out: &mut Outbound) {
        let Input::Method { method, .. } = input else { return };
        let AMQPClass::Channel(method) = &**method else { return };
        match method {
            AMQPMethod::CloseOk(_) => self.channels.set(channel, ChannelState::Free),
            // Both sides closed the channel at the same time, so each answers the other.
            AMQPMethod::Close(_) => put(out, channel, AMQPMethod::CloseOk(CloseOk {})),
            _ => {}
        }
    }
}

/// The state of a channel number.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum ChannelState {
    #[default]
    Free,
    Open,
    /// The client closed it. The owner of the connection releases its resources, then answers.
    ClosedByClient,
    /// The broker closed it and waits for `channel.close-ok`.
    ClosedByBroker,
}

/// The states of all channel numbers used so far, indexed by number.
#[derive(Debug, Default)]
pub(super) struct Channels {
    states: Vec<ChannelState>,
    /// Number of channels that are not free.
    used: usize,
}

impl Channels {
    #[inline]
    pub(super) fn is_open(&self, channel: u16) -> bool {
        self.state(channel) == ChannelState::Open
    }

    pub(super) fn is_free(&self, channel: u16) -> bool {
        self.state(channel) == ChannelState::Free
    }

    #[inline]
    fn state(&self, channel: u16) -> ChannelState {
        self.states.get(usize::from(channel)).copied().unwrap_or_default()
    }

    fn set(&mut self, channel: u16, state: ChannelState) {
        let at = usize::from(channel);
        if self.states.len() <= at {
            self.states.resize(at + 1, ChannelState::Free);
        }
        let Some(entry) = self.states.get_mut(at) else { return };
        match (*entry, state) {
            (ChannelState::Free, ChannelState::Free) => {}
            (ChannelState::Free, _) => self.used += 1,
            (_, ChannelState::Free) => self.used -= 1,
            _ => {}
        }
        *entry = state;
    }
}

/// Returns whether the method is a request that a client may send on an open channel.
fn is_request(method: &AMQPClass) -> bool {
    match method {
        AMQPClass::Basic(method) => matches!(
            method,
            BasicMethod::Qos(_)
                | BasicMethod::Consume(_)
                | BasicMethod::Cancel(_)
                | BasicMethod::Get(_)
                | BasicMethod::RecoverAsync(_)
                | BasicMethod::Recover(_)
        ),
        AMQPClass::Exchange(method) => matches!(
            method,
            ExchangeMethod::Declare(_)
                | ExchangeMethod::Delete(_)
                | ExchangeMethod::Bind(_)
                | ExchangeMethod::Unbind(_)
        ),
        AMQPClass::Queue(method) => matches!(
            method,
            QueueMethod::Declare(_)
                | QueueMethod::Bind(_)
                | QueueMethod::Purge(_)
                | QueueMethod::Delete(_)
                | QueueMethod::Unbind(_)
        ),
        AMQPClass::Tx(method) => {
            matches!(method, TxMethod::Select(_) | TxMethod::Commit(_) | TxMethod::Rollback(_))
        }
        AMQPClass::Confirm(method) => matches!(method, ConfirmMethod::Select(_)),
        AMQPClass::Connection(_) | AMQPClass::Channel(_) | AMQPClass::Access(_) => false,
    }
}

fn put(out: &mut Outbound, channel: u16, method: AMQPMethod) {
    out.method(channel, &AMQPClass::Channel(method));
}
