//! Damages the cold store in the given folder: replaces its first chunk by one without messages, whose checksum is
//! correct. `scripts/write-fixtures` makes a fixture for `amqp-tests` with it.

use std::path::PathBuf;

use warren_storage::{ColdBatch, ColdOptions, ColdStore};

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let folder = PathBuf::from(std::env::args_os().nth(1).ok_or("the folder of a cold store is missing")?);
    let store = ColdStore::open(&folder, &ColdOptions::default())?;
    let (queue, first) = store.chunk_after(None)?.ok_or("the store has no chunk")?;
    let (_, descriptor) = store.chunks(queue).next().ok_or("the queue has no chunk")??;
    let mut batch = ColdBatch::new();
    batch.put_chunk(queue, first, &descriptor, &0u32.to_le_bytes());
    store.write(batch)?;
    Ok(store.flush()?)
}
