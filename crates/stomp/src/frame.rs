//! Frames (STOMP 1.2, "STOMP Frames"): a command, header lines, an empty line, a body, and NUL.

use std::borrow::Cow;
use std::str::FromStr;

use memchr::{memchr, memchr_iter, memmem};
use warren_protocol::translation::parse_flag;

use crate::error::Error;

pub(crate) const VERSIONS: [&str; 3] = ["1.0", "1.1", "1.2"];
pub(crate) const HEADERS_MAX: usize = 100;
/// Ends each frame for the client. RabbitMQ adds the line feed too, and clients that read lines need it.
pub(crate) const END: &[u8] = b"\0\n";
const CONTENT_LENGTH: &str = "content-length";

#[derive(Debug)]
pub(crate) struct Frame<'a> {
    pub(crate) command: &'a str,
    /// Only the first of several headers with one name counts, and is kept.
    headers: Vec<(Cow<'a, str>, Cow<'a, str>)>,
    pub(crate) body: &'a [u8],
}

impl Frame<'_> {
    pub(crate) fn headers(&self) -> impl Iterator<Item = (&str, &str)> {
        self.headers.iter().map(|(name, value)| (&**name, &**value))
    }

    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        self.headers().find(|(own, _)| *own == name).map(|(_, value)| value)
    }

    pub(crate) fn flag(&self, name: &str) -> Result<Option<bool>, Error> {
        let parse = |text| parse_flag(text).ok_or_else(|| Error::invalid_header(name, "true or false"));
        self.header(name).map(parse).transpose()
    }

    pub(crate) fn number<T: FromStr>(&self, name: &str) -> Result<Option<T>, Error> {
        let invalid =
            |_| Error::invalid_header(name, &format!("an integer that fits {} bits", 8 * size_of::<T>()));
        self.header(name).map(|text| text.trim().parse().map_err(invalid)).transpose()
    }

    /// Returns a header that becomes a short string of AMQP.
    pub(crate) fn short(&self, name: &str) -> Result<Option<&str>, Error> {
        match self.header(name) {
            Some(text) if text.len() > 255 => Err(Error::invalid_header(name, "at most 255 bytes long")),
            text => Ok(text),
        }
    }
}

/// Finds the frames of a client. It remembers how far it has searched an incomplete one, so that the work stays linear.
#[derive(Debug)]
pub(crate) struct Parser {
    head_bytes_max: usize,
    frame_bytes_max: usize,
    /// STOMP 1.0 has no escapes, so a backslash may stand for itself. Its clients also put spaces after the colon.
    is_lenient: bool,
    searched: usize,
    /// The length of the command and the headers, and the declared length of the body.
    head: Option<(usize, Option<usize>)>,
}

impl Parser {
    pub(crate) fn new(head_bytes_max: usize, frame_bytes_max: usize, is_lenient: bool) -> Self {
        Self { head_bytes_max, frame_bytes_max, is_lenient, searched: 0, head: None }
    }

