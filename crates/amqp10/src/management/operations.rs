//! The requests to `/management`: what each one sends to the broker, and what it makes of the answers.

use amq_protocol::protocol::{AMQPClass, connection, exchange, queue};
use amq_protocol::types::{AMQPValue, FieldTable};
use warren_protocol::error::Cause;
use warren_protocol::table;
use warren_protocol::translation::{BindingQuery, BrokerOutput, QueueInfo, Request, Response};

use super::{Reply, bindings};
use crate::address;
use crate::codec::{Data, Item, Value};
use crate::context::{Context, short};
use crate::error::{Condition, Error};
use crate::message::{self, Sections, values};

/// A request that waits for the broker.
#[derive(Debug)]
pub(super) enum Operation {
    /// Finds out whether a queue is new, before it is declared.
    FindQueue(queue::Declare),
    /// Responds with this status and the description of a queue.
    DescribeQueue(u16, String),
    /// Purges or deletes a queue.
    RemoveMessages,
    ChangeExchange,
    ChangeBinding,
    ListBindings(BindingQuery),
    /// Looks for the binding whose arguments have this digest, to remove it.
    FindBinding(BindingQuery, String),
}

pub(super) enum Progress {
    Running(Operation),
    Done(Reply),
}

impl Operation {
    /// An error means the status 400.
    pub(super) fn start(
        request: &Sections<'_>,
        channel: u16,
        context: &mut Context<'_>,
    ) -> Result<Progress, Error> {
        let [method, to] =
            [message::SUBJECT, message::TO].map(|at| request.properties().0[at].text().unwrap_or_default());
        let body = Some(request.value())
            .filter(|body| body.is_valid())
            .ok_or_else(|| bad("the body is malformed or nested too deep"))?;
        let (path, query) = to.split_once('?').unwrap_or((to, ""));
        let operation = match (method, &path.splitn(5, '/').collect::<Vec<_>>()[..]) {
            ("PUT", ["", "queues", ""]) => return Err(bad("declare queue with empty name not allowed")),
            ("PUT", ["", "queues", name]) => {
                let (name, body) = (
                    name_in(name)?,
                    Body::of(body, "queue property", &["durable", "exclusive", "auto_delete"])?,
                );
                let declare = queue::Declare {
                    queue: short(&name),
                    durable: body.flag("durable", true)?,
                    exclusive: body.flag("exclusive", false)?,
                    auto_delete: body.flag("auto_delete", false)?,
                    arguments: body.arguments(context)?,
                    nowait: true,
                    passive: false,
                };
                context.request(channel, &Request::DescribeQueue(name));
                Self::FindQueue(declare)
            }
            ("GET", ["", "queues", name]) => Self::describe_queue(200, name_in(name)?, channel, context),
            ("DELETE", ["", "queues", name]) => {
                context.send(channel, queue::Delete { queue: short(&name_in(name)?), ..Default::default() });
                Self::RemoveMessages
            }
            ("DELETE", ["", "queues", name, "messages"]) => {
                context.send(channel, queue::Purge { queue: short(&name_in(name)?), nowait: false });
                Self::RemoveMessages
            }
            ("PUT" | "DELETE", ["", "exchanges", ""]) => {
                return Ok(Progress::Done(Reply::new(
                    403,
                    Item::String("operation not permitted on the default exchange"),
                )));
            }
            ("PUT", ["", "exchanges", name]) => {
                let body =
                    Body::of(body, "exchange property", &["type", "durable", "auto_delete", "internal"])?;
                let declare = exchange::Declare {
                    exchange: short(&name_in(name)?),
                    kind: short(body.text("type")?.unwrap_or("direct")),
                    durable: body.flag("durable", true)?,
                    auto_delete: body.flag("auto_delete", false)?,
                    internal: body.flag("internal", false)?,
                    arguments: body.arguments(context)?,
                    ..Default::default()
                };
                context.send(channel, declare);
                Self::ChangeExchange
            }
            ("DELETE", ["", "exchanges", name]) => {
                context.send(
                    channel,
                    exchange::Delete { exchange: short(&name_in(name)?), ..Default::default() },
                );
                Self::ChangeExchange
            }
            ("POST", ["", "bindings"]) => bindings::bind(body, channel, context)?,
            ("GET", ["", "bindings"]) => bindings::list(query, channel, context)?,
            ("DELETE", ["", "bindings", id]) => bindings::delete(id, channel, context)?,
            // As in RabbitMQ, a token that is refused closes the connection.
            ("PUT", ["", "auth", "tokens"]) => {
                let new_secret = body.bytes().ok_or_else(|| bad("the body must be the token"))?.into();
                context.send(0, connection::UpdateSecret { new_secret, reason: "refresh".into() });
                return Ok(Progress::Done(Reply::no_content()));
            }
            _ => return Err(bad(&format!("unknown request to /management: {method} {path}"))),
        };
        Ok(Progress::Running(operation))
    }

