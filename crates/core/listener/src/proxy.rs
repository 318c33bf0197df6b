//! The PROXY protocol, versions 1 and 2: a load balancer sends the client's address in a header
//! before the client's own data. This module reads only the header, and leaves the MQTT, TLS or
//! HTTP bytes after it in the socket.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use sluice_limits::KB;
use tokio::io::{AsyncRead, AsyncReadExt};

/// Length of a version 2 PROXY protocol header, without its fixed 16 bytes. With a longer one, the
/// connection is closed.
const PROXY_HEADER_BYTES: usize = 4 * KB;

const V1_SIGNATURE: &[u8] = b"PROXY ";
const V2_SIGNATURE: &[u8; 12] = b"\r\n\r\n\0\r\nQUIT\n";
/// Maximum length of a version 1 header, including CRLF.
const V1_MAX_BYTES: usize = 107;

/// The byte after the signature: the version (2) in the high four bits, and the command.
mod v2_command {
    pub(crate) const LOCAL: u8 = 0x20;
    pub(crate) const PROXY: u8 = 0x21;
}

/// The byte after the command: the address family and the transport protocol.
mod v2_family {
    pub(crate) const UNSPECIFIED: u8 = 0x00;
    pub(crate) const TCP_IPV4: u8 = 0x11;
    pub(crate) const TCP_IPV6: u8 = 0x21;
    pub(crate) const UNIX_STREAM: u8 = 0x31;
}

/// The source and destination paths of a UNIX connection in a version 2 header.
const V2_UNIX_ADDRESS_BYTES: usize = 2 * 108;

/// Reads the header and returns the client's address. `None` if the connection comes from the load
/// balancer itself, for example for a health check, or if the client has no IP address.
pub(crate) async fn read(io: &mut (impl AsyncRead + Unpin)) -> io::Result<Option<SocketAddr>> {
    // Headers of both versions are at least this long. Stop at the first wrong byte, because a
    // client that sends no header may wait for an answer.
    let (mut first, mut filled) = ([0; 12], 0);
    while filled < first.len() {
        match io.read(&mut first[filled..]).await? {
            0 => return Err(io::ErrorKind::UnexpectedEof.into()),
            read => filled += read,
        }
        let is_version_1 = V1_SIGNATURE.iter().zip(&first[..filled]).all(|(a, b)| a == b);
        if !is_version_1 && first[..filled] != V2_SIGNATURE[..filled] {
            return Err(invalid("no PROXY header"));
        }
    }
    if first == *V2_SIGNATURE { read_version_2(io).await } else { read_version_1(io, &first).await }
}

/// Whether `bytes` start with the signature of a header.
pub(crate) fn is_header(bytes: &[u8]) -> bool {
    bytes.starts_with(V1_SIGNATURE) || bytes.starts_with(V2_SIGNATURE)
}

/// Like [`read`], but the header may be missing. Then also returns the bytes that it has read to find
/// that out.
pub(crate) async fn read_optional(
    io: &mut (impl AsyncRead + Unpin),
) -> io::Result<(Option<SocketAddr>, Vec<u8>)> {
    let mut start = Vec::new();
    while V1_SIGNATURE.starts_with(&start) || V2_SIGNATURE.starts_with(&start) {
        start.push(io.read_u8().await?);
        if is_header(&start) {
            return Ok((read(&mut start.as_slice().chain(io)).await?, Vec::new()));
        }
    }
    Ok((None, start))
}

fn invalid(text: &'static str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, text)
}

async fn read_version_1(
    io: &mut (impl AsyncRead + Unpin),
    first: &[u8],
) -> io::Result<Option<SocketAddr>> {
    let mut line = first.to_vec();
    while !line.ends_with(b"\r\n") {
        if line.len() == V1_MAX_BYTES {
            return Err(invalid("PROXY header is too long"));
        }
        line.push(io.read_u8().await?);
    }
    let text = std::str::from_utf8(&line).map_err(|_| invalid("PROXY header is not text"))?;
    parse_version_1(text.trim_end_matches("\r\n")).ok_or_else(|| invalid("invalid PROXY header"))
}

/// Returns `None` if the header is invalid, and `Some(None)` if it contains no IP address.
fn parse_version_1(line: &str) -> Option<Option<SocketAddr>> {
    let mut words = line.strip_prefix("PROXY ")?.split(' ');
    let family = words.next()?;
    if family == "UNKNOWN" {
        return Some(None);
    }
    let mut address = || words.next()?.parse::<IpAddr>().ok();
    let source = address()?;
    let destination = address()?;
    let mut port = || words.next()?.parse::<u16>().ok();
    let (source_port, _destination_port) = (port()?, port()?);
    let is_valid = match family {
        "TCP4" => source.is_ipv4() && destination.is_ipv4(),
        "TCP6" => source.is_ipv6() && destination.is_ipv6(),
        _ => false,
    };
    (is_valid && words.next().is_none()).then(|| Some(SocketAddr::new(source, source_port)))
}

async fn read_version_2(io: &mut (impl AsyncRead + Unpin)) -> io::Result<Option<SocketAddr>> {
    let mut head = [0; 4];
    io.read_exact(&mut head).await?;
    let [command, family, length @ ..] = head;
    let length = usize::from(u16::from_be_bytes(length));
    if length > PROXY_HEADER_BYTES {
        return Err(invalid("PROXY header is too long"));
    }
    let mut body = vec![0; length];
    io.read_exact(&mut body).await?;
    parse_version_2(command, family, &body).ok_or_else(|| invalid("invalid PROXY header"))
}

