//! Serves the audio and the chat history of an agent's recording. The short-lived path is the only credential.

use std::ops::Range;

use axum::Router;
use axum::body::Body;
use axum::extract::{Path, State};
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use axum::routing::get;
use flotilla_history::insight::file::AUDIO;
use flotilla_history::read::ReadError;
use futures_util::{StreamExt as _, stream};

use super::{header_text, text};
use crate::history::{FILES_PATH, History, PIECE_BYTES};

pub(super) fn routes<S>(history: History) -> Router<S> {
    let path = format!("{FILES_PATH}/{{ticket}}");
    Router::new().route(&path, get(serve)).with_state(history)
}

/// Returns the bytes that a `Range` header with one range asks for (RFC 9110 §14.1.2). A server may ignore any other.
fn range_of(header: &str, size: u64) -> Option<Range<u64>> {
    Some(match header.strip_prefix("bytes=")?.split_once('-')? {
        ("", last) => size.saturating_sub(last.parse().ok()?)..size,
        (first, "") => first.parse().ok()?..size,
        (first, last) => first.parse().ok()?..size.min(last.parse::<u64>().ok()?.saturating_add(1)),
    })
}

fn refusal(error: &ReadError) -> Response {
    text(
        if matches!(error, ReadError::Unavailable(_)) {
            503
        } else {
            404
        },
        error.to_string(),
    )
}

async fn serve(
    State(history): State<History>,
    Path(ticket): Path<String>,
    headers: HeaderMap,
) -> Response {
    let file = match history.open_file(&ticket).await {
        None => return text(403, "this address is wrong, or has expired"),
        Some(Err(error)) => return refusal(&error),
        Some(Ok(file)) => file,
    };
    let size = file.bytes_out;
    let asked = header_text(&headers, header::RANGE).and_then(|header| range_of(header, size));
    if asked.as_ref().is_some_and(Range::is_empty) {
        let whole = [(header::CONTENT_RANGE, format!("bytes */{size}"))];
        return (StatusCode::RANGE_NOT_SATISFIABLE, whole).into_response();
    }
    let Range { start, end } = asked.clone().unwrap_or(0..size);
    let [content_type, filename] = match &*file.name {
        AUDIO => ["audio/ogg", "recording.ogg"],
        _ => ["application/json", "chat_history.json"],
    };
    let mut pieces = Box::pin(
        stream::iter((start..end).step_by(PIECE_BYTES)).then(move |at| {
            let history = history.clone();
            let file = file.clone();
            async move {
                history
                    .read_file(file, at..end.min(at + PIECE_BYTES as u64))
                    .await
            }
        }),
    );
    // A later failure can only break the connection.
    let first = pieces.next().await;
    if let Some(Err(error)) = &first {
        return refusal(error);
    }
    let partial = asked.map(|_| {
        [(
            header::CONTENT_RANGE,
            format!("bytes {start}-{}/{size}", end - 1),
        )]
    });
    let status = if partial.is_some() {
        StatusCode::PARTIAL_CONTENT
    } else {
        StatusCode::OK
    };
    let headers = [
        (header::CONTENT_TYPE, content_type.to_owned()),
        (header::CONTENT_LENGTH, (end - start).to_string()),
        (
            header::CONTENT_DISPOSITION,
            format!("attachment; filename={filename}"),
        ),
        (header::ACCEPT_RANGES, "bytes".to_owned()),
        (header::CACHE_CONTROL, "no-store".to_owned()),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff".to_owned()),
    ];
    (
        status,
        partial,
        headers,
        Body::from_stream(stream::iter(first).chain(pieces)),
    )
        .into_response()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_range_is_served_and_others_are_ignored() {
        for (header, expected) in [
            ("bytes=0-", Some(0..10)),
            ("bytes=2-4", Some(2..5)),
            ("bytes=8-18446744073709551615", Some(8..10)),
            ("bytes=-3", Some(7..10)),
            ("bytes=-30", Some(0..10)),
            ("bytes=10-", Some(10..10)),
            ("bytes=0-1,4-5", None),
            ("lines=0-1", None),
        ] {
            assert_eq!(range_of(header, 10), expected, "{header}");
        }
    }
}
