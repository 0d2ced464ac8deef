//! Forwards messages: the content is copied unchanged after a basic.deliver that was encoded before.

use std::collections::HashMap;
use std::io::{self, Write};
use std::net::TcpStream;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex};

use crate::method::BASIC_DELIVER;
use crate::relay::topology::ConsumerEndpoint;
use crate::relay::{Shared, lock};
use crate::wire::{Decoder, Encoder, FRAME_OVERHEAD};

/// Cached routes of a publishing connection.
#[derive(Default)]
pub(super) struct Forwarder {
    routes: Vec<Route>,
    /// Index in `routes` by the encoded exchange and routing key.
    route_indexes: HashMap<Box<[u8]>, usize>,
    cursor: usize,
    outputs: Vec<Output>,
    version: u64,
    count: u64,
    /// A message that is delivered after the next one.
    swapped: Vec<u8>,
}

struct Route {
    address: Box<[u8]>,
    queues: Vec<Queue>,
}

/// A queue whose consumers receive messages in turn.
struct Queue {
    consumers: Vec<Target>,
    turn: usize,
}

struct Target {
    endpoint: Arc<ConsumerEndpoint>,
    output: usize,
    /// An encoded basic.deliver with a placeholder for the delivery tag.
    deliver: Vec<u8>,
    tag_at: usize,
}

/// Output for one connection that was produced by the current read.
struct Output {
    connection: u64,
    socket: Arc<Mutex<TcpStream>>,
    bytes: Vec<u8>,
}

impl Forwarder {
    /// Forwards a message. `address` contains the encoded exchange and key, `content` the frames after the
    /// publish.
    pub(super) fn message(&mut self, shared: &Shared, address: &[u8], content: &[u8]) {
        self.count += 1;
        let is_nth = |every: u64, count: u64| every > 0 && count.is_multiple_of(every);
        if is_nth(shared.faults.drop_every, self.count) {
            return;
        }
        if is_nth(shared.faults.swap_every, self.count) && self.swapped.is_empty() {
            self.swapped = content.to_vec();
            return;
        }
        let route = self.find(shared, address);
        self.deliver(route, content);
        if is_nth(shared.faults.duplicate_every, self.count) {
            self.deliver(route, content);
        }
        if !self.swapped.is_empty() {
            let swapped = std::mem::take(&mut self.swapped);
            self.deliver(route, &swapped);
        }
    }

    /// Writes the collected output.
    pub(super) fn flush(&mut self) -> io::Result<()> {
        for output in self.outputs.iter_mut().filter(|output| !output.bytes.is_empty()) {
            lock(&output.socket).write_all(&output.bytes)?;
            output.bytes.clear();
        }
        Ok(())
    }

    /// Drops cached routes if a declaration has changed. There must be no collected output.
    pub(super) fn refresh(&mut self, shared: &Shared) {
        let version = shared.topology.version();
        if version != self.version {
            *self = Self { version, count: self.count, ..Self::default() };
        }
    }

    /// Returns the index of a route. Usually it is the one of the previous message or the next one.
    fn find(&mut self, shared: &Shared, address: &[u8]) -> usize {
        let next = if self.cursor + 1 < self.routes.len() { self.cursor + 1 } else { 0 };
        for index in [next, self.cursor] {
            if self.routes.get(index).is_some_and(|route| *route.address == *address) {
                self.cursor = index;
                return index;
            }
        }
        let existing = self.route_indexes.get(address).copied();
        self.cursor = existing.unwrap_or_else(|| self.look_up(shared, address));
        self.cursor
    }

    fn look_up(&mut self, shared: &Shared, address: &[u8]) -> usize {
        let mut from = Decoder(address);
        let exchange = from.text().unwrap_or_default();
        let key = from.text().unwrap_or_default();
        let mut queues = Vec::new();
        for endpoints in shared.topology.route(&exchange, &key) {
            let consumers = endpoints.into_iter().map(|endpoint| self.target(endpoint, address)).collect();
            queues.push(Queue { consumers, turn: 0 });
        }
        self.routes.push(Route { address: address.into(), queues });
        self.route_indexes.insert(address.into(), self.routes.len() - 1);
        self.routes.len() - 1
    }

    fn target(&mut self, endpoint: Arc<ConsumerEndpoint>, address: &[u8]) -> Target {
        let existing = self.outputs.iter().position(|output| output.connection == endpoint.connection);
        let output = existing.unwrap_or_else(|| {
            let socket = Arc::clone(&endpoint.socket);
            self.outputs.push(Output { connection: endpoint.connection, socket, bytes: Vec::new() });
            self.outputs.len() - 1
        });
        let mut to = Encoder::default();
        let mut tag_at = 0;
        to.method(endpoint.channel, BASIC_DELIVER, |to| {
            tag_at = to.short(&endpoint.name).bytes.len();
            to.u64(0).u8(0).raw(address)
        });
        Target { endpoint, output, deliver: to.bytes, tag_at }
    }

    fn deliver(&mut self, route: usize, content: &[u8]) {
        for queue in &mut self.routes[route].queues {
            let Some(target) = queue.consumers.get(queue.turn) else { continue };
            queue.turn = if queue.turn + 1 < queue.consumers.len() { queue.turn + 1 } else { 0 };
            let bytes = &mut self.outputs[target.output].bytes;
            let start = bytes.len();
            bytes.extend_from_slice(&target.deliver);
            let tag = target.endpoint.next_tag.fetch_add(1, Relaxed);
            bytes[start + target.tag_at..start + target.tag_at + 8].copy_from_slice(&tag.to_be_bytes());
            let content_at = bytes.len();
            bytes.extend_from_slice(content);
            if target.endpoint.channel != 1 {
                change_channel(&mut bytes[content_at..], target.endpoint.channel);
            }
        }
    }
}

/// Replaces the channel number in all frames.
fn change_channel(mut frames: &mut [u8], channel: u16) {
    while let Some(&[_, _, _, s3, s2, s1, s0]) = frames.first_chunk() {
        frames[1..3].copy_from_slice(&channel.to_be_bytes());
        let length = u32::from_be_bytes([s3, s2, s1, s0]) as usize + FRAME_OVERHEAD;
        frames = frames.get_mut(length..).unwrap_or_default();
    }
}
