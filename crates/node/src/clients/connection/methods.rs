//! Passes the inputs on an open channel to the parts that handle them.

use amq_protocol::protocol::{AMQPClass, confirm, tx};
use warren_broker::channel::ChannelId;
use warren_protocol::error::{AmqpError, Cause, precondition_failed};
use warren_protocol::inbound::Input;

use super::declare::unimplemented;
use super::retry::Repeatable;
use super::session::{LAST_DELIVERIES_TIMEOUT, Session};

impl Session {
    pub(super) async fn on_channel(&mut self, number: u16, input: Input<'_>) {
        let cause = input.method_id();
        let result = match input {
            Input::Method { method, .. } if self.may_repeat(&method) => {
                self.repeat(number, Repeatable::Method(&method)).await
            }
            Input::Method { method, .. } => self.on_method(number, *method).await,
            Input::Request { request, .. } => self.repeat(number, Repeatable::Request(&request)).await,
            Input::TooLarge { size, .. } => Err(message_too_large(size, self.connection.limits().body_max)),
            input => self.handle_fast_path(input),
        };
        if let Err(error) = result {
            self.close_with_error(number, &error, cause).await;
        }
    }

    pub(super) async fn on_method(&mut self, number: u16, method: AMQPClass) -> Result<(), AmqpError> {
        self.publisher.send_pending(&mut self.context);
        match method {
            AMQPClass::Exchange(method) => self.context.on_exchange(number, method).await,
            AMQPClass::Queue(method) => self.context.on_queue(number, method).await,
            AMQPClass::Basic(method) => self.on_basic(number, method).await,
            AMQPClass::Confirm(confirm::AMQPMethod::Select(select)) => {
                self.await_unnumbered_returns(number).await;
                let channel = self.context.channel(number)?;
                if channel.transaction.is_some() {
                    return Err(precondition_failed("cannot switch from tx to confirm mode")
                        .with_hint("use a second channel"));
                }
                channel.confirms.get_or_insert_default();
                let ok = confirm::AMQPMethod::SelectOk(confirm::SelectOk {});
                self.context.reply(number, select.nowait, AMQPClass::Confirm(ok));
                Ok(())
            }
            AMQPClass::Tx(method) => {
                if matches!(method, tx::AMQPMethod::Rollback(_)) {
                    // Deliveries become unacknowledged again. Checks have skipped them while they were settled.
                    self.ack_timeouts.schedule_check(0, self.context.now_ms);
                }
                self.publisher.on_tx(&mut self.context, number, method).await
            }
            other => Err(unimplemented(&other)),
        }
    }

    /// Waits for the results of mandatory requests that a channel has published before `confirm.select`. The client
    /// would take a later return for that of a publish with a number.
    async fn await_unnumbered_returns(&mut self, number: u16) {
        let Some(epoch) = self.context.channels.get(number).map(|channel| channel.epoch) else { return };
        let answered = async {
            while self.publisher.may_return_unnumbered(ChannelId { number, epoch }) {
                self.context.link.mailbox.wait_until_filled().await;
                self.drain_mailbox();
            }
        };
        // Later returns are dropped.
        let _ = tokio::time::timeout(LAST_DELIVERIES_TIMEOUT, answered).await;
    }
}

fn message_too_large(size: u64, max: u64) -> AmqpError {
    // RabbitMQ does not call its largest possible limit configured.
    let limit = if max == 512 << 20 { "max size" } else { "configured max size" };
    precondition_failed(format!("message size {size} is larger than {limit} {max}"))
        .with_cause(Cause::MessageTooLarge)
        .with_hint("send smaller messages, or raise limits.message_bytes_max")
}