    fn describe_queue(status: u16, name: String, channel: u16, context: &mut Context<'_>) -> Self {
        context.request(channel, &Request::DescribeQueue(name.clone()));
        Self::DescribeQueue(status, name)
    }

    pub(super) fn on_output(
        self,
        output: &BrokerOutput<'_>,
        channel: u16,
        context: &mut Context<'_>,
    ) -> Progress {
        use queue::AMQPMethod::{DeleteOk, PurgeOk};
        Progress::Done(match (self, output) {
            (Self::FindQueue(declare), BrokerOutput::Response(Response::Queue(found))) => {
                let name = declare.queue.to_string();
                context.send(channel, declare);
                return Progress::Running(Self::describe_queue(
                    if found.is_some() { 200 } else { 201 },
                    name,
                    channel,
                    context,
                ));
            }
            (Self::DescribeQueue(status, name), BrokerOutput::Response(Response::Queue(found))) => {
                match found {
                    Some(queue) => Reply(status, encode_queue(queue, &context.common.vhost)),
                    None => Reply::new(
                        404,
                        Item::String(&format!(
                            "queue '{name}' in vhost '{}' not found",
                            context.common.vhost
                        )),
                    ),
                }
            }
            (
                Self::RemoveMessages,
                BrokerOutput::Method(AMQPClass::Queue(
                    DeleteOk(queue::DeleteOk { message_count }) | PurgeOk(queue::PurgeOk { message_count }),
                )),
            ) => Reply::new(200, Item::Map(&[("message_count", Item::Ulong((*message_count).into()))])),
            (
                Self::ChangeExchange | Self::ChangeBinding,
                BrokerOutput::Method(AMQPClass::Exchange(_) | AMQPClass::Queue(_)),
            ) => Reply::no_content(),
            (Self::ListBindings(query), BrokerOutput::Response(Response::Bindings(found))) => {
                Reply(200, bindings::encode(&query, found))
            }
            (Self::FindBinding(query, digest), BrokerOutput::Response(Response::Bindings(found))) => {
                match found.iter().find(|arguments| bindings::digest(arguments) == digest) {
                    Some(arguments) => {
                        return Progress::Running(bindings::unbind(&query, arguments, channel, context));
                    }
                    None => Reply::no_content(),
                }
            }
            (operation, _) => return Progress::Running(operation),
        })
    }

    /// Returns RabbitMQ's status for an error of the broker.
    pub(super) fn status_of(&self, error: &Error) -> u16 {
        match (error.condition(), self) {
            (Condition::UnauthorizedAccess, _) => 403,
            (_, Self::ChangeBinding) => 400,
            (Condition::NotFound, _) => 404,
            (Condition::PreconditionFailed, _) => match error.cause() {
                Cause::QueueLimit => 403,
                Cause::InvalidQueueProperty | Cause::UnknownExchangeType => 400,
                _ => 409,
            },
            _ => 400,
        }
    }
}

pub(super) fn bad(text: &str) -> Error {
    Condition::InvalidField.with(text)
}

