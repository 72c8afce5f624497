//! Rewrites the requests that Go's HTTP server accepts, and that hyper or axum would refuse.
//!
//! [`LenientHead`] sits below hyper, and rewrites a connection's first request line. That covers WebSocket upgrades:
//! - hyper refuses targets above 64 KiB, but LiveKit's clients send up to 1 MiB. A long query moves into a header.
//! - hyper upgrades only HTTP/1.1, but nginx sends HTTP/1.0 by default.
//!
//! [`normalize`] rewrites each parsed request.

use std::borrow::Cow;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use axum::http::{HeaderMap, HeaderValue, Request, Uri, header};
use percent_encoding::percent_decode_str;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, ReadBuf};

/// Header into which a query string is moved when the URI is too long for the HTTP library.
const QUERY_HEADER: &str = "x-flotilla-query";
/// Request line length above which the query moves into a header. The HTTP library refuses URIs of
/// 65,535 bytes or more.
const UNMODIFIED_LINE_MAX: usize = 60_000;
/// Maximum length of a request line in bytes, as in LiveKit.
const REQUEST_LINE_MAX: usize = 1 << 20;
/// Maximum bytes per read from the connection.
const READ_BYTES: usize = 16 * 1024;

/// Returns a request's query, from the URI or the [`QUERY_HEADER`] header.
pub(super) fn query<'a>(uri: Option<&'a str>, headers: &'a HeaderMap) -> Cow<'a, str> {
    match (uri, headers.get(QUERY_HEADER)) {
        (Some(query), _) => query.into(),
        (None, Some(moved)) => String::from_utf8_lossy(moved.as_bytes()),
        (None, None) => "".into(),
    }
}

/// Returns the token in the `Authorization` header, or else the first in the query.
pub(super) fn token(uri: Option<&str>, headers: &HeaderMap) -> String {
    let query = query(uri, headers);
    let in_query =
        || url::form_urlencoded::parse(query.as_bytes()).find(|(name, _)| name == "access_token");
    match super::bearer(headers) {
        "" => in_query().unwrap_or_default().1.into_owned(),
        token => token.to_owned(),
    }
}

/// Brings a request into the form that the router and the WebSocket library expect.
pub(super) fn normalize<B>(request: &mut Request<B>) {
    merge_slashes(request.uri_mut());
    let headers = request.headers_mut();
    // Each of these is a list (RFC 6455 §4.2.1), and proxies add to it.
    let tokens = [
        (header::UPGRADE, "websocket"),
        (header::CONNECTION, "upgrade"),
        (header::SEC_WEBSOCKET_VERSION, "13"),
    ];
    let is_upgrade = tokens.iter().all(|(name, token)| {
        let lists = headers
            .get_all(name)
            .iter()
            .filter_map(|value| value.to_str().ok());
        lists
            .flat_map(|list| list.split(','))
            .any(|one| one.trim().eq_ignore_ascii_case(token))
    });
    if is_upgrade {
        for (name, token) in tokens {
            headers.insert(name, HeaderValue::from_static(token));
        }
    }
}

/// Merges repeated slashes in a request's path. Proxies that strip a prefix send them, and so do
/// SDKs whose URL ends with a slash. Also decodes a path that needs no escapes (RFC 3986 §6.2.2.2).
fn merge_slashes(uri: &mut Uri) {
    if !uri.path().contains("//") && !uri.path().contains('%') {
        return;
    }
    let is_plain = |part: &Cow<'_, str>| {
        part.chars()
            .all(|one| one.is_ascii_alphanumeric() || "-._~".contains(one))
    };
    let parts = uri.path().split('/').map(|part| {
        Some(percent_decode_str(part).decode_utf8_lossy())
            .filter(is_plain)
            .unwrap_or(part.into())
    });
    let mut path: Vec<char> = parts.collect::<Vec<_>>().join("/").chars().collect();
    path.dedup_by(|one, before| (*one, *before) == ('/', '/'));
    let query = uri.query().into_iter().flat_map(|query| ["?", query]);
    let mut target: String = path.into_iter().collect();
    target.extend(query);
    if let Ok(merged) = target.parse() {
        *uri = merged;
    }
}

