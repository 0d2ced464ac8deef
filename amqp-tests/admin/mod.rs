//! Administration and monitoring, except for the HTTP API.

mod command_line;
mod command_line_features;
mod configuration;
mod control_socket;
mod definitions;
mod events;
mod firehose;
mod log_exchange;
mod metrics;
