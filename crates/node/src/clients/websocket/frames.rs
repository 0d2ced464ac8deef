//! WebSocket frames as received by a server (RFC 6455, section 5). Payload is decoded in place as it arrives,
//! so the size of a message does not matter.

/// Maximum size of a frame header from a client: two bytes, length and mask.
const HEADER_BYTES_MAX: usize = 14;
/// Maximum payload of a control frame.
const CONTROL_BYTES_MAX: u64 = 125;

const CONTINUATION: u8 = 0;
const TEXT: u8 = 1;
const BINARY: u8 = 2;
const CLOSE: u8 = 8;
const PING: u8 = 9;
const PONG: u8 = 10;

const FINAL_FRAME: u8 = 0x80;
const RESERVED_BITS: u8 = 0x70;
const MASKED: u8 = 0x80;

/// Status codes of a close frame.
pub(super) const NORMAL_CLOSURE: u16 = 1000;
const PROTOCOL_ERROR: u16 = 1002;
const UNSUPPORTED_DATA: u16 = 1003;

/// Reason to close the connection because of a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FrameError {
    pub(super) code: u16,
    pub(super) text: &'static str,
}

/// Extracts the payload of messages from received bytes.
#[derive(Debug, Default)]
pub struct FrameDecoder {
    /// Header of the current frame, as far as it was received.
    header: Vec<u8>,
    opcode: u8,
    /// Payload of the current frame that is still missing.
    missing_bytes: u64,
    /// Rotated, so that its first byte applies to the next one of the payload.
    mask: [u8; 4],
    /// More frames of the current message follow.
    is_in_message: bool,
    /// Payload of the current control frame.
    control: Vec<u8>,
    /// Payload of the latest ping that was not answered yet.
    pub(super) ping: Option<Vec<u8>>,
    /// The client has sent a close frame. Nothing follows it.
    pub(super) is_closed: bool,
    accepts_text: bool,
}

impl FrameDecoder {
    pub(super) fn new(accepts_text: bool) -> Self {
        Self { accepts_text, ..Self::default() }
    }

    /// Replaces received bytes by the payload that they contain. Returns its length.
    ///
    /// # Errors
    /// If a frame is invalid, or has text where that is not accepted. Do not call it again afterwards.
    pub fn decode(&mut self, bytes: &mut [u8]) -> Result<usize, FrameError> {
        let (mut read, mut written) = (0, 0);
        while let Some(received) = bytes.get_mut(read..).filter(|rest| !rest.is_empty() && !self.is_closed) {
            if self.missing_bytes == 0 {
                self.header.push(received[0]);
                read += 1;
                self.begin_frame_if_complete()?;
                continue;
            }
            let length = received.len().min(usize::try_from(self.missing_bytes).unwrap_or(usize::MAX));
            unmask(&mut received[..length], &mut self.mask);
            if is_control(self.opcode) {
                self.control.extend_from_slice(&received[..length]);
            } else {
                bytes.copy_within(read..read + length, written);
                written += length;
            }
            read += length;
            self.missing_bytes -= length as u64;
            self.end_frame_if_complete();
        }
        Ok(written)
    }

    fn begin_frame_if_complete(&mut self) -> Result<(), FrameError> {
        let [first, second, rest @ ..] = &self.header[..] else { return Ok(()) };
        if second & MASKED == 0 {
            return Err(protocol_error("frames of clients must be masked"));
        }
        let length_bytes = match second & !MASKED {
            126 => 2,
            127 => 8,
            _ => 0,
        };
        let Some((length, mask)) = rest.split_at_checked(length_bytes) else { return Ok(()) };
        let Ok(mask) = mask.try_into() else { return Ok(()) };
        let length = match length_bytes {
            0 => u64::from(second & !MASKED),
            _ => length.iter().fold(0, |length, byte| length << 8 | u64::from(*byte)),
        };
        let first = *first;
        (self.opcode, self.missing_bytes, self.mask) = (first & 0x0f, length, mask);
        self.header.clear();
        self.check_frame(first & FINAL_FRAME != 0, first & RESERVED_BITS)?;
        self.end_frame_if_complete();
        Ok(())
    }

