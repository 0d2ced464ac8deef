//! Templates of publish frames. They recognise publishes that differ from an earlier one only in the body, so
//! that these need not be decoded again.
//!
//! Publishers tend to use few exchanges, few routing keys and the same properties, often in rotation. Two
//! comparisons of bytes then replace decoding, checking and routing.

use std::collections::HashMap;

use super::fast_path::Frames;
use super::frame::{BODY, END, HEAD_LENGTH, HEADER, Head, METHOD, OVERHEAD};
use super::properties::SIZE_OFFSET;
use super::wire::strip_prefix;

const SIZE_LENGTH: usize = 8;

const TEMPLATES_MAX: usize = 256;

/// Templates of earlier publishes.
#[derive(Debug, Default)]
pub struct FrameTemplates {
    entries: Vec<TemplateEntry>,
    /// Index of each template by its method frame.
    index_by_method_frame: HashMap<Box<[u8]>, usize, foldhash::fast::RandomState>,
    /// Index of the last matching template.
    last_index: usize,
}

#[derive(Debug)]
struct TemplateEntry {
    template: FrameTemplate,
    /// Index of the template that followed last time. It is tried first, because publishers tend to rotate
    /// their keys.
    next_index: usize,
}

/// A publish that matches a template.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TemplateMatch<'a> {
    /// Index of the template.
    pub index: usize,
    /// Length of all its frames in bytes.
    pub length: usize,
    pub body: &'a [u8],
}

impl FrameTemplates {
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Returns the publish at the beginning of `bytes` if it is complete and matches a template.
    #[inline]
    pub fn find<'a>(&mut self, bytes: &'a [u8]) -> Option<TemplateMatch<'a>> {
        let expected = self.entries.get(self.last_index)?.next_index;
        if let Some((length, body)) =
            self.entries.get(expected).and_then(|entry| entry.template.match_body(bytes))
        {
            self.last_index = expected;
            return Some(TemplateMatch { index: expected, length, body });
        }
        self.look_up(bytes)
    }

    #[inline(never)]
    fn look_up<'a>(&mut self, bytes: &'a [u8]) -> Option<TemplateMatch<'a>> {
        if self.entries.len() < 2 {
            return None;
        }
        let index = *self.index_by_method_frame.get(method_frame(bytes)?)?;
        let (length, body) = self.entries.get(index)?.template.match_body(bytes)?;
        self.set_last(index);
        Some(TemplateMatch { index, length, body })
    }

    /// Adds a template, or replaces the one with the same exchange and routing key. Returns its index; a new
    /// template gets the next free one. Returns `None` if there are too many.
    pub fn insert(&mut self, template: FrameTemplate) -> Option<usize> {
        let index =
            self.index_by_method_frame.get(template.method_frame()).copied().unwrap_or(self.entries.len());
        if let Some(entry) = self.entries.get_mut(index) {
            entry.template = template;
        } else if index < TEMPLATES_MAX {
            self.index_by_method_frame.insert(template.method_frame().into(), index);
            self.entries.push(TemplateEntry { template, next_index: index });
        } else {
            return None;
        }
        self.set_last(index);
        Some(index)
    }

    /// Records that this template matched after the previous one.
    fn set_last(&mut self, index: usize) {
        if let Some(last) = self.entries.get_mut(self.last_index) {
            last.next_index = index;
        }
        self.last_index = index;
    }
}

/// The bytes that are common to publishes that differ only in the body.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FrameTemplate {
    /// The method frame and the content header frame without the body size, followed by type and channel of
    /// the body frame.
    bytes: Box<[u8]>,
    /// Offset at which the body size is left out.
    body_size_offset: usize,
    /// Largest body that is allowed and fits one frame, in bytes.
    body_max: usize,
}

impl FrameTemplate {
    /// Creates a template from the frames of a publish. Returns `None` unless it has exactly one body frame.
    pub(super) fn from_frames(frames: &[u8], payload_max: usize, body_max: u64) -> Option<Self> {
        let (front, back) = split(frames, payload_max)?;
        let body_max = usize::try_from(body_max).unwrap_or(usize::MAX).min(payload_max);
        Some(Self { bytes: [front, back].concat().into(), body_size_offset: front.len(), body_max })
    }

    /// Returns the method frame, which is the same for all matching publishes.
    fn method_frame(&self) -> &[u8] {
        method_frame(&self.bytes).unwrap_or_default()
    }

    /// Returns total length and body of the publish at the beginning of `bytes` if it is complete and
    /// matches.
    #[inline]
    fn match_body<'a>(&self, bytes: &'a [u8]) -> Option<(usize, &'a [u8])> {
        let (front, back) = self.bytes.split_at_checked(self.body_size_offset)?;
        let rest = strip_prefix(bytes, front)?;
        let (size, rest) = rest.split_first_chunk::<SIZE_LENGTH>()?;
        let rest = strip_prefix(rest, back)?;
        let (length, rest) = rest.split_first_chunk::<4>()?;
        let length = u32::from_be_bytes(*length);
        if u64::from_be_bytes(*size) != u64::from(length) || length as usize > self.body_max {
            return None;
        }
        let (body, rest) = rest.split_at_checked(length as usize)?;
        let (&end, rest) = rest.split_first()?;
        (end == END).then_some((bytes.len() - rest.len(), body))
    }
}

/// Returns the method frame at the beginning of `bytes` if it is complete. For a publish it contains channel,
/// exchange and routing key.
#[inline]
fn method_frame(bytes: &[u8]) -> Option<&[u8]> {
    let head = Head::parse(bytes).filter(|head| head.kind == METHOD)?;
    bytes.get(..head.length() + OVERHEAD)
}

