//! The client's `attach` and its answer (section 2.7.3), with sources and targets (section 3.5).

use amq_protocol::protocol::basic;
use warren_protocol::table;
use warren_protocol::translation::{self, Credit, LinkRole, Request};
use warren_protocol::wire::{Reader, truncate};

use crate::address::{self, Target};
use crate::codec::{Fields, Item, Kind, MAP, Value, put_compound};
use crate::context::{Context, short};
use crate::error::{Condition, Error};
use crate::message::values;
use crate::transport::Transport;

/// The tag of the consumer of a temporary queue. Other consumers have the name of their link.
pub(super) const TEMPORARY_TAG: &str = "dynamic";
/// The queue from which a client of AMQP 0-9-1 consumes its direct replies.
pub(super) const REPLY_QUEUE: &str = "amq.rabbitmq.reply-to";
/// The name of a link is repeated in answers, which must fit a frame, and is kept.
const NAME_BYTES_MAX: usize = 1024;
const OUTCOMES: [&str; 4] =
    ["amqp:accepted:list", "amqp:rejected:list", "amqp:released:list", "amqp:modified:list"];
/// The filters of streams, and their arguments in `basic.consume`.
const FILTERS: [(&str, &str); 3] = [
    ("rabbitmq:stream-offset-spec", "x-stream-offset"),
    ("rabbitmq:stream-filter", "x-stream-filter"),
    ("rabbitmq:stream-match-unfiltered", "x-stream-match-unfiltered"),
];

/// The end of a link at the broker.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) enum Node {
    Queue(String),
    Target(Target),
    /// Each message names its target.
    #[default]
    Relay,
    /// An exclusive queue that ends with the link.
    Temporary,
    /// Direct replies, which have no queue.
    Replies,
    Management,
}

#[derive(Debug, Default)]
pub(super) struct Attach {
    name: String,
    /// The role of the client.
    is_receiver: bool,
    /// The sender settles every transfer when it sends it, and so expects no outcome.
    is_always_settled: bool,
    node: Node,
    /// The encoded frame, from which the answer repeats parts.
    encoded: Vec<u8>,
    /// Only a stream applies filters.
    is_stream: bool,
}

impl Attach {
    pub(super) fn read(fields: &Fields<'_>) -> Result<Self, Error> {
        Ok(Self {
            name: fields.required(0, "name", Value::text)?.to_owned(),
            is_receiver: fields.required(2, "role", Value::bool)?,
            is_always_settled: fields.optional(3, "snd-settle-mode", Value::unsigned)? == Some(1_u8),
            encoded: Item::Composite(Kind::Attach, &fields.0.map(Item::Copy)).to_vec(),
            ..Self::default()
        })
    }

    /// Checks that the link is supported, and finds its node.
    pub(super) fn read_terminus(
        &mut self,
        fields: &Fields<'_>,
        context: &Context<'_>,
    ) -> Result<Node, Error> {
        let unsupported = |what: &str| Err(Condition::NotImplemented.with(format!("{what} not supported")));
        let refused = |reason: &str| Condition::InvalidField.with(format!("Attach refused: {reason}"));
        if fields.0[7].entries().next().is_some() || fields.flag(8, "incomplete-unsettled")? {
            return unsupported("Link recovery");
        }
        if fields.0[4].unsigned() == Some(1_u8) && !self.is_always_settled {
            return unsupported("rcv-settle-mode second");
        }
        if self.name.len() > NAME_BYTES_MAX || self.arguments(true).len() > context.table_bytes_max() {
            return Err(refused("its name, properties or filters are too long"));
        }
        let terminus = match (fields.0[self.terminus_position()].composite(), self.is_receiver) {
            (Some((Kind::Coordinator, _)), _) => return unsupported("Transactions"),
            (Some((Kind::Source, terminus)), true) | (Some((Kind::Target, terminus)), false) => terminus,
            (_, true) => return Err(refused("source_required")),
            (_, false) => Fields::default(),
        };
        self.node = match terminus.optional(0, "address", Value::text)? {
            _ if terminus.flag(4, "dynamic")? => match terminus.0[10].has_symbol("rabbitmq:volatile-queue") {
                true if self.is_receiver && self.is_always_settled => Node::Replies,
                true => return unsupported("Direct replies with settlements are"),
                false => Node::Temporary,
            },
            Some(address::MANAGEMENT) if fields.0[13].get("paired").bool() == Some(true) => Node::Management,
            Some(address::MANAGEMENT) => {
                return Err(
                    Condition::InvalidField.with("Link property 'paired' is not set to boolean value 'true'")
                );
            }
            None | Some("") if !self.is_receiver => Node::Relay,
            Some(text) if !self.is_receiver => Node::Target(Target::parse(text).ok_or_else(|| {
                refused(&format!(
                    "the target must be /queues/NAME, /exchanges/NAME or /exchanges/NAME/KEY, not '{text}'"
                ))
            })?),
            text => Node::Queue(text.and_then(address::queue_in).ok_or_else(|| {
                refused(&format!("the source must be /queues/NAME, not '{}'", text.unwrap_or_default()))
            })?),
        };
        Ok(self.node.clone())
    }