    fn check_frame(&mut self, is_final: bool, reserved_bits: u8) -> Result<(), FrameError> {
        let is_valid = match self.opcode {
            TEXT if !self.accepts_text => {
                return Err(FrameError { code: UNSUPPORTED_DATA, text: "send binary messages" });
            }
            CONTINUATION => self.is_in_message,
            TEXT | BINARY => !self.is_in_message,
            CLOSE | PING | PONG => is_final && self.missing_bytes <= CONTROL_BYTES_MAX,
            _ => false,
        };
        if !is_valid || reserved_bits != 0 {
            return Err(protocol_error("invalid frame"));
        }
        if !is_control(self.opcode) {
            self.is_in_message = !is_final;
        }
        Ok(())
    }

    fn end_frame_if_complete(&mut self) {
        if self.missing_bytes > 0 {
            return;
        }
        let control = std::mem::take(&mut self.control);
        match self.opcode {
            PING => self.ping = Some(control),
            CLOSE => self.is_closed = true,
            _ => {}
        }
    }
}

fn is_control(opcode: u8) -> bool {
    opcode >= CLOSE
}

fn protocol_error(text: &'static str) -> FrameError {
    FrameError { code: PROTOCOL_ERROR, text }
}

/// Removes the mask and rotates it for the following bytes.
fn unmask(bytes: &mut [u8], mask: &mut [u8; 4]) {
    let word = u32::from_ne_bytes(*mask);
    let (words, rest) = bytes.as_chunks_mut::<4>();
    words.iter_mut().for_each(|bytes| *bytes = (u32::from_ne_bytes(*bytes) ^ word).to_ne_bytes());
    rest.iter_mut().zip(*mask).for_each(|(byte, mask)| *byte ^= mask);
    mask.rotate_left(rest.len());
}

/// Encodes a binary message.
pub(super) fn encode_binary(payload: &[u8], out: &mut Vec<u8>) {
    encode(BINARY, payload, out);
}

/// Encodes a text message if the payload is UTF-8, and otherwise a binary one.
pub(super) fn encode_text_or_binary(payload: &[u8], out: &mut Vec<u8>) {
    encode(if str::from_utf8(payload).is_ok() { TEXT } else { BINARY }, payload, out);
}

/// Encodes a part of a binary message.
pub(super) fn encode_fragment(payload: &[u8], is_first: bool, is_last: bool, out: &mut Vec<u8>) {
    let start = out.len();
    encode(if is_first { BINARY } else { CONTINUATION }, payload, out);
    if !is_last {
        out[start] &= !FINAL_FRAME;
    }
}

/// Encodes the answer to a ping.
pub(super) fn encode_pong(payload: &[u8], out: &mut Vec<u8>) {
    encode(PONG, payload, out);
}

/// Encodes a close frame.
pub(super) fn encode_close(FrameError { code, text }: FrameError, out: &mut Vec<u8>) {
    encode(CLOSE, &[&code.to_be_bytes(), text.as_bytes()].concat(), out);
}

