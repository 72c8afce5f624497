//! Asks STUN servers for this host's public address (RFC 8489), for `rtc.use_external_ip`.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use anyhow::{Context as _, bail};
use flotilla_config::{Config, ExternalIp};
use futures_util::future::select_ok;
use rtc_stun::message::{BINDING_REQUEST, BINDING_SUCCESS, Getter as _, Message, TransactionId};
use rtc_stun::xoraddr::XorMappedAddress;
use tokio::net::UdpSocket;
use tokio::time::{sleep, timeout};
use tracing::warn;

use super::discovery::resolve;

const STUN_PORT: u16 = 3478;
/// Interval between retransmissions of a request.
const RETRANSMIT_INTERVAL: Duration = Duration::from_millis(500);

/// Returns the address that the first STUN server reports, or `None` without `rtc.use_external_ip`.
///
/// # Errors
/// No server answers in any attempt.
pub(super) async fn discover(config: &Config) -> anyhow::Result<Option<IpAddr>> {
    let Some(settings) = &config.addresses.external_ip else {
        return Ok(None);
    };
    let servers = settings.servers.join(", ");
    for attempt in 1..=settings.attempts {
        let requests = settings.servers.iter();
        let requests = requests.map(|server| Box::pin(ask(server, settings, &config.media_ips)));
        let cause = match timeout(settings.timeout, select_ok(requests)).await {
            Ok(Ok((address, _))) => return Ok(Some(address)),
            Ok(Err(error)) => format!("{error:#}"),
            Err(_) => format!("no answer within {:?}", settings.timeout),
        };
        if attempt < settings.attempts {
            warn!(
                servers,
                cause, "no STUN server reported the public address; asking again"
            );
            sleep(settings.retry_interval).await;
        }
    }
    bail!(
        "rtc.use_external_ip is set, but no STUN server ({servers}) reported this host's public address. \
         Allow outgoing UDP to them, or change rtc.stun_servers, or set rtc.node_ip instead"
    )
}

async fn ask(server: &str, settings: &ExternalIp, media: &[IpAddr]) -> anyhow::Result<IpAddr> {
    let has_port = server
        .rsplit_once(':')
        .is_some_and(|(_, port)| port.parse::<u16>().is_ok());
    let server = if has_port {
        server.to_owned()
    } else {
        format!("{server}:{STUN_PORT}")
    };
    let mut addresses = resolve(&server).await.into_iter();
    let address = addresses.find(|one| one.is_ipv4() || !settings.requires_ipv4);
    let address = address.with_context(|| format!("{server} has no usable address"))?;
    // Ask from the media address, because a NAT may map each address differently.
    let is_usable = |ip: &&IpAddr| ip.is_ipv4() == address.is_ipv4() && !ip.is_loopback();
    let any: IpAddr = if address.is_ipv4() {
        Ipv4Addr::UNSPECIFIED.into()
    } else {
        Ipv6Addr::UNSPECIFIED.into()
    };
    let socket = UdpSocket::bind((*media.iter().find(is_usable).unwrap_or(&any), 0)).await?;
    socket.connect(address).await?;
    let mut request = Message::new();
    request.build(&[Box::new(TransactionId::new()), Box::new(BINDING_REQUEST)])?;
    let mut buffer = [0; 1500];
    loop {
        socket.send(&request.raw).await?;
        if let Ok(received) = timeout(RETRANSMIT_INTERVAL, socket.recv(&mut buffer)).await {
            let mut response = Message::new();
            let mut mapped = XorMappedAddress::default();
            if response.unmarshal_binary(&buffer[..received?]).is_ok()
                && (response.typ, response.transaction_id)
                    == (BINDING_SUCCESS, request.transaction_id)
                && mapped.get_from(&response).is_ok()
            {
                return Ok(mapped.ip);
            }
            sleep(RETRANSMIT_INTERVAL).await;
        }
    }
}
