//! The WebSocket of a client: binary protobuf frames.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::{Arc, LazyLock};

use anyhow::{Context, Result, bail};
use futures_util::{SinkExt, StreamExt};
use livekit_protocol as proto;
use prost::Message as _;
use proto::signal_request::Message as Request;
use proto::signal_response::Message as Response;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpSocket;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::crypto::aws_lc_rs;
use tokio_rustls::rustls::{ClientConfig, RootCertStore};
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::Error;
use tokio_tungstenite::tungstenite::http::{StatusCode, Uri};
use tokio_tungstenite::tungstenite::protocol::Message;

use super::{Options, Sdk};

/// An open signal connection, and the responses that were read ahead.
pub(super) struct Socket {
    stream: WebSocketStream<Box<dyn Io>>,
    read_ahead: VecDeque<Response>,
    sdk: Sdk,
    /// Whether the SDK has overlooked a close frame.
    is_silent: bool,
}

/// An HTTP response in place of the WebSocket.
#[derive(Debug, thiserror::Error)]
#[error("{status}: {body}")]
pub struct Refused {
    /// Its status.
    pub status: StatusCode,
    /// Its body.
    pub body: String,
}

trait Io: AsyncRead + AsyncWrite + Unpin + Send + Sync {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send + Sync> Io for T {}

/// Returns TLS settings that trust the system's certificate authorities, or those of `SSL_CERT_FILE`.
#[must_use]
pub fn system_tls() -> Arc<ClientConfig> {
    static TLS: LazyLock<Arc<ClientConfig>> = LazyLock::new(|| {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
        let config = ClientConfig::builder_with_provider(aws_lc_rs::default_provider().into())
            .with_safe_default_protocol_versions()
            .expect("the provider has the default versions");
        Arc::new(config.with_root_certificates(roots).with_no_client_auth())
    });
    TLS.clone()
}

/// Where a server's URL leads.
pub struct Server {
    /// The host's address. IPv4 is preferred.
    pub address: SocketAddr,
    /// The name in the server's certificate, if the URL asks for TLS.
    pub tls_name: Option<String>,
}

/// Parses a server's URL, and resolves its host.
///
/// # Errors
/// The URL is malformed, or its host is unknown.
pub async fn resolve(url: &str) -> Result<Server> {
    let malformed = || format!("`{url}` is not a URL such as ws://host:7880 or wss://host");
    let uri: Uri = url.parse().ok().with_context(malformed)?;
    let (host, has_tls) = match (uri.host(), uri.scheme_str()) {
        (Some(host), Some("ws" | "http")) => (host, false),
        (Some(host), Some("wss" | "https")) => (host, true),
        _ => bail!(malformed()),
    };
    let host = host.trim_matches(['[', ']']);
    let port = uri.port_u16().unwrap_or(if has_tls { 443 } else { 80 });
    let found = tokio::net::lookup_host((host, port))
        .await
        .into_iter()
        .flatten();
    let address = found.min_by_key(SocketAddr::is_ipv6);
    Ok(Server {
        address: address.with_context(|| format!("the host of {url} is unknown"))?,
        tls_name: has_tls.then(|| host.to_owned()),
    })
}

/// Connects and reads the first message, which must be the join response.
pub(super) async fn open(options: &Options) -> Result<(Socket, Box<proto::JoinResponse>)> {
    let mut socket = connect(options, &options.url, "").await?;
    match socket.next().await? {
        Some(Response::Join(join)) => Ok((socket, Box::new(join))),
        other => bail!("the first message is not a join response: {other:?}"),
    }
}

/// Opens a signal connection to resume session `sid`. Returns `None` if the node refuses the
/// resume.
pub(super) async fn reopen(
    options: &Options,
    url: &str,
    sid: &str,
) -> Result<Option<(Socket, proto::ReconnectResponse)>> {
    let mut socket = connect(options, url, &format!("&reconnect=1&sid={sid}")).await?;
    match socket.next().await? {
        Some(Response::Reconnect(reconnect)) => Ok(Some((socket, reconnect))),
        Some(Response::Leave(_)) => Ok(None),
        other => bail!("the first message is not a reconnect response: {other:?}"),
    }
}

async fn connect(options: &Options, url: &str, more: &str) -> Result<Socket> {
    let base = url.trim_end_matches('/');
    let base = (base.strip_prefix("http")).map_or(base.to_owned(), |rest| format!("ws{rest}"));
    let full = format!(
        "{base}/rtc?access_token={}&auto_subscribe={}&{}{more}",
        options.token,
        u8::from(options.auto_subscribe),
        options.sdk.query(),
    );
    let Server {
        address: server,
        tls_name,
    } = resolve(url).await?;
    let stream = match server {
        SocketAddr::V4(_) => TcpSocket::new_v4()?,
        SocketAddr::V6(_) => TcpSocket::new_v6()?,
    };
    // Bind to the media address, so that all of the client's traffic has one source IP.
    if let Ok(own) = options.bind.parse::<SocketAddr>()
        && own.is_ipv4() == server.is_ipv4()
    {
        stream.bind(SocketAddr::new(own.ip(), 0))?;
    }
    let stream = stream
        .connect(server)
        .await
        .context("the signal connection")?;
    stream.set_nodelay(true)?;
    let stream: Box<dyn Io> = match tls_name {
        Some(name) => Box::new(
            TlsConnector::from(system_tls())
                .connect(name.try_into()?, stream)
                .await
                .context("TLS")?,
        ),
        None => Box::new(stream),
    };
    match tokio_tungstenite::client_async(&full, stream).await {
        Ok((stream, _)) => Ok(Socket {
            stream,
            read_ahead: VecDeque::new(),
            sdk: options.sdk,
            is_silent: false,
        }),
        Err(Error::Http(answer)) => {
            let body = answer.body().clone().unwrap_or_default();
            bail!(Refused {
                status: answer.status(),
                body: String::from_utf8_lossy(&body).into_owned()
            });
        }
        Err(failure) => Err(failure).context("the signal connection failed"),
    }
}

impl Socket {
    /// Receives the next signal response. Returns `None` if the server has closed the connection.
    pub(super) async fn next(&mut self) -> Result<Option<Response>> {
        match self.read_ahead.pop_front() {
            Some(response) => Ok(Some(response)),
            None => self.read().await,
        }
    }

