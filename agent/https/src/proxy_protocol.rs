//! Reads the header with which a load balancer names a connection's client: the PROXY protocol.

use std::io;
use std::net::IpAddr;

use proxy_header::{Error, ParseConfig, ProxyHeader};
use rustix::net::{RecvFlags, recv};
use tokio::io::{AsyncReadExt as _, Interest};
use tokio::net::TcpStream;

use crate::limits::PROXY_HEADER_MAX;

/// How versions 1 and 2 begin. Neither TLS nor HTTP does.
const SIGNATURES: [&[u8]; 2] = [b"PROXY ", b"\r\n\r\n\0\r\nQUIT\n"];
/// Version 2, and the command of a health check.
const LOCAL: u8 = 0x20;

/// Consumes the header, if there is one, and nothing else. Returns the client that it names.
pub async fn read(stream: &mut TcpStream) -> io::Result<Option<IpAddr>> {
    let mut buffer = vec![0; PROXY_HEADER_MAX];
    loop {
        let ready = stream.ready(Interest::READABLE).await?;
        // `WouldBlock` makes the next turn wait for further bytes.
        let peeked = stream.try_io(Interest::READABLE, || {
            let (count, _) = recv(&*stream, &mut buffer[..], RecvFlags::PEEK)?;
            parse(&buffer[..count])
        });
        match peeked {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock && !ready.is_read_closed() => {}
            peeked => {
                let (length, client) = peeked?;
                stream.read_exact(&mut buffer[..length]).await?;
                return Ok(client);
            }
        }
    }
}

/// Returns the length of the header, and its client. A load balancer's own health check names none.
fn parse(data: &[u8]) -> io::Result<(usize, Option<IpAddr>)> {
    let may_begin = |signature: &&[u8]| signature.iter().zip(data).all(|(a, b)| a == b);
    if !SIGNATURES.iter().any(may_begin) {
        return Ok((0, None));
    }
    // The address family of the command LOCAL must be ignored, which the library does not do.
    if let Some([LOCAL, _, 0, 0, ..]) = data.strip_prefix(SIGNATURES[1]) {
        return Ok((SIGNATURES[1].len() + 4, None));
    }
    match ProxyHeader::parse(data, ParseConfig::default()) {
        Ok((header, length)) => {
            let source = header.proxied_address().map(|it| it.source.ip());
            Ok((length, source.map(|it| it.to_canonical())))
        }
        Err(Error::BufferTooShort) if data.len() < PROXY_HEADER_MAX => {
            Err(io::ErrorKind::WouldBlock.into())
        }
        Err(error) => Err(io::Error::new(io::ErrorKind::InvalidData, error)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_versions_are_read_from_any_number_of_packets() {
        let addresses = b"\x21\x11\0\x0c\xc0\0\x02\x01\x0a\0\0\x01\0\x01\x01\xbb";
        let text = b"PROXY TCP4 192.0.2.1 10.0.0.1 1 443\r\n".to_vec();
        for header in [text, [SIGNATURES[1], addresses].concat()] {
            for length in 0..header.len() {
                let error = parse(&header[..length]).unwrap_err();
                assert_eq!(error.kind(), io::ErrorKind::WouldBlock, "{length}");
            }
            let client = Some(IpAddr::from([192, 0, 2, 1]));
            let data = [&header[..], b"GET /"].concat();
            assert_eq!(parse(&data).unwrap(), (header.len(), client));
        }
        assert_eq!(parse(b"PROPFIND /").unwrap(), (0, None));
        let check = [SIGNATURES[1], b"\x20\x11\0\0GET /"].concat();
        assert_eq!(parse(&check).unwrap(), (16, None));
        let invalid = parse(b"PROXY TCP4 a b c d\r\n").unwrap_err();
        assert_eq!(invalid.kind(), io::ErrorKind::InvalidData);
    }
}
