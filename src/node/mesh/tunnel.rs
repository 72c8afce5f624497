//! Tunnels connections through a third node while the direct link is down.
//!
//! The caller streams its bytes to the third node, which forwards them over TCP to the target's
//! cluster port. TLS encrypts the bytes end to end. The caller names the
//! target by node id, so a tunnel can reach only cluster members.
//!
//! Each byte stream has its own flow control, and its receiver always reads the gRPC call. A stalled
//! stream therefore holds none of the HTTP/2 window that it shares with other calls.

use std::future::Future;
use std::io;
use std::pin::Pin;
use std::time::Duration;

use bytes::Bytes;
use flotilla_model::id::NodeId;
use flotilla_raft::{Channels, Lane, Tunnel};
use futures_util::{Stream, StreamExt as _};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, DuplexStream};
use tokio::net::TcpStream;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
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
/// Flow control window of a forwarded client, in bytes.
pub(crate) const CLIENT_WINDOW: usize = 64 << 10;
/// Flow control window of a tunnel, in bytes. It may carry a snapshot between distant regions.
const TUNNEL_WINDOW: usize = 4 << 20;
/// Timeout for opening each hop of a tunnel.
const OPEN_TIMEOUT: Duration = Duration::from_millis(500);
/// Timeout for the other end to finish a call after this end has.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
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
        let channels = self.channels.clone();
        let via = self.via.clone();
        let target = self.target;
        Box::pin(async move {
            let channel = channels.get(&via, Lane::Mesh).map_err(io::Error::other)?;
            let (chunks, outgoing) = mpsc::channel(STREAM_QUEUE);
            let first = TunnelChunk {
                node: target.0,
                ..TunnelChunk::default()
            };
            let _ = chunks.try_send(first);
            let mut client = MeshClient::new(channel);
            let opening = client.tunnel(ReceiverStream::new(outgoing));
            let incoming = tokio::time::timeout(OPEN_TIMEOUT, opening)
                .await
                .map_err(|_| io::Error::from(io::ErrorKind::TimedOut))?
                .map_err(|status| io::Error::other(status.message().to_owned()))?
                .into_inner();
            Ok(byte_stream(incoming, chunks, |chunk| chunk, TUNNEL_WINDOW))
        })
    }
}

/// Turns both directions of a gRPC call into one byte stream. `wrap` makes a message of a chunk.
/// Each direction has at most `window` bytes in flight; both ends must use the same value.
pub(crate) fn byte_stream<T: Send + 'static>(
    incoming: impl Stream<Item = Result<TunnelChunk, Status>> + Send + Unpin + 'static,
    outgoing: mpsc::Sender<T>,
    wrap: fn(TunnelChunk) -> T,
    window: usize,
) -> DuplexStream {
    let (near, far) = tokio::io::duplex(BUFFER);
    tokio::spawn(bridge(far, incoming, outgoing, wrap, window));
    near
}

/// Copies between `local` and a gRPC call until `local` closes, or the call is gone.
async fn bridge<T>(
    local: impl AsyncRead + AsyncWrite,
    mut incoming: impl Stream<Item = Result<TunnelChunk, Status>> + Unpin,
    outgoing: mpsc::Sender<T>,
    wrap: fn(TunnelChunk) -> T,
    window: usize,
) {
    let (read, write) = tokio::io::split(local);
    let (received, undelivered) = tokio::io::duplex(window);
    let call = Call {
        outgoing,
        wrap,
        send_window: Semaphore::new(window),
    };
    let receiving = async {
        call.receive(&mut incoming, received).await;
        std::future::pending().await
    };
    let delivering = async {
        call.deliver(undelivered, write, window).await;
        // The last bytes of `local` may still be on their way.
        tokio::time::sleep(OPEN_TIMEOUT).await;
    };
    tokio::select! {
        () = call.send(read) => {}
        () = receiving => {}
        () = delivering => {}
    }
    // Dropping `incoming` early would cancel the call, and discard the last chunks, such as a `Leave`.
    drop(call);
    let _ = tokio::time::timeout(CLOSE_TIMEOUT, async {
        while let Some(Ok(_)) = incoming.next().await {}
    })
    .await;
}