    /// Returns the SDP of the next offer, which [`Self::next`] still yields.
    pub(super) async fn peek_offer(&mut self) -> Result<String> {
        loop {
            if let Some(Response::Offer(offer)) = self.read_ahead.back() {
                return Ok(offer.sdp.clone());
            }
            let response = self
                .read()
                .await?
                .context("the server closed the connection")?;
            self.read_ahead.push_back(response);
        }
    }

    async fn read(&mut self) -> Result<Option<Response>> {
        while !self.is_silent
            && let Some(frame) = self.stream.next().await
        {
            match frame {
                Ok(Message::Binary(bytes)) => {
                    let response = proto::SignalResponse::decode(bytes)?;
                    if let Some(message) = response.message {
                        return Ok(Some(message));
                    }
                }
                Ok(Message::Close(_)) if self.sdk.ignores_close_frame() => self.is_silent = true,
                Ok(Message::Close(_)) => return Ok(None),
                Ok(_) => {}
                Err(failure) => return Err(failure).context("the signal connection broke"),
            }
        }
        if self.is_silent {
            std::future::pending().await
        } else {
            Ok(None)
        }
    }

    pub(super) async fn send(&mut self, request: Request) -> Result<()> {
        let request = proto::SignalRequest {
            message: Some(request),
        };
        self.stream
            .send(Message::Binary(request.encode_to_vec().into()))
            .await
            .context("the signal connection broke")
    }

    pub(super) async fn close(&mut self) {
        let _ = self.stream.close(None).await;
    }
}
