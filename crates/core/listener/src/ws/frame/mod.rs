//! Decodes WebSocket frames from clients in place, and encodes headers for frames to clients
//! (RFC 6455 section 5). It does no I/O.

use std::ops::ControlFlow;

/// Maximum payload size of a control frame.
const MAX_CONTROL_PAYLOAD_BYTES: usize = 125;

// The first byte of a frame header (section 5.2).
const FINAL_BIT: u8 = 0x80;
const RESERVED_BITS: u8 = 0x70;
const OPCODE_BITS: u8 = 0x0F;

// The second byte.
const MASKED_BIT: u8 = 0x80;
const LENGTH_BITS: u8 = 0x7F;
/// This value in the length bits means that the actual length follows as a 16-bit number.
const LENGTH_16: u8 = 126;
/// This value in the length bits means that the actual length follows as a 64-bit number.
const LENGTH_64: u8 = 127;

/// Close codes (section 7.4.1).
pub(super) mod code {
    pub(crate) const NORMAL: u16 = 1000;
    pub(crate) const PROTOCOL: u16 = 1002;
    pub(crate) const UNSUPPORTED: u16 = 1003;
    pub(crate) const TOO_BIG: u16 = 1009;
}

mod opcode {
    pub(super) const CONTINUATION: u8 = 0;
    pub(super) const TEXT: u8 = 1;
    pub(super) const BINARY: u8 = 2;
    pub(super) const CLOSE: u8 = 8;
    pub(super) const PING: u8 = 9;
    pub(super) const PONG: u8 = 10;
}

/// Why the client will send no more data.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum CloseCause {
    /// The client has sent a close frame. Contains the payload for the response.
    Closed(Vec<u8>),
    /// The client has violated the protocol. Contains the close code to send.
    Error(u16),
}

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct DecodeOutcome {
    /// Number of payload bytes from data frames. They are now at the start of the input.
    pub(super) payload_len: usize,
    /// The payload of the last ping. Earlier pings need no response (section 5.5.3).
    pub(super) ping: Option<Vec<u8>>,
    /// If set, the rest of the input was ignored.
    pub(super) close_cause: Option<CloseCause>,
}

/// Decodes frames. It buffers only frame headers and the payloads of control frames.
#[derive(Debug)]
pub(super) struct Decoder {
    pub(super) max_payload_bytes: u64,
    /// The header of the current frame: two bytes, up to eight for the length, and four for the
    /// mask.
    head: [u8; 14],
    /// Number of bytes in `head` while the header is incomplete, and 0 once it is complete.
    head_len: usize,
    /// Payload bytes of the current frame that have not arrived yet. `None` while the header is
    /// incomplete.
    payload_left: Option<u64>,
    mask: [u8; 4],
    /// Index of the next byte in `mask`.
    mask_at: usize,
    /// Whether the last data frame was a fragment, and the message continues.
    in_message: bool,
    /// The payload of the current frame so far, if it is a control frame.
    control: Vec<u8>,
}

impl Decoder {
    pub(super) fn new(max_payload_bytes: u64) -> Self {
        Self {
            max_payload_bytes,
            head: [0; 14],
            head_len: 0,
            payload_left: None,
            mask: [0; 4],
            mask_at: 0,
            in_message: false,
            control: Vec::new(),
        }
    }

    /// Decodes the next bytes of the stream, and moves the payload to the start of `bytes`.
    pub(super) fn decode(&mut self, bytes: &mut [u8]) -> DecodeOutcome {
        let mut decoded = DecodeOutcome::default();
        let mut offset = 0;
        while offset < bytes.len() || self.payload_left == Some(0) {
            let result = match self.payload_left {
                None => self.decode_head_byte(bytes[offset]).map_continue(|()| 1),
                Some(left) => self.decode_payload(bytes, offset, left, &mut decoded),
            };
            match result {
                ControlFlow::Continue(consumed) => offset += consumed,
                ControlFlow::Break(cause) => {
                    decoded.close_cause = Some(cause);
                    break;
                }
            }
        }
        decoded
    }

    fn opcode(&self) -> u8 {
        self.head[0] & OPCODE_BITS
    }

    fn decode_head_byte(&mut self, byte: u8) -> ControlFlow<CloseCause> {
        self.head[self.head_len] = byte;
        self.head_len += 1;
        if self.head_len < 2 {
            return ControlFlow::Continue(());
        }
        let head = &self.head;
        if self.head_len == 2 {
            check_first_bytes(head[0], head[1], self.in_message)?;
        }
        let (length_bytes, short_length) = match head[1] & LENGTH_BITS {
            LENGTH_16 => (2, 0),
            LENGTH_64 => (8, 0),
            short_length => (0, u64::from(short_length)),
        };
        if self.head_len < 2 + length_bytes {
            return ControlFlow::Continue(());
        }
        let long_length = head[2..2 + length_bytes].iter();
        let length = short_length + long_length.fold(0, |sum, byte| sum << 8 | u64::from(*byte));
        // The length must use its shortest encoding, and its highest bit must be 0.
        let is_overlong = length_bytes == 2 && length < 126 || length_bytes == 8 && length < 65_536;
        if is_overlong || length >> 63 == 1 {
            return ControlFlow::Break(CloseCause::Error(code::PROTOCOL));
        }
        if length > self.max_payload_bytes {
            return ControlFlow::Break(CloseCause::Error(code::TOO_BIG));
        }
        let mask_start = 2 + length_bytes;
        if self.head_len == mask_start + self.mask.len() {
            self.mask.copy_from_slice(&head[mask_start..self.head_len]);
            self.payload_left = Some(length);
            self.mask_at = 0;
            self.head_len = 0;
        }
        ControlFlow::Continue(())
    }

