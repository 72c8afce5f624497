//! Removes credentials from an `EgressInfo` before it is stored, posted or returned.
//!
//! The placeholders are those of LiveKit's egress worker, so that what it has redacted stays as it is.

use livekit_protocol::EgressInfo;
use prost_reflect::{DynamicMessage, Value};

use crate::json::Described as _;

/// Returns `info` without the keys of object stores and streams, wherever they are nested.
pub(super) fn egress(info: &EgressInfo) -> EgressInfo {
    let mut message = DynamicMessage::new(EgressInfo::descriptor());
    let transcoded = message.transcode_from(info).and_then(|()| {
        redact_message(&mut message);
        message.transcode_to()
    });
    transcoded.expect("the descriptor and the generated code have the same source")
}

fn redact_message(message: &mut DynamicMessage) {
    for (field, value) in message.fields_mut() {
        redact_field(field.parent_message().name(), field.name(), value);
    }
}

fn redact_field(message: &str, field: &str, value: &mut Value) {
    match value {
        Value::Message(nested) => redact_message(nested),
        Value::List(items) => items
            .iter_mut()
            .for_each(|item| redact_field(message, field, item)),
        Value::String(text) => match (message, field) {
            (
                _,
                "access_key" | "secret" | "session_token" | "credentials" | "account_name"
                | "account_key" | "password",
            ) => *text = format!("{{{field}}}"),
            (_, "assume_role_external_id") => *text = "{external_id}".to_owned(),
            ("StreamOutput", "urls")
            | ("StreamInfo" | "StreamDestination" | "ProxyConfig", "url")
            | (_, "websocket_url") => *text = url(text),
            (_, "error") => {
                let redact = |word: &str| {
                    if word.contains("://") {
                        url(word)
                    } else {
                        word.to_owned()
                    }
                };
                *text = Vec::from_iter(text.split(' ').map(redact)).join(" ");
            }
            _ => {}
        },
        _ => {}
    }
}

/// Returns a URL without its password, its stream key and the values of its query.
pub(in crate::api) fn url(text: &str) -> String {
    let Some((scheme, rest)) = text.split_once("://") else {
        return abbreviate(text);
    };
    if matches!(scheme, "mux" | "twitch") {
        return format!("{scheme}://{}", abbreviate(rest));
    }
    let (authority, path) = rest.split_at(rest.find(['/', '?']).unwrap_or(rest.len()));
    let host = authority
        .rsplit_once('@')
        .map_or(authority.to_owned(), |(_, host)| format!("{{...}}@{host}"));
    let path = match (path.rsplit_once('/'), path.split_once('?')) {
        (Some((application, last)), _) if scheme.starts_with("rtmp") => {
            let key = last.trim_end_matches(" live=1");
            format!("{application}/{}{}", abbreviate(key), &last[key.len()..])
        }
        (_, Some((path, query))) => {
            let pairs = query.split('&').map(|pair| match pair.split_once('=') {
                // It tells the outputs to one SRT server apart.
                Some(("streamid", key)) => format!("streamid={}", abbreviate(key)),
                Some((name, value)) if !value.is_empty() => format!("{name}={{...}}"),
                _ => pair.to_owned(),
            });
            format!("{path}?{}", Vec::from_iter(pairs).join("&"))
        }
        _ => path.to_owned(),
    };
    format!("{scheme}://{host}{path}")
}

/// Keeps up to three letters at each end, and hides at least a third.
fn abbreviate(key: &str) -> String {
    if key.is_empty() || key.starts_with('{') && key.contains("...") {
        return key.to_owned();
    }
    let shown = (key.len() / 3).min(3);
    format!(
        "{{{}...{}}}",
        key.get(..shown).unwrap_or_default(),
        key.get(key.len() - shown..).unwrap_or_default()
    )
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn url_loses_its_credentials_once() {
        for (given, redacted) in [
            (
                "rtmp://tv.test/live/abcdefghxyz",
                "rtmp://tv.test/live/{abc...xyz}",
            ),
            (
                "rtmps://tv.test/live/abcd live=1",
                "rtmps://tv.test/live/{a...d} live=1",
            ),
            ("twitch://ab", "twitch://{...}"),
            (
                "srt://tv.test:1?streamid=show-2",
                "srt://tv.test:1?streamid={sh...-2}",
            ),
            (
                "srt://tv.test:1?passphrase=abc&x",
                "srt://tv.test:1?passphrase={...}&x",
            ),
            (
                "https://user:abc@tv.test/a.m3u8",
                "https://{...}@tv.test/a.m3u8",
            ),
        ] {
            assert_eq!(url(given), redacted);
            assert_eq!(url(redacted), redacted);
        }
    }

    #[test]
    fn error_loses_the_credentials_of_its_urls() {
        let failed = EgressInfo {
            error: "rtmp://tv.test/live/abcdefghxyz is down".to_owned(),
            ..EgressInfo::default()
        };
        assert_eq!(
            egress(&failed).error,
            "rtmp://tv.test/live/{abc...xyz} is down"
        );
    }

    #[test]
    fn stream_destination_loses_its_key() {
        let info = |key: &str| {
            let destination = json!({"id": "a", "url": format!("rtmp://tv.test/live/{key}")});
            let request = json!({"web": {"stream_outputs": [{"destinations": [destination]}]}});
            crate::json::from_value::<EgressInfo>(request).expect("valid")
        };
        assert_eq!(egress(&info("abcdefghxyz")), info("{abc...xyz}"));
    }

    #[test]
    fn every_output_loses_its_credentials() {
        let info = |secret: &str, key: &str| {
            let outputs =
                json!([{"s3": {"secret": secret, "bucket": "b"}}, {"azure": {"account_key": key}}]);
            crate::json::from_value::<EgressInfo>(
                json!({"web": {"url": "https://a.test/?b=c", "file_outputs": outputs}}),
            )
            .expect("valid")
        };
        assert_eq!(
            egress(&info("one", "two")),
            info("{secret}", "{account_key}")
        );
    }
}
