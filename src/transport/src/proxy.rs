//! The PROXY protocol: a load balancer reports the client's address at the beginning of a connection.

use super::socket::RawSocket;
use crate::accept::AcceptError;
use ppp::{HeaderResult, v1, v2};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

/// The first bytes of a version 2 header. Reading this many bytes is always safe, because every version 1 header is
/// longer.
const V2_SIGNATURE: &[u8; 12] = b"\r\n\r\n\0\r\nQUIT\n";
/// Maximum length of a version 1 header, with the line end.
const MAX_V1_BYTES: usize = 107;
/// The content of a PROXY protocol header.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum ProxyHeader {
    /// The client's address, and the common name of its certificate if the balancer has verified one.
    Client { address: SocketAddr, common_name: Option<Arc<str>> },
    /// The connection comes from the balancer itself, such as a health check.
    Local,
    /// The balancer does not report the client's address.
    Unknown,
}

/// Reads the PROXY header from the socket, without consuming any bytes that follow it.
pub(super) async fn read_proxy_header(raw: &RawSocket) -> Result<ProxyHeader, AcceptError> {
    let mut header = vec![0; V2_SIGNATURE.len()];
    fill_buffer(raw, &mut header, 0).await?;
    if header == V2_SIGNATURE {
        let start = header.len();
        header.resize(start + 4, 0);
        fill_buffer(raw, &mut header, start).await?;
        let length = usize::from(u16::from_be_bytes([header[14], header[15]]));
        let start = header.len();
        header.resize(start + length, 0);
        fill_buffer(raw, &mut header, start).await?;
    } else if header.starts_with(b"PROXY ") {
        while !header.ends_with(b"\r\n") {
            if header.len() >= MAX_V1_BYTES {
                return Err(AcceptError::Proxy("the header is too long"));
            }
            let start = header.len();
            header.push(0);
            fill_buffer(raw, &mut header, start).await?;
        }
    } else {
        return Err(AcceptError::Proxy("the header is missing"));
    }
    parse(&header)
}

