//! Temporary queues and exchanges of a run.

use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

use crate::Result;
use crate::connection::Connection;
use crate::method::*;
use crate::uri::Uri;
use crate::wire::{Decoder, Encoder, Value};

const PIPELINE: usize = 64;

static RUNS: AtomicU32 = AtomicU32::new(0);

/// Queues and exchanges of one run; they are deleted on drop.
pub(crate) struct TemporaryObjects {
    connection: Connection,
    uri: Uri,
    prefix: String,
    queues: Vec<String>,
    exchanges: Vec<String>,
    requests: Encoder,
    pending_replies: usize,
    /// Number of requests that are sent without waiting for replies.
    pub(crate) pipeline: usize,
}

impl TemporaryObjects {
    pub(crate) fn new(uri: &Uri) -> Result<Self> {
        let run = RUNS.fetch_add(1, Relaxed);
        Ok(Self {
            connection: Connection::with_channel(uri)?,
            uri: uri.clone(),
            prefix: format!("warren-perf-{}-{run}", std::process::id()),
            queues: Vec::new(),
            exchanges: Vec::new(),
            requests: Encoder::default(),
            pending_replies: 0,
            pipeline: PIPELINE,
        })
    }

    /// Returns a name that no other run uses.
    pub(crate) fn name(&self, purpose: &str) -> String {
        format!("{}-{purpose}", self.prefix)
    }

    pub(crate) fn declare_exchange(&mut self, name: &str, kind: &str, durable: bool) -> Result<()> {
        self.exchanges.push(name.to_owned());
        self.request(EXCHANGE_DECLARE, |to| to.short(name).short(kind).u8(u8::from(durable) << 1).table(&[]))
    }

    pub(crate) fn declare_queue(
        &mut self,
        name: &str,
        durable: bool,
        arguments: &[(String, Value)],
    ) -> Result<()> {
        self.queues.push(name.to_owned());
        self.request(QUEUE_DECLARE, |to| to.short(name).u8(u8::from(durable) << 1).table(arguments))
    }

    pub(crate) fn bind(&mut self, queue: &str, exchange: &str, key: &str) -> Result<()> {
        self.request(QUEUE_BIND, |to| to.short(queue).short(exchange).short(key).u8(0).table(&[]))
    }

    /// Waits for the replies to all requests.
    pub(crate) fn wait_for_replies(&mut self) -> Result<()> {
        let count = std::mem::take(&mut self.pending_replies);
        let requests = std::mem::take(&mut self.requests);
        self.connection.call_all(&requests, count, "a declaration")
    }

    /// Returns the number of ready messages in a queue.
    pub(crate) fn ready(&mut self, queue: &str) -> Result<u64> {
        const PASSIVE: u8 = 1;
        let reply = self.connection.call(QUEUE_DECLARE_OK, "queue.declare", |to| {
            to.method(1, QUEUE_DECLARE, |to| to.u16(0).short(queue).u8(PASSIVE).table(&[]));
        })?;
        let mut reply = Decoder(&reply);
        let _name = reply.short();
        Ok(u64::from(reply.u32().unwrap_or(0)))
    }

    /// Deletes all objects through a new connection, because the old one may be closed after an error.
    pub(crate) fn delete_all(&mut self) -> Result<()> {
        if self.queues.is_empty() && self.exchanges.is_empty() {
            return Ok(());
        }
        self.connection = Connection::with_channel(&self.uri)?;
        (self.requests, self.pending_replies) = (Encoder::default(), 0);
        for exchange in std::mem::take(&mut self.exchanges) {
            self.request(EXCHANGE_DELETE, |to| to.short(&exchange).u8(0))?;
        }
        for queue in std::mem::take(&mut self.queues) {
            self.request(QUEUE_DELETE, |to| to.short(&queue).u8(0))?;
        }
        self.wait_for_replies()
    }

    /// Adds a request; `fill` writes the arguments after the reserved field.
    fn request(&mut self, method: u32, fill: impl FnOnce(&mut Encoder) -> &mut Encoder) -> Result<()> {
        self.requests.method(1, method, |to| fill(to.u16(0)));
        self.pending_replies += 1;
        if self.pending_replies >= self.pipeline { self.wait_for_replies() } else { Ok(()) }
    }
}

impl Drop for TemporaryObjects {
    fn drop(&mut self) {
        // If the broker is gone, there is nothing to delete, and the run has already failed.
        let _ = self.delete_all();
    }
}
