//! The fuzz targets. None may panic, or allocate much more memory than its input has bytes.
//!
//! - `network`: bytes from clients, proxies, other brokers and other nodes
//! - `translators`: bytes from clients of other protocols
//! - `values`: tables, JSON, shovels, patterns, commands that change the topology, definitions and settings
//! - `stored`: bytes for and from the disk, with checksums that are correct although the content is not

mod network;
mod stored;
mod translators;
mod values;

use peak_alloc::PeakAlloc;

pub(crate) type Target = fn(&[u8]);

pub(crate) const ALL: [(&str, Target); 17] = [
    ("connection", network::connection),
    ("amqp10", translators::amqp10),
    ("stomp", translators::stomp),
    ("mqtt", translators::mqtt),
    ("other-broker", network::other_broker),
    ("envelopes", network::envelopes),
    ("peer", network::peer),
    ("snapshot", stored::snapshot),
    ("properties", values::properties),
    ("json", values::json),
    ("pattern", values::pattern),
    ("topology", values::topology),
    ("definitions", values::definitions),
    ("configuration", values::configuration),
    ("log", stored::log),
    ("records", stored::records),
    ("queue", stored::queue),
];

/// Memory that a target may use for buffers of a fixed size, and for each byte of its input.
const FIXED_BYTES_MAX: usize = 8 << 20;
const BYTES_PER_BYTE_MAX: usize = 1024;

#[global_allocator]
static ALLOCATOR: PeakAlloc = PeakAlloc;

pub(crate) fn run(target: Target, input: &[u8]) {
    ALLOCATOR.reset_peak_usage();
    let before = ALLOCATOR.current_usage();
    target(input);
    let used = ALLOCATOR.peak_usage().saturating_sub(before);
    assert!(used <= FIXED_BYTES_MAX + BYTES_PER_BYTE_MAX * input.len(), "{used} bytes were allocated");
}