fn encode(opcode: u8, payload: &[u8], out: &mut Vec<u8>) {
    out.reserve(payload.len() + HEADER_BYTES_MAX);
    out.push(FINAL_FRAME | opcode);
    match (u8::try_from(payload.len()), u16::try_from(payload.len())) {
        (Ok(length @ 0..=125), _) => out.push(length),
        (_, Ok(length)) => {
            out.push(126);
            out.extend(length.to_be_bytes());
        }
        _ => {
            out.push(127);
            out.extend((payload.len() as u64).to_be_bytes());
        }
    }
    out.extend_from_slice(payload);
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Encodes a frame as a client does.
    fn frame(first: u8, payload: &[u8], mask: [u8; 4]) -> Vec<u8> {
        let mut out = Vec::new();
        encode(first & 0x0f, payload, &mut out);
        out[0] = first;
        out[1] |= MASKED;
        let at = out.len() - payload.len();
        out.splice(at..at, mask);
        let mut mask = mask;
        unmask(&mut out[at + 4..], &mut mask);
        out
    }

    fn length() -> impl Strategy<Value = usize> {
        prop::sample::select(vec![0, 1, 125, 126, 1000, 65_535, 65_536])
    }

    fn decode_at_once(mut bytes: Vec<u8>) -> Result<Vec<u8>, FrameError> {
        let length = FrameDecoder::default().decode(&mut bytes)?;
        bytes.truncate(length);
        Ok(bytes)
    }

    proptest! {
        #[test]
        fn payload_arrives_however_it_is_divided(
            messages in prop::collection::vec((length(), 1..5_usize, any::<[u8; 4]>()), 0..4),
            read_bytes in prop::sample::select(vec![1, 2, 3, 7, 1000, 5_000_000]),
        ) {
            let (mut sent, mut expected) = (Vec::new(), Vec::new());
            for (length, frames, mask) in messages {
                let payload: Vec<_> = (0..length).map(|at| u8::try_from(at % 251).unwrap()).collect();
                expected.extend_from_slice(&payload);
                for (number, part) in payload.chunks(length / frames + 1).enumerate() {
                    let is_last = (number + 1) * (length / frames + 1) >= length;
                    let first = if number == 0 { BINARY } else { CONTINUATION };
                    sent.extend(frame(first | if is_last { FINAL_FRAME } else { 0 }, part, mask));
                    sent.extend(frame(FINAL_FRAME | PING, b"between the frames", mask));
                }
            }
            let mut decoder = FrameDecoder::default();
            let mut found = Vec::new();
            for part in sent.chunks_mut(read_bytes) {
                let length = decoder.decode(part).unwrap();
                found.extend_from_slice(&part[..length]);
            }
            prop_assert!(found == expected);
            prop_assert_eq!(decoder.ping.is_some(), !sent.is_empty());
            prop_assert!(decoder.header.capacity() <= 2 * HEADER_BYTES_MAX);
        }

        #[test]
        fn any_bytes_are_decoded_without_a_panic(mut bytes in prop::collection::vec(any::<u8>(), 0..300)) {
            let length = bytes.len();
            let decoded = FrameDecoder::default().decode(&mut bytes);
            prop_assert!(decoded.is_err() || decoded.is_ok_and(|count| count <= length));
        }
    }

    #[test]
    fn invalid_frames_are_rejected() {
        let long = [0; 126];
        let cases: [(&[u8], u16); 7] = [
            (&frame(FINAL_FRAME | TEXT, b"text", [1; 4]), UNSUPPORTED_DATA),
            (&frame(FINAL_FRAME | CONTINUATION, b"x", [1; 4]), PROTOCOL_ERROR),
            (&frame(FINAL_FRAME | 3, b"x", [1; 4]), PROTOCOL_ERROR),
            (&frame(FINAL_FRAME | 0x40 | BINARY, b"x", [1; 4]), PROTOCOL_ERROR),
            (&frame(FINAL_FRAME | PING, &long, [1; 4]), PROTOCOL_ERROR),
            (&frame(PING, b"x", [1; 4]), PROTOCOL_ERROR),
            (&[FINAL_FRAME | BINARY, 1, 0], PROTOCOL_ERROR),
        ];
        for (bytes, code) in cases {
            assert_eq!(decode_at_once(bytes.to_vec()).map_err(|error| error.code), Err(code), "{bytes:?}");
        }
        let interrupted = [frame(BINARY, b"x", [1; 4]), frame(BINARY, b"x", [1; 4])].concat();
        assert!(decode_at_once(interrupted).is_err());
    }

    #[test]
    fn nothing_is_read_after_a_close_frame() {
        let mask = [9, 8, 7, 6];
        let sent = [BINARY, CLOSE, BINARY].map(|opcode| frame(FINAL_FRAME | opcode, b"\x03\xe8", mask));
        assert_eq!(decode_at_once(sent.concat()).as_deref(), Ok(&b"\x03\xe8"[..]));
    }

    #[test]
    fn lengths_are_encoded_as_short_as_possible() {
        for (length, header) in [
            (0, vec![0x82, 0]),
            (125, vec![0x82, 125]),
            (126, vec![0x82, 126, 0, 126]),
            (255, vec![0x82, 126, 0, 255]),
            (65_535, vec![0x82, 126, 255, 255]),
            (65_536, vec![0x82, 127, 0, 0, 0, 0, 0, 1, 0, 0]),
        ] {
            let mut out = Vec::new();
            encode_binary(&vec![0; length], &mut out);
            assert_eq!(out[..out.len() - length], header);
        }
    }
}
