//! Options of all scenarios with producers and consumers.

use clap::{Args, ValueEnum};

use crate::publish::STAMP;
use crate::wire::{Table, Value};

/// Producers, consumers and the topology between them.
#[derive(Args, Clone, Debug)]
pub(crate) struct LoadOptions {
    /// Number of publishing connections
    #[arg(short = 'P', long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..))]
    pub(crate) producers: u16,
    /// Number of consuming connections; 0: publish only
    #[arg(short = 'C', long, value_name = "N", default_value_t = 1)]
    pub(crate) consumers: u16,
    /// Number of queues; producers and consumers are distributed over them
    #[arg(short = 'Q', long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=20_000))]
    pub(crate) queues: u16,
    /// Size of a message body in bytes, at least 16
    #[arg(short, long, value_name = "BYTES", value_parser = body_size)]
    pub(crate) size: Option<usize>,
    /// Declare durable queues
    #[arg(long)]
    pub(crate) durable: bool,
    /// Publish persistent messages
    #[arg(long)]
    pub(crate) persistent: bool,
    /// Use publisher confirms with at most N unconfirmed messages per producer; 0: no confirms
    #[arg(long, value_name = "N", default_value_t = 0, value_parser = clap::value_parser!(u64).range(..=1_000_000))]
    pub(crate) confirm: u64,
    /// Acknowledge messages; default: automatic acknowledgement
    #[arg(long)]
    pub(crate) manual_ack: bool,
    /// With --manual-ack: prefetch per consumer and queue; 0: no limit
    #[arg(long, value_name = "N", default_value_t = 1000)]
    pub(crate) prefetch: u16,
    /// With --manual-ack: messages per basic.ack
    #[arg(long, value_name = "M", default_value_t = 100, value_parser = clap::value_parser!(u16).range(1..))]
    pub(crate) multi_ack: u16,
    /// Type of the exchange
    #[arg(long, value_enum, default_value = "default")]
    pub(crate) exchange: Exchange,
    /// Number of queues that each message is routed to (needs --exchange; a fanout exchange always routes to
    /// all queues)
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..))]
    pub(crate) fanout: u16,
    /// Routing keys per producer and group of queues (not with the default exchange)
    #[arg(long, value_name = "K", default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=10_000))]
    pub(crate) keys: u16,
    /// Additional bindings that match no message (with fanout: duplicates of existing bindings)
    #[arg(long, value_name = "B", default_value_t = 0)]
    pub(crate) bindings: u32,
    /// Write each message separately, like a client without batching
    #[arg(long)]
    pub(crate) small_writes: bool,
    /// Do not delay reads to receive more data at once
    #[arg(long)]
    pub(crate) no_read_delay: bool,
    /// Queue argument such as x-queue-type=quorum; may be repeated
    #[arg(long, value_name = "NAME=VALUE", value_parser = argument)]
    pub(crate) queue_argument: Vec<(String, String)>,
    #[arg(skip)]
    pub(crate) style: Style,
}

/// How the clients of a run behave.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Style {
    /// Messages differ only in their stamp, and a write has as many acknowledgements as are due.
    #[default]
    Bulk,
    /// Each message has its own ID and trace header, and each acknowledgement is a write. Producers wait while
    /// `in_flight` messages have not reached a consumer, so that no backlog grows.
    Application { in_flight: u64 },
}

/// The type of the exchange.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Exchange {
    Default,
    Direct,
    Topic,
    Fanout,
}

impl Exchange {
    /// Returns the AMQP name of the type.
    pub(crate) fn kind(self) -> &'static str {
        match self {
            Self::Default | Self::Direct => "direct",
            Self::Topic => "topic",
            Self::Fanout => "fanout",
        }
    }
}

impl LoadOptions {
    /// Returns the queue arguments. Numbers and booleans are sent with their type.
    pub(crate) fn queue_arguments(&self) -> Table {
        let with_type = |text: &String| match (text.parse::<i64>(), text.parse::<bool>()) {
            (Ok(number), _) => Value::Number(number),
            (_, Ok(flag)) => Value::Flag(flag),
            _ => Value::Text(text.clone()),
        };
        self.queue_argument.iter().map(|(key, value)| (key.clone(), with_type(value))).collect()
    }
}

/// Parses the size of a body.
pub(crate) fn body_size(text: &str) -> Result<usize, String> {
    let size: usize = text.parse().map_err(|_| "not a number".to_owned())?;
    if !(STAMP..=64 << 20).contains(&size) {
        return Err(format!(
            "a body needs at least {STAMP} bytes for its sequence number and time, and at most 64 MiB"
        ));
    }
    Ok(size)
}

fn argument(text: &str) -> Result<(String, String), String> {
    let (key, value) = text.split_once('=').ok_or("expected NAME=VALUE")?;
    Ok((key.to_owned(), value.to_owned()))
}
