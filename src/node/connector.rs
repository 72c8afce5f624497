//! Opens connections for webhooks and object stores, directly or through a proxy.
//!
//! Every connection passes the address policy here, so it also covers the targets of redirects.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::BoxError;
use flotilla_config::Webhooks;
use futures_util::future::BoxFuture;
use http::Uri;
use hyper::rt::{Read, ReadBufCursor, Write};
use hyper_rustls::HttpsConnector;
use hyper_util::client::legacy::connect::dns::Name;
use hyper_util::client::legacy::connect::proxy::Tunnel;
use hyper_util::client::legacy::connect::{Connected, Connection, HttpConnector};
use tokio::net::lookup_host;
use tokio::time::timeout;
use tower_service::Service;

use crate::tls;

mod http_proxy;

pub(crate) use http_proxy::Proxies;

const TCP_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for DNS, TCP, the proxy's tunnel and TLS together.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Clone)]
pub(crate) struct Connector {
    policy: AddressPolicy,
    proxies: Arc<Proxies>,
    tls: Arc<rustls::ClientConfig>,
}

impl Connector {
    pub(crate) fn new(policy: AddressPolicy, proxies: Arc<Proxies>) -> Self {
        Self::trusting(tls::Trust::System, policy, proxies)
    }

    pub(crate) fn trusting(
        trust: tls::Trust,
        policy: AddressPolicy,
        proxies: Arc<Proxies>,
    ) -> Self {
        Self {
            policy,
            proxies,
            tls: Arc::new(tls::client_builder(trust).with_no_client_auth()),
        }
    }

    async fn connect(self, uri: Uri) -> Result<Stream, BoxError> {
        // IP literals bypass the resolver, so check them here.
        let literal = Webhooks::literal_address(&uri);
        literal.map_or(Ok(()), |ip| self.policy.check(ip))?;
        let Some(proxy) = self.proxies.select(&uri) else {
            let mut direct = self.with_tls(HttpConnector::new_with_resolver(self.policy.clone()));
            return Ok(Stream::new(direct.call(uri).await?, false));
        };
        if literal.is_none() && self.policy.config.blocks_addresses() {
            // The proxy may choose any of the host's addresses.
            let mut found = lookup_host((uri.host().unwrap_or_default(), 0)).await?;
            found.try_for_each(|address| self.policy.check(address.ip()))?;
        }
        let mut to_proxy = self.with_tls(HttpConnector::new());
        if uri.scheme_str() == Some("http") {
            return Ok(Stream::new(to_proxy.call(proxy.uri.clone()).await?, true));
        }
        let mut tunnel = Tunnel::new(proxy.uri.clone(), to_proxy);
        if let Some(credentials) = &proxy.authorization {
            tunnel = tunnel.with_auth(credentials.clone());
        }
        let mut tunnel = HttpsConnector::from((tunnel, self.tls.clone()));
        Ok(Stream::new(tunnel.call(uri).await?, false))
    }

    fn with_tls<R>(&self, mut tcp: HttpConnector<R>) -> HttpsConnector<HttpConnector<R>> {
        tcp.enforce_http(false);
        tcp.set_nodelay(true);
        tcp.set_connect_timeout(Some(TCP_TIMEOUT));
        HttpsConnector::from((tcp, self.tls.clone()))
    }
}

impl Service<Uri> for Connector {
    type Response = Stream;
    type Error = BoxError;
    type Future = BoxFuture<'static, Result<Stream, BoxError>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let connecting = timeout(CONNECT_TIMEOUT, self.clone().connect(uri));
        Box::pin(async move { connecting.await? })
    }
}

/// The addresses that may receive webhooks. As a DNS resolver, it filters out all others.
#[derive(Clone)]
pub(crate) struct AddressPolicy {
    config: Arc<Webhooks>,
    own: Arc<[IpAddr]>,
}

impl AddressPolicy {
    pub(crate) fn new(config: Webhooks, own: &[IpAddr]) -> Self {
        Self {
            config: Arc::new(config),
            own: own.into(),
        }
    }

    /// Returns the policy for a project that may reach no private address.
    pub(crate) fn for_projects(&self) -> Self {
        Self::new(self.config.for_projects(), &self.own)
    }

    fn check(&self, ip: IpAddr) -> io::Result<()> {
        self.config
            .check(ip, &self.own)
            .map_err(|why| io::Error::new(io::ErrorKind::PermissionDenied, why))
    }
}

impl Service<Name> for AddressPolicy {
    type Response = std::vec::IntoIter<SocketAddr>;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<Self::Response>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, name: Name) -> Self::Future {
        let policy = self.clone();
        Box::pin(async move {
            let found = lookup_host((name.as_str(), 0)).await?;
            let (permitted, refused): (Vec<_>, Vec<_>) =
                found.partition(|one| policy.check(one.ip()).is_ok());
            if let ([], [first, ..]) = (&permitted[..], &refused[..]) {
                policy.check(first.ip())?;
            }
            Ok(permitted.into_iter())
        })
    }
}

/// A connection to a receiver or a proxy.
pub(crate) struct Stream {
    io: Pin<Box<dyn Io>>,
    /// Whether requests need the absolute form (RFC 9112 §3.2.2).
    is_proxy: bool,
}

trait Io: Read + Write + Send {}

impl<T: Read + Write + Send> Io for T {}

impl Stream {
    fn new(io: impl Io + 'static, is_proxy: bool) -> Self {
        Self {
            io: Box::pin(io),
            is_proxy,
        }
    }
}

impl Connection for Stream {
    fn connected(&self) -> Connected {
        Connected::new().proxy(self.is_proxy)
    }
}

impl Read for Stream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: ReadBufCursor<'_>,
    ) -> Poll<io::Result<()>> {
        self.io.as_mut().poll_read(cx, buffer)
    }
}

impl Write for Stream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.io.as_mut().poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.io.as_mut().poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.io.as_mut().poll_shutdown(cx)
    }
}
