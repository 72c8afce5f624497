//! The client's side of ICE over TCP and of TURN over TCP or TLS.
//!
//! A test can speak TURN by itself on a [`Line`]. The test client's peer connections get a socket that
//! looks like UDP to them, and carries their datagrams through a line.

use std::io::{self, IoSliceMut};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use bytes::{Bytes, BytesMut};
use flotilla_media::framing::{Framing, write_prefixed};
use flotilla_media::turn::REALM;
use rtc_crypto::providers::AwsLcRsCrypto;
use rtc_stun::attributes::{ATTR_ERROR_CODE, ATTR_NONCE, ATTR_REALM, ATTR_USERNAME};
use rtc_stun::integrity::MessageIntegrity;
use rtc_stun::message::{
    CLASS_REQUEST, METHOD_ALLOCATE, METHOD_CHANNEL_BIND, Message, MessageType, Method, Setter,
    TransactionId,
};
use rtc_turn::proto::PROTO_UDP;
use rtc_turn::proto::channum::ChannelNumber;
use rtc_turn::proto::peeraddr::PeerAddress;
use rtc_turn::proto::reqtrans::RequestedTransport;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpSocket;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::ClientConfig;
use webrtc::runtime::{AsyncUdpSocket, RecvMeta, Transmit};

const CHANNEL: u16 = 0x4000;
/// Datagrams that wait each way. Beyond it the newest is dropped.
const QUEUE: usize = 4096;

/// How to reach a node without UDP.
#[derive(Clone, Debug)]
pub struct Tunnel {
    /// An IPv4 address and TCP port.
    pub address: SocketAddr,
    /// ICE or TURN.
    pub framing: Framing,
    /// TLS, and the name to ask for.
    pub tls: Option<(Arc<ClientConfig>, String)>,
    /// Sent before all else.
    pub proxy_header: String,
    /// TURN's user name and password. The test client takes them from its join.
    pub login: (String, String),
    /// Bytes per second that it reads; 0: no limit.
    pub read_rate: Arc<AtomicU64>,
}

/// A stream with or without TLS.
pub trait Duplex: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> Duplex for T {}

/// An open connection.
pub struct Line {
    /// Its bytes.
    pub io: Box<dyn Duplex>,
    tunnel: Tunnel,
    unread: BytesMut,
    nonce: Option<Vec<u8>>,
}

impl Tunnel {
    /// Without TLS, and as fast as it can be.
    #[must_use]
    pub fn new(address: SocketAddr, framing: Framing) -> Self {
        Self {
            address,
            framing,
            tls: None,
            proxy_header: String::new(),
            login: Default::default(),
            read_rate: Arc::default(),
        }
    }

    /// Connects.
    ///
    /// # Errors
    /// Those of TCP and TLS.
    pub async fn open(&self) -> Result<Line> {
        let socket = TcpSocket::new_v4()?;
        if self.read_rate.load(Ordering::Relaxed) > 0 {
            // A slow line holds little. A slow reader's buffer would hold megabytes.
            socket.set_recv_buffer_size(8 * 1024)?;
        }
        let mut stream = socket.connect(self.address).await?;
        stream.set_nodelay(true)?;
        stream.write_all(self.proxy_header.as_bytes()).await?;
        let io: Box<dyn Duplex> = match self.tls.clone() {
            Some((config, name)) => Box::new(
                TlsConnector::from(config)
                    .connect(name.try_into()?, stream)
                    .await?,
            ),
            None => Box::new(stream),
        };
        Ok(Line {
            io,
            tunnel: self.clone(),
            unread: BytesMut::new(),
            nonce: None,
        })
    }

    /// A socket that connects with its first datagram, and then serves that datagram's destination.
    pub(crate) fn socket(self, local: SocketAddr) -> Arc<dyn AsyncUdpSocket> {
        let ((outgoing, to_send), (received, incoming)) =
            (mpsc::channel(QUEUE), mpsc::channel(QUEUE));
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
        let mut line = self.open().await?;
        if self.framing == Framing::Turn {
            line.allocate().await?;
            line.bind(peer).await?;
        }
        line.send(&first).await?;
        let mut read_at = None;
        loop {
            let read = async {
                if let Some(at) = read_at {
                    sleep_until(at).await;
                }
                line.frame().await
            };
            tokio::select! {
                next = to_send.recv() => line.send(&next.context("closed")?.1).await?,
                frame = read => {
                    let datagram = frame?.slice(if self.framing == Framing::Turn { 4 } else { 0 }..);
                    let micros = (datagram.len() as u64 * 1_000_000).checked_div(self.read_rate.load(Ordering::Relaxed));
                    read_at = micros.map(|micros| Instant::now() + Duration::from_micros(micros));
                    let _ = received.try_send((peer, datagram));
                }
            }
        }
    }
}

impl Line {
    /// Makes an allocation.
    ///
    /// # Errors
    /// `TURN error` with the code, or the connection's.
    pub async fn allocate(&mut self) -> Result<()> {
        self.request(
            METHOD_ALLOCATE,
            &[&RequestedTransport {
                protocol: PROTO_UDP,
            }],
        )
        .await
    }

    /// Binds the one channel.
    ///
    /// # Errors
    /// As [`Self::allocate`].
    pub async fn bind(&mut self, peer: SocketAddr) -> Result<()> {
        let peer = PeerAddress {
            ip: peer.ip(),
            port: peer.port(),
        };
        self.request(METHOD_CHANNEL_BIND, &[&ChannelNumber(CHANNEL), &peer])
            .await
    }

    /// Sends a datagram.
    ///
    /// # Errors
    /// The connection's.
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
            if let Some(nonce) = &self.nonce {
                let (name, password) = self.tunnel.login.clone();
                message.add(ATTR_USERNAME, name.as_bytes());
                message.add(ATTR_REALM, REALM.as_bytes());
                message.add(ATTR_NONCE, nonce);
                MessageIntegrity::new_long_term_integrity_with_provider(
                    name,
                    REALM.into(),
                    password,
                    &AwsLcRsCrypto,
                )?
                .add_to(&mut message)?;
            }
            self.io.write_all(&message.raw).await?;
            message.unmarshal_binary(&self.frame().await?)?;
            match message.get(ATTR_ERROR_CODE).as_deref() {
                Ok([_, _, 4, 1, ..]) if self.nonce.is_none() => {
                    self.nonce = Some(message.get(ATTR_NONCE)?)
                }
                Ok([_, _, class, number, ..]) => bail!("TURN error {class}{number:02}"),
                _ => return Ok(()),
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

type Addressed = (SocketAddr, Bytes);

#[derive(Debug)]
struct TunnelSocket {
    local: SocketAddr,
    outgoing: mpsc::Sender<Addressed>,
    /// Only the peer connection's task reads, but through a shared reference.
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
        // A closed line is silent, as a UDP path would be.
        let Poll::Ready(Some((from, datagram))) = incoming.poll_recv(cx) else {
            return Poll::Pending;
        };
        buffers[0][..datagram.len()].copy_from_slice(&datagram);
        (meta[0].addr, meta[0].len, meta[0].stride) = (from, datagram.len(), datagram.len());
        Poll::Ready(Ok(1))
    }
}