/// One end of a gRPC call that carries a byte stream.
struct Call<T> {
    outgoing: mpsc::Sender<T>,
    wrap: fn(TunnelChunk) -> T,
    /// One permit for each byte that the other end can buffer.
    send_window: Semaphore,
}

impl<T> Call<T> {
    /// Reads bytes and sends them as chunks until either side closes.
    async fn send(&self, mut from: impl AsyncRead + Unpin) {
        let mut buffer = vec![0; CHUNK_BYTES_MAX];
        while let Ok(len @ 1..) = from.read(&mut buffer).await
            && let Ok(permits) = self.send_window.acquire_many(len as u32).await
        {
            permits.forget();
            let chunk = TunnelChunk {
                data: Bytes::copy_from_slice(&buffer[..len]),
                ..TunnelChunk::default()
            };
            if self.outgoing.send((self.wrap)(chunk)).await.is_err() {
                return;
            }
        }
    }

    /// Reads the call until it ends. `buffer` holds a whole window, so no write to it waits.
    async fn receive(
        &self,
        mut chunks: impl Stream<Item = Result<TunnelChunk, Status>> + Unpin,
        mut buffer: DuplexStream,
    ) {
        while let Some(Ok(chunk)) = chunks.next().await {
            let room = TUNNEL_WINDOW.saturating_sub(self.send_window.available_permits());
            self.send_window
                .add_permits(room.min(chunk.window_update as usize));
            let _ = buffer.write_all(&chunk.data).await;
        }
    }

    /// Writes the received bytes to `to`, and returns their share of `window` to the other end.
    async fn deliver(
        &self,
        mut from: DuplexStream,
        mut to: impl AsyncWrite + Unpin,
        window: usize,
    ) {
        let mut buffer = vec![0; CHUNK_BYTES_MAX];
        let mut delivered = 0;
        while let Ok(len @ 1..) = from.read(&mut buffer).await {
            let writing = tokio::time::timeout(WRITE_TIMEOUT, to.write_all(&buffer[..len]));
            if !matches!(writing.await, Ok(Ok(()))) {
                break;
            }
            delivered += len;
            if delivered >= window / 4 {
                let update = TunnelChunk {
                    window_update: std::mem::take(&mut delivered) as u32,
                    ..TunnelChunk::default()
                };
                let _ = self.outgoing.send((self.wrap)(update)).await;
            }
        }
        let _ = to.shutdown().await;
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
        bridge(stream, chunks, replies, Ok, TUNNEL_WINDOW).await;
        drop(permit);
    });
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn stalled_stream_leaves_nothing_in_its_call_and_continues_later() {
        let (requests, received) = mpsc::channel(1000);
        let (responses, answered) = mpsc::channel(1000);
        let mut near = byte_stream(
            ReceiverStream::new(answered),
            requests.clone(),
            Ok,
            CLIENT_WINDOW,
        );
        let mut far = byte_stream(ReceiverStream::new(received), responses, Ok, CLIENT_WINDOW);
        let all: Vec<u8> = (0..=250).cycle().take(1 << 20).collect();
        let mut unsent = &all[..];
        let writing =
            tokio::time::timeout(Duration::from_millis(200), near.write_all_buf(&mut unsent));
        assert!(writing.await.is_err(), "the writer waits for the reader");
        assert!(all.len() - unsent.len() <= 2 * BUFFER + CLIENT_WINDOW + CHUNK_BYTES_MAX);
        assert_eq!(requests.capacity(), requests.max_capacity());
        far.write_u8(7).await.expect("open");
        assert_eq!(near.read_u8().await.expect("the other direction flows"), 7);
        let mut read = vec![0; all.len()];
        tokio::try_join!(near.write_all(unsent), far.read_exact(&mut read)).expect("open");
        assert!(read == all);
    }
}
