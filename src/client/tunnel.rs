//! The client side of ICE-TCP and of TURN over UDP, TCP or TLS. The `webrtc` crate has TURN only over UDP.
//!
//! Callers can send TURN requests directly on a [`Connection`]. The client's peer connections get a
//! virtual UDP socket that tunnels their datagrams.

use std::io::{self, IoSliceMut};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use bytes::{Bytes, BytesMut};
use flotilla_media::framing::{Framing, write_prefixed};
use rtc_crypto::providers::AwsLcRsCrypto;
use rtc_stun::attributes::{ATTR_ERROR_CODE, ATTR_NONCE, ATTR_REALM, ATTR_USERNAME};
use rtc_stun::integrity::MessageIntegrity;
use rtc_stun::message::{
    CLASS_REQUEST, METHOD_ALLOCATE, METHOD_BINDING, METHOD_CHANNEL_BIND, Message, MessageType,
    Method, Setter, TransactionId,
};
use rtc_turn::proto::PROTO_UDP;
use rtc_turn::proto::channum::ChannelNumber;
use rtc_turn::proto::peeraddr::PeerAddress;
use rtc_turn::proto::reqtrans::RequestedTransport;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, ReadBuf};
use tokio::net::{TcpSocket, UdpSocket};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until, timeout};
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::ClientConfig;
use webrtc::runtime::{AsyncUdpSocket, RecvMeta, Transmit};

const CHANNEL: u16 = 0x4000;
/// Queue capacity in datagrams, per direction. A full queue drops new datagrams.
const QUEUE: usize = 4096;
/// Time after which a request over UDP is sent again (RFC 8489 §6.2.1).
const RETRANSMIT_AFTER: Duration = Duration::from_millis(500);

/// The code of a TURN server's error response.
#[derive(Debug, thiserror::Error)]
#[error("TURN error {0}")]
pub struct TurnError(pub u16);

/// Settings for tunnelling a client's media to a node over ICE-TCP or TURN.
#[derive(Clone, Debug)]
pub struct Tunnel {
    /// The server's address and port.
    pub address: SocketAddr,
    /// Whether TURN runs over UDP.
    pub is_udp: bool,
    /// Whether the stream uses ICE-TCP or TURN framing.
    pub framing: Framing,
    /// TLS configuration and server name (SNI).
    pub tls: Option<(Arc<ClientConfig>, String)>,
    /// PROXY protocol header, sent first. Empty for none.
    pub proxy_header: String,
    /// TURN user name and password. The client takes them from the join response.
    pub login: (String, String),
    /// Read rate limit in bytes per second. 0 means unlimited.
    pub read_rate: Arc<AtomicU64>,
}

/// A stream with or without TLS.
pub trait Duplex: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> Duplex for T {}

/// An open ICE-TCP or TURN connection.
pub struct Connection {
    /// The underlying byte stream.
    pub io: Box<dyn Duplex>,
    tunnel: Tunnel,
    unread: BytesMut,
    /// The realm and the nonce of the server's challenge.
    challenge: Option<(String, Vec<u8>)>,
}

impl Tunnel {
    /// Creates a tunnel without TLS or a rate limit.
    #[must_use]
    pub fn new(address: SocketAddr, framing: Framing) -> Self {
        Self {
            address,
            framing,
            tls: None,
            is_udp: false,
            proxy_header: String::new(),
            login: Default::default(),
            read_rate: Arc::default(),
        }
    }

    /// Opens the connection.
    ///
    /// # Errors
    /// Fails if the TCP or TLS handshake fails.
    pub async fn open(&self) -> Result<Connection> {
        let io = if self.is_udp {
            Box::new(Datagrams(connect_udp(self.address).await?))
        } else {
            self.open_stream().await?
        };
        Ok(Connection {
            io,
            tunnel: self.clone(),
            unread: BytesMut::new(),
            challenge: None,
        })
    }

    async fn open_stream(&self) -> Result<Box<dyn Duplex>> {
        let socket = if self.address.is_ipv4() {
            TcpSocket::new_v4()?
        } else {
            TcpSocket::new_v6()?
        };
        if self.read_rate.load(Ordering::Relaxed) > 0 {
            // Shrink the receive buffer to model a slow link. The default would absorb megabytes.
            socket.set_recv_buffer_size(8 * 1024)?;
        }
        let mut stream = socket.connect(self.address).await?;
        stream.set_nodelay(true)?;
        stream.write_all(self.proxy_header.as_bytes()).await?;
        Ok(match self.tls.clone() {
            Some((config, name)) => Box::new(
                TlsConnector::from(config)
                    .connect(name.try_into()?, stream)
                    .await?,
            ),
            None => Box::new(stream),
        })
    }

