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

const TOPIC_REMEDY: &str =
    "send to /exchanges/NAME/KEY, and bind a queue for each subscription to that exchange";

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

impl Node {
    /// Returns the name of the existing queue that the address names.
    pub(super) fn queue(&self) -> Option<&str> {
        match self {
            Self::Queue(name) => Some(name),
            Self::Target(Target { exchange, key }) if exchange.is_empty() => Some(key),
            _ => None,
        }
    }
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
        if self.name.len() > NAME_BYTES_MAX || self.arguments().len() > context.table_bytes_max() {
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
        self.check_source()?;
        if matches!(self.node, Node::Temporary | Node::Replies) {
            self.check_queue_type(false)?;
        }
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
        self.terminus().0[7].entries().filter_map(stream_filter)
    }

    /// Refuses a source that asks for something that no queue does. The standard lets the broker leave it out of the answer
    /// instead. But few clients check the answer, and a consumer whose filter is ignored removes the messages of all others.
    fn check_source(&self) -> Result<(), Error> {
        if !self.is_receiver {
            return Ok(());
        }
        let source = self.terminus();
        for (key, filter) in source.0[7]
            .entries()
            .filter(|entry| self.node == Node::Replies || stream_filter(*entry).is_none())
        {
            let (name, value) =
                (key.text().unwrap_or_default(), filter.described().map_or(filter, |(_, value)| value));
            if name == "no-local" {
                return Err(self.unsupported(
                    "the filter 'no-local'",
                    "mark your own messages with a property, and skip them",
                ));
            }
            // Some clients send an empty selector if the application has set none.
            if !filter.is_null() && !value.text().is_some_and(|text| text.trim().is_empty()) {
                let remedy = "bind a queue to a topic or headers exchange, or read a stream with rabbitmq:stream-filter";
                return Err(self.unsupported(&format!("the filter '{name}'"), remedy));
            }
        }
        if matches!(source.0[8].composite(), Some((Kind::Accepted | Kind::Rejected, _))) {
            return Err(self.unsupported(
                "the default outcome accepted or rejected",
                "settle each message with an outcome",
            ));
        }
        // This is how JMS asks for a subscription that outlasts its link, or that several links share.
        if self.wants_topic() && (source.0[1].unsigned() > Some(0_u32) || source.0[10].has_symbol("shared")) {
            return Err(self.unsupported("a durable or shared subscription", TOPIC_REMEDY));
        }
        Ok(())
    }

    fn wants_topic(&self) -> bool {
        let capabilities = self.terminus().0[if self.is_receiver { 10 } else { 6 }];
        capabilities.has_symbol("topic") || capabilities.has_symbol("temporary-topic")
    }

    /// Refuses a link that needs another type of queue. Each consumer of a stream gets all messages and removes none, as with a
    /// topic or a browser. A browser accepts all that it reads, whatever the answer says, and would empty any other queue.
    pub(super) fn check_queue_type(&self, is_stream: bool) -> Result<(), Error> {
        let (feature, remedy) = match (self.terminus().0[6].text().filter(|_| self.is_receiver), is_stream) {
            (_, false) if self.wants_topic() => ("the capability 'topic'", TOPIC_REMEDY),
            (Some("copy"), false) => ("browsing (distribution-mode copy)", "use a stream, or the web UI"),
            (Some("move"), true) => {
                ("distribution-mode move", "a stream keeps its messages, so use a classic or quorum queue")
            }
            _ => return Ok(()),
        };
        Err(self.unsupported(feature, remedy))
    }

    pub(super) fn depends_on_queue_type(&self) -> bool {
        self.check_queue_type(false).is_err() || self.check_queue_type(true).is_err()
    }

    fn unsupported(&self, feature: &str, remedy: &str) -> Error {
        let address = truncate(self.terminus().0[0].text().unwrap_or("a dynamic node"), 100);
        Condition::NotImplemented.with(format!("'{address}' does not support {feature}: {remedy}"))
    }

    /// Returns the arguments of the consumer as a raw table.
    fn arguments(&self) -> Vec<u8> {
        let properties = self.fields().0[13].entries().filter_map(|(key, value)| match key.text()? {
            "rabbitmq:priority" => Some(("x-priority", value)),
            "rabbitmq:consumer-timeout" => Some(("x-consumer-timeout", value)),
            name => name.starts_with("x-").then_some((name, value)),
        });
        let filters = self.filters().map(|(_, (_, name), value)| (name, value));
        let mut table = Vec::new();
        properties.chain(filters).for_each(|(name, value)| values::put_named(&mut table, name, value));
        table
    }

    /// Starts the consumer without credit. It always acknowledges, so that a message for a settled link stays in its queue
    /// until it is sent.
    pub(super) fn consume(&self, queue: &str, channel: u16, context: &mut Context<'_>) {
        let arguments = table::to_field_table(&self.arguments()).unwrap_or_default();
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
        let filters = if self.filters().next().is_some() { Item::Encoded(&filters) } else { Item::Null };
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

fn stream_filter<'a>(
    (key, filter): (Value<'a>, Value<'a>),
) -> Option<(Value<'a>, (&'a str, &'a str), Value<'a>)> {
    let (descriptor, value) = filter.described().unwrap_or((key, filter));
    values::to_field(value)?;
    Some((key, FILTERS.into_iter().find(|(name, _)| descriptor.text() == Some(name))?, value))
}

fn fields_of(composite: Value<'_>) -> Fields<'_> {
    composite.composite().map(|(_, fields)| fields).unwrap_or_default()
}
