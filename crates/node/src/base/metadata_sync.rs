//! Tells other tasks how far the log of the topology is synced.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use tokio::sync::Notify;
use warren_platform::sync::lock;

use crate::base::inputs::{ClientInput, ClientLink};

#[derive(Debug, Default)]
pub struct MetadataSync {
    index: AtomicU64,
    /// Clients that delay their replies until the log is synced up to an index.
    clients: Mutex<Vec<(u64, Arc<ClientLink>)>>,
    notify: Notify,
}

impl MetadataSync {
    /// Returns the last synced index of [`METADATA_SHARD`](crate::base::shared::METADATA_SHARD).
    pub fn index(&self) -> u64 {
        self.index.load(Ordering::SeqCst)
    }

    /// Notifies a client when the log is synced up to `index`. The caller must check the index again afterwards.
    pub(crate) fn notify_at(&self, index: u64, client: Arc<ClientLink>) {
        lock(&self.clients).push((index, client));
    }

    /// Records that the log is synced up to `index`, and notifies waiting tasks.
    pub fn advance(&self, index: u64) {
        self.index.fetch_max(index, Ordering::SeqCst);
        let mut clients = lock(&self.clients);
        for (_, client) in clients.extract_if(.., |(waiting, _)| *waiting <= index) {
            client.mailbox.push(ClientInput::MetadataSynced);
        }
        drop(clients);
        self.notify.notify_waiters();
    }

    pub async fn wait(&self, index: u64) {
        loop {
            let mut notified = std::pin::pin!(self.notify.notified());
            notified.as_mut().enable();
            if self.index() >= index {
                return;
            }
            notified.await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::mailbox::Mailbox;

    #[test]
    fn clients_are_notified_when_their_index_is_synced() {
        let sync = MetadataSync::default();
        let client = Arc::new(ClientLink { id: 1, mailbox: Mailbox::new(usize::MAX) });
        sync.notify_at(5, Arc::clone(&client));
        let mut inputs = Vec::new();
        sync.advance(4);
        client.mailbox.take(&mut inputs);
        assert!(inputs.is_empty());
        sync.advance(5);
        client.mailbox.take(&mut inputs);
        assert!(matches!(inputs.as_slice(), [ClientInput::MetadataSynced]));
    }
}