    /// Returns a virtual UDP socket. Its first send opens the tunnel, and all later datagrams go to
    /// that first destination.
    pub(crate) fn socket(self, local: SocketAddr) -> Arc<dyn AsyncUdpSocket> {
        let (outgoing, to_send) = mpsc::channel(QUEUE);
        let (received, incoming) = mpsc::channel(QUEUE);
        tokio::spawn(self.carry(to_send, received));
        Arc::new(TunnelSocket {
            local,
            outgoing,
            incoming: Mutex::new(incoming),
        })
    }

    async fn carry(
        self,
        mut to_send: mpsc::Receiver<Addressed>,
        received: mpsc::Sender<Addressed>,
    ) -> Result<()> {
        let (peer, first) = to_send.recv().await.context("never used")?;
        let mut connection = self.open().await?;
        if self.framing == Framing::Turn {
            connection.allocate().await?;
            connection.bind(peer).await?;
        }
        connection.send(&first).await?;
        let mut read_at = None;
        loop {
            let read = async {
                if let Some(at) = read_at {
                    sleep_until(at).await;
                }
                connection.frame().await
            };
            tokio::select! {
                next = to_send.recv() => connection.send(&next.context("closed")?.1).await?,
                frame = read => {
                    let frame = frame?;
                    let datagram = match self.framing {
                        Framing::Ice => frame,
                        Framing::Turn if frame.starts_with(&CHANNEL.to_be_bytes()) => frame.slice(4..),
                        Framing::Turn => continue,
                    };
                    let micros = (datagram.len() as u64 * 1_000_000).checked_div(self.read_rate.load(Ordering::Relaxed));
                    read_at = micros.map(|micros| Instant::now() + Duration::from_micros(micros));
                    let _ = received.try_send((peer, datagram));
                }
            }
        }
    }
}

impl Connection {
    /// Sends a STUN Binding request, and waits for the response without a timeout.
    ///
    /// # Errors
    /// Same as [`Self::allocate`].
    pub async fn ping(&mut self) -> Result<()> {
        self.request(METHOD_BINDING, &[]).await
    }

    /// Sends a TURN Allocate request.
    ///
    /// # Errors
    /// Fails on an I/O error, or with [`TurnError`].
    pub async fn allocate(&mut self) -> Result<()> {
        self.request(
            METHOD_ALLOCATE,
            &[&RequestedTransport {
                protocol: PROTO_UDP,
            }],
        )
        .await
    }

    /// Binds the connection's only TURN channel to `peer`.
    ///
    /// # Errors
    /// Same as [`Self::allocate`].
    pub async fn bind(&mut self, peer: SocketAddr) -> Result<()> {
        self.bind_channel(CHANNEL, peer).await
    }

    /// Binds the TURN channel `number` to `peer`.
    ///
    /// # Errors
    /// Fails on an I/O error or a TURN error response.
    pub async fn bind_channel(&mut self, number: u16, peer: SocketAddr) -> Result<()> {
        let peer = PeerAddress {
            ip: peer.ip(),
            port: peer.port(),
        };
        self.request(METHOD_CHANNEL_BIND, &[&ChannelNumber(number), &peer])
            .await
    }

