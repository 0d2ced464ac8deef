//! Reads the image of a queue page by page. The queue itself takes no part in that, and may be gone.

use std::sync::{Arc, Mutex};

use warren_broker::queue::{RetainedMessage, SegmentImage};
use warren_broker::topology::QueueEntry;
use warren_config::Config;
use warren_node::base::barrier::KeptChunks;
use warren_node::base::clock::Clock;
use warren_node::base::shutdown::Shutdown;
use warren_platform::sync::lock;

use super::convert;
use super::requests::{BackupError, Page, ReadPosition};
use super::selection::name_of;
use crate::admin::messages::requests::QueueName;

/// A page ends at this size. A larger message has a page of its own.
const PAGE_BYTES: usize = 2 << 20;
/// A chunk may have only one unsettled message, so the size of a page does not limit the time for reading it.
const PAGE_SEGMENTS_MAX: usize = 256;
/// Large messages travel between nodes in parts of this size. As one JSON text they would need several times their size
/// in memory, and miss the timeout of the request.
pub(crate) const PART_BYTES: usize = 8 << 20;

#[derive(Debug)]
pub(super) struct KeptQueue {
    entry: Arc<QueueEntry>,
    segments: Vec<SegmentImage>,
    /// Only in the queue for retained messages, which has no segments.
    retained: Vec<RetainedMessage>,
    chunks: Option<Arc<dyn KeptChunks>>,
    /// A page of which only some parts were read.
    open_page: Mutex<Option<(ReadPosition, Page)>>,
}

impl KeptQueue {
    pub(super) fn new(
        entry: Arc<QueueEntry>,
        segments: Vec<SegmentImage>,
        retained: Vec<RetainedMessage>,
        chunks: Option<Arc<dyn KeptChunks>>,
    ) -> Self {
        Self { entry, segments, retained, chunks, open_page: Mutex::default() }
    }

    /// Permissions were checked for the name in the request, so it must be that of the image.
    pub(super) fn has_name(&self, name: &QueueName) -> bool {
        name_of(&self.entry) == *name
    }

    pub(super) fn keeps_disk_space(&self) -> bool {
        self.chunks.is_some()
    }

    /// Returns up to `bytes_max` bytes of a page, from the byte `start` on.
    pub(super) async fn read(
        &self,
        config: &Config,
        clock: &Clock,
        shutdown: &Shutdown,
        position: ReadPosition,
        start: usize,
        bytes_max: usize,
    ) -> Result<Page, BackupError> {
        let open = lock(&self.open_page).take().filter(|(at, _)| *at == position);
        let page = match open {
            Some((_, page)) => page,
            None if !self.retained.is_empty() => self.read_retained(clock, position),
            None => self.read_page(config, clock, shutdown, position).await?,
        };
        let end = start.saturating_add(bytes_max).min(page.length);
        let part = Page { bytes: page.bytes.slice(start.min(end)..end), ..page };
        *lock(&self.open_page) = (end < page.length).then_some((position, page));
        Ok(part)
    }

    fn read_retained(&self, clock: &Clock, mut position: ReadPosition) -> Page {
        let mut bytes = Vec::new();
        let mut unread = self.retained.iter().skip(usize::try_from(position.from).unwrap_or(usize::MAX));
        while bytes.len() < PAGE_BYTES
            && let Some(message) = unread.next()
        {
            convert::save_retained(clock, message, &mut bytes);
            position.from += 1;
        }
        Page { length: bytes.len(), bytes: bytes.into(), next: unread.next().map(|_| position) }
    }

    async fn read_page(
        &self,
        config: &Config,
        clock: &Clock,
        shutdown: &Shutdown,
        mut position: ReadPosition,
    ) -> Result<Page, BackupError> {
        let (mut bytes, is_stream) = (Vec::new(), self.entry.settings.is_stream());
        let (from, node) = (position.from, &config.node.name);
        let unreadable = || match shutdown.has_begun() {
            true => BackupError::Unavailable(format!("node '{node}' is stopping")),
            false => BackupError::Failed(format!(
                "messages cannot be read from the disk; see the log of node '{node}'"
            )),
        };
        let unread = &self.segments[self.segments.partition_point(|segment| segment.end() <= from)..];
        'page: for segment in unread.iter().take(PAGE_SEGMENTS_MAX) {
            let chunk = match segment.chunk().zip(self.chunks.as_ref()) {
                Some((first, chunks)) => chunks.read(self.entry.id, first).await.ok(),
                None => None,
            };
            let records = segment.records(chunk.as_ref()).ok_or_else(unreadable)?;
            for (seq, record) in records.into_iter().filter(|(seq, _)| *seq >= from) {
                if !bytes.is_empty() && bytes.len() + record.len() > PAGE_BYTES {
                    position.from = seq;
                    break 'page;
                }
                convert::save(clock, &record, is_stream.then_some(seq), &mut bytes).ok_or_else(unreadable)?;
            }
            position.from = segment.end();
            if bytes.len() >= PAGE_BYTES {
                break;
            }
        }
        let next = unread.last().filter(|last| position.from < last.end()).map(|_| position);
        Ok(Page { length: bytes.len(), bytes: bytes.into(), next })
    }
}
