//! Reading of big-endian values with bounds checks, and writing (AMQP 0-9-1, section 4.2.5).

/// Reads values from the beginning of a slice. Every read returns `None` if too few bytes remain.
#[derive(Clone, Copy, Debug)]
pub struct Reader<'a> {
    rest: &'a [u8],
}

impl<'a> Reader<'a> {
    #[must_use]
    pub fn new(bytes: &'a [u8]) -> Self {
        Self { rest: bytes }
    }

    #[must_use]
    pub fn rest(&self) -> &'a [u8] {
        self.rest
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.rest.is_empty()
    }

    #[inline]
    pub fn take(&mut self, length: usize) -> Option<&'a [u8]> {
        let (taken, rest) = self.rest.split_at_checked(length)?;
        self.rest = rest;
        Some(taken)
    }

    #[inline]
    pub fn u8(&mut self) -> Option<u8> {
        self.array::<1>().map(u8::from_be_bytes)
    }

    #[inline]
    pub fn u16(&mut self) -> Option<u16> {
        self.array().map(u16::from_be_bytes)
    }

    #[inline]
    pub fn u32(&mut self) -> Option<u32> {
        self.array().map(u32::from_be_bytes)
    }

    #[inline]
    pub fn u64(&mut self) -> Option<u64> {
        self.array().map(u64::from_be_bytes)
    }

    /// Reads a short string and returns it without its length.
    #[inline]
    pub fn short_str(&mut self) -> Option<&'a [u8]> {
        let length = self.u8()?;
        self.take(usize::from(length))
    }

    /// Reads a long string or raw table and returns it without its length.
    #[inline]
    pub fn long_str(&mut self) -> Option<&'a [u8]> {
        let length = usize::try_from(self.u32()?).ok()?;
        self.take(length)
    }

    #[inline]
    fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        let (taken, rest) = self.rest.split_first_chunk::<N>()?;
        self.rest = rest;
        Some(*taken)
    }
}

#[inline]
pub fn put_u16(out: &mut Vec<u8>, value: u16) {
    out.extend_from_slice(&value.to_be_bytes());
}

#[inline]
pub fn put_u32(out: &mut Vec<u8>, value: u32) {
    out.extend_from_slice(&value.to_be_bytes());
}

#[inline]
pub fn put_u64(out: &mut Vec<u8>, value: u64) {
    out.extend_from_slice(&value.to_be_bytes());
}

/// Writes a short string. It is cut after 255 octets.
#[inline]
pub fn put_short_str(out: &mut Vec<u8>, value: &[u8]) {
    let (value, length) = short(value);
    out.push(length);
    out.extend_from_slice(value);
}

/// Writes a long string. It is cut after 4 GiB.
#[inline]
pub fn put_long_str(out: &mut Vec<u8>, value: &[u8]) {
    let length = u32::try_from(value.len()).unwrap_or(u32::MAX);
    put_u32(out, length);
    out.extend_from_slice(value.get(..length as usize).unwrap_or(value));
}

/// Returns the part of `value` that fits a short string, and its length.
#[inline]
pub fn short(value: &[u8]) -> (&[u8], u8) {
    match u8::try_from(value.len()) {
        Ok(length) => (value, length),
        Err(_) => (value.get(..255).unwrap_or(value), 255),
    }
}

/// Like [`slice::strip_prefix`], but without a call of `memcmp` for a short prefix. Templates compare four prefixes
/// for each message, and these calls took 8 % of the time.
#[inline(always)]
#[must_use]
pub fn strip_prefix<'a>(bytes: &'a [u8], prefix: &[u8]) -> Option<&'a [u8]> {
    #[inline(always)]
    fn have_equal_ends<const N: usize>(one: &[u8], other: &[u8]) -> bool {
        one.first_chunk::<N>() == other.first_chunk() && one.last_chunk::<N>() == other.last_chunk()
    }
    let (front, rest) = bytes.split_at_checked(prefix.len())?;
    let is_equal = match prefix.len() {
        2..4 => have_equal_ends::<2>(front, prefix),
        4..8 => have_equal_ends::<4>(front, prefix),
        8..16 => have_equal_ends::<8>(front, prefix),
        16..32 => have_equal_ends::<16>(front, prefix),
        32..=64 => have_equal_ends::<32>(front, prefix),
        _ => front == prefix,
    };
    is_equal.then_some(rest)
}

/// Truncates a text to at most `bytes_max` bytes, at a character boundary.
#[must_use]
pub fn truncate(text: &str, bytes_max: usize) -> &str {
    &text[..text.floor_char_boundary(bytes_max)]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_prefix_of_any_length_must_match_in_every_byte() {
        let bytes: Vec<u8> = (0..80).collect();
        for length in 0..bytes.len() {
            assert_eq!(strip_prefix(&bytes, &bytes[..length]), Some(&bytes[length..]));
            assert_eq!(strip_prefix(&bytes[..length], &bytes[..=length]), None);
            for changed in 0..length {
                let mut prefix = bytes[..length].to_vec();
                prefix[changed] ^= 1;
                assert_eq!(strip_prefix(&bytes, &prefix), None, "byte {changed} of {length}");
            }
        }
    }

    #[test]
    fn written_values_are_read_back() {
        let mut out = vec![1];
        put_u16(&mut out, 2);
        put_u32(&mut out, 3);
        put_u64(&mut out, 4);
        put_short_str(&mut out, b"short");
        put_long_str(&mut out, b"long");
        let mut reader = Reader::new(&out);
        assert_eq!(
            (reader.u8(), reader.u16(), reader.u32(), reader.u64()),
            (Some(1), Some(2), Some(3), Some(4))
        );
        assert_eq!((reader.short_str(), reader.long_str()), (Some(&b"short"[..]), Some(&b"long"[..])));
        assert!(reader.is_empty());
        assert_eq!(reader.u8(), None);
    }

    #[test]
    fn a_length_beyond_the_end_is_rejected() {
        assert_eq!(Reader::new(&[3, 1, 2]).short_str(), None);
        assert_eq!(Reader::new(&[255, 255, 255, 255, 1]).long_str(), None);
    }

    #[test]
    fn a_short_string_is_cut_after_255_octets() {
        let mut out = Vec::new();
        put_short_str(&mut out, &[7; 300]);
        assert_eq!((out.len(), out.first()), (256, Some(&255)));
    }
}
