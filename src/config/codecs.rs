//! Parses `room.enabled_codecs` into the codecs that sessions announce and the engine negotiates.
//!
//! LiveKit's files may list codecs that the engine does not forward. Those cause only a warning.

use flotilla_media::peer::sdp::codec::FormatSet;
use flotilla_signal::config::EnabledCodec;
use serde::Deserialize;

use super::strict::Ignored;

#[derive(Deserialize, Default)]
#[serde(default)]
pub(crate) struct CodecsFile {
    room: RoomSection,
}

#[derive(Deserialize, Default)]
#[serde(default)]
struct RoomSection {
    enabled_codecs: Option<Vec<CodecSpec>>,
}

#[derive(Deserialize)]
struct CodecSpec {
    #[serde(default)]
    mime: String,
    fmtp_line: Option<String>,
}

/// Returns the listed codecs that the engine forwards, and adds the others to `ignored`. Returns
/// `None` if the key is absent.
pub(crate) fn enabled(file: CodecsFile, ignored: &mut Vec<Ignored>) -> Option<Vec<EnabledCodec>> {
    let listed = file.room.enabled_codecs?.into_iter();
    let (mut enabled, skipped): (Vec<_>, Vec<_>) = listed
        // RTX is negotiated whether or not it is listed, as in LiveKit.
        .filter(|spec| !spec.mime.eq_ignore_ascii_case("video/rtx"))
        .map(|spec| EnabledCodec {
            mime: spec.mime,
            fmtp: spec.fmtp_line.unwrap_or_default(),
        })
        .partition(|codec| FormatSet::EMPTY.with(&codec.mime, &codec.fmtp) != FormatSet::EMPTY);
    // A list such as Theora and Opus is meant to permit video, so it gets a codec that all clients have.
    for (kind, fallback) in [("video/", "video/VP8"), ("audio/", "audio/opus")] {
        let has_kind = |codec: &EnabledCodec| codec.mime.to_ascii_lowercase().starts_with(kind);
        if skipped.iter().any(has_kind) && !enabled.iter().any(has_kind) {
            enabled.push(EnabledCodec {
                mime: fallback.to_owned(),
                fmtp: String::new(),
            });
        }
    }
    ignored.extend(skipped.iter().map(|codec| Ignored {
        path: format!("room.enabled_codecs[{}]", codec.mime),
        because: "this version does not forward the codec, so clients use another one".to_owned(),
    }));
    Some(enabled)
}
