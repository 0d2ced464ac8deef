//! Consuming: acknowledgements, prefetch and the order of deliveries.

mod acknowledgements;
mod consumer_timeout;
mod consuming;
mod fair_queues;
mod fairness;
mod message_groups;
mod priorities;
mod qos;
mod streams;
