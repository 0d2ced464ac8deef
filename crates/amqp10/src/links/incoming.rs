//! The receiving end of a link: collects the transfers of a message (section 2.6.14), and grants credit.

use std::borrow::Cow;

use crate::codec::frame::Frame;
use crate::codec::{Fields, Value};
use crate::context::Context;
use crate::error::{Condition, Error, Origin};
use crate::transport::{LinkFlow, Transport};

#[derive(Debug)]
pub(crate) struct Incoming {
    flow: LinkFlow,
    /// The sender settles every transfer when it sends it, and so expects no outcome.
    is_always_settled: bool,
    incomplete: Option<Received<'static>>,
}

#[derive(Debug)]
pub(crate) struct Received<'a> {
    id: u32,
    is_settled: bool,
    pub(crate) bytes: Cow<'a, [u8]>,
}

impl Received<'_> {
    /// Returns the delivery ID if the client waits for an outcome.
    pub(crate) fn unsettled_id(&self) -> Option<u32> {
        (!self.is_settled).then_some(self.id)
    }
}

impl Incoming {
    pub(super) fn new(handle: u32, delivery_count: u32, is_always_settled: bool) -> Self {
        Self {
            flow: LinkFlow { handle, delivery_count, credit: 0, is_drained: false },
            is_always_settled,
            incomplete: None,
        }
    }

    pub(crate) fn handle(&self) -> u32 {
        self.flow.handle
    }

    pub(super) fn is_always_settled(&self) -> bool {
        self.is_always_settled
    }

    /// Raises the credit to this number, if no more than half of that is left.
    pub(crate) fn grant(&mut self, credit: u32, transport: &mut Transport, context: &mut Context<'_>) {
        if self.flow.credit <= credit / 2 && credit > 0 {
            self.flow.credit = credit;
            transport.put_flow(Some(self.flow), context);
        }
    }

    pub(super) fn on_flow(
        &self,
        fields: &Fields<'_>,
        transport: &mut Transport,
        context: &mut Context<'_>,
    ) -> Result<(), Error> {
        if fields.flag(9, "echo")? {
            transport.put_flow(Some(self.flow), context);
        }
        Ok(())
    }

    pub(super) fn discard(&mut self, context: &mut Context<'_>) {
        self.take_incomplete(context);
    }

    fn take_incomplete(&mut self, context: &mut Context<'_>) -> Option<Received<'static>> {
        self.incomplete.take().inspect(|message| context.common.incomplete_bytes -= message.bytes.len())
    }

    /// Returns the message if this was its last transfer.
    pub(crate) fn receive<'a>(
        &mut self,
        frame: &Frame<'a>,
        bytes_max: usize,
        context: &mut Context<'_>,
    ) -> Result<Option<Received<'a>>, Error> {
        let Frame { fields, payload, .. } = frame;
        let mut message: Received<'a> = match self.take_incomplete(context) {
            None => self.begin(fields)?,
            Some(begun)
                if fields
                    .optional(1, "delivery-id", Value::unsigned::<u32>)?
                    .is_none_or(|id| id == begun.id) =>
            {
                begun
            }
            Some(Received { id, .. }) => {
                let text = format!(
                    "delivery-id of continuation transfer differs from delivery-id on first transfer ({id})"
                );
                return Err(Condition::InvalidField.with(text));
            }
        };
        if fields.flag(9, "aborted")? {
            return Ok(None);
        }
        message.is_settled |= fields.flag(4, "settled")?;
        match message.bytes.len() {
            length if length + payload.len() > bytes_max => {
                return Err(Error::too_large(length + payload.len(), bytes_max).with_origin(Origin::Message));
            }
            0 => message.bytes = Cow::Borrowed(payload),
            _ => message.bytes.to_mut().extend_from_slice(payload),
        }
        if fields.flag(5, "more")? {
            context.common.incomplete_bytes += message.bytes.len();
            self.incomplete = Some(Received { bytes: Cow::Owned(message.bytes.into_owned()), ..message });
            return Ok(None);
        }
        if self.is_always_settled() && !message.is_settled {
            let text =
                "sender settle mode is 'settled' but transfer settled flag is interpreted as being 'false'";
            return Err(Condition::InvalidField.with(text));
        }
        Ok(Some(message))
    }

    fn begin(&mut self, fields: &Fields<'_>) -> Result<Received<'static>, Error> {
        let exceeded =
            || Condition::TransferLimitExceeded.with("the client has sent a message without link credit");
        self.flow.credit = self.flow.credit.checked_sub(1).ok_or_else(exceeded)?;
        self.flow.delivery_count = self.flow.delivery_count.wrapping_add(1);
        // A state that is unknown here belongs to a transaction. Its message must not be published as if there were none.
        let is_transactional = !fields.0[7].is_null() && fields.0[7].composite().is_none();
        if is_transactional || fields.optional(3, "message-format", Value::unsigned::<u32>)? > Some(0) {
            return Err(
                Condition::NotImplemented.with("Transactions and other message formats not supported")
            );
        }
        Ok(Received {
            id: fields.required(1, "delivery-id", Value::unsigned)?,
            is_settled: false,
            bytes: Cow::default(),
        })
    }
}
