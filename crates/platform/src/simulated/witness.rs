//! Remembers what the nodes of a world have reported, for invariants that no single node can check.

use super::{current, locked};

/// Panics if any node has reported another value for this key. `report` returns the key and the value.
pub fn agree(report: impl FnOnce() -> (String, String)) {
    let (process, (key, value)) = (current(), report());
    if process.is_dead() {
        return;
    }
    let mut record = locked(&process.host.world.record);
    let first =
        record.agreed.entry(key.clone()).or_insert_with(|| (process.host.name.clone(), value.clone()));
    if first.1 != value {
        let (host, expected) = first.clone();
        // The hook for panics locks the record.
        drop(record);
        panic!("nodes disagree: {key} is {value} here, but was {expected} on {host}");
    }
}

/// Reports a number, and returns the highest one that any node has reported for this name and key.
pub fn highest(name: &'static str, key: u64, number: u64) -> u64 {
    let process = current();
    let mut record = locked(&process.host.world.record);
    let highest = record.highest.entry((name, key)).or_default();
    *highest = number.max(*highest);
    *highest
}
