//! Limits the memory for large arguments of the queues, exchanges and bindings in a vhost.

use amq_protocol::types::{AMQPValue, FieldTable};

use crate::protocol::error::AmqpError;

use super::errors::precondition_failed;

/// Smaller arguments are not counted: each object needs more memory for other things.
const SMALL_BYTES: usize = 1024;
/// Maximum memory for all large arguments in a vhost. Not a setting, because all nodes of a cluster must accept
/// the same declarations.
const VHOST_BYTES_MAX: usize = 64 << 20;
/// Memory that a decoded field needs besides its name and value.
const FIELD_BYTES: usize = 64;
/// Memory that a binding needs for each byte of its arguments.
const BINDING_FACTOR: usize = 4;
/// Memory that a topic exchange needs for each word of a binding key.
const WORD_BYTES: usize = 72;

/// Memory in use by large arguments.
#[derive(Debug, Default)]
pub(super) struct LargeArguments(usize);

impl LargeArguments {
    /// Checks that a new object's arguments fit.
    pub(super) fn check(&self, bytes: usize, vhost: &str) -> Result<(), AmqpError> {
        let counted = counted_bytes(bytes);
        if counted > 0 && self.0 + counted > VHOST_BYTES_MAX {
            return Err(precondition_failed(format!(
                "the arguments of all queues, exchanges and bindings in vhost '{vhost}' need more than \
                 {VHOST_BYTES_MAX} bytes: use smaller arguments, and binding keys with fewer words"
            )));
        }
        Ok(())
    }

    pub(super) fn add(&mut self, bytes: usize) {
        self.0 += counted_bytes(bytes);
    }

    pub(super) fn remove(&mut self, bytes: usize) {
        self.0 = self.0.saturating_sub(counted_bytes(bytes));
    }
}

fn counted_bytes(bytes: usize) -> usize {
    if bytes > SMALL_BYTES { bytes } else { 0 }
}

/// Returns the memory that a binding needs for its arguments and the words of its key.
pub(super) fn binding_bytes(key: &str, arguments: &[u8]) -> usize {
    arguments.len() * BINDING_FACTOR + key.bytes().filter(|byte| *byte == b'.').count() * WORD_BYTES
}

/// Returns the memory that a decoded table needs.
pub(super) fn table_bytes(table: &FieldTable) -> usize {
    table.inner().iter().map(|(name, value)| FIELD_BYTES + name.as_str().len() + value_bytes(value)).sum()
}

fn value_bytes(value: &AMQPValue) -> usize {
    match value {
        AMQPValue::LongString(text) => text.as_bytes().len(),
        AMQPValue::ShortString(text) => text.as_str().len(),
        AMQPValue::ByteArray(bytes) => bytes.as_slice().len(),
        AMQPValue::FieldArray(items) => {
            items.as_slice().iter().map(|item| FIELD_BYTES + value_bytes(item)).sum()
        }
        AMQPValue::FieldTable(table) => table_bytes(table),
        _ => 0,
    }
}
