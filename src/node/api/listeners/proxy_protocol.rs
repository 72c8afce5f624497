//! Parses the header of HAProxy's PROXY protocol, versions 1 and 2.

use std::net::SocketAddr;

use flotilla_net::udp::canonical;
use ppp::{v1, v2};
use tokio::io::{AsyncRead, AsyncReadExt as _};

use crate::shard::closed::Closed;

/// Maximum length of a PROXY protocol v1 header, in bytes.
const V1_HEADER_MAX: usize = 107;
/// Maximum bytes of addresses and extensions in a PROXY protocol v2 header.
const V2_BODY_MAX: u16 = 4096;

/// Reads exactly the header and returns the client's address. Returns `None` for the proxy's own
/// connections, such as health checks.
pub(super) async fn read_header(
    io: &mut (impl AsyncRead + Unpin),
) -> Result<Option<SocketAddr>, Closed> {
    let mut header = vec![0; 14];
    io.read_exact(&mut header).await?;
    let addresses = if header.starts_with(v2::PROTOCOL_PREFIX) {
        let len = io.read_u16().await?;
        header.extend(len.to_be_bytes());
        io.take(len.min(V2_BODY_MAX).into())
            .read_to_end(&mut header)
            .await?;
        let header = v2::Header::try_from(&header[..]).map_err(|_| Closed::ProxyHeader)?;
        match (header.command, header.addresses) {
            (v2::Command::Proxy, v2::Addresses::IPv4(pair)) => v1::Addresses::Tcp4(pair),
            (v2::Command::Proxy, v2::Addresses::IPv6(pair)) => v1::Addresses::Tcp6(pair),
            _ => v1::Addresses::Unknown,
        }
    } else {
        while header.starts_with(b"PROXY ")
            && !header.ends_with(b"\n")
            && header.len() < V1_HEADER_MAX
        {
            header.push(io.read_u8().await?);
        }
        if !header.is_ascii() || !header.ends_with(b"\r\n") {
            return Err(Closed::ProxyHeader);
        }
        v1::Header::try_from(&header[..])
            .map_err(|_| Closed::ProxyHeader)?
            .addresses
    };
    Ok(match addresses {
        v1::Addresses::Tcp4(pair) => Some((pair.source_address, pair.source_port).into()),
        v1::Addresses::Tcp6(pair) => {
            Some(canonical((pair.source_address, pair.source_port).into()))
        }
        v1::Addresses::Unknown => None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn proxy_protocol_parser_returns_client_address_and_leaves_payload_unread() {
        let binary = |rest: &[u8]| [v2::PROTOCOL_PREFIX, rest].concat();
        for (header, client) in [
            (
                b"PROXY TCP6 2001:db8::7 ::1 9 443\r\n".to_vec(),
                "[2001:db8::7]:9",
            ),
            (b"PROXY UNKNOWN\r\n".to_vec(), "none"),
            (
                binary(&[0x21, 0x11, 0, 12, 192, 0, 2, 7, 10, 0, 0, 1, 0, 9, 1, 187]),
                "192.0.2.7:9",
            ),
            (binary(&[0x20, 0, 0, 0]), "none"),
        ] {
            let mut io = &[&header[..], b"rest"].concat()[..];
            assert_eq!(read_header(&mut io).await, Ok(client.parse().ok()));
            assert_eq!(io, b"rest");
        }
        assert_eq!(
            read_header(&mut &b"GET / HTTP/1.1\r\n"[..]).await,
            Err(Closed::ProxyHeader)
        );
    }
}
