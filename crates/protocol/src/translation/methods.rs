//! Lets a translator write a method without naming its class.

use amq_protocol::protocol::{AMQPClass, basic, channel, confirm, connection, exchange, queue};
use amq_protocol::types::ShortString;

use super::Wires;
use crate::wire::truncate;

impl Wires {
    /// Writes a method for the broker.
    pub fn send(&mut self, channel: u16, method: impl Method) {
        self.broker.method(channel, &method.into_class());
    }
}

/// Cuts a text to a short string. Names are checked before, because a part of one would name another object.
#[must_use]
pub fn short(text: &str) -> ShortString {
    truncate(text, 255).into()
}

/// A method of AMQP 0-9-1 that translators send.
pub trait Method {
    fn into_class(self) -> AMQPClass;
}

macro_rules! methods {
    ($($class:ident $module:ident: $($method:ident)+;)+) => {$($(
        impl Method for $module::$method {
            fn into_class(self) -> AMQPClass {
                AMQPClass::$class($module::AMQPMethod::$method(self))
            }
        }
    )+)+};
}

methods! {
    Connection connection: StartOk TuneOk Open Close CloseOk UpdateSecret;
    Channel channel: Open Close CloseOk;
    Exchange exchange: Declare Delete Bind Unbind;
    Queue queue: Declare Delete Purge Bind Unbind;
    Basic basic: Qos Consume Cancel;
    Confirm confirm: Select;
}
