//! The open channels of a connection, by channel number.

use super::Channel;

/// Marks a channel number that is not open.
const NO_INDEX: u16 = u16::MAX;

/// Open channels in one vector, because most connections have only one channel.
#[derive(Debug, Default)]
pub struct Channels {
    channels: Vec<(u16, Channel)>,
    /// Index into `channels` for each channel number.
    index_by_number: Vec<u16>,
}

impl Channels {
    #[inline]
    #[must_use]
    pub fn get(&self, number: u16) -> Option<&Channel> {
        let index = *self.index_by_number.get(usize::from(number))?;
        self.channels.get(usize::from(index)).map(|(_, channel)| channel)
    }

    #[inline]
    #[must_use]
    pub fn get_mut(&mut self, number: u16) -> Option<&mut Channel> {
        let index = *self.index_by_number.get(usize::from(number))?;
        self.channels.get_mut(usize::from(index)).map(|(_, channel)| channel)
    }

    /// Adds a channel and replaces an existing one with the same number.
    pub fn insert(&mut self, number: u16, channel: Channel) {
        self.remove(number);
        if self.channels.is_empty() {
            // Most connections have one channel.
            self.channels.reserve_exact(1);
        }
        self.channels.push((number, channel));
        self.set_index(number, self.channels.len() - 1);
    }

    pub fn remove(&mut self, number: u16) {
        let Some(index) = self.index_by_number.get_mut(usize::from(number)) else { return };
        let index = usize::from(std::mem::replace(index, NO_INDEX));
        if index >= self.channels.len() {
            return;
        }
        self.channels.swap_remove(index);
        if let Some((moved, _)) = self.channels.get(index) {
            self.set_index(*moved, index);
        }
    }

    /// Closes all channels for which `keep` returns false.
    pub fn retain(&mut self, keep: impl Fn(&Channel) -> bool) {
        self.channels.retain(|(_, channel)| keep(channel));
        self.index_by_number.fill(NO_INDEX);
        for index in 0..self.channels.len() {
            if let Some((number, _)) = self.channels.get(index) {
                self.set_index(*number, index);
            }
        }
    }

    fn set_index(&mut self, number: u16, index: usize) {
        let at = usize::from(number);
        if self.index_by_number.len() <= at {
            self.index_by_number.resize(at + 1, NO_INDEX);
        }
        if let Some(entry) = self.index_by_number.get_mut(at) {
            *entry = u16::try_from(index).unwrap_or(NO_INDEX);
        }
    }

    #[must_use]
    pub fn len(&self) -> usize {
        self.channels.len()
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.channels.is_empty()
    }

    /// Returns the open channels with their numbers, in no particular order.
    pub fn iter(&self) -> impl Iterator<Item = (u16, &Channel)> {
        self.channels.iter().map(|(number, channel)| (*number, channel))
    }

    /// Returns the numbers of the open channels, in no particular order.
    pub fn numbers(&self) -> impl Iterator<Item = u16> + '_ {
        self.channels.iter().map(|(number, _)| *number)
    }

    pub fn iter_mut(&mut self) -> impl Iterator<Item = &mut Channel> {
        self.channels.iter_mut().map(|(_, channel)| channel)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeMap;

    proptest! {
        #[test]
        fn behaves_like_a_map(steps in prop::collection::vec((0u16..12, 0u32..4), 0..60)) {
            let (mut channels, mut map) = (Channels::default(), BTreeMap::new());
            for (epoch, (number, step)) in (0..).zip(steps) {
                match step {
                    0 => {
                        channels.remove(number);
                        map.remove(&number);
                    }
                    1 if number == 0 => {
                        channels.retain(|channel| channel.epoch % 2 == 0);
                        map.retain(|_, epoch| *epoch % 2 == 0);
                    }
                    _ => {
                        channels.insert(number, Channel::new(epoch));
                        map.insert(number, epoch);
                    }
                }
                let all: BTreeMap<_, _> =
                    channels.iter().map(|(number, channel)| (number, channel.epoch)).collect();
                prop_assert_eq!(&all, &map);
                prop_assert_eq!((channels.len(), channels.is_empty()), (map.len(), map.is_empty()));
                for number in 0..14 {
                    prop_assert_eq!(
                        channels.get(number).map(|channel| channel.epoch),
                        map.get(&number).copied()
                    );
                    prop_assert_eq!(
                        channels.get_mut(number).map(|channel| channel.epoch),
                        map.get(&number).copied()
                    );
                }
            }
        }
    }

    #[test]
    fn a_single_channel_wastes_no_memory() {
        let mut channels = Channels::default();
        channels.insert(1, Channel::new(1));
        assert_eq!(channels.channels.capacity(), 1);
    }
}
