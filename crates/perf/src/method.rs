//! The AMQP methods in use, as class and method number in one integer.

const fn id(class: u32, method: u32) -> u32 {
    class << 16 | method
}

pub(crate) const CONNECTION_START: u32 = id(10, 10);
pub(crate) const CONNECTION_START_OK: u32 = id(10, 11);
pub(crate) const CONNECTION_TUNE: u32 = id(10, 30);
pub(crate) const CONNECTION_TUNE_OK: u32 = id(10, 31);
pub(crate) const CONNECTION_OPEN: u32 = id(10, 40);
pub(crate) const CONNECTION_OPEN_OK: u32 = id(10, 41);
pub(crate) const CONNECTION_CLOSE: u32 = id(10, 50);
pub(crate) const CONNECTION_CLOSE_OK: u32 = id(10, 51);
pub(crate) const CHANNEL_OPEN: u32 = id(20, 10);
pub(crate) const CHANNEL_OPEN_OK: u32 = id(20, 11);
pub(crate) const CHANNEL_CLOSE: u32 = id(20, 40);
pub(crate) const CHANNEL_CLOSE_OK: u32 = id(20, 41);
pub(crate) const EXCHANGE_DECLARE: u32 = id(40, 10);
pub(crate) const EXCHANGE_DELETE: u32 = id(40, 20);
pub(crate) const QUEUE_DECLARE: u32 = id(50, 10);
pub(crate) const QUEUE_DECLARE_OK: u32 = id(50, 11);
pub(crate) const QUEUE_BIND: u32 = id(50, 20);
pub(crate) const QUEUE_DELETE: u32 = id(50, 40);
pub(crate) const BASIC_QOS: u32 = id(60, 10);
pub(crate) const BASIC_CONSUME: u32 = id(60, 20);
pub(crate) const BASIC_CONSUME_OK: u32 = id(60, 21);
pub(crate) const BASIC_CANCEL: u32 = id(60, 30);
pub(crate) const BASIC_PUBLISH: u32 = id(60, 40);
pub(crate) const BASIC_DELIVER: u32 = id(60, 60);
pub(crate) const BASIC_ACK: u32 = id(60, 80);
pub(crate) const BASIC_NACK: u32 = id(60, 120);
pub(crate) const CONFIRM_SELECT: u32 = id(85, 10);
pub(crate) const CONFIRM_SELECT_OK: u32 = id(85, 11);
