//! The client side of a WebSocket: the upgrade, and frames. Payloads are decoded in place. A
//! WebSocket library would copy each received message, and the generator usually shares the CPU
//! with the broker that it measures. Outgoing frames use the masking key 0, so the generator can
//! skip masking, while the broker still has to unmask them.

use std::io;

const OPCODE_CONTINUATION: u8 = 0;
const OPCODE_BINARY: u8 = 2;
const OPCODE_CLOSE: u8 = 8;
const OPCODE_PING: u8 = 9;
const OPCODE_PONG: u8 = 10;
/// A flag in the first byte of a frame, next to the opcode: this frame completes its message.
const FIN: u8 = 0x80;
/// A flag in the second byte of a frame: the payload is masked. The other bits of that byte hold
/// the payload length, or 126 or 127 if the length follows in 2 or 8 bytes.
const MASKED: u8 = 0x80;
/// A close frame with code 1000 (normal closure).
pub(super) const CLOSE: [u8; 8] = [FIN | OPCODE_CLOSE, MASKED | 2, 0, 0, 0, 0, 0x03, 0xE8];
/// Maximum size of the response to the upgrade request.
const MAX_RESPONSE_BYTES: usize = 16 * 1024;

/// Returns a buffer that starts with the header of a binary frame with `length` payload bytes, and
/// the size of this header. The header ends with the four bytes of the masking key.
pub(super) fn header(length: usize) -> ([u8; 14], usize) {
    let mut header = [0; 14];
    header[0] = FIN | OPCODE_BINARY;
    if length < 126 {
        header[1] = MASKED | length as u8;
        (header, 6)
    } else if let Ok(short) = u16::try_from(length) {
        header[1] = MASKED | 126;
        header[2..4].copy_from_slice(&short.to_be_bytes());
        (header, 8)
    } else {
        header[1] = MASKED | 127;
        header[2..10].copy_from_slice(&(length as u64).to_be_bytes());
        (header, 14)
    }
}

#[derive(Debug)]
enum WebSocketStage {
    /// Waiting for the response to the upgrade request. Holds the bytes received so far.
    Upgrade(Vec<u8>),
    /// The bytes of a frame header that have arrived so far, and their number. The broker sends no
    /// masking key, so a header has at most 10 bytes.
    Header([u8; 10], usize),
    /// The number of remaining payload bytes of a data frame.
    Payload(u64),
    /// The number of remaining payload bytes of a ping, and the payload received so far.
    Ping(u64, Vec<u8>),
    /// The number of remaining payload bytes of a pong, which is ignored.
    Skip(u64),
}

#[derive(Debug)]
pub(super) struct WsLayer {
    request: Vec<u8>,
    stage: WebSocketStage,
    pongs: Vec<u8>,
}

fn invalid(text: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, text.into())
}

impl WsLayer {
    pub(super) fn new(request: &str) -> WsLayer {
        let request = request.as_bytes().to_vec();
        WsLayer { request, stage: WebSocketStage::Upgrade(Vec::new()), pongs: Vec::new() }
    }

    /// Returns the upgrade request.
    pub(super) fn take_request(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.request)
    }

    pub(super) fn is_handshake_complete(&self) -> bool {
        !matches!(self.stage, WebSocketStage::Upgrade(_))
    }

    /// Returns the frames that respond to pings.
    pub(super) fn take_pongs(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.pongs)
    }

    /// Moves the payload of binary frames to the start of `bytes`, and returns its length.
    pub(super) fn decode(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        let mut offset = 0;
        let mut filled = 0;
        while offset < bytes.len() {
            let rest = bytes.len() - offset;
            match &mut self.stage {
                WebSocketStage::Upgrade(response) => {
                    response.push(bytes[offset]);
                    offset += 1;
                    if response.ends_with(b"\r\n\r\n") {
                        let accepted = response.starts_with(b"HTTP/1.1 101");
                        if !accepted {
                            return Err(invalid(format!(
                                "WebSocket upgrade failed: {}",
                                String::from_utf8_lossy(response)
                                    .lines()
                                    .next()
                                    .unwrap_or_default()
                            )));
                        }
                        self.stage = WebSocketStage::Header([0; 10], 0);
                    } else if response.len() > MAX_RESPONSE_BYTES {
                        return Err(invalid("the response to the WebSocket upgrade is too long"));
                    }
                }
                WebSocketStage::Header(header, length) => {
                    header[*length] = bytes[offset];
                    *length += 1;
                    offset += 1;
                    if let Some(stage) = frame_stage(&header[..*length])? {
                        self.stage = stage;
                    }
                }
                WebSocketStage::Payload(left) => {
                    let taken = rest.min(*left as usize);
                    bytes.copy_within(offset..offset + taken, filled);
                    (offset, filled, *left) =
                        (offset + taken, filled + taken, *left - taken as u64);
                }
                WebSocketStage::Ping(left, data) => {
                    let taken = rest.min(*left as usize);
                    data.extend_from_slice(&bytes[offset..offset + taken]);
                    (offset, *left) = (offset + taken, *left - taken as u64);
                }
                WebSocketStage::Skip(left) => {
                    let taken = rest.min(*left as usize);
                    (offset, *left) = (offset + taken, *left - taken as u64);
                }
            }
            self.finish_frame_if_complete();
        }
        Ok(filled)
    }

    fn finish_frame_if_complete(&mut self) {
        match &self.stage {
            WebSocketStage::Ping(0, data) => {
                self.pongs.extend([FIN | OPCODE_PONG, MASKED | data.len() as u8, 0, 0, 0, 0]);
                self.pongs.extend_from_slice(data);
            }
            WebSocketStage::Payload(0) | WebSocketStage::Skip(0) => {}
            WebSocketStage::Upgrade(_)
            | WebSocketStage::Header(..)
            | WebSocketStage::Payload(_)
            | WebSocketStage::Ping(..)
            | WebSocketStage::Skip(_) => return,
        }
        self.stage = WebSocketStage::Header([0; 10], 0);
    }
}