    /// Decodes payload that starts at `bytes[offset]`. Returns the number of decoded bytes.
    fn decode_payload(
        &mut self,
        bytes: &mut [u8],
        offset: usize,
        left: u64,
        decoded: &mut DecodeOutcome,
    ) -> ControlFlow<CloseCause, usize> {
        let taken = usize::try_from(left).unwrap_or(usize::MAX).min(bytes.len() - offset);
        let payload = &mut bytes[offset..offset + taken];
        unmask(payload, self.mask, self.mask_at);
        self.mask_at = (self.mask_at + taken) % 4;
        let is_data_frame = self.opcode() < opcode::CLOSE;
        if is_data_frame {
            bytes.copy_within(offset..offset + taken, decoded.payload_len);
            decoded.payload_len += taken;
        } else {
            self.control.extend_from_slice(payload);
        }
        let left = left - taken as u64;
        self.payload_left = Some(left);
        if left == 0 {
            self.payload_left = None;
            self.end_frame(decoded)?;
        }
        ControlFlow::Continue(taken)
    }

    fn end_frame(&mut self, decoded: &mut DecodeOutcome) -> ControlFlow<CloseCause> {
        let is_final = self.head[0] & FINAL_BIT != 0;
        match self.opcode() {
            opcode::CLOSE => {
                return ControlFlow::Break(parse_close(std::mem::take(&mut self.control)));
            }
            opcode::PING => decoded.ping = Some(std::mem::take(&mut self.control)),
            opcode::PONG => self.control = Vec::new(),
            _ => self.in_message = !is_final,
        }
        ControlFlow::Continue(())
    }
}

/// Checks the flags and the opcode of a frame, and its size if it is a control frame.
fn check_first_bytes(first: u8, second: u8, in_message: bool) -> ControlFlow<CloseCause> {
    let is_final = first & FINAL_BIT != 0;
    let reserved = first & RESERVED_BITS;
    let is_valid_control =
        is_final && usize::from(second & LENGTH_BITS) <= MAX_CONTROL_PAYLOAD_BYTES;
    let error = match first & OPCODE_BITS {
        // There are no extensions, and clients must mask their frames.
        _ if reserved != 0 || second & MASKED_BIT == 0 => Some(code::PROTOCOL),
        opcode::BINARY if !in_message => None,
        opcode::CONTINUATION if in_message => None,
        // MQTT allows only binary frames (MQTT-6.0.0-1).
        opcode::TEXT if !in_message => Some(code::UNSUPPORTED),
        opcode::CLOSE | opcode::PING | opcode::PONG if is_valid_control => None,
        _ => Some(code::PROTOCOL),
    };
    match error {
        Some(code) => ControlFlow::Break(CloseCause::Error(code)),
        None => ControlFlow::Continue(()),
    }
}

/// Validates the payload of a close frame. The response echoes its close code.
fn parse_close(payload: Vec<u8>) -> CloseCause {
    match payload.as_slice() {
        [] => CloseCause::Closed(Vec::new()),
        [high, low, ..] => {
            let code = u16::from_be_bytes([*high, *low]);
            // The other codes are reserved, or must not be sent (section 7.4).
            let is_valid_code = matches!(code, 1000..=1003 | 1007..=1014 | 3000..=4999);
            let is_valid_reason = std::str::from_utf8(&payload[2..]).is_ok();
            if is_valid_code && is_valid_reason {
                CloseCause::Closed(vec![*high, *low])
            } else {
                CloseCause::Error(code::PROTOCOL)
            }
        }
        [_] => CloseCause::Error(code::PROTOCOL),
    }
}

/// XORs `bytes` with the mask, starting at `mask[offset]`, eight bytes at a time.
fn unmask(bytes: &mut [u8], mut mask: [u8; 4], offset: usize) {
    mask.rotate_left(offset);
    let [a, b, c, d] = mask;
    let mask_twice = u64::from_ne_bytes([a, b, c, d, a, b, c, d]);
    let (chunks, rest) = bytes.as_chunks_mut::<8>();
    for chunk in chunks {
        *chunk = (u64::from_ne_bytes(*chunk) ^ mask_twice).to_ne_bytes();
    }
    for (byte, mask) in rest.iter_mut().zip(mask.iter().cycle()) {
        *byte ^= mask;
    }
}

/// The header of an unmasked binary frame that contains a whole message, and the header's length.
pub(super) fn binary_head(length: usize) -> ([u8; 10], usize) {
    let mut head = [0; 10];
    head[0] = FINAL_BIT | opcode::BINARY;
    let used = if length < 126 {
        head[1] = length as u8;
        2
    } else if let Ok(short) = u16::try_from(length) {
        head[1] = LENGTH_16;
        head[2..4].copy_from_slice(&short.to_be_bytes());
        4
    } else {
        head[1] = LENGTH_64;
        head[2..10].copy_from_slice(&(length as u64).to_be_bytes());
        10
    };
    (head, used)
}

/// Encodes a control frame. `payload` always fits: it is a close code or the payload of a ping.
fn control(opcode: u8, payload: &[u8]) -> Vec<u8> {
    let payload = &payload[..payload.len().min(MAX_CONTROL_PAYLOAD_BYTES)];
    [&[FINAL_BIT | opcode, payload.len() as u8], payload].concat()
}

pub(super) fn pong(payload: &[u8]) -> Vec<u8> {
    control(opcode::PONG, payload)
}

pub(super) fn close(payload: &[u8]) -> Vec<u8> {
    control(opcode::CLOSE, payload)
}

#[cfg(test)]
mod tests;
