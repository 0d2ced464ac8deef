//! Encodes the payload of a method frame.
//!
//! amq-protocol refuses to encode a short string that contains NUL, but Warren accepts such strings and repeats them in
//! its replies. Suppose that a client consumes with NUL in its consumer tag: without the `basic.consume-ok` that repeats
//! the tag, the client would wait forever. All methods with short strings or tables are therefore encoded here.
//!
//! For speed, `outbound` writes the methods that carry a message directly from the stored bytes.

use amq_protocol::protocol::{AMQPClass, gen_class};
use amq_protocol::types::{FieldTable, LongString, ShortString};

use super::table;
use super::wire::{put_long_str, put_short_str, put_u16};

/// Appends the IDs and the arguments of a method. Reserved arguments are zero.
pub(super) fn put_payload(out: &mut Vec<u8>, method: &AMQPClass) {
    use AMQPClass::{Access, Basic, Channel, Connection, Exchange, Queue};
    use amq_protocol::protocol::{
        access::AMQPMethod as A, basic::AMQPMethod as B, channel::AMQPMethod as H,
        connection::AMQPMethod as C, exchange::AMQPMethod as E, queue::AMQPMethod as Q,
    };
    const TICKET: &dyn Argument = &0_u16;
    const EMPTY_STRING: &dyn Argument = &0_u8;

    let arguments: &[&dyn Argument] = match method {
        Connection(C::Start(m)) => {
            &[&m.version_major, &m.version_minor, &m.server_properties, &m.mechanisms, &m.locales]
        }
        Connection(C::StartOk(m)) => &[&m.client_properties, &m.mechanism, &m.response, &m.locale],
        Connection(C::Open(m)) => &[&m.virtual_host, EMPTY_STRING, &[false]],
        Connection(C::Close(m)) => &[&m.reply_code, &m.reply_text, &m.class_id, &m.method_id],
        Connection(C::Blocked(m)) => &[&m.reason],
        Connection(C::UpdateSecret(m)) => &[&m.new_secret, &m.reason],
        Channel(H::Close(m)) => &[&m.reply_code, &m.reply_text, &m.class_id, &m.method_id],
        Access(A::Request(m)) => &[&m.realm, &[m.exclusive, m.passive, m.active, m.write, m.read]],
        Exchange(E::Declare(m)) => &[
            TICKET,
            &m.exchange,
            &m.kind,
            &[m.passive, m.durable, m.auto_delete, m.internal, m.nowait],
            &m.arguments,
        ],
        Exchange(E::Delete(m)) => &[TICKET, &m.exchange, &[m.if_unused, m.nowait]],
        Exchange(E::Bind(m)) => {
            &[TICKET, &m.destination, &m.source, &m.routing_key, &[m.nowait], &m.arguments]
        }
        Exchange(E::Unbind(m)) => {
            &[TICKET, &m.destination, &m.source, &m.routing_key, &[m.nowait], &m.arguments]
        }
        Queue(Q::Declare(m)) => {
            &[TICKET, &m.queue, &[m.passive, m.durable, m.exclusive, m.auto_delete, m.nowait], &m.arguments]
        }
        Queue(Q::DeclareOk(m)) => &[&m.queue, &m.message_count, &m.consumer_count],
        Queue(Q::Bind(m)) => &[TICKET, &m.queue, &m.exchange, &m.routing_key, &[m.nowait], &m.arguments],
        Queue(Q::Unbind(m)) => &[TICKET, &m.queue, &m.exchange, &m.routing_key, &m.arguments],
        Queue(Q::Purge(m)) => &[TICKET, &m.queue, &[m.nowait]],
        Queue(Q::Delete(m)) => &[TICKET, &m.queue, &[m.if_unused, m.if_empty, m.nowait]],
        Basic(B::Consume(m)) => {
            &[TICKET, &m.queue, &m.consumer_tag, &[m.no_local, m.no_ack, m.exclusive, m.nowait], &m.arguments]
        }
        Basic(B::ConsumeOk(m)) => &[&m.consumer_tag],
        Basic(B::Cancel(m)) => &[&m.consumer_tag, &[m.nowait]],
        Basic(B::CancelOk(m)) => &[&m.consumer_tag],
        Basic(B::Publish(m)) => &[TICKET, &m.exchange, &m.routing_key, &[m.mandatory, m.immediate]],
        Basic(B::Return(m)) => &[&m.reply_code, &m.reply_text, &m.exchange, &m.routing_key],
        Basic(B::Deliver(m)) => {
            &[&m.consumer_tag, &m.delivery_tag, &[m.redelivered], &m.exchange, &m.routing_key]
        }
        Basic(B::Get(m)) => &[TICKET, &m.queue, &[m.no_ack]],
        Basic(B::GetOk(m)) => {
            &[&m.delivery_tag, &[m.redelivered], &m.exchange, &m.routing_key, &m.message_count]
        }
        _ => {
            let written = gen_class(method)(Vec::<u8>::new().into())
                .expect("only short strings and tables can be invalid");
            return out.extend_from_slice(&written.into_inner().0);
        }
    };
    put_u16(out, method.get_amqp_class_id());
    put_u16(out, method.get_amqp_method_id());
    arguments.iter().for_each(|argument| argument.put(out));
}

/// An argument of a method (AMQP 0-9-1, section 4.2.5).
trait Argument {
    fn put(&self, out: &mut Vec<u8>);
}

macro_rules! integer_arguments {
    ($($integer:ty),*) => {$(
        impl Argument for $integer {
            fn put(&self, out: &mut Vec<u8>) {
                out.extend_from_slice(&self.to_be_bytes());
            }
        }
    )*};
}
integer_arguments!(u8, u16, u32, u64);

/// Consecutive bits share an octet, and the first one is the lowest.
impl<const N: usize> Argument for [bool; N] {
    fn put(&self, out: &mut Vec<u8>) {
        out.push(self.iter().rev().fold(0, |octet, &bit| octet << 1 | u8::from(bit)));
    }
}

impl Argument for ShortString {
    fn put(&self, out: &mut Vec<u8>) {
        put_short_str(out, self.as_str().as_bytes());
    }
}

impl Argument for LongString {
    fn put(&self, out: &mut Vec<u8>) {
        put_long_str(out, self.as_bytes());
    }
}

impl Argument for FieldTable {
    fn put(&self, out: &mut Vec<u8>) {
        put_long_str(out, &table::from_field_table(self));
    }
}
