//! Tunnels connections through a third node while the direct path is down.
//!
//! ```text
//! caller ══ chunks on a mesh stream ══ transit node ══ TCP ══ target's cluster port
//! ```
//!
//! The transit node copies opaque bytes, which `cluster.tls` encrypts end to end. It connects only
//! to cluster members, named by id.

use std::future::Future;
use std::io;
use std::pin::Pin;
use std::time::Duration;

use bytes::Bytes;
use flotilla_model::id::NodeId;
use flotilla_raft::{Channels, Lane, Tunnel};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, DuplexStream};
use tokio::net::TcpStream;
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use super::proto::TunnelPart;
use super::proto::mesh_client::MeshClient;

/// Maximum chunk size in bytes.
const PART_MAX: usize = 16 * 1024;
/// Capacity, in chunks, of the channel that feeds the gRPC stream.
const PARTS_AHEAD: usize = 16;
/// Buffer size at the caller's end, in bytes.
const BUFFER: usize = 64 * 1024;
/// Timeout for opening each hop of a tunnel.
const OPEN_MAX: Duration = Duration::from_millis(500);
/// Timeout for writing one chunk out of the tunnel.
const WRITE_MAX: Duration = Duration::from_secs(10);

/// A tunnel to `target` through the node at address `via`.
pub(super) struct Through {
    pub(super) channels: Channels,
    pub(super) via: String,
    pub(super) target: NodeId,
}

impl Tunnel for Through {
    fn open(&self) -> Pin<Box<dyn Future<Output = io::Result<DuplexStream>> + Send>> {
        let (channels, via, target) = (self.channels.clone(), self.via.clone(), self.target);
        Box::pin(async move {
            let channel = channels.get(&via, Lane::Mesh).map_err(io::Error::other)?;
            let (parts, outgoing) = mpsc::channel(PARTS_AHEAD);
            let first = TunnelPart {
                node: target.0,
                data: Bytes::new(),
            };
            let _ = parts.try_send(first);
            let mut client = MeshClient::new(channel);
            let opening = client.tunnel(ReceiverStream::new(outgoing));
            let incoming = tokio::time::timeout(OPEN_MAX, opening)
                .await
                .map_err(|_| io::Error::from(io::ErrorKind::TimedOut))?
                .map_err(|status| io::Error::other(status.message().to_owned()))?
                .into_inner();
            let (near, far) = tokio::io::duplex(BUFFER);
            tokio::spawn(async move {
                let (read, mut write) = tokio::io::split(far);
                // Closing either direction closes both, since no user of a tunnel needs half-close.
                tokio::select! {
                    () = send(read, |part| send_part(&parts, part)) => {}
                    () = receive(incoming, &mut write) => {}
                }
            });
            Ok(near)
        })
    }
}

async fn send_part(parts: &mpsc::Sender<TunnelPart>, part: TunnelPart) -> bool {
    parts.send(part).await.is_ok()
}

async fn reply_part(parts: &mpsc::Sender<Result<TunnelPart, Status>>, part: TunnelPart) -> bool {
    parts.send(Ok(part)).await.is_ok()
}

/// Reads bytes and sends them as chunks until either side closes.
async fn send<R, T>(mut from: R, mut hand_on: impl FnMut(TunnelPart) -> T)
where
    R: AsyncRead + Unpin,
    T: Future<Output = bool>,
{
    let mut buffer = vec![0; PART_MAX];
    while let Ok(len @ 1..) = from.read(&mut buffer).await {
        let part = TunnelPart {
            node: 0,
            data: Bytes::copy_from_slice(&buffer[..len]),
        };
        if !hand_on(part).await {
            return;
        }
    }
}

/// Writes received chunks to `to` until the stream ends or a write fails.
async fn receive<W: AsyncWrite + Unpin>(mut parts: Streaming<TunnelPart>, to: &mut W) {
    while let Ok(Some(part)) = parts.message().await {
        let writing = tokio::time::timeout(WRITE_MAX, to.write_all(&part.data));
        if !matches!(writing.await, Ok(Ok(()))) {
            return;
        }
    }
}

/// Runs on the transit node: connects to `address` and copies bytes until either end closes.
///
/// # Errors
/// `Unavailable` if the target cannot be reached.
pub(super) async fn carry(
    parts: Streaming<TunnelPart>,
    address: &str,
    replies: mpsc::Sender<Result<TunnelPart, Status>>,
    permit: OwnedSemaphorePermit,
) -> Result<(), Status> {
    let stream = tokio::time::timeout(OPEN_MAX, TcpStream::connect(address))
        .await
        .map_err(|_| Status::unavailable("the node does not answer"))?
        .map_err(|error| Status::unavailable(format!("the node cannot be reached: {error}")))?;
    let _ = stream.set_nodelay(true);
    let (read, mut write) = stream.into_split();
    tokio::spawn(async move {
        let _permit = permit;
        tokio::select! {
            () = send(read, |part| reply_part(&replies, part)) => {}
            () = receive(parts, &mut write) => {}
        }
    });
    Ok(())
}
