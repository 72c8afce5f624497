//! Tunnels connections through a third node while the direct link is down.
//!
//! The caller streams its bytes to the third node, which forwards them over TCP to the target's
//! cluster port. TLS encrypts the bytes end to end. The caller names the
//! target by node id, so a tunnel can reach only cluster members.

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

use super::proto::TunnelChunk;
use super::proto::mesh_client::MeshClient;

/// Maximum chunk size in bytes.
const CHUNK_BYTES_MAX: usize = 16 * 1024;
/// Capacity, in chunks, of the channel that feeds the gRPC stream.
const STREAM_QUEUE: usize = 16;
/// Size in bytes of the buffer between a tunnel and the local code that uses it.
const BUFFER: usize = 64 * 1024;
/// Timeout for opening each hop of a tunnel.
const OPEN_TIMEOUT: Duration = Duration::from_millis(500);
/// Timeout for writing one received chunk to the tunnel's local end.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);

/// A tunnel to `target` through the node at address `via`.
pub(super) struct MeshTunnel {
    pub(super) channels: Channels,
    pub(super) via: String,
    pub(super) target: NodeId,
}

impl Tunnel for MeshTunnel {
    fn open(&self) -> Pin<Box<dyn Future<Output = io::Result<DuplexStream>> + Send>> {
        let (channels, via, target) = (self.channels.clone(), self.via.clone(), self.target);
        Box::pin(async move {
            let channel = channels.get(&via, Lane::Mesh).map_err(io::Error::other)?;
            let (chunks, outgoing) = mpsc::channel(STREAM_QUEUE);
            let first = TunnelChunk {
                node: target.0,
                data: Bytes::new(),
            };
            let _ = chunks.try_send(first);
            let mut client = MeshClient::new(channel);
            let opening = client.tunnel(ReceiverStream::new(outgoing));
            let incoming = tokio::time::timeout(OPEN_TIMEOUT, opening)
                .await
                .map_err(|_| io::Error::from(io::ErrorKind::TimedOut))?
                .map_err(|status| io::Error::other(status.message().to_owned()))?
                .into_inner();
            let (near, far) = tokio::io::duplex(BUFFER);
            tokio::spawn(async move {
                let (read, mut write) = tokio::io::split(far);
                // Close both directions when either one ends. Tunnels do not need half-close.
                tokio::select! {
                    () = send(read, |chunk| send_chunk(&chunks, chunk)) => {}
                    () = receive(incoming, &mut write) => {}
                }
            });
            Ok(near)
        })
    }
}

async fn send_chunk(chunks: &mpsc::Sender<TunnelChunk>, chunk: TunnelChunk) -> bool {
    chunks.send(chunk).await.is_ok()
}

async fn reply_chunk(
    chunks: &mpsc::Sender<Result<TunnelChunk, Status>>,
    chunk: TunnelChunk,
) -> bool {
    chunks.send(Ok(chunk)).await.is_ok()
}

/// Reads bytes and sends them as chunks until either side closes.
async fn send<R, T>(mut from: R, mut emit: impl FnMut(TunnelChunk) -> T)
where
    R: AsyncRead + Unpin,
    T: Future<Output = bool>,
{
    let mut buffer = vec![0; CHUNK_BYTES_MAX];
    while let Ok(len @ 1..) = from.read(&mut buffer).await {
        let chunk = TunnelChunk {
            node: 0,
            data: Bytes::copy_from_slice(&buffer[..len]),
        };
        if !emit(chunk).await {
            return;
        }
    }
}

/// Writes received chunks to `to` until the stream ends or a write fails.
async fn receive<W: AsyncWrite + Unpin>(mut chunks: Streaming<TunnelChunk>, to: &mut W) {
    while let Ok(Some(chunk)) = chunks.message().await {
        let writing = tokio::time::timeout(WRITE_TIMEOUT, to.write_all(&chunk.data));
        if !matches!(writing.await, Ok(Ok(()))) {
            return;
        }
    }
}

/// Runs on the transit node: connects to `address` and copies bytes until either end closes.
///
/// # Errors
/// `Unavailable` if the target cannot be reached.
pub(super) async fn forward(
    chunks: Streaming<TunnelChunk>,
    address: &str,
    replies: mpsc::Sender<Result<TunnelChunk, Status>>,
    permit: OwnedSemaphorePermit,
) -> Result<(), Status> {
    let stream = tokio::time::timeout(OPEN_TIMEOUT, TcpStream::connect(address))
        .await
        .map_err(|_| Status::unavailable("the node does not answer"))?
        .map_err(|error| Status::unavailable(format!("the node cannot be reached: {error}")))?;
    let _ = stream.set_nodelay(true);
    let (read, mut write) = stream.into_split();
    tokio::spawn(async move {
        let _permit = permit;
        tokio::select! {
            () = send(read, |chunk| reply_chunk(&replies, chunk)) => {}
            () = receive(chunks, &mut write) => {}
        }
    });
    Ok(())
}
