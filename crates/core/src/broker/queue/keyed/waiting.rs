//! The waiting messages of groups, and their names.
//!
//! Most groups have very few of these messages, so a list for each would take more memory than its content. Groups in
//! neighbouring slots therefore share a page.

use std::collections::VecDeque;
use std::ops::Range;

use super::slots::Slot;
use crate::broker::queue::segment::{to_u32, to_usize};

const PAGE_SLOTS: u32 = 32;
/// A block is split at this length, so that an insertion moves few entries.
const BLOCK_ENTRIES_MAX: usize = if crate::HAS_SMALL_LIMITS { 128 } else { 256 };

/// The position of a message in its group, which ends with its number.
pub(super) type Rank = (bool, u64);

/// A sorted set of messages for each slot.
#[derive(Debug, Default)]
pub(super) struct Waiting {
    pages: Vec<Page>,
    count: usize,
    /// The page and the block at which [`Self::sweep`] continues.
    sweep_at: (usize, usize),
}

#[derive(Debug, Default)]
struct Page {
    /// Ascending entries. No block is empty.
    blocks: VecDeque<VecDeque<Entry>>,
    /// For each name: the place of its slot in the page, its length and its bytes.
    names: Vec<u8>,
    /// One bit for each slot with a name.
    named: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(C, packed)]
struct Entry {
    /// The place of the slot in its page, followed by the first bit of the rank.
    prefix: u8,
    seq: u64,
}

impl Entry {
    fn new(slot: Slot, (is_later, seq): Rank) -> Self {
        Self { prefix: place_of(slot) << 1 | u8::from(is_later), seq }
    }

    /// Returns one number, so that a search needs no branches.
    fn order(self) -> u128 {
        u128::from(self.prefix) << 64 | u128::from(self.seq)
    }

    fn place(self) -> u8 {
        self.prefix >> 1
    }
}

fn page_of(slot: Slot) -> usize {
    to_usize(slot / PAGE_SLOTS)
}

fn place_of(slot: Slot) -> u8 {
    (slot % PAGE_SLOTS) as u8
}

impl Page {
    /// Returns the block and the position in it at which an entry is or belongs.
    fn search(&self, entry: Entry) -> Option<(usize, usize)> {
        let is_before = |other: &Entry| other.order() < entry.order();
        let ends_before = |block: &VecDeque<Entry>| block.back().is_some_and(is_before);
        let last = self.blocks.len().checked_sub(1)?;
        if ends_before(&self.blocks[last]) {
            return Some((last, self.blocks[last].len()));
        }
        if !self.blocks[0].front().is_some_and(is_before) {
            return Some((0, 0));
        }
        let index = self.blocks.partition_point(ends_before);
        Some((index, self.blocks[index].partition_point(is_before)))
    }

    /// Frees the unused memory of a block that has lost entries. Returns whether the block still exists.
    fn shrink(&mut self, index: usize) -> bool {
        let block = &mut self.blocks[index];
        if block.is_empty() {
            self.blocks.remove(index);
            self.blocks.shrink_to(2 * self.blocks.len() + 1);
            return false;
        }
        if block.len() + 4 < block.capacity() / 2 {
            block.shrink_to_fit();
        }
        true
    }

    /// Returns the position of a name in `names`, without the two bytes before it.
    fn find_name(&self, slot: Slot) -> Option<Range<usize>> {
        let mut at = 0;
        loop {
            let [place, length] = *self.names.get(at..)?.first_chunk()?;
            let name = at + 2..at + 2 + usize::from(length);
            if place == place_of(slot) {
                return Some(name);
            }
            at = name.end;
        }
    }
}

impl Waiting {
    pub(super) fn len(&self) -> usize {
        self.count
    }

    fn page_or_new(&mut self, slot: Slot) -> &mut Page {
        let count = page_of(slot) + 1;
        if count > self.pages.capacity() {
            self.pages.reserve_exact(count + count / 8 - self.pages.len());
        }
        if count > self.pages.len() {
            self.pages.resize_with(count, Page::default);
        }
        &mut self.pages[count - 1]
    }

    pub(super) fn insert(&mut self, slot: Slot, rank: Rank) {
        let (page, entry) = (self.page_or_new(slot), Entry::new(slot, rank));
        let (index, at) = page.search(entry).unwrap_or_else(|| {
            page.blocks.reserve_exact(1);
            page.blocks.push_back(VecDeque::new());
            (0, 0)
        });
        let block = &mut page.blocks[index];
        if block.get(at) == Some(&entry) {
            return;
        }
        if block.len() == block.capacity() {
            block.reserve_exact(block.len() / 8 + 4);
        }
        block.insert(at, entry);
        if block.len() == BLOCK_ENTRIES_MAX {
            let later = block.split_off(BLOCK_ENTRIES_MAX / 2);
            block.shrink_to_fit();
            page.blocks.insert(index + 1, later);
        }
        self.count += 1;
    }

    /// Removes the message of a slot with the lowest rank, and returns its number.
    pub(super) fn pop_first(&mut self, slot: Slot) -> Option<u64> {
        let page = self.pages.get_mut(page_of(slot))?;
        let (index, at) = page.search(Entry::new(slot, (false, 0)))?;
        let entry = *page.blocks[index].get(at).filter(|entry| entry.place() == place_of(slot))?;
        page.blocks[index].remove(at);
        page.shrink(index);
        self.count -= 1;
        Some(entry.seq)
    }