/// In AMQP 0-9-1, an empty name would mean the last declared queue, and line breaks would be removed.
pub(super) fn check_name(name: &str) -> Result<String, Error> {
    if name.contains(['\r', '\n']) {
        return Err(bad(&format!("Bad name '{name}': line feed and carriage return characters not allowed")));
    }
    if name.is_empty() { Err(bad("a name is missing")) } else { Ok(name.to_owned()) }
}

fn name_in(segment: &str) -> Result<String, Error> {
    check_name(
        &address::decode(segment)
            .ok_or_else(|| bad("a name must be percent-encoded UTF-8 of at most 255 bytes"))?,
    )
}

/// The map in a request.
pub(super) struct Body<'a> {
    map: Value<'a>,
    /// Names its entries in errors.
    subject: &'static str,
}

impl<'a> Body<'a> {
    /// Refuses all keys except `arguments` and those that are `known`.
    pub(super) fn of(map: Value<'a>, subject: &'static str, known: &[&str]) -> Result<Self, Error> {
        let mut keys = map.entries().map(|(key, _)| key.text().unwrap_or_default());
        match keys.find(|key| *key != "arguments" && !known.contains(key)) {
            Some(key) => Err(bad(&format!("bad {subject} '{key}'"))),
            None if matches!(map.data(), Data::Map | Data::Null) => Ok(Self { map, subject }),
            None => Err(bad("the body must be a map")),
        }
    }

    fn read<T>(&self, key: &str, read: impl FnOnce(Value<'a>) -> Option<T>) -> Result<Option<T>, Error> {
        let value = Some(self.map.get(key)).filter(|value| !value.is_null());
        value
            .map(|value| read(value).ok_or_else(|| bad(&format!("bad {} '{key}'", self.subject))))
            .transpose()
    }

    fn flag(&self, key: &str, default: bool) -> Result<bool, Error> {
        Ok(self.read(key, Value::bool)?.unwrap_or(default))
    }

    pub(super) fn text(&self, key: &str) -> Result<Option<&'a str>, Error> {
        self.read(key, |value| value.text().filter(|text| text.len() <= 255))
    }

    /// An argument that cannot be converted is refused, because the object would silently behave differently.
    pub(super) fn arguments(&self, context: &Context<'_>) -> Result<FieldTable, Error> {
        let convert = |map: Value<'_>| {
            let raw =
                Some(values::to_table(map.entries())).filter(|raw| raw.len() <= context.table_bytes_max())?;
            table::to_field_table(&raw)
                .ok()
                .filter(|table| map.data() == Data::Map && table.inner().len() == map.entries().count())
        };
        Ok(self.read("arguments", convert)?.unwrap_or_default())
    }
}

pub(super) fn encode_arguments(raw: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    values::put_map(&mut out, Item::String, table::fields(raw).flatten());
    out
}

fn encode_queue(queue: &QueueInfo, vhost: &str) -> Vec<u8> {
    let (mut arguments, replicas) = (Vec::new(), Vec::from_iter(queue.replicas.iter().map(String::as_str)));
    table::put_without(&mut arguments, &queue.arguments, b"x-queue-type");
    table::put_field(&mut arguments, b"x-queue-type", &AMQPValue::LongString(queue.kind.as_str().into()));
    Item::Map(&[
        ("name", Item::String(&queue.name)),
        ("vhost", Item::String(vhost)),
        ("durable", Item::Bool(queue.durable)),
        ("auto_delete", Item::Bool(queue.auto_delete)),
        ("exclusive", Item::Bool(queue.exclusive)),
        ("type", Item::String(&queue.kind)),
        ("arguments", Item::Encoded(&encode_arguments(&arguments))),
        ("leader", Item::String(&queue.leader)),
        ("replicas", Item::Strings(&replicas)),
        ("message_count", Item::Ulong(queue.ready)),
        ("consumer_count", Item::Uint(queue.consumers)),
    ])
    .to_vec()
}
