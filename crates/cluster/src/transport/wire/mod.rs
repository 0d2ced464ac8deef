//! Binary encoding of messages between nodes.
//!
//! A frame has a length (u32, little-endian) and the derived encoding of a message (`broker::codec`). Messages of
//! clients and other byte strings follow the value that they belong to, so that they are not copied: a frame is
//! written from several buffers and read into one, which its batches share.
//!
//! - `writer`: outgoing frames
//! - `reader`: incoming frames
//! - `requests`, `responses`, `peer`: the messages
//!
//! Decoding accepts any input without a panic and allocates at most a small multiple of its length.

mod peer;
mod reader;
mod requests;
mod responses;
#[cfg(test)]
mod tests;
mod writer;

pub(crate) use peer::{decode, encode, estimated_bytes};
pub(crate) use writer::{FrameBuffer, SLICES_MAX};

/// Size of the length field before each frame.
pub(crate) const FRAME_HEADER_BYTES: usize = 4;