    pub(super) fn name(&self) -> &str {
        &self.name
    }

    pub(super) fn is_receiver(&self) -> bool {
        self.is_receiver
    }

    pub(super) fn is_always_settled(&self) -> bool {
        self.is_always_settled
    }

    pub(super) fn node(&self) -> &Node {
        &self.node
    }

    fn fields(&self) -> Fields<'_> {
        fields_of(Value::read(&mut Reader::new(&self.encoded)).unwrap_or_default())
    }

    /// Returns the position of the broker's end among the fields: that of the source, or of the target.
    fn terminus_position(&self) -> usize {
        if self.is_receiver { 5 } else { 6 }
    }

    fn terminus(&self) -> Fields<'_> {
        fields_of(self.fields().0[self.terminus_position()])
    }

    /// Returns the filters for streams, each with its key, its entry in [`FILTERS`] and its value.
    fn filters(&self) -> impl Iterator<Item = (Value<'_>, (&str, &str), Value<'_>)> {
        self.terminus().0[7].entries().filter_map(|(key, filter)| {
            let (descriptor, value) = filter.described().unwrap_or((key, filter));
            values::to_field(value)?;
            Some((key, FILTERS.into_iter().find(|(name, _)| descriptor.text() == Some(name))?, value))
        })
    }

    pub(super) fn has_filters(&self) -> bool {
        self.filters().next().is_some()
    }

    /// Whether the client wants to read messages without removing them.
    pub(super) fn wants_copies(&self) -> bool {
        self.terminus().0[6].text() == Some("copy")
    }

    /// Returns the arguments of the consumer as a raw table.
    fn arguments(&self, is_stream: bool) -> Vec<u8> {
        let properties = self.fields().0[13].entries().filter_map(|(key, value)| match key.text()? {
            "rabbitmq:priority" => Some(("x-priority", value)),
            "rabbitmq:consumer-timeout" => Some(("x-consumer-timeout", value)),
            name => name.starts_with("x-").then_some((name, value)),
        });
        let filters = self.filters().filter(|_| is_stream).map(|(_, (_, name), value)| (name, value));
        let mut table = Vec::new();
        properties.chain(filters).for_each(|(name, value)| values::put_named(&mut table, name, value));
        table
    }

    /// Starts the consumer without credit. It always acknowledges, so that a message for a settled link stays in its queue
    /// until it is sent.
    pub(super) fn consume(&mut self, queue: &str, is_stream: bool, channel: u16, context: &mut Context<'_>) {
        self.is_stream = is_stream;
        let arguments = table::to_field_table(&self.arguments(is_stream)).unwrap_or_default();
        let consumer_tag = short(if self.node == Node::Temporary { TEMPORARY_TAG } else { &self.name });
        context.request(channel, &Request::SetCredit(Credit::default()));
        context.send(
            channel,
            basic::Consume { queue: short(queue), consumer_tag, arguments, ..Default::default() },
        );
    }

    /// Returns what operators see of the link.
    pub(super) fn describe(
        &self,
        session: u16,
        handle: u32,
        temporary_queue: Option<&str>,
    ) -> translation::Link {
        // The full address would let others forge replies.
        let queue = temporary_queue.or_else(|| (self.node == Node::Replies).then_some(REPLY_QUEUE));
        let named = || self.terminus().0[0].text().unwrap_or_default().to_owned();
        translation::Link {
            session,
            handle,
            name: truncate(&self.name, 255).to_owned(),
            role: if self.is_receiver { LinkRole::Receiver } else { LinkRole::Sender },
            address: queue.map_or_else(named, |name| address::of_queue(name.as_bytes())),
        }
    }

    /// Answers with the terminus as the broker provides it. `new_queue` is the name of a dynamic node.
    pub(super) fn accept(
        &self,
        handle: u32,
        new_queue: Option<&str>,
        transport: &Transport,
        context: &mut Context<'_>,
    ) {
        let (address, mut filters) = (new_queue.map(|name| address::of_queue(name.as_bytes())), Vec::new());
        let mut terminus =
            self.terminus().0.map(|value| if value.is_null() { Item::Null } else { Item::Copy(value) });
        if let Some(address) = &address {
            let lifetime = Item::Fields(&[("lifetime-policy", Item::Composite(Kind::DeleteOnClose, &[]))]);
            let (address, expiry) = (Item::String(address), Item::Symbol("link-detach"));
            terminus[..6].copy_from_slice(&[
                address,
                Item::Uint(0),
                expiry,
                Item::Uint(0),
                Item::Bool(true),
                lifetime,
            ]);
        }
        if !self.is_receiver {
            return self.answer(handle, Item::Composite(Kind::Target, &terminus[..7]), transport, context);
        }
        put_compound(&mut filters, MAP, |out| {
            let applied = self.filters().inspect(|(key, (name, _), value)| {
                [Item::Copy(*key), Item::Encoded(&[0]), Item::Symbol(name), Item::Copy(*value)]
                    .iter()
                    .for_each(|it| it.put(out));
            });
            2 * applied.count()
        });
        let filters = if self.is_stream { Item::Encoded(&filters) } else { Item::Null };
        terminus[7..10].copy_from_slice(&[
            filters,
            Item::Composite(Kind::Released, &[]),
            Item::Symbols(&OUTCOMES),
        ]);
        self.answer(handle, Item::Composite(Kind::Source, &terminus[..11]), transport, context);
    }

    pub(super) fn refuse(&self, handle: u32, transport: &Transport, context: &mut Context<'_>) {
        self.answer(handle, Item::Null, transport, context);
    }

    fn answer(&self, handle: u32, terminus: Item<'_>, transport: &Transport, context: &mut Context<'_>) {
        let (asked, mut fields) = (self.fields().0.map(Item::Copy), [Item::Null; 14]);
        fields[..7].copy_from_slice(&asked[..7]);
        (fields[1], fields[2], fields[self.terminus_position()]) =
            (Item::Uint(handle), Item::Bool(!self.is_receiver), terminus);
        if self.is_receiver {
            let is_settled = self.is_always_settled || self.node == Node::Management;
            (fields[3], fields[9], fields[10]) = (Item::Ubyte(is_settled.into()), Item::Uint(0), asked[10]);
        } else {
            (fields[4], fields[10]) = (Item::Ubyte(0), Item::Ulong(context.common.limits.body_max));
        }
        if self.node == Node::Management {
            fields[13] = asked[13];
        }
        transport.put(Kind::Attach, &fields, context);
    }
}

fn fields_of(composite: Value<'_>) -> Fields<'_> {
    composite.composite().map(|(_, fields)| fields).unwrap_or_default()
}