/// Splits the frames of a publish with one body frame into the bytes before the body size, and those after it
/// up to the channel of the body frame.
fn split(frames: &[u8], payload_max: usize) -> Option<(&[u8], &[u8])> {
    let mut rest = Frames { rest: frames, payload_max };
    rest.next(METHOD)?;
    let header_start = frames.len() - rest.rest.len();
    rest.next(HEADER)?;
    let body_start = frames.len() - rest.rest.len();
    rest.next(BODY)?;
    if !rest.rest.is_empty() {
        return None;
    }
    let body_size_offset = header_start + HEAD_LENGTH + SIZE_OFFSET;
    let kind_and_channel = 3;
    Some((
        frames.get(..body_size_offset)?,
        frames.get(body_size_offset + SIZE_LENGTH..body_start + kind_and_channel)?,
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const MAX: usize = 4096;

    fn publish(channel: u16, key: &[u8], properties: &[u8], body: &[u8]) -> Vec<u8> {
        let mut method = vec![0, 60, 0, 40, 0, 0, 0, u8::try_from(key.len()).unwrap()];
        method.extend_from_slice(key);
        method.push(0);
        let mut header = vec![0, 60, 0, 0];
        header.extend_from_slice(&(body.len() as u64).to_be_bytes());
        header.extend_from_slice(properties);
        [(METHOD, method), (HEADER, header), (BODY, body.to_vec())]
            .iter()
            .flat_map(|(kind, payload)| {
                let [c0, c1] = channel.to_be_bytes();
                let size = u32::try_from(payload.len()).unwrap().to_be_bytes();
                [&[*kind, c0, c1], &size[..], payload, &[END]].concat()
            })
            .collect()
    }

    proptest! {
        #[test]
        fn matching_publishes_are_found_in_any_order(kinds in prop::collection::vec((0u8..5, 0u8..2), 1..60)) {
            let mut templates = FrameTemplates::default();
            let mut known = std::collections::BTreeMap::new();
            for (key, flag) in kinds {
                let bytes = publish(1, &[b'a' + key], &[flag, 0], &[key, flag]);
                let found = templates.find(&bytes);
                let expected = known.get(&key).filter(|(_, known)| *known == flag).map(|(index, _)| {
                    let body = &bytes[bytes.len() - 3..bytes.len() - 1];
                    TemplateMatch { index: *index, length: bytes.len(), body }
                });
                prop_assert_eq!(found, expected);
                if found.is_none() {
                    let template = FrameTemplate::from_frames(&bytes, MAX, MAX as u64).unwrap();
                    let index = templates.insert(template).unwrap();
                    prop_assert!(known.insert(key, (index, flag)).is_none_or(|(old, _)| old == index));
                }
            }
        }

        #[test]
        fn only_publishes_that_differ_in_the_body_match(
            channels in (1u16..3, 1u16..3), keys in ("[ab]{0,2}", "[ab]{0,2}"), sizes in (1usize..40, 0usize..40),
            flags in (0u8..2, 0u8..2), behind in prop::collection::vec(any::<u8>(), 0..20),
        ) {
            let first = publish(channels.0, keys.0.as_bytes(), &[flags.0, 0], &vec![7; sizes.0]);
            let second = publish(channels.1, keys.1.as_bytes(), &[flags.1, 0], &vec![8; sizes.1]);
            let template = FrameTemplate::from_frames(&first, MAX, MAX as u64).unwrap();
            prop_assert_eq!(template.method_frame(), method_frame(&first).unwrap());
            let bytes = [second.as_slice(), &behind].concat();
            let is_same = channels.0 == channels.1 && keys.0 == keys.1 && flags.0 == flags.1;
            let body = vec![8; sizes.1];
            let expected = is_same.then_some((second.len(), body.as_slice()));
            prop_assert_eq!(template.match_body(&bytes), expected);
            for cut in 0..second.len() {
                prop_assert_eq!(template.match_body(&second[..cut]), None);
            }
        }

        #[test]
        fn arbitrary_bytes_never_panic(
            frames in prop::collection::vec(any::<u8>(), 0..80), bytes in prop::collection::vec(any::<u8>(), 0..80),
        ) {
            if let Some(template) = FrameTemplate::from_frames(&frames, MAX, MAX as u64) {
                let _ = template.match_body(&bytes);
            }
            let _ = method_frame(&bytes);
        }
    }

    #[test]
    fn the_number_of_templates_is_limited() {
        let mut templates = FrameTemplates::default();
        let template = |key: usize| {
            FrameTemplate::from_frames(&publish(1, &key.to_le_bytes(), &[0, 0], b"x"), MAX, 9).unwrap()
        };
        assert!((0..TEMPLATES_MAX).all(|key| templates.insert(template(key)) == Some(key)));
        assert_eq!(templates.insert(template(TEMPLATES_MAX)), None);
        assert_eq!(templates.insert(template(5)), Some(5), "an existing template can be replaced");
    }

    #[test]
    fn malformed_or_too_large_publishes_do_not_match() {
        let first = publish(1, b"q", &[0, 0], b"body");
        let template = FrameTemplate::from_frames(&first, MAX, 5).unwrap();
        assert!(template.match_body(&publish(1, b"q", &[0, 0], b"12345")).is_some());
        assert_eq!(template.match_body(&publish(1, b"q", &[0, 0], b"123456")), None, "longer than allowed");
        let mut wrong = first.clone();
        *wrong.last_mut().unwrap() = 0;
        assert_eq!(template.match_body(&wrong), None, "no end octet");
        assert_eq!(FrameTemplate::from_frames(&first[..first.len() - 1], MAX, 5), None, "it is incomplete");
        assert_eq!(
            FrameTemplate::from_frames(&publish(1, b"q", &[0, 0], b"")[..40], MAX, 5),
            None,
            "it has no body frame"
        );
    }
}