/// A connection wrapper that rewrites the line of the first request.
pub(super) struct LenientHead<S> {
    inner: S,
    head: Head,
}

enum Head {
    /// The head is not complete.
    Incomplete(Vec<u8>),
    /// Buffered bytes for the HTTP library, and the read offset.
    Ready(Vec<u8>, usize),
    /// The request line has been handled, so all further reads pass through.
    Passthrough,
}

impl<S: AsyncRead + Unpin> LenientHead<S> {
    /// Waits for the first request, and returns whether it is a health check.
    pub(super) async fn is_probe(&mut self) -> io::Result<bool> {
        let _: usize = self.read(&mut []).await?;
        let Head::Ready(bytes, _) = &self.head else {
            return Ok(false);
        };
        let path = bytes.split(|byte| *byte == b' ').nth(1);
        Ok(path
            .and_then(|path| str::from_utf8(path).ok())
            .is_some_and(super::health::is_probe))
    }

    pub(super) fn new(inner: S) -> Self {
        Self {
            inner,
            head: Head::Incomplete(Vec::new()),
        }
    }
}

/// Returns the rewritten bytes once the head of a GET request is complete. `new` is the offset of the first byte not yet scanned.
fn complete(bytes: &mut Vec<u8>, new: usize) -> Option<Vec<u8>> {
    if !bytes
        .iter()
        .zip(b"GET ")
        .all(|(byte, expected)| byte == expected)
        || bytes.len() > REQUEST_LINE_MAX + READ_BYTES
    {
        return Some(std::mem::take(bytes));
    }
    let head_end = (new..bytes.len())
        .find(|at| bytes[..=*at].ends_with(b"\n\r\n") || bytes[..=*at].ends_with(b"\n\n"))?;
    let mut lines = bytes[..head_end].split(|byte| *byte == b'\n');
    let line = lines.next()?;
    let end = line.len();
    // Go also accepts these characters unescaped.
    let is_refused = end > UNMODIFIED_LINE_MAX || line.iter().any(|byte| b"\"<>".contains(byte));
    let is_upgrade = lines.any(|line| {
        line.get(..8)
            .is_some_and(|name| name.eq_ignore_ascii_case(b"upgrade:"))
    });
    if is_upgrade
        && let [before @ .., b'0'..=b'9'] = line.trim_ascii_end()
        && before.ends_with(b" HTTP/1.")
    {
        let minor_version = before.len();
        bytes[minor_version] = b'1';
    }
    let moved = is_refused.then(|| move_query(bytes, end)).flatten();
    Some(moved.unwrap_or_else(|| std::mem::take(bytes)))
}

/// Moves the query string into a new header. `end` is the offset at which the request line ends.
fn move_query(bytes: &[u8], end: usize) -> Option<Vec<u8>> {
    let line = bytes[..end].strip_suffix(b"\r")?;
    let question = line.iter().position(|byte| *byte == b'?')?;
    let before = &line[..question];
    let after = &line[question + 1..];
    let space = after.iter().position(|byte| *byte == b' ')?;
    let (query, version) = after.split_at(space);
    let parts = [
        before,
        version,
        b"\r\n",
        QUERY_HEADER.as_bytes(),
        b": ",
        query,
        b"\r",
        &bytes[end..],
    ];
    Some(parts.concat())
}

