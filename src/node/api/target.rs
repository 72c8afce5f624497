//! Supports long request targets, such as a query with a large token or join request.
//!
//! The HTTP library refuses targets above 64 KiB, but LiveKit's clients send up to 1 MiB.
//! [`LongTarget`] sits below the library and moves a long query into a header, where [`query`]
//! finds it. Only a connection's first request is rewritten, which covers WebSocket upgrades.

use std::borrow::Cow;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use axum::http::{HeaderMap, Uri};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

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

/// Merges repeated slashes in a request's path. Proxies that strip a prefix send them, and so do
/// SDKs whose URL ends with a slash.
pub(super) fn merge_slashes(uri: &mut Uri) {
    if !uri.path().contains("//") {
        return;
    }
    let mut path: Vec<char> = uri.path().chars().collect();
    path.dedup_by(|one, before| (*one, *before) == ('/', '/'));
    let query = uri.query().into_iter().flat_map(|query| ["?", query]);
    let mut target: String = path.into_iter().collect();
    target.extend(query);
    if let Ok(merged) = target.parse() {
        *uri = merged;
    }
}

/// A connection wrapper that moves an overlong query string of the first request into a header.
pub(super) struct LongTarget<S> {
    inner: S,
    head: Head,
}

enum Head {
    /// The request line is not complete.
    Incomplete(Vec<u8>),
    /// Buffered bytes for the HTTP library, and the read offset.
    Ready(Vec<u8>, usize),
    /// The request line has been handled, so all further reads pass through.
    Passthrough,
}

impl<S> LongTarget<S> {
    pub(super) fn new(inner: S) -> Self {
        Self {
            inner,
            head: Head::Incomplete(Vec::new()),
        }
    }
}

/// Returns the buffered bytes once the HTTP request line is complete. An overlong query is moved
/// into a header. `new` is the offset of the first byte not yet scanned.
fn complete(bytes: &mut Vec<u8>, new: usize) -> Option<Vec<u8>> {
    let begins_well = bytes
        .iter()
        .zip(b"GET /")
        .all(|(byte, expected)| byte == expected);
    let line = bytes[new..].iter().position(|byte| *byte == b'\n');
    let line = line.map(|end| new + end);
    if let Some(end) = line.filter(|end| *end > UNMODIFIED_LINE_MAX && begins_well) {
        return Some(move_query(bytes, end).unwrap_or_else(|| std::mem::take(bytes)));
    }
    let is_clear = line.is_some() || !begins_well || bytes.len() > REQUEST_LINE_MAX;
    is_clear.then(|| std::mem::take(bytes))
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

impl<S: AsyncRead + Unpin> AsyncRead for LongTarget<S> {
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

impl<S: AsyncWrite + Unpin> AsyncWrite for LongTarget<S> {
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
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    /// Sends the text in chunks through [`LongTarget`], and returns the output.
    async fn rewritten(sent: &str) -> String {
        let (mut client, server) = tokio::io::duplex(1000);
        let sent = sent.to_owned();
        let sending = tokio::spawn(async move {
            client.write_all(sent.as_bytes()).await.expect("is read");
        });
        let mut text = String::new();
        let mut server = LongTarget::new(server);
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
