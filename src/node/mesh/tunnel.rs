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
const CHUNK_BYTES_MAX: usize = 8 * 1024;
/// Capacity, in chunks, of the channel that feeds the gRPC stream.
pub(crate) const STREAM_QUEUE: usize = 16;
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
            Ok(byte_stream(incoming, chunks, |chunk| chunk))
        })
    }
}

/// Turns both directions of a gRPC call into one byte stream. `wrap` makes a message of a chunk.
pub(crate) fn byte_stream<T: Send + 'static>(
    incoming: Streaming<TunnelChunk>,
    outgoing: mpsc::Sender<T>,
    wrap: fn(TunnelChunk) -> T,
) -> DuplexStream {
    let (near, far) = tokio::io::duplex(BUFFER);
    tokio::spawn(bridge(far, incoming, outgoing, wrap));
    near
}

/// Copies between `local` and a gRPC call until `local` closes, or the call is gone.
async fn bridge<T>(
    local: impl AsyncRead + AsyncWrite,
    incoming: Streaming<TunnelChunk>,
    outgoing: mpsc::Sender<T>,
    wrap: fn(TunnelChunk) -> T,
) {
    let (read, mut write) = tokio::io::split(local);
    let receiving = async {
        receive(incoming, &mut write).await;
        let _ = write.shutdown().await;
        // The last bytes of `local` may still be on their way.
        tokio::time::sleep(OPEN_TIMEOUT).await;
    };
    tokio::select! {
        () = send(read, &outgoing, wrap) => {}
        () = receiving => {}
    }
}

/// Reads bytes and sends them as chunks until either side closes.
async fn send<T>(
    mut from: impl AsyncRead + Unpin,
    to: &mpsc::Sender<T>,
    wrap: fn(TunnelChunk) -> T,
) {
    let mut buffer = vec![0; CHUNK_BYTES_MAX];
    while let Ok(len @ 1..) = from.read(&mut buffer).await {
        let chunk = TunnelChunk {
            node: 0,
            data: Bytes::copy_from_slice(&buffer[..len]),
        };
        if to.send(wrap(chunk)).await.is_err() {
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
    tokio::spawn(async move {
        bridge(stream, chunks, replies, Ok).await;
        drop(permit);
    });
    Ok(())
}
