//! Message counters, named as in RabbitMQ's management API.

use serde::{Deserialize, Serialize};

macro_rules! counts {
    ($(#[$of:meta])* $name:ident { $($(#[$about:meta])* $field:ident),+ $(,)? }) => {
        $(#[$of])*
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
        #[serde(default)]
        pub struct $name {
            $($(#[$about])* #[serde(skip_serializing_if = "is_zero")] pub $field: u64,)+
        }

        impl $name {
            /// Number of counters.
            pub const COUNT: usize = [$(stringify!($field)),+].len();
            /// Names of the counters in the order of [`Self::to_array`].
            pub const NAMES: [&'static str; Self::COUNT] = [$(stringify!($field)),+];

            /// Returns the counters in the order of [`Self::NAMES`].
            #[must_use]
            pub fn to_array(self) -> [u64; Self::COUNT] {
                [$(self.$field),+]
            }

            /// Creates the counters from the result of [`Self::to_array`].
            #[must_use]
            pub fn from_array(array: [u64; Self::COUNT]) -> Self {
                let [$($field),+] = array;
                Self { $($field),+ }
            }

            /// Returns the counters in the order of [`Self::NAMES`].
            pub fn counters_mut(&mut self) -> [&mut u64; Self::COUNT] {
                [$(&mut self.$field),+]
            }

            pub fn add(&mut self, other: &Self) {
                $(self.$field = self.$field.saturating_add(other.$field);)+
            }

            #[must_use]
            pub fn is_zero(&self) -> bool {
                *self == Self::default()
            }
        }
    };
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde requires this signature")]
fn is_zero(count: &u64) -> bool {
    *count == 0
}

counts! {
    /// Messages by what happened to them.
    MessageCounts {
        /// Published.
        publish,
        /// Confirmed to their publishers.
        confirm,
        /// Mandatory, returned because no queue matched.
        return_unroutable,
        /// Dropped because no queue matched.
        drop_unroutable,
        /// Delivered to consumers with acknowledgements.
        deliver,
        /// Delivered to consumers without acknowledgements.
        deliver_no_ack,
        /// Fetched with `basic.get`, to be acknowledged.
        get,
        /// Fetched with `basic.get`, without acknowledgement.
        get_no_ack,
        /// `basic.get` requests that found the queue empty.
        get_empty,
        /// Delivered or fetched messages that had been delivered before.
        redeliver,
        /// Acknowledged.
        ack,
    }
}

impl MessageCounts {
    /// Returns the number of all delivered and fetched messages.
    #[must_use]
    pub fn deliver_get(&self) -> u64 {
        self.deliver + self.deliver_no_ack + self.get + self.get_no_ack
    }
}

counts! {
    /// Messages that passed through an exchange.
    ExchangeCounts {
        /// Published to the exchange.
        publish_in,
        /// Routed to queues, counted once for each queue.
        publish_out,
        /// Published, but no queue matched. Includes those that were returned to their publisher.
        unroutable,
    }
}

counts! {
    /// Dead-lettered or dropped messages by reason.
    DeadLetterCounts {
        /// A length limit was exceeded.
        maxlen,
        /// Rejected by a consumer.
        rejected,
        /// The time to live ended.
        expired,
        /// The delivery limit was exceeded.
        delivery_limit,
        /// Dead letters that all their target queues have stored.
        confirmed,
        /// Messages that the broker could not place.
        undeliverable,
        /// Undeliverable messages that were not kept, or not any longer.
        dropped,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counters_are_added_by_name() {
        let mut counts = MessageCounts { publish: 3, ack: 1, ..MessageCounts::default() };
        counts.add(&MessageCounts { publish: 2, get: 5, deliver: 1, ..MessageCounts::default() });
        assert_eq!((counts.publish, counts.ack, counts.deliver_get()), (5, 1, 6));
        assert_eq!(MessageCounts::from_array(counts.to_array()), counts);
        assert_eq!(MessageCounts::NAMES[0], "publish");
        assert_eq!(MessageCounts::NAMES.len(), counts.to_array().len());
        assert!(!counts.is_zero() && ExchangeCounts::default().is_zero());
    }

    #[test]
    fn zeros_are_not_serialized() {
        let counts = ExchangeCounts { publish_in: 7, ..ExchangeCounts::default() };
        let written = serde_json::to_string(&counts).unwrap();
        assert_eq!(written, "{\"publish_in\":7}");
        assert_eq!(serde_json::from_str::<ExchangeCounts>(&written).unwrap(), counts);
    }
}
