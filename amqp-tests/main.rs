//! Black-box tests: they start the real broker and connect over TCP, with a raw AMQP client or with lapin.
//!
//! "behaviour 48" in a comment refers to number 48 in `docs/reference/behaviours.md`.
#![expect(
    clippy::print_stderr,
    reason = "skipped tests print a note, and failed tests print the broker's log"
)]
#![expect(
    clippy::disallowed_methods,
    reason = "tests read clocks and the environment and start threads; src/ may not"
)]

mod support;

// Connections
mod closing;
mod frames;
mod handshake;
mod logins;
mod panics;
mod permissions;
mod proxy_protocol;
mod tls;
mod websocket;

// Channels, exchanges, queues and bindings
mod channels;
mod exchanges;
mod hash_exchanges;
mod queue_arguments;
mod queues;
mod recent_history;
mod routing;

// Publishing
mod confirms;
mod deduplication;
mod large_messages;
mod producer_sequences;
mod publishing;
mod repeated_publishes;
mod reply_to;
mod transactional_messages;
mod transactions;
mod ways;

// Consuming
mod acknowledgements;
mod consumer_timeout;
mod consuming;
mod fair_queues;
mod fairness;
mod message_groups;
mod priorities;
mod qos;
mod streams;

// Expiry, delays, dead letters and length limits
mod dead_letter;
mod delayed_exchange;
mod delayed_messages;
mod delayed_retry;
mod delivery_limit;
mod expiry;
mod length_limits;

// Administration and monitoring
mod command_line;
mod command_line_features;
mod configuration;
mod container;
mod control_socket;
mod definitions;
mod events;
mod firehose;
mod log_exchange;
mod management;
mod message_jobs;
mod metrics;
mod rabbitmq_conf;
mod undeliverable_tools;

// The broker for tests, and the demo
mod temporary_broker;
mod test_clock;

// Messages between brokers
mod migration;
mod shovels;

// Startup, shutdown and crashes
mod backup;
mod backup_files;
mod crash_recovery;
mod damage_limits;
mod damaged_files;
mod dead_letter_kills;
mod message_jobs_kills;
mod quorum_storage;
mod startup;
mod transaction_kills;
mod undeliverable;
mod upgrades;

// Load, faulty clients and scarce resources
mod alarms;
mod backpressure;
mod boundary_values;
mod load;
mod memory;
mod mixed_load;
mod overload;
mod robustness;
mod strangers;
mod tenants;

// Compatibility with RabbitMQ and its clients
mod differential;
mod lapin_example;