    /// Returns the number of messages of each slot, without an end.
    pub(super) fn counts(&self) -> impl Iterator<Item = u32> {
        let counts = self.pages.iter().flat_map(|page| {
            let mut counts = [0; PAGE_SLOTS as usize];
            page.blocks.iter().flatten().for_each(|entry| counts[usize::from(entry.place())] += 1);
            counts
        });
        counts.chain(std::iter::repeat(0))
    }

    /// Removes the messages that have left, in the `slot_count` slots. Examines about `steps` messages and slots, and
    /// continues there the next time. Returns the slots that are complete.
    pub(super) fn sweep(
        &mut self,
        slot_count: Slot,
        mut steps: usize,
        has_left: impl Fn(u64) -> bool,
    ) -> Range<Slot> {
        let first_slot = |page: usize| (to_u32(page) * PAGE_SLOTS).min(slot_count);
        let start = first_slot(self.sweep_at.0);
        while steps > 0 && first_slot(self.sweep_at.0) < slot_count {
            let (at, index) = self.sweep_at;
            if let Some(page) = self.pages.get_mut(at).filter(|page| index < page.blocks.len()) {
                let before = page.blocks[index].len();
                page.blocks[index].retain(|entry| !has_left(entry.seq));
                self.count -= before - page.blocks[index].len();
                self.sweep_at.1 += usize::from(page.shrink(index));
                steps = steps.saturating_sub(before);
            } else {
                self.sweep_at = (at + 1, 0);
                steps = steps.saturating_sub(to_usize(PAGE_SLOTS));
            }
        }
        let end = first_slot(self.sweep_at.0);
        if end == slot_count {
            self.sweep_at = (0, 0);
        }
        start..end
    }

    pub(super) fn name(&self, slot: Slot) -> Option<&[u8]> {
        let page = self.pages.get(page_of(slot))?;
        page.names.get(page.find_name(slot)?)
    }

    pub(super) fn has_name(&self, slot: Slot) -> bool {
        self.pages.get(page_of(slot)).is_some_and(|page| page.named >> place_of(slot) & 1 == 1)
    }

    /// The slot must have no name. A name has at most 255 bytes.
    pub(super) fn add_name(&mut self, slot: Slot, name: &[u8]) {
        let Ok(length) = u8::try_from(name.len()) else { return };
        let Page { names, named, .. } = self.page_or_new(slot);
        *named |= 1 << place_of(slot);
        names.reserve_exact(2 + name.len());
        names.extend([place_of(slot), length]);
        names.extend_from_slice(name);
    }

    pub(super) fn remove_name(&mut self, slot: Slot) {
        if let Some(page) = self.pages.get_mut(page_of(slot))
            && let Some(name) = page.find_name(slot)
        {
            page.named &= !(1 << place_of(slot));
            page.names.drain(name.start - 2..name.end);
            page.names.shrink_to(2 * page.names.len() + 32);
        }
    }

    #[cfg(test)]
    pub(super) fn memory_bytes(&self) -> usize {
        let of_page = |page: &Page| {
            let entries: usize = page.blocks.iter().map(VecDeque::capacity).sum();
            let blocks = page.blocks.capacity() * size_of::<VecDeque<Entry>>();
            entries * size_of::<Entry>() + blocks + page.names.capacity()
        };
        self.pages.capacity() * size_of::<Page>() + self.pages.iter().map(of_page).sum::<usize>()
    }
}

#[cfg(test)]
proptest::proptest! {
    #[test]
    fn behaves_like_a_set_and_a_name_for_each_slot(
        steps in proptest::collection::vec((0..100u8, 30..35u32, proptest::bool::ANY, 0..200u64), 0..1500),
    ) {
        let mut waiting = Waiting::default();
        let mut sets = vec![std::collections::BTreeSet::<Rank>::new(); 35];
        let mut names = vec![None; 35];
        for (kind, slot, is_later, seq) in steps {
            let (set, name) = (&mut sets[to_usize(slot)], &mut names[to_usize(slot)]);
            match kind {
                0 => {
                    let has_left = |other: u64| other % 5 == seq % 5;
                    while waiting.sweep(35, 1, has_left).end < 35 {}
                    sets.iter_mut().for_each(|set| set.retain(|(_, seq)| !has_left(*seq)));
                }
                1..20 => assert_eq!(waiting.pop_first(slot), set.pop_first().map(|(_, seq)| seq)),
                20..30 if name.take().is_some() => waiting.remove_name(slot),
                20..30 => waiting.add_name(slot, name.insert(seq.to_string().repeat(is_later.into())).as_bytes()),
                _ => {
                    waiting.insert(slot, (is_later, seq));
                    set.insert((is_later, seq));
                }
            }
            assert_eq!(waiting.has_name(slot), names[to_usize(slot)].is_some());
            assert_eq!(waiting.name(slot), names[to_usize(slot)].as_ref().map(String::as_bytes));
        }
        assert!(waiting.counts().take(35).eq(sets.iter().map(|set| to_u32(set.len()))));
        for (slot, set) in (0..).zip(sets) {
            assert!(std::iter::from_fn(|| waiting.pop_first(slot)).eq(set.iter().map(|(_, seq)| *seq)));
        }
        assert_eq!(waiting.len(), 0);
    }
}
