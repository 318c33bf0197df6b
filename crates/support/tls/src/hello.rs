//! Reads the parts of a ClientHello (RFC 8446 section 4.1.2) that rustls ignores, or does not expose
//! after an error. rustls still parses and validates the message itself.

use rustls::CipherSuite;

const HANDSHAKE_RECORD: usize = 22;
const CLIENT_HELLO: usize = 1;
const RANDOM_BYTES: usize = 32;
const TLS_1_2: usize = 0x0303;
/// RFC 6066 section 4.
const MAX_FRAGMENT_LENGTH: usize = 1;
/// RFC 8449.
const RECORD_SIZE_LIMIT: usize = 28;

#[derive(Debug, PartialEq, Eq)]
pub struct ClientHello {
    version: usize,
    cipher_suites: Vec<CipherSuite>,
    record_limit: Option<usize>,
}

impl ClientHello {
    /// `received` has the first bytes of a connection. The message may span several records.
    pub fn parse(received: &[u8]) -> Option<Self> {
        let mut records = Input(received);
        let mut joined = Vec::new();
        while let Some(fragment) = records.handshake_record() {
            joined.extend_from_slice(fragment.0);
        }
        let mut message = Input(&joined);
        message.number(1).filter(|kind| *kind == CLIENT_HELLO)?;
        let mut body = message.vector(3)?;
        let version = body.number(2)?;
        body.take(RANDOM_BYTES)?;
        let _session_id = body.vector(1)?;
        let (suites, _) = body.vector(2)?.0.as_chunks();
        let cipher_suites = suites.iter().map(|id| u16::from_be_bytes(*id).into()).collect();
        let _compression_methods = body.vector(1)?;
        Some(Self { version, cipher_suites, record_limit: body.vector(2).and_then(record_limit) })
    }

    pub fn predates_tls_1_2(&self) -> bool {
        self.version < TLS_1_2
    }

    pub fn offers(&self, suite: CipherSuite) -> bool {
        self.cipher_suites.contains(&suite)
    }

    /// The size of the largest record that the client can receive: at least 64 bytes. `None` if it
    /// accepts the usual 16 KiB.
    pub fn record_limit(&self) -> Option<usize> {
        self.record_limit
    }
}

fn record_limit(mut extensions: Input<'_>) -> Option<usize> {
    let extensions = std::iter::from_fn(|| Some((extensions.number(2)?, extensions.vector(2)?)));
    let limits = extensions.filter_map(|(id, mut value)| match (id, value.0) {
        (MAX_FRAGMENT_LENGTH, &[code @ 1..=4]) => Some(256 << code),
        (RECORD_SIZE_LIMIT, _) => value.number(2).filter(|bytes| (64..16_384).contains(bytes)),
        _ => None,
    });
    limits.min()
}

struct Input<'a>(&'a [u8]);

impl<'a> Input<'a> {
    fn take(&mut self, bytes: usize) -> Option<&'a [u8]> {
        self.0.split_off(..bytes)
    }

    fn number(&mut self, bytes: usize) -> Option<usize> {
        Some(self.take(bytes)?.iter().fold(0, |number, byte| number << 8 | usize::from(*byte)))
    }

    /// Reads a length, and then that many bytes.
    fn vector(&mut self, length_bytes: usize) -> Option<Self> {
        let length = self.number(length_bytes)?;
        self.take(length).map(Self)
    }

    fn handshake_record(&mut self) -> Option<Self> {
        self.number(1).filter(|kind| *kind == HANDSHAKE_RECORD)?;
        let _version = self.number(2)?;
        self.vector(2)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn records(extensions: &[u8], record_bytes: usize) -> Vec<u8> {
        let lists = [0, 0, 2, 0x13, 1, 1, 0, 0, extensions.len() as u8];
        let body = [&[3, 3][..], &[7; RANDOM_BYTES], &lists, extensions].concat();
        let message = [&[1, 0, 0, body.len() as u8], &body[..]].concat();
        let record = |part: &[u8]| [&[22, 3, 1, 0, part.len() as u8], part].concat();
        message.chunks(record_bytes).flat_map(record).collect()
    }

    #[test]
    fn the_smallest_valid_limit_is_found_in_any_number_of_records() {
        let cases: [(&[u8], _); 7] = [
            (&[], None),
            (&[0, 23, 0, 0, 0, 1, 0, 1, 1], Some(512)),
            (&[0, 1, 0, 1, 4], Some(4096)),
            (&[0, 1, 0, 1, 200], None),
            (&[0, 1, 0, 1, 4, 0, 28, 0, 2, 3, 0], Some(768)),
            (&[0, 28, 0, 2, 0, 63], None),
            (&[0, 28, 0, 2, 0x40, 1], None),
        ];
        for (extensions, limit) in cases {
            for record_bytes in [1, 10, 200] {
                let bytes = records(extensions, record_bytes);
                let hello = ClientHello::parse(&bytes).unwrap();
                assert_eq!(hello.record_limit(), limit, "{extensions:?}");
                assert!(hello.offers(CipherSuite::TLS13_AES_128_GCM_SHA256));
                assert!((0..bytes.len()).all(|end| ClientHello::parse(&bytes[..end]).is_none()));
            }
        }
    }
}