/// Like [`parse_version_1`], for the binary header. Ignores the optional fields (TLVs) after the
/// addresses.
fn parse_version_2(command: u8, family: u8, body: &[u8]) -> Option<Option<SocketAddr>> {
    match (command, family) {
        // The load balancer itself has connected, so the addresses must be ignored.
        (v2_command::LOCAL, _) => Some(None),
        (v2_command::PROXY, v2_family::UNSPECIFIED) => Some(None),
        (v2_command::PROXY, v2_family::UNIX_STREAM) if body.len() >= V2_UNIX_ADDRESS_BYTES => {
            Some(None)
        }
        // For IP, the body starts with the source address, the destination address, the source
        // port and the destination port.
        (v2_command::PROXY, v2_family::TCP_IPV4) => {
            let body: &[u8; 12] = body.first_chunk()?;
            let ip: [u8; 4] = *body.first_chunk()?;
            let port = u16::from_be_bytes([body[8], body[9]]);
            Some(Some((Ipv4Addr::from(ip), port).into()))
        }
        (v2_command::PROXY, v2_family::TCP_IPV6) => {
            let body: &[u8; 36] = body.first_chunk()?;
            let ip: [u8; 16] = *body.first_chunk()?;
            let port = u16::from_be_bytes([body[32], body[33]]);
            Some(Some((Ipv6Addr::from(ip), port).into()))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the result, and the number of bytes that were read.
    async fn read_header(mut bytes: &[u8]) -> (Result<Option<SocketAddr>, String>, usize) {
        let total = bytes.len();
        let read = read(&mut bytes).await.map_err(|error| error.to_string());
        (read, total - bytes.len())
    }

    fn v2(command: u8, family: u8, body: &[u8]) -> Vec<u8> {
        let length = (body.len() as u16).to_be_bytes();
        [V2_SIGNATURE, &[command, family][..], &length, body].concat()
    }

    /// From 192.0.2.7:56789 to 10.0.0.1:1883.
    const V4: [u8; 12] = [192, 0, 2, 7, 10, 0, 0, 1, 0xDD, 0xD5, 0x07, 0x5B];

    /// Both versions contain the client's address, and the bytes after the header are not read.
    #[tokio::test]
    async fn only_the_header_is_read() {
        let v6 = [Ipv6Addr::LOCALHOST.octets(), [9; 16]].concat();
        let v6 = [v6, vec![0, 80, 1, 1]].concat();
        let cases = [
            (b"PROXY TCP4 192.0.2.7 10.0.0.1 56789 1883\r\n".to_vec(), "192.0.2.7:56789"),
            (b"PROXY TCP6 2001:db8::7 ::1 5 1883\r\n".to_vec(), "[2001:db8::7]:5"),
            (v2(0x21, 0x11, &V4), "192.0.2.7:56789"),
            // An optional field (TLV) follows the addresses.
            (v2(0x21, 0x11, &[&V4[..], &[4, 0, 1, 0]].concat()), "192.0.2.7:56789"),
            (v2(0x21, 0x21, &v6), "[::1]:80"),
        ];
        for (header, address) in cases {
            let bytes = [&header[..], b"\x10\x0cPROXY TCP4"].concat();
            let (read, taken) = read_header(&bytes).await;
            assert_eq!(read, Ok(Some(address.parse().unwrap())), "{header:02x?}");
            assert_eq!(taken, header.len());
        }
    }

    #[tokio::test]
    async fn local_and_unknown_connections_have_no_address() {
        for header in [
            b"PROXY UNKNOWN\r\n".to_vec(),
            b"PROXY UNKNOWN ffff::1 ffff::2 1 2\r\n".to_vec(),
            v2(0x20, 0x00, &[]),
            v2(0x20, 0x11, &V4),
            v2(0x21, 0x00, &[]),
            v2(0x21, 0x31, &[b'/'; 216]),
        ] {
            assert_eq!(read_header(&header).await, (Ok(None), header.len()), "{header:02x?}");
        }
    }

    #[tokio::test]
    async fn invalid_headers_are_rejected() {
        for header in [
            b"\x10".to_vec(),
            b"PROXX".to_vec(),
            b"PROXX TCP4 192.0.2.7 10.0.0.1 1 1\r\n".to_vec(),
            b"PROXY TCP4 192.0.2.7 10.0.0.1 56789\r\n".to_vec(),
            b"PROXY TCP4 ::1 ::1 5 6\r\n".to_vec(),
            b"PROXY TCP4 192.0.2.7 10.0.0.1 66789 1\r\n".to_vec(),
            b"PROXY UDP4 192.0.2.7 10.0.0.1 1 1\r\n".to_vec(),
            [b"PROXY UNKNOWN ".to_vec(), vec![b'x'; 200]].concat(),
            // Version 3, an unknown command, and UDP.
            v2(0x31, 0x11, &V4),
            v2(0x22, 0x11, &V4),
            v2(0x21, 0x12, &V4),
            // Too short for IPv4, too short for IPv6, and too long.
            v2(0x21, 0x11, &V4[..11]),
            v2(0x21, 0x21, &V4),
            v2(0x21, 0x11, &[0; PROXY_HEADER_BYTES + 1]),
        ] {
            assert!(read_header(&header).await.0.is_err(), "{header:02x?}");
        }
        assert!(read_header(b"PROXY TCP4").await.0.is_err(), "incomplete header");
    }
}
