//! Connects to other nodes directly, or tunnels through a third node while the direct link is down.
//!
//! Changing the network path aborts existing connections, so that callers reconnect immediately.
//! HTTP/2 keepalive would take seconds to detect the failure. Forwarded clients keep their path while
//! it works, because an SDK that loses its connection right after a resume joins again.

use std::collections::HashMap;
use std::future::Future;
use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;

use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite, DuplexStream, ReadBuf};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::timeout;
use tonic::codegen::http::Uri;
use tower_service::Service;

use crate::Lane;

/// Timeout for opening a connection, without its TLS handshake.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);

type ConnectFuture<T> = Pin<Box<dyn Future<Output = io::Result<T>> + Send>>;

/// Opens connections to a remote node through a third node.
pub trait Tunnel: Send + Sync {
    /// Opens a byte stream to the peer.
    fn open(&self) -> ConnectFuture<DuplexStream>;
}

/// Stores whether each node address is reached directly or through a tunnel. Cheap to clone.
#[derive(Clone, Default)]
pub(crate) struct RouteTable {
    /// The network path (direct or tunnelled) to each node address. `set` writes the map, and each
    /// new connection reads it.
    routes: Arc<Mutex<HashMap<String, Route>>>,
}

struct Route {
    tunnel: Option<Arc<dyn Tunnel>>,
    /// Notifies open connections that the tunnel has changed, so that they abort.
    changes: watch::Sender<()>,
}

impl RouteTable {
    /// Routes connections to `address` through `tunnel`, or directly for `None`.
    pub(crate) fn set(&self, address: &str, tunnel: Option<Arc<dyn Tunnel>>) {
        let mut routes = self.lock();
        let route = Self::route(&mut routes, address);
        if route.tunnel.is_some() || tunnel.is_some() {
            route.tunnel = tunnel;
            route.changes.send_replace(());
        }
    }

    /// Removes the addresses that have neither a tunnel nor a connection.
    pub(crate) fn evict_unused(&self) {
        self.lock()
            .retain(|_, route| route.tunnel.is_some() || !route.changes.is_closed());
    }

    fn lookup(&self, address: &str) -> (Option<Arc<dyn Tunnel>>, watch::Receiver<()>) {
        let mut routes = self.lock();
        let route = Self::route(&mut routes, address);
        (route.tunnel.clone(), route.changes.subscribe())
    }

    fn route<'a>(routes: &'a mut HashMap<String, Route>, address: &str) -> &'a mut Route {
        let direct = || Route {
            tunnel: None,
            changes: watch::Sender::new(()),
        };
        routes.entry(address.to_owned()).or_insert_with(direct)
    }

    /// Locks the route table. Ignores poisoning, because each update is a single assignment.
    fn lock(&self) -> MutexGuard<'_, HashMap<String, Route>> {
        self.routes.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Opens the connections of one gRPC channel, directly or through the current tunnel.
#[derive(Clone)]
pub(crate) struct Connector {
    /// The peer's address, `host:port`.
    pub(crate) address: String,
    pub(crate) routes: RouteTable,
    pub(crate) lane: Lane,
}

impl Service<Uri> for Connector {
    type Response = TokioIo<RoutedStream>;
    type Error = io::Error;
    type Future = ConnectFuture<Self::Response>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), io::Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: Uri) -> Self::Future {
        let Self {
            address,
            routes,
            lane,
        } = self.clone();
        Box::pin(async move {
            let (tunnel, mut changes) = routes.lookup(&address);
            let stream: Box<dyn Stream> = match tunnel {
                Some(tunnel) if lane != Lane::Ping => {
                    Box::new(timeout(CONNECT_TIMEOUT, tunnel.open()).await??)
                }
                _ => {
                    let stream = timeout(CONNECT_TIMEOUT, TcpStream::connect(&address)).await??;
                    stream.set_nodelay(true)?;
                    Box::new(stream)
                }
            };
            let keeps_path = matches!(lane, Lane::Ping | Lane::Clients);
            let route_changed: Pin<Box<dyn Future<Output = ()> + Send>> = if keeps_path {
                Box::pin(std::future::pending())
            } else {
                Box::pin(async move {
                    // Ignore the error: it means that the connection pool was dropped, which must
                    // also abort this connection.
                    let _ = changes.changed().await;
                })
            };
            Ok(TokioIo::new(RoutedStream {
                stream,
                route_changed,
                is_aborted: false,
            }))
        })
    }
}

trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// A connection to another node. Its I/O fails when the path to that node switches between direct
/// and tunnelled.
pub(crate) struct RoutedStream {
    stream: Box<dyn Stream>,
    route_changed: Pin<Box<dyn Future<Output = ()> + Send>>,
    is_aborted: bool,
}

impl RoutedStream {
    /// Fails if the network path to the remote node has changed. Otherwise registers the waker for
    /// that event.
    fn check(&mut self, context: &mut Context<'_>) -> io::Result<()> {
        self.is_aborted = self.is_aborted || self.route_changed.as_mut().poll(context).is_ready();
        if self.is_aborted {
            let error = "route to the peer changed";
            return Err(io::Error::new(io::ErrorKind::ConnectionAborted, error));
        }
        Ok(())
    }
}

impl AsyncRead for RoutedStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.check(context)?;
        Pin::new(&mut self.stream).poll_read(context, buffer)
    }
}

/// Writes do not check whether the network path has changed. Checking on reads is enough, because
/// gRPC reads continuously.
impl AsyncWrite for RoutedStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(context, slices)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(10);

    /// A tunnel whose streams yield one identifying byte.
    struct TaggedTunnel(u8);

    impl Tunnel for TaggedTunnel {
        fn open(&self) -> ConnectFuture<DuplexStream> {
            let byte = self.0;
            Box::pin(async move {
                let (near, mut far) = tokio::io::duplex(16);
                tokio::spawn(async move {
                    let _ = far.write_all(&[byte]).await;
                    std::future::pending::<()>().await;
                });
                Ok(near)
            })
        }
    }

    async fn connect(connector: &Connector) -> RoutedStream {
        let mut connector = connector.clone();
        let connection = connector.call(Uri::from_static("http://node")).await;
        connection.expect("connects").into_inner()
    }

    async fn read(connection: &mut RoutedStream) -> io::Result<u8> {
        let read = tokio::time::timeout(TIMEOUT, connection.read_u8());
        read.await.expect("read completes in time")
    }

    #[tokio::test]
    async fn connection_to_a_node_is_aborted_when_its_path_switches_between_direct_and_tunneled() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("bound").to_string();
        tokio::spawn(async move {
            let mut kept = Vec::new();
            while let Ok((mut stream, _)) = listener.accept().await {
                let _ = stream.write_all(&[1]).await;
                kept.push(stream);
            }
        });
        let routes = RouteTable::default();
        let connector = |is_direct| Connector {
            address: address.clone(),
            routes: routes.clone(),
            lane: if is_direct { Lane::Ping } else { Lane::Mesh },
        };
        let usual = connector(false);
        let direct = connector(true);
        let mut connection = connect(&usual).await;
        let mut ping = connect(&direct).await;
        assert_eq!(read(&mut connection).await.expect("direct"), 1);
        assert_eq!(read(&mut ping).await.expect("direct"), 1);

        // Check that changing the network path also aborts a pending read.
        let waiting = tokio::spawn(async move { read(&mut connection).await });
        routes.set(&address, Some(Arc::new(TaggedTunnel(2))));
        let ended = waiting.await.expect("no panic").expect_err("ended");
        assert_eq!(ended.kind(), io::ErrorKind::ConnectionAborted);
        let mut connection = connect(&usual).await;
        assert_eq!(read(&mut connection).await.expect("by the tunnel"), 2);
        assert_eq!(read(&mut connect(&direct).await).await.expect("direct"), 1);

        routes.set(&address, None);
        assert!(read(&mut connection).await.is_err());
        let mut connection = connect(&usual).await;
        assert_eq!(read(&mut connection).await.expect("direct again"), 1);
        routes.set(&address, None);
        let more = tokio::time::timeout(Duration::from_millis(50), connection.read_u8()).await;
        assert!(more.is_err(), "nothing has changed");
        let more = tokio::time::timeout(Duration::from_millis(50), ping.read_u8()).await;
        assert!(more.is_err(), "direct-only connection stays open");
    }
}
