//! The connection of a shovel to its source or its destination, which is opened again after each failure.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use amq_protocol::protocol::queue;
use warren_broker::shovel::Shovel;
use warren_node::base::clock::Clock;

use super::client::AmqpClient;
use super::worker::{Worker, in_time};

/// The delay doubles up to this limit, unless the definition has a longer one.
const RECONNECT_DELAY_MAX: Duration = Duration::from_secs(30);

/// The values are positions in the status field `uri_indexes`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Side {
    Source = 0,
    Destination = 1,
}

/// The delays between the attempts to connect, which double with each failure.
pub(super) struct ReconnectDelays {
    first: Duration,
    next: Duration,
}

impl ReconnectDelays {
    pub(super) fn new(shovel: &Shovel) -> Self {
        let first = shovel.settings().reconnect_delay;
        Self { first, next: first }
    }

    pub(super) fn reset(&mut self) {
        self.next = self.first;
    }

    /// The jitter keeps the shovels to a failed broker from reconnecting all at once.
    pub(super) fn take_next(&mut self) -> Duration {
        let delay = self.next;
        self.next = delay.saturating_mul(2).min(RECONNECT_DELAY_MAX).max(self.first);
        delay - delay / 1000 * (warren_platform::random::u32().unwrap_or(0) % 250)
    }
}

type Opening<'a> = Pin<Box<dyn Future<Output = Result<(AmqpClient, queue::DeclareOk), String>> + Send + 'a>>;

pub(super) struct End<'a> {
    worker: &'a Worker,
    clock: &'a Clock,
    side: Side,
    opening: Option<Opening<'a>>,
    client: Option<AmqpClient>,
    /// The queue to consume from, as it was when the connection was opened; empty at the destination.
    queue: queue::DeclareOk,
    /// An error of the socket, or of opening it. Input that was received before it is still available.
    error: Option<String>,
    is_new: bool,
    opened_ms: u64,
    delays: ReconnectDelays,
}

impl<'a> End<'a> {
    /// Connects only after [`Self::begin`].
    pub(super) fn new(worker: &'a Worker, clock: &'a Clock, side: Side) -> Self {
        Self {
            worker,
            clock,
            side,
            opening: None,
            client: None,
            queue: queue::DeclareOk::default(),
            error: None,
            is_new: false,
            opened_ms: 0,
            delays: ReconnectDelays::new(worker.shovel()),
        }
    }

    /// Does nothing if it was called before.
    pub(super) fn begin(&mut self) {
        if self.client.is_none() && self.opening.is_none() && self.error.is_none() {
            self.reopen();
        }
    }

    /// Returns the memory for input that is not taken yet.
    pub(super) fn incomplete_bytes(&self) -> usize {
        self.client.as_ref().map_or(0, AmqpClient::incomplete_bytes)
    }

    pub(super) fn client(&mut self) -> Option<&mut AmqpClient> {
        self.client.as_mut()
    }

    pub(super) fn is_open(&self) -> bool {
        self.client.is_some()
    }

    pub(super) fn queue(&self) -> &queue::DeclareOk {
        &self.queue
    }

    /// Returns whether the connection was opened since the last call.
    pub(super) fn take_is_new(&mut self) -> bool {
        std::mem::take(&mut self.is_new)
    }

    /// Is ready if the connection was opened, has failed, or has read or written something.
    pub(super) fn poll(&mut self, cx: &mut Context<'_>, may_read: bool) -> Poll<()> {
        if let Some(client) = &mut self.client {
            return client
                .poll_io(cx, may_read)
                .map(|result| self.error = result.err().map(|it| it.to_string()));
        }
        let Some(Poll::Ready(result)) = self.opening.as_mut().map(|it| it.as_mut().poll(cx)) else {
            return Poll::Pending;
        };
        self.opening = None;
        match result {
            Ok((client, queue)) => {
                (self.client, self.queue) = (Some(client), queue);
                (self.is_new, self.opened_ms) = (true, self.clock.now_ms());
            }
            Err(error) => self.error = Some(error),
        }
        Poll::Ready(())
    }

    /// Returns the error that [`Self::poll`] has found.
    pub(super) fn check(&mut self) -> Result<(), String> {
        self.error.take().map_or(Ok(()), Err)
    }

    /// Resets the delay before the next connection.
    pub(super) fn note_progress(&mut self) {
        self.delays.reset();
    }

    /// Records a failure and reconnects after a delay. Returns its description, as an error if the shovel must end.
    pub(super) fn fail(&mut self, error: &str) -> Result<String, String> {
        let error = self.describe(error);
        self.worker.record_failure(self.clock, error.clone());
        let uptime = Duration::from_millis(self.clock.now_ms().saturating_sub(self.opened_ms));
        if self.is_open() && uptime > RECONNECT_DELAY_MAX {
            self.note_progress();
        }
        let delay = self.delays.take_next();
        self.open_after(delay);
        if delay.is_zero() { Err(error) } else { Ok(error) }
    }

    /// Reconnects at once, because the broker works and has only refused one message.
    pub(super) fn reopen(&mut self) {
        self.open_after(Duration::ZERO);
    }

    fn open_after(&mut self, delay: Duration) {
        (self.client, self.error) = (None, None);
        self.opening = Some(Box::pin(self.worker.connect(self.side, delay)));
    }

    pub(super) async fn close(&mut self) -> Result<(), String> {
        let Some(client) = self.client.take() else { return Ok(()) };
        in_time(client.close()).await.map_err(|error| self.describe(&error))
    }

    fn describe(&self, error: &str) -> String {
        let names = if self.worker.shovel().link().is_some() {
            ["upstream", "downstream"]
        } else {
            ["source", "destination"]
        };
        format!("{}: {error}", names[self.side as usize])
    }
}