    /// Sends a framed datagram.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub async fn send(&mut self, datagram: &[u8]) -> Result<()> {
        let mut bytes = Vec::new();
        write_prefixed(datagram, &mut bytes);
        if self.tunnel.framing == Framing::Turn {
            bytes.splice(..0, CHANNEL.to_be_bytes());
            bytes.resize(bytes.len().next_multiple_of(4), 0);
        }
        self.io.write_all(&bytes).await?;
        Ok(self.io.flush().await?)
    }

    async fn request(&mut self, method: Method, attributes: &[&(dyn Setter + Sync)]) -> Result<()> {
        loop {
            let mut message = Message::new();
            message.build(&[
                Box::new(TransactionId::new()),
                Box::new(MessageType::new(method, CLASS_REQUEST)),
            ])?;
            attributes
                .iter()
                .try_for_each(|one| one.add_to(&mut message))?;
            if let Some((realm, nonce)) = &self.challenge {
                let (name, password) = self.tunnel.login.clone();
                message.add(ATTR_USERNAME, name.as_bytes());
                message.add(ATTR_REALM, realm.as_bytes());
                message.add(ATTR_NONCE, nonce);
                MessageIntegrity::new_long_term_integrity_with_provider(
                    name,
                    realm.clone(),
                    password,
                    &AwsLcRsCrypto,
                )?
                .add_to(&mut message)?;
            }
            let message = self.exchange(&message).await?;
            match message.get(ATTR_ERROR_CODE).as_deref() {
                Ok([_, _, 4, 1, ..]) if self.challenge.is_none() => {
                    self.challenge = Some((
                        String::from_utf8(message.get(ATTR_REALM)?)?,
                        message.get(ATTR_NONCE)?,
                    ))
                }
                Ok([_, _, class, number, ..]) => {
                    bail!(TurnError(u16::from(*class) * 100 + u16::from(*number)))
                }
                _ => return Ok(()),
            }
        }
    }

    async fn exchange(&mut self, request: &Message) -> Result<Message> {
        self.io.write_all(&request.raw).await?;
        loop {
            match timeout(RETRANSMIT_AFTER, self.frame()).await {
                Ok(frame) => {
                    let mut response = Message::new();
                    response.unmarshal_binary(&frame?)?;
                    if response.transaction_id == request.transaction_id {
                        return Ok(response);
                    }
                }
                Err(_) if self.tunnel.is_udp => self.io.write_all(&request.raw).await?,
                Err(_) => {}
            }
        }
    }

    async fn frame(&mut self) -> Result<Bytes> {
        loop {
            if let Some(frame) = self
                .tunnel
                .framing
                .next(&self.unread)
                .ok()
                .context("no frame")?
            {
                return Ok(self
                    .unread
                    .split_to(frame.end)
                    .freeze()
                    .slice(frame.content));
            }
            self.unread.reserve(8 * 1024);
            ensure!(
                self.io.read_buf(&mut self.unread).await? > 0,
                "closed by the node"
            );
        }
    }
}

/// Returns a UDP socket for one remote address.
///
/// # Errors
/// This host has no route to it.
pub async fn connect_udp(to: SocketAddr) -> io::Result<UdpSocket> {
    let any = if to.is_ipv4() {
        Ipv4Addr::UNSPECIFIED.into()
    } else {
        Ipv6Addr::UNSPECIFIED.into()
    };
    let socket = UdpSocket::bind(SocketAddr::new(any, 0)).await?;
    socket.connect(to).await?;
    Ok(socket)
}

/// TURN over UDP as a stream. Each write is one datagram, and each read is padded as over TCP.
struct Datagrams(UdpSocket);

impl AsyncRead for Datagrams {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        ready!(self.0.poll_recv(cx, buffer))?;
        let padding = buffer.filled().len().wrapping_neg() % 4;
        buffer.put_slice(&[0; 3][..padding.min(buffer.remaining())]);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Datagrams {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.0.poll_send(cx, bytes)
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

type Addressed = (SocketAddr, Bytes);

#[derive(Debug)]
struct TunnelSocket {
    local: SocketAddr,
    outgoing: mpsc::Sender<Addressed>,
    /// Datagrams received from the tunnel. The mutex is needed only because `poll_recv` takes
    /// `&self`.
    incoming: Mutex<mpsc::Receiver<Addressed>>,
}

impl AsyncUdpSocket for TunnelSocket {
    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.local)
    }

    fn poll_send(&self, _: &mut Context<'_>, transmit: &Transmit<'_>) -> Poll<io::Result<usize>> {
        let _ = self.outgoing.try_send((
            transmit.destination,
            Bytes::copy_from_slice(transmit.contents),
        ));
        Poll::Ready(Ok(transmit.contents.len()))
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let mut incoming = self.incoming.lock().unwrap_or_else(PoisonError::into_inner);
        // Stay pending after the tunnel has closed, because a real UDP socket reports no error when
        // the network fails.
        let Poll::Ready(Some((from, datagram))) = incoming.poll_recv(cx) else {
            return Poll::Pending;
        };
        buffers[0][..datagram.len()].copy_from_slice(&datagram);
        meta[0].addr = from;
        meta[0].len = datagram.len();
        meta[0].stride = datagram.len();
        Poll::Ready(Ok(1))
    }
}
