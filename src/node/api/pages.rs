//! What the demo page and the console share: their embedded files, and the parts of their origin checks.

use std::net::IpAddr;

use axum::http::{StatusCode, Uri, header};
use axum::response::{IntoResponse as _, Response};

mod files {
    include!(concat!(env!("OUT_DIR"), "/page.rs"));
}

const NOT_BUILT: &[u8] =
    b"<!doctype html><title>Flotilla</title><p>This page is not part of this binary. \
    Build it with <code>make page</code> (npm is needed), then build the binary again.";

/// Serves a file of `src/console/dist`.
pub(super) fn file(path: &str) -> Response {
    // The name of an asset has a hash of its content.
    let is_asset = path.starts_with("assets/");
    let bytes = match files::FILES.iter().find(|(name, _)| *name == path) {
        Some((_, bytes)) => *bytes,
        None if is_asset => return StatusCode::NOT_FOUND.into_response(),
        None => NOT_BUILT,
    };
    let headers = [
        (header::CONTENT_TYPE, content_type(path)),
        (
            header::CACHE_CONTROL,
            if is_asset {
                "max-age=31536000, immutable"
            } else {
                "no-cache"
            },
        ),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
    ];
    (headers, bytes).into_response()
}

fn content_type(name: &str) -> &'static str {
    match name.rsplit('.').next().unwrap_or_default() {
        "html" => "text/html; charset=utf-8",
        "js" | "mjs" => "text/javascript; charset=utf-8",
        "css" => "text/css; charset=utf-8",
        "svg" => "image/svg+xml",
        "png" => "image/png",
        "ico" => "image/x-icon",
        "json" | "map" => "application/json",
        "wasm" => "application/wasm",
        "woff2" => "font/woff2",
        _ => "application/octet-stream",
    }
}

pub(super) const SEC_FETCH_SITE: header::HeaderName =
    header::HeaderName::from_static("sec-fetch-site");

/// Whether the `Origin` header has the same host and port as the `Host` header.
pub(super) fn is_same(origin: &str, host: Option<&str>) -> bool {
    let page = origin.split_once("://").map(|(_, page)| page);
    page.zip(host)
        .is_some_and(|(page, host)| page.eq_ignore_ascii_case(host))
}

/// Host and port of a URL.
pub(super) fn host_and_port(url: &str) -> Option<(String, u16)> {
    let url: Uri = url.parse().ok()?;
    let is_encrypted = matches!(url.scheme_str(), Some("https" | "wss"));
    let host = url.host()?.to_ascii_lowercase();
    Some((
        host,
        url.port_u16()
            .unwrap_or(if is_encrypted { 443 } else { 80 }),
    ))
}

fn address(host: &str) -> Option<IpAddr> {
    host.trim_start_matches('[')
        .trim_end_matches(']')
        .parse()
        .ok()
}

pub(super) fn is_address(host: &str) -> bool {
    host == "localhost" || address(host).is_some()
}

pub(super) fn is_loopback(host: &str) -> bool {
    host == "localhost" || address(host).is_some_and(|address| address.is_loopback())
}

/// Returns the host in the value of a `Host` header.
pub(super) fn host_of(authority: &str) -> Option<String> {
    Some(host_and_port(&format!("http://{authority}"))?.0)
}
