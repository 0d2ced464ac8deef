//! The container image, the broker for tests, the demo and the first example.

mod container;
mod lapin_example;
mod mistakes;
mod rabbitmq_conf;
mod rabbitmq_tools;
mod temporary_broker;
mod test_clock;