    /// Returns the number of bytes to consume, and their frame unless they are heart-beats. Consumes nothing while the frame is
    /// incomplete; the next call must begin with the same bytes then.
    pub(crate) fn next<'a>(&mut self, bytes: &'a [u8]) -> Result<(usize, Option<Frame<'a>>), Error> {
        let gap = bytes.iter().take_while(|byte| b"\r\n\0".contains(byte)).count();
        if gap > 0 {
            return Ok((gap, None));
        }
        let mut parsed = None;
        if self.head.is_none() {
            let Some(length) = self.find_head(bytes)? else { return Ok((0, None)) };
            let frame = parsed.insert(self.parse_head(&bytes[..length])?);
            let declared = if frame.command == "SEND" { frame.number(CONTENT_LENGTH)? } else { None };
            (self.head, self.searched) = (Some((length, declared)), length);
        }
        let Some((start, declared)) = self.head else { return Ok((0, None)) };
        let end = match declared {
            Some(length) => start.saturating_add(length),
            None => memchr(0, &bytes[self.searched..]).map_or(bytes.len(), |at| self.searched + at),
        };
        if end >= self.frame_bytes_max {
            let text = format!("the frame has more than {} bytes", self.frame_bytes_max);
            return Err(Error::new(
                "Frame too big",
                text + "; after the login, stomp.frame_bytes_max sets the limit",
            ));
        }
        match bytes.get(end) {
            None => {
                self.searched = bytes.len();
                Ok((0, None))
            }
            Some(0) => {
                (self.head, self.searched) = (None, 0);
                let frame = parsed.map_or_else(|| self.parse_head(&bytes[..start]), Ok)?;
                Ok((end + 1, Some(Frame { body: &bytes[start..end], ..frame })))
            }
            Some(_) => {
                Err(malformed("no NUL follows the body; content-length must count bytes, not characters"))
            }
        }
    }

    fn find_head(&mut self, bytes: &[u8]) -> Result<Option<usize>, Error> {
        let allowed = &bytes[..bytes.len().min(self.head_bytes_max)];
        let ends = memchr_iter(b'\n', &allowed[self.searched..]).map(|at| self.searched + at + 1);
        let found = ends
            .into_iter()
            .find(|end| matches!(allowed[..*end], [.., b'\n', b'\n'] | [.., b'\n', b'\r', b'\n']));
        self.searched = allowed.len();
        if found.is_none() && allowed.len() == self.head_bytes_max {
            return Err(Error::new(
                "Frame too big",
                format!("the headers have more than {} bytes", self.head_bytes_max),
            ));
        }
        Ok(found)
    }

    fn parse_head<'a>(&self, head: &'a [u8]) -> Result<Frame<'a>, Error> {
        let text = str::from_utf8(head).ok().filter(|text| !text.contains('\0'));
        let mut lines = text.ok_or_else(|| malformed("the headers must be UTF-8, without NUL"))?.lines();
        let mut frame =
            Frame { command: lines.next().unwrap_or_default(), headers: Vec::with_capacity(8), body: &[] };
        for (count, line) in lines.take_while(|line| !line.is_empty()).enumerate() {
            // The line is not quoted, because it may be a part of a password.
            let (name, value) = line.split_once(':').ok_or_else(|| malformed("a header has no colon"))?;
            if count == HEADERS_MAX {
                return Err(Error::new(
                    "Frame too big",
                    format!("the frame has more than {HEADERS_MAX} headers"),
                ));
            }
            let name = self.unescape(name)?;
            if frame.header(&name).is_none() {
                let value = if self.is_lenient { value.trim_start_matches(' ') } else { value };
                frame.headers.push((name, self.unescape(value)?));
            }
        }
        Ok(frame)
    }

    fn unescape<'a>(&self, mut text: &'a str) -> Result<Cow<'a, str>, Error> {
        let mut plain = String::new();
        while let Some((before, after)) = text.split_once('\\') {
            let (character, length) = match after.as_bytes().first() {
                Some(b'n') => ('\n', 1),
                Some(b'r') => ('\r', 1),
                Some(b'c') => (':', 1),
                Some(b'\\') => ('\\', 1),
                _ if self.is_lenient => ('\\', 0),
                _ => return Err(malformed(r"a header has a backslash that is not part of \n, \r, \c or \\")),
            };
            plain.push_str(before);
            plain.push(character);
            text = &after[length..];
        }
        Ok(if plain.is_empty() { Cow::Borrowed(text) } else { Cow::Owned(plain + text) })
    }
}

fn malformed(text: &str) -> Error {
    Error::new("Invalid frame", text)
}

pub(crate) fn encode<'a>(
    command: &str,
    headers: impl IntoIterator<Item = (&'a str, &'a str)>,
    body: &[u8],
) -> Vec<u8> {
    let mut out = [command.as_bytes(), b"\n"].concat();
    headers.into_iter().for_each(|(name, value)| put_header(&mut out, name.as_bytes(), value.as_bytes()));
    end_head(&mut out, body.len() as u64);
    out.extend_from_slice(body);
    out.extend_from_slice(END);
    out
}

/// Leaves out a header with NUL. There is no escape for it, and a client could take the rest for another frame.
pub(crate) fn put_header(out: &mut Vec<u8>, name: &[u8], value: &[u8]) {
    if name.contains(&0) || value.contains(&0) {
        return;
    }
    for (text, end) in [(name, b':'), (value, b'\n')] {
        for byte in text {
            match byte {
                b'\n' => out.extend(br"\n"),
                b'\r' => out.extend(br"\r"),
                b':' => out.extend(br"\c"),
                b'\\' => out.extend(br"\\"),
                byte => out.push(*byte),
            }
        }
        out.push(end);
    }
}

pub(crate) fn end_head(out: &mut Vec<u8>, body_bytes: u64) {
    if body_bytes > 0 {
        put_header(out, CONTENT_LENGTH.as_bytes(), body_bytes.to_string().as_bytes());
    }
    out.push(b'\n');
}

/// Returns the length of the frame or heart-beat at the start of a translator's output, once its headers are complete.
#[must_use]
pub fn output_length(output: &[u8]) -> Option<usize> {
    if output.first() == Some(&b'\n') {
        return Some(1);
    }
    let head = &output[..memmem::find(output, b"\n\n")?];
    let last = head.rsplit(|byte| *byte == b'\n').next().and_then(|line| str::from_utf8(line).ok());
    let body_bytes = last.and_then(|line| line.strip_prefix(CONTENT_LENGTH)?.strip_prefix(':')?.parse().ok());
    Some(head.len() + 2 + body_bytes.unwrap_or(0) + END.len())
}