/// Reads from the socket until `buffer[from..]` is full.
async fn fill_buffer(raw: &RawSocket, buffer: &mut [u8], mut from: usize) -> Result<(), AcceptError> {
    while from < buffer.len() {
        match raw.receive(&mut buffer[from..]) {
            Ok(0) => return Err(AcceptError::Closed),
            Ok(count) => from += count,
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => raw.readable().await?,
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}

fn parse(header: &[u8]) -> Result<ProxyHeader, AcceptError> {
    match HeaderResult::parse(header) {
        HeaderResult::V1(Ok(header)) => match header.addresses {
            v1::Addresses::Tcp4(ip) => Ok(client_header((ip.source_address, ip.source_port).into(), None)),
            v1::Addresses::Tcp6(ip) => Ok(client_header((ip.source_address, ip.source_port).into(), None)),
            v1::Addresses::Unknown => Ok(ProxyHeader::Unknown),
        },
        HeaderResult::V2(Ok(header)) => match (header.command, header.addresses) {
            (v2::Command::Local, _) => Ok(ProxyHeader::Local),
            (v2::Command::Proxy, v2::Addresses::IPv4(ip)) => {
                Ok(client_header((ip.source_address, ip.source_port).into(), verified_common_name(&header)))
            }
            (v2::Command::Proxy, v2::Addresses::IPv6(ip)) => {
                Ok(client_header((ip.source_address, ip.source_port).into(), verified_common_name(&header)))
            }
            (v2::Command::Proxy, _) => Ok(ProxyHeader::Unknown),
        },
        HeaderResult::V1(Err(_)) | HeaderResult::V2(Err(_)) => Err(AcceptError::Proxy("the header is malformed")),
    }
}

fn client_header(address: SocketAddr, common_name: Option<Arc<str>>) -> ProxyHeader {
    ProxyHeader::Client { address, common_name }
}

/// The common name of a verified client certificate. It is in PP2_TYPE_SSL, which consists of a byte of flags, four
/// bytes that are zero if the certificate was verified, and nested values.
fn verified_common_name(header: &v2::Header<'_>) -> Option<Arc<str>> {
    const PP2_TYPE_SSL: u8 = 0x20;
    const PP2_SUBTYPE_SSL_CN: u8 = 0x22;
    /// The client presented a certificate on this connection or in this TLS session.
    const HAS_CERTIFICATE_FLAGS: [u8; 2] = [0x02, 0x04];
    let ssl = header.tlvs().filter_map(Result::ok).find(|tlv| tlv.kind == PP2_TYPE_SSL)?;
    let (flags, rest) = ssl.value.split_first()?;
    let (verify, mut rest) = rest.split_at_checked(4)?;
    if verify != [0; 4] || HAS_CERTIFICATE_FLAGS.iter().all(|bit| flags & bit == 0) {
        return None;
    }
    while let [kind, high, low, values @ ..] = rest {
        let (value, later) = values.split_at_checked(usize::from(u16::from_be_bytes([*high, *low])))?;
        if *kind == PP2_SUBTYPE_SSL_CN {
            return std::str::from_utf8(value).ok().map(Into::into);
        }
        rest = later;
    }
    None
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use nightjar_platform::net::UnixStream;

    async fn read_header_from_bytes(bytes: &[u8]) -> (Result<ProxyHeader, AcceptError>, Vec<u8>) {
        let (ours, theirs) = UnixStream::pair().unwrap();
        theirs.writable().await.unwrap();
        assert_eq!(theirs.try_write(bytes).unwrap(), bytes.len());
        drop(theirs);
        let raw = RawSocket::Unix(ours);
        let result = read_proxy_header(&raw).await;
        let mut rest = [0; 64];
        let count = raw.receive(&mut rest).unwrap();
        (result, rest[..count].to_vec())
    }

    fn v2_header(command: u8, family: u8, rest: &[u8]) -> Vec<u8> {
        let length = u16::try_from(rest.len()).unwrap().to_be_bytes();
        [&V2_SIGNATURE[..], &[command, family], &length, rest].concat()
    }

    #[tokio::test]
    async fn headers_are_read_exactly() {
        let four = [&[10, 0, 0, 1, 10, 0, 0, 2, 0x12, 0x34, 7, 91][..]].concat();
        let six = [&[0; 15][..], &[1], &[0; 15], &[2], &[0x12, 0x34, 7, 91]].concat();
        let ssl = [&four[..], &[0x20, 0, 12, 0x07, 0, 0, 0, 0, 0x22, 0, 4, b'd', b'e', b'v', b'1']].concat();
        // A balancer may add the client's whole certificate.
        let long = [&ssl[..], &[0x28, 8, 0], &[0x30; 2_048]].concat();
        let unverified = [&four[..], &[0x20, 0, 12, 0x07, 0, 0, 0, 1, 0x22, 0, 4, b'd', b'e', b'v', b'1']].concat();
        let client = |address: &str, name: Option<&str>| ProxyHeader::Client {
            address: address.parse().unwrap(),
            common_name: name.map(Into::into),
        };
        for (bytes, expected) in [
            (b"PROXY TCP4 10.0.0.1 10.0.0.2 4660 1883\r\n".to_vec(), client("10.0.0.1:4660", None)),
            (b"PROXY TCP6 ::1 ::2 4660 1883\r\n".to_vec(), client("[::1]:4660", None)),
            (b"PROXY UNKNOWN\r\n".to_vec(), ProxyHeader::Unknown),
            (v2_header(0x21, 0x11, &four), client("10.0.0.1:4660", None)),
            (v2_header(0x21, 0x21, &six), client("[::1]:4660", None)),
            (v2_header(0x20, 0x00, &[]), ProxyHeader::Local),
            (v2_header(0x20, 0x11, &four), ProxyHeader::Local),
            (v2_header(0x21, 0x00, &[]), ProxyHeader::Unknown),
            (v2_header(0x21, 0x11, &ssl), client("10.0.0.1:4660", Some("dev1"))),
            (v2_header(0x21, 0x11, &long), client("10.0.0.1:4660", Some("dev1"))),
            (v2_header(0x21, 0x11, &unverified), client("10.0.0.1:4660", None)),
        ] {
            let (result, rest) = read_header_from_bytes(&[&bytes[..], b"\x10rest"].concat()).await;
            assert_eq!(result.unwrap(), expected);
            assert_eq!(rest, b"\x10rest");
        }
    }

    #[tokio::test]
    async fn malformed_headers_are_refused() {
        let cut_short = [&V2_SIGNATURE[..], &[0x21, 0x11, 0xff, 0xff], &[0; 900]].concat();
        for bytes in [
            &b"\x10\x0e\x00\x04MQTT\x04\x02\x00\x3c\x00\x02t1"[..],
            b"GET / HTTP/1.1\r\n\r\n",
            b"PROXY TCP4 10.0.0.1",
            b"PROXY TCP4 10.0.0.1 10.0.0.2 99999 1883\r\n",
            b"PROXY TCP4 ::1 ::2 1 2\r\n",
            &[b"PROXY TCP4 ".to_vec(), vec![b' '; 200]].concat(),
            &cut_short,
            &v2_header(0x21, 0x11, &[1, 2, 3]),
            &v2_header(0x31, 0x11, &[0; 12]),
        ] {
            assert!(read_header_from_bytes(bytes).await.0.is_err(), "{bytes:?}");
        }
    }
}
