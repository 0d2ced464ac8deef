//! Arguments of exchanges for transactional messages. The defaults are RocketMQ's.

use amq_protocol::types::FieldTable;

use super::settings::MergedArguments;

/// The argument that enables transactional messages.
pub const CHECK_QUEUE: &str = "x-transaction-check-queue";
const TIMEOUT: &str = "x-transaction-timeout";
const CHECK_INTERVAL: &str = "x-transaction-check-interval";
const CHECK_MAX: &str = "x-transaction-check-max";

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TransactionSettings {
    /// `None` after its policy was removed. Stored half messages can still be resolved then.
    pub check_queue: Option<String>,
    /// Time from a half message to its first check.
    pub timeout_ms: u64,
    pub check_interval_ms: u64,
    pub checks_max: u64,
}

impl TransactionSettings {
    /// Combines the arguments of an exchange with its policy, in the same way as those of a queue.
    #[must_use]
    pub fn read(arguments: &FieldTable, policy: &FieldTable) -> Self {
        let merged = MergedArguments { arguments, policy };
        Self {
            check_queue: merged.text(CHECK_QUEUE),
            timeout_ms: merged.minimum(TIMEOUT).unwrap_or(6_000),
            check_interval_ms: merged.minimum(CHECK_INTERVAL).unwrap_or(30_000),
            checks_max: merged.minimum(CHECK_MAX).unwrap_or(15),
        }
    }
}

#[test]
fn the_defaults_are_as_documented() {
    let none = FieldTable::default();
    let defaults = TransactionSettings {
        check_queue: None,
        timeout_ms: 6_000,
        check_interval_ms: 30_000,
        checks_max: 15,
    };
    assert_eq!(TransactionSettings::read(&none, &none), defaults);
}