/// Returns the stage after a frame header, or `None` if the header is incomplete.
fn frame_stage(header: &[u8]) -> io::Result<Option<WebSocketStage>> {
    let [first, second, lengths @ ..] = header else { return Ok(None) };
    let left = match (second, lengths) {
        (126, [high, low]) => u64::from(u16::from_be_bytes([*high, *low])),
        (127, lengths) if let Some(bytes) = lengths.first_chunk() => u64::from_be_bytes(*bytes),
        (126 | 127, _) => return Ok(None),
        (short @ 0..126, _) => u64::from(*short),
        (128.., _) => return Err(invalid("the broker sent a masked frame")),
    };
    match first & 0x0F {
        OPCODE_CONTINUATION | OPCODE_BINARY => Ok(Some(WebSocketStage::Payload(left))),
        OPCODE_CLOSE => Err(invalid("the broker closed the WebSocket")),
        OPCODE_PING if left < 126 => Ok(Some(WebSocketStage::Ping(left, Vec::new()))),
        OPCODE_PONG => Ok(Some(WebSocketStage::Skip(left))),
        other => Err(invalid(format!("unexpected frame with opcode {other}"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decode_in_pieces(bytes: &[u8], size: usize) -> (Vec<u8>, Vec<u8>) {
        let mut layer = WsLayer::new("");
        let (mut payload, mut pongs) = (Vec::new(), Vec::new());
        for piece in bytes.chunks(size) {
            let mut piece = piece.to_vec();
            let count = layer.decode(&mut piece).unwrap();
            payload.extend_from_slice(&piece[..count]);
            pongs.extend(layer.take_pongs());
        }
        assert!(layer.is_handshake_complete());
        (payload, pongs)
    }

    #[test]
    fn payloads_are_joined_and_pings_answered() {
        let long = [7; 300];
        let bytes = [
            b"HTTP/1.1 101 Switching Protocols\r\nUpgrade: websocket\r\n\r\n".as_slice(),
            // A message in two fragments, with a ping between them.
            &[0x02, 2, 1, 2, 0x89, 2, 8, 9, 0x80, 1, 3],
            &[0x82, 126, 1, 44],
            &long,
            // A pong, an empty message, an empty ping, and a message with a 64-bit length.
            &[0x8A, 1, 0, 0x82, 0, 0x89, 0, 0x82, 127, 0, 0, 0, 0, 0, 0, 0, 2, 5, 6],
        ]
        .concat();
        for size in [1, 2, 3, 7, 64, bytes.len()] {
            let (payload, sent) = decode_in_pieces(&bytes, size);
            assert_eq!(payload, [&[1, 2, 3][..], &long, &[5, 6]].concat(), "{size}");
            let pongs = [0x8A, 0x82, 0, 0, 0, 0, 8, 9, 0x8A, 0x80, 0, 0, 0, 0];
            assert_eq!(sent, pongs, "{size}");
        }
    }

    #[test]
    fn invalid_responses_and_frames_are_rejected() {
        let error = |bytes: &[u8]| WsLayer::new("").decode(&mut bytes.to_vec()).unwrap_err();
        let not_found = error(b"HTTP/1.1 404 Not Found\r\nServer: x\r\n\r\n");
        assert!(not_found.to_string().contains("404 Not Found"), "{not_found}");
        let open = b"HTTP/1.1 101 x\r\n\r\n".as_slice();
        // A masked frame, a text frame and a close frame.
        for frame in [[0x82, 0x81], [0x81, 1], [0x88, 0]] {
            error(&[open, &frame].concat());
        }
        error(&[b'x'; MAX_RESPONSE_BYTES + 1]);
    }

    #[test]
    fn headers_use_the_shortest_length_encoding() {
        let header = |length| {
            let (header, end) = header(length);
            header[..end].to_vec()
        };
        assert_eq!(header(125), [0x82, 0x80 | 125, 0, 0, 0, 0]);
        assert_eq!(header(126), [0x82, 0x80 | 126, 0, 126, 0, 0, 0, 0]);
        assert_eq!(header(65_535)[..4], [0x82, 0x80 | 126, 255, 255]);
        assert_eq!(header(65_536), [0x82, 0x80 | 127, 0, 0, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0]);
    }
}