impl<S: AsyncRead + Unpin> AsyncRead for LenientHead<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Self { inner, head } = &mut *self;
        loop {
            match head {
                Head::Passthrough => return Pin::new(inner).poll_read(context, buffer),
                Head::Ready(bytes, given) => {
                    let rest = &bytes[*given..];
                    let count = rest.len().min(buffer.remaining());
                    buffer.put_slice(&rest[..count]);
                    *given += count;
                    if *given == bytes.len() {
                        *head = Head::Passthrough;
                    }
                    return Poll::Ready(Ok(()));
                }
                Head::Incomplete(bytes) => {
                    let before = bytes.len();
                    bytes.resize(before + READ_BYTES, 0);
                    let mut part = ReadBuf::new(&mut bytes[before..]);
                    let read = Pin::new(&mut *inner).poll_read(context, &mut part);
                    let count = part.filled().len();
                    bytes.truncate(before + count);
                    ready!(read)?;
                    if count == 0 {
                        *head = Head::Ready(std::mem::take(bytes), 0);
                    } else if let Some(bytes) = complete(bytes, before) {
                        *head = Head::Ready(bytes, 0);
                    }
                }
            }
        }
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for LenientHead<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.inner).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.inner).poll_write_vectored(context, parts)
    }

    fn is_write_vectored(&self) -> bool {
        self.inner.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt as _;

    use super::*;

    /// Sends the text in chunks through [`LenientHead`], and returns the output.
    async fn rewritten(sent: &str) -> String {
        let (mut client, server) = tokio::io::duplex(1000);
        let sent = sent.to_owned();
        let sending = tokio::spawn(async move {
            client.write_all(sent.as_bytes()).await.expect("is read");
        });
        let mut text = String::new();
        let mut server = LenientHead::new(server);
        server.read_to_string(&mut text).await.expect("is text");
        sending.await.expect("is sent");
        text
    }

    #[tokio::test]
    async fn overlong_query_string_is_rewritten_into_a_request_header() {
        let rest = "Host: a\r\n\r\nGET /second?x=1 HTTP/1.1\r\n\r\n";
        let query = "x".repeat(500_000);
        let long = format!("GET /rtc?{query} HTTP/1.1\r\n{rest}");
        let moved = format!("GET /rtc HTTP/1.1\r\n{QUERY_HEADER}: {query}\r\n{rest}");
        assert!(rewritten(&long).await == moved, "another text");
    }

    #[tokio::test]
    async fn http_request_is_not_rewritten_unless_it_is_a_well_formed_get_with_an_overlong_query() {
        let path = "x".repeat(100_000);
        for text in [
            "",
            "GET",
            "GET / HTTP/1.0\r\nConnection: upgrade\r\n\r\nUpgrade: a\r\n\r\n",
            "GET /rtc?a=b HTTP/1.1\r\nHost: a\r\n\r\n",
            "POST /twirp/a HTTP/1.1\r\nContent-Length: 3\r\n\r\nabc",
            &format!("GET /{path} HTTP/1.1\r\n\r\n"),
            &format!("GET /?{path}\r\n\r\n"),
            &format!("GET /?{path}\n\n"),
            &format!("POST /?{path} HTTP/1.1\r\n\r\n"),
            &format!("GET /?{}", "x".repeat(2 * REQUEST_LINE_MAX)),
        ] {
            assert!(
                rewritten(text).await == text,
                "{}",
                &text[..text.len().min(40)]
            );
        }
    }

    #[test]
    fn repeated_slashes_are_merged_in_the_path_only() {
        for (sent, merged) in [
            ("//", "/"),
            ("/%72tc/a%2Fb", "/rtc/a%2Fb"),
            ("///rtc//v1?a=b//c", "/rtc/v1?a=b//c"),
            ("/rtc?a=//", "/rtc?a=//"),
        ] {
            let mut uri = Uri::from_static(sent);
            merge_slashes(&mut uri);
            assert_eq!(uri, merged);
        }
    }

    #[test]
    fn query_string_is_read_from_a_request_header_only_if_the_uri_has_none() {
        let mut headers = HeaderMap::new();
        assert_eq!(query(None, &headers), "");
        headers.insert(QUERY_HEADER, "a=b".parse().expect("a value"));
        assert_eq!(query(None, &headers), "a=b");
        assert_eq!(query(Some("c=d"), &headers), "c=d");
    }
}
