//! Compressed payloads, as Eclipse Tahu and Ignition write them: the `body` of an outer payload holds
//! the real one, and the metric `algorithm` says how.

use std::borrow::Cow;
use std::io::Read;

use flate2::bufread::{DeflateDecoder, MultiGzDecoder, ZlibDecoder};

use crate::protobuf::DecodeError;
use crate::wire::{Field, fields};

const COMPRESSED: &[u8] = b"SPBV1.0_COMPRESSED";

pub(super) fn is_compressed(payload: &[u8]) -> bool {
    all_bytes(payload, 4).last() == Some(COMPRESSED)
}

/// Returns the real payload, which is expanded only once. Blocks.
pub(crate) fn expand(payload: &[u8], max_bytes: usize) -> Result<Cow<'_, [u8]>, DecodeError> {
    if !is_compressed(payload) {
        return Ok(payload.into());
    }
    let body = all_bytes(payload, 5).last().unwrap_or_default();
    let is_algorithm = |metric: &&[u8]| all_bytes(metric, 1).any(|name| name == b"algorithm");
    let algorithm =
        all_bytes(payload, 2).find(is_algorithm).and_then(|it| all_bytes(it, 15).last());
    let algorithm = String::from_utf8_lossy(algorithm.unwrap_or(b"DEFLATE"));
    let decoder: Box<dyn Read + '_> = match algorithm.to_ascii_uppercase().as_str() {
        "GZIP" => Box::new(MultiGzDecoder::new(body)),
        "DEFLATE" if has_zlib_header(body) => Box::new(ZlibDecoder::new(body)),
        "DEFLATE" => Box::new(DeflateDecoder::new(body)),
        _ => return Err(DecodeError::Other(format!("unknown compression {algorithm:?}"))),
    };
    let mut expanded = Vec::new();
    let read = decoder.take(max_bytes as u64 + 1).read_to_end(&mut expanded);
    match read.map_err(|error| DecodeError::Other(format!("cannot expand the body: {error}")))? {
        bytes if bytes > max_bytes => Err(DecodeError::TooLarge),
        _ => Ok(expanded.into()),
    }
}

/// See RFC 1950, section 2.2. Java writes this header, and .NET's `DeflateStream` does not.
fn has_zlib_header(body: &[u8]) -> bool {
    body.first_chunk()
        .is_some_and(|it| it[0] & 0x0F == 8 && u16::from_be_bytes(*it).is_multiple_of(31))
}

/// The strings, bytes or messages in the field with this number.
fn all_bytes(message: &[u8], wanted: u32) -> impl Iterator<Item = &[u8]> {
    fields(message).filter_map(move |(number, field)| {
        let Field::Bytes(bytes) = field else { return None };
        (number == wanted).then_some(bytes)
    })
}
