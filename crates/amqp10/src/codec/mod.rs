//! The type system (part 1) and frames (section 2.3).
//!
//! Values are read in place. A message must keep its exact bytes, and no input may cause an allocation or a deep recursion;
//! a codec that builds trees of values could promise neither.

mod decode;
mod encode;
pub(crate) mod frame;

pub(crate) use decode::{Data, Fields, Value};
pub(crate) use encode::{Item, put_binary_head, put_compound, put_descriptor};

/// The constructors of compound values with sizes of 32 bits.
pub(crate) const LIST: u8 = 0xd0;
pub(crate) const MAP: u8 = 0xd1;
const ARRAY: u8 = 0xf0;

macro_rules! descriptors {
    ($($name:ident $code:literal $symbol:literal,)+) => {
        /// The described types of the standard that Warren knows. A peer may name each by its number or by its symbol.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub(crate) enum Kind { $($name = $code),+ }

        impl Kind {
            fn of(descriptor: Data<'_>) -> Option<Self> {
                match descriptor {
                    $(Data::Ulong($code) | Data::Symbol($symbol) => Some(Self::$name),)+
                    _ => None,
                }
            }
        }
    };
}

descriptors! {
    Open 0x10 b"amqp:open:list",
    Begin 0x11 b"amqp:begin:list",
    Attach 0x12 b"amqp:attach:list",
    Flow 0x13 b"amqp:flow:list",
    Transfer 0x14 b"amqp:transfer:list",
    Disposition 0x15 b"amqp:disposition:list",
    Detach 0x16 b"amqp:detach:list",
    End 0x17 b"amqp:end:list",
    Close 0x18 b"amqp:close:list",
    Error 0x1d b"amqp:error:list",
    Received 0x23 b"amqp:received:list",
    Accepted 0x24 b"amqp:accepted:list",
    Rejected 0x25 b"amqp:rejected:list",
    Released 0x26 b"amqp:released:list",
    Modified 0x27 b"amqp:modified:list",
    Source 0x28 b"amqp:source:list",
    Target 0x29 b"amqp:target:list",
    DeleteOnClose 0x2b b"amqp:delete-on-close:list",
    Coordinator 0x30 b"amqp:coordinator:list",
    SaslMechanisms 0x40 b"amqp:sasl-mechanisms:list",
    SaslInit 0x41 b"amqp:sasl-init:list",
    SaslOutcome 0x44 b"amqp:sasl-outcome:list",
    Header 0x70 b"amqp:header:list",
    DeliveryAnnotations 0x71 b"amqp:delivery-annotations:map",
    MessageAnnotations 0x72 b"amqp:message-annotations:map",
    Properties 0x73 b"amqp:properties:list",
    ApplicationProperties 0x74 b"amqp:application-properties:map",
    Data 0x75 b"amqp:data:binary",
    AmqpSequence 0x76 b"amqp:amqp-sequence:list",
    AmqpValue 0x77 b"amqp:amqp-value:*",
    Footer 0x78 b"amqp:footer:map",
}
