//! The header in which a proxy names the client it forwards (The PROXY protocol, Versions 1 & 2).

use std::fmt;
use std::io;
use std::net::SocketAddr;

use ppp::{v1, v2};
use tokio::io::{AsyncRead, AsyncReadExt};

/// Minimum length of a header.
const PREFIX_BYTES: usize = 12;
/// Maximum length of a version 1 header, including its line end.
const V1_HEADER_BYTES_MAX: usize = 107;
/// Fixed part of a version 2 header, and the maximum length of its variable part.
const V2_FIXED_BYTES: usize = 16;
const V2_ADDRESS_BYTES_MAX: usize = 4096;

/// Addresses of the client and of its original destination.
type ForwardedAddresses = (SocketAddr, SocketAddr);

/// Reads the header and nothing after it. Returns `None` if the proxy connects for itself, as in a health
/// check.
pub async fn read(socket: &mut (impl AsyncRead + Unpin)) -> io::Result<Option<ForwardedAddresses>> {
    let mut header = vec![0; PREFIX_BYTES];
    socket.read_exact(&mut header).await.map_err(unreadable)?;
    if header == v2::PROTOCOL_PREFIX {
        read_v2(socket, header).await
    } else if header.starts_with(b"PROXY ") {
        read_v1(socket, header).await
    } else {
        Err(io::Error::other("the connection does not begin with a PROXY header"))
    }
}

async fn read_v1(
    socket: &mut (impl AsyncRead + Unpin),
    mut header: Vec<u8>,
) -> io::Result<Option<ForwardedAddresses>> {
    // Byte by byte, because everything after the line belongs to the client.
    while !header.ends_with(b"\r\n") {
        if header.len() == V1_HEADER_BYTES_MAX {
            return Err(io::Error::other("the PROXY header has no line end"));
        }
        header.push(socket.read_u8().await.map_err(unreadable)?);
    }
    let parsed = v1::Header::try_from(header.as_slice()).map_err(malformed)?;
    Ok(match parsed.addresses {
        v1::Addresses::Tcp4(found) => Some(from_ipv4(found)),
        v1::Addresses::Tcp6(found) => Some(from_ipv6(found)),
        v1::Addresses::Unknown => None,
    })
}

async fn read_v2(
    socket: &mut (impl AsyncRead + Unpin),
    mut header: Vec<u8>,
) -> io::Result<Option<ForwardedAddresses>> {
    header.resize(V2_FIXED_BYTES, 0);
    socket.read_exact(header.get_mut(PREFIX_BYTES..).unwrap_or_default()).await.map_err(unreadable)?;
    let address_bytes = usize::from(header.last_chunk().map_or(0, |length| u16::from_be_bytes(*length)));
    if address_bytes > V2_ADDRESS_BYTES_MAX {
        return Err(io::Error::other(format!("the PROXY header is too long: {address_bytes} bytes")));
    }
    header.resize(V2_FIXED_BYTES + address_bytes, 0);
    socket.read_exact(header.get_mut(V2_FIXED_BYTES..).unwrap_or_default()).await.map_err(unreadable)?;
    let parsed = v2::Header::try_from(header.as_slice()).map_err(malformed)?;
    if parsed.command == v2::Command::Local {
        return Ok(None);
    }
    Ok(match parsed.addresses {
        v2::Addresses::IPv4(found) => Some(from_ipv4(found)),
        v2::Addresses::IPv6(found) => Some(from_ipv6(found)),
        v2::Addresses::Unix(_) | v2::Addresses::Unspecified => None,
    })
}

fn from_ipv4(found: v2::IPv4) -> ForwardedAddresses {
    let source = (found.source_address, found.source_port).into();
    (source, (found.destination_address, found.destination_port).into())
}

fn from_ipv6(found: v2::IPv6) -> ForwardedAddresses {
    let source = (found.source_address, found.source_port).into();
    (source, (found.destination_address, found.destination_port).into())
}

fn malformed(error: impl fmt::Display) -> io::Error {
    io::Error::other(format!("the PROXY header is malformed: {error}"))
}

fn unreadable(error: io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("cannot read the PROXY header: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn reads(bytes: &[u8]) -> (Result<Option<ForwardedAddresses>, String>, Vec<u8>) {
        let mut rest = bytes;
        let found = read(&mut rest).await.map_err(|error| error.to_string());
        (found, rest.to_vec())
    }

    #[tokio::test]
    async fn reads_the_header_and_nothing_after_it() {
        let expected = Some(("192.0.2.1:1000".parse().unwrap(), "192.0.2.2:5672".parse().unwrap()));
        let (found, rest) = reads(b"PROXY TCP4 192.0.2.1 192.0.2.2 1000 5672\r\nAMQP").await;
        assert_eq!((found, rest.as_slice()), (Ok(expected), b"AMQP".as_slice()));
        let mut v2 = v2::PROTOCOL_PREFIX.to_vec();
        v2.extend([0x21, 0x11, 0, 12, 192, 0, 2, 1, 192, 0, 2, 2, 0x03, 0xe8, 0x16, 0x28]);
        v2.extend(b"AMQP");
        let (found, rest) = reads(&v2).await;
        assert_eq!((found, rest.as_slice()), (Ok(expected), b"AMQP".as_slice()));
        v2[12] = 0x20;
        assert_eq!(reads(&v2).await.0, Ok(None), "a health check of the proxy itself");
        assert_eq!(reads(b"PROXY UNKNOWN\r\n").await.0, Ok(None));
        let v6 = b"PROXY TCP6 2001:db8::1 2001:db8::2 1 2\r\n";
        let expected = Some(("[2001:db8::1]:1".parse().unwrap(), "[2001:db8::2]:2".parse().unwrap()));
        assert_eq!(reads(v6).await.0, Ok(expected));
    }

    #[tokio::test]
    async fn invalid_headers_are_rejected() {
        let endless = [b"PROXY TCP4 ".as_slice(), &[b'1'; 200]].concat();
        let mut large = v2::PROTOCOL_PREFIX.to_vec();
        large.extend([0x21, 0x11, 0xff, 0xff]);
        let mut unknown_version = v2::PROTOCOL_PREFIX.to_vec();
        unknown_version.extend([0x31, 0x11, 0, 0]);
        let cases: [(&[u8], &str); 6] = [
            (b"AMQP\x00\x00\x09\x01\x01\x00\x00\x00", "does not begin with a PROXY header"),
            (b"PROXY TCP4 192.0.2.1\r\n", "malformed"),
            (&endless, "no line end"),
            (&large, "65535 bytes"),
            (&unknown_version, "malformed"),
            (b"PROXY TCP4 19", "cannot read"),
        ];
        for (bytes, expected) in cases {
            let problem = reads(bytes).await.0.unwrap_err();
            assert!(problem.contains(expected), "{bytes:?}: {problem}");
        }
    }
}
