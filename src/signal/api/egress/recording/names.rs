//! LiveKit's names for a recording's files, and its manifest.

use flotilla_model::encoding::digest;
use flotilla_model::recording::RecordedTrack;
use livekit_protocol::{EgressInfo, TrackSource};
use serde_json::json;

use super::{Content, Plan};
use crate::api::{ApiError, ensure};

/// The extensions that the right one replaces.
const EXTENSIONS: [&str; 9] = [
    "raw", "ogg", "mp3", "ivf", "mp4", "ts", "webm", "m3u8", "jpeg",
];
/// Maximum length of a path. S3 permits 1024 bytes, also for temporary objects.
const PATH_BYTES_MAX: usize = 950;
/// Maximum length of a name in a path. File systems permit 255 bytes, also with a suffix.
const SEGMENT_BYTES_MAX: usize = 210;
/// How much of an escaped value remains before its hash, in bytes.
const ESCAPED_BYTES_MAX: usize = 48;

/// Whether nodes record a track with this lower-case MIME type.
pub(super) fn is_supported(mime: &str) -> bool {
    matches!(
        mime,
        "audio/opus" | "audio/pcmu" | "audio/pcma" | "video/vp8" | "video/vp9" | "video/h264"
    )
}

fn kind_and_source(track: &RecordedTrack) -> (String, String) {
    let source = TrackSource::try_from(track.source as i32).unwrap_or_default();
    (
        track.mime.split('/').next().unwrap_or_default().to_owned(),
        source.as_str_name().to_lowercase(),
    )
}

/// Returns a name that a participant may have chosen, as a part of a path. Ordinary names stay as they are.
fn escape(value: &str, may_have_folders: bool, bytes_max: usize) -> String {
    let is_special = |letter: char| letter.is_control() || matches!(letter, '/' | '\\');
    let is_ordinary =
        |name: &str| !(name.trim_matches('.').is_empty() || name.contains(is_special));
    let mut names = value.split(|letter| may_have_folders && letter == '/');
    if value.len() <= bytes_max && names.all(is_ordinary) {
        return value.to_owned();
    }
    let mut kept = value.replace(|letter| is_special(letter) || letter == '.', "_");
    kept.truncate(kept.floor_char_boundary(ESCAPED_BYTES_MAX));
    // The hash keeps two names apart.
    format!("{kept}-{:016x}", digest(&value))
}

/// What a recording's file holds.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Layout {
    /// `ogg`, `webm` or `mp4`.
    pub extension: &'static str,
    /// Whether it has an audio track.
    pub has_audio: bool,
    /// Whether it takes a video track.
    pub has_video: bool,
}

impl Plan {
    /// Returns the layout, for the `track` that [`Self::find_track`] has found.
    #[must_use]
    pub fn layout(&self, track: Option<&RecordedTrack>) -> Layout {
        let mime = track.map_or("", |track| &track.mime);
        let [has_audio, has_video] = match &self.content {
            Content::Mix(..) => [true, false],
            Content::Track(_) => ["audio/", "video/"].map(|kind| mime.starts_with(kind)),
            Content::Composite { audio, video } => [audio.is_some(), video.is_some()],
            Content::Participant(..) => [true, true],
        };
        let extension = match mime {
            _ if !has_video && !self.is_mp4 => "ogg",
            "video/vp9" if matches!(self.content, Content::Track(_)) => "webm",
            "video/h264" | "video/vp9" => "mp4",
            // Browsers play VP8 only in WebM, and a camera that comes later may have that codec.
            _ if has_video => "webm",
            _ => "mp4",
        };
        Layout {
            extension,
            has_audio,
            has_video,
        }
    }

    pub(super) fn has_time_in_path(&self) -> bool {
        let path = &self.filepath;
        path.is_empty() || path.ends_with('/') || path.contains("{time}") || path.contains("{utc}")
    }

    /// Expands the requested path. Times are in UTC.
    pub(super) fn filename(&self, info: &EgressInfo, track: Option<&RecordedTrack>) -> String {
        let path = self.expand(info, track, usize::MAX);
        let fits = |name: &str| name.len() <= SEGMENT_BYTES_MAX;
        if path.len() + 50 <= PATH_BYTES_MAX && path.split('/').all(fits) {
            path
        } else {
            self.expand(info, track, ESCAPED_BYTES_MAX)
        }
    }

    fn expand(&self, info: &EgressInfo, track: Option<&RecordedTrack>, bytes_max: usize) -> String {
        let time = chrono::DateTime::from_timestamp_nanos(info.started_at);
        let mut values = vec![
            ("room_name", escape(&info.room_name, true, bytes_max)),
            ("room_id", info.room_id.clone()),
            ("time", time.format("%Y-%m-%dT%H%M%S").to_string()),
            ("utc", time.format("%Y%m%d%H%M%S%3f").to_string()),
        ];
        if let (Content::Track(sid), Some(track)) = (&self.content, track) {
            let (kind, source) = kind_and_source(track);
            values.extend([
                ("track_id", sid.to_string()),
                ("track_type", kind),
                ("track_source", source),
            ]);
        }
        if let Some(track) = track {
            values.push((
                "publisher_identity",
                escape(track.publisher.as_str(), false, bytes_max),
            ));
        }
        // This precedes the expansion, so that the names `a` and `a.mp4` stay apart.
        let stem = (self.filepath.rsplit_once('.')).filter(|(_, end)| EXTENSIONS.contains(end));
        let mut template = stem.map_or(&*self.filepath, |(stem, _)| stem).to_owned();
        if template.is_empty() || template.ends_with('/') {
            template += match self.content {
                Content::Track(_) => "{track_id}-{time}",
                Content::Participant(..) => "{publisher_identity}-{time}",
                _ => "{room_name}-{time}",
            };
        }
        // One pass, so that no value is expanded again. A path that is too long stays so.
        let mut path = String::new();
        for piece in template.split_inclusive('}') {
            let expanded = values.iter().find_map(|(name, value)| {
                Some(piece.strip_suffix(&format!("{{{name}}}"))?.to_owned() + value)
            });
            if path.len() <= PATH_BYTES_MAX {
                path += expanded.as_deref().unwrap_or(piece);
            }
        }
        let root = match self.project.stored() {
            // All projects share the operator's folder and store.
            Some(project) if self.store.is_none() || self.has_default_store => {
                format!("{project}/")
            }
            _ => if path.starts_with('/') { "/" } else { "" }.to_owned(),
        };
        let segments = Vec::from_iter(
            path.split('/')
                .filter(|segment| !matches!(*segment, "" | ".")),
        );
        format!(
            "{root}{}.{}",
            segments.join("/"),
            self.layout(track).extension
        )
    }

    /// Returns the manifest of an egress that has ended, as JSON.
    pub fn manifest(&self, info: &EgressInfo, track: Option<&RecordedTrack>) -> String {
        let files = Vec::from_iter(
            info.file_results
                .iter()
                .map(|file| json!({"filename": file.filename, "location": file.location})),
        );
        let mut manifest = json!({
            "egress_id": info.egress_id, "room_id": info.room_id, "room_name": info.room_name,
            "started_at": info.started_at, "ended_at": info.ended_at, "files": files,
        });
        if let (Content::Track(sid), Some(track)) = (&self.content, track) {
            let (kind, source) = kind_and_source(track);
            manifest["track_id"] = sid.as_str().into();
            manifest["track_kind"] = kind.into();
            manifest["track_source"] = source.into();
        }
        if let Some(track) = track {
            manifest["publisher_identity"] = track.publisher.as_str().into();
        }
        if let Content::Composite { audio, video } = &self.content {
            for (name, sid) in [("audio_track_id", audio), ("video_track_id", video)] {
                sid.iter()
                    .for_each(|sid| manifest[name] = sid.as_str().into());
            }
        }
        manifest.to_string()
    }
}

/// Checks an expanded path. Only its template can make it fail.
///
/// # Errors
/// Returns `invalid_argument` if it leaves its folder, is too long, or has a control character.
pub fn check_path(path: &str) -> Result<(), ApiError> {
    ensure(
        path.split(['/', '\\']).all(|segment| segment != ".."),
        "the expanded filepath contains `..`, and so leaves its folder",
    )?;
    ensure(
        path.len() <= PATH_BYTES_MAX,
        "the expanded filepath is longer than 950 bytes",
    )?;
    ensure(
        !path.contains(char::is_control),
        "the expanded filepath contains a control character",
    )
}

/// Returns the path of `name` in the folder of the file `path`.
pub fn sibling(path: &str, name: &str) -> String {
    format!("{}{name}", path.trim_end_matches(|letter| letter != '/'))
}

/// Returns the path for the next part: `call.ogg`, and then `call-part2.ogg`.
pub fn next_part(info: &EgressInfo) -> String {
    let first = info.file_results.first().map_or("", |file| &file.filename);
    match info
        .file_results
        .iter()
        .filter(|file| file.started_at != 0)
        .count()
    {
        0 => first.to_owned(),
        begun => with_suffix(first, &format!("part{}", begun + 1)),
    }
}

/// Returns `STEM-suffix.EXTENSION` for `STEM.EXTENSION`.
pub fn with_suffix(path: &str, suffix: &str) -> String {
    let (stem, extension) = path.rsplit_once('.').unwrap_or_default();
    format!("{stem}-{suffix}.{extension}")
}

#[cfg(test)]
mod tests {
    use flotilla_model::track::Source;

    use super::*;

    fn filename(filepath: &str, room: &str, track: Option<&RecordedTrack>) -> String {
        let plan = Plan {
            project: Default::default(),
            content: match track {
                Some(_) => Content::Track("TR_a".into()),
                None => Content::Mix(Default::default(), 0),
            },
            is_mp4: false,
            store: None,
            has_default_store: false,
            has_manifest: true,
            filepath: filepath.to_owned(),
        };
        plan.filename(
            &EgressInfo {
                room_name: room.to_owned(),
                started_at: 1_798_627_500_123_000_000,
                ..Default::default()
            },
            track,
        )
    }

    #[test]
    fn paths_expand_as_in_livekit() {
        let track = RecordedTrack {
            publisher: "{utc}".into(),
            source: Source::ScreenShare,
            mime: "video/vp8".to_owned(),
        };
        for (given, track, expected) in [
            ("", None, "call-2026-12-30T104500.ogg"),
            ("/out//./{utc}.mp4", None, "/out/20261230104500123.ogg"),
            ("{track_id}.v1", None, "{track_id}.v1.ogg"),
            ("a/", Some(&track), "a/TR_a-2026-12-30T104500.webm"),
            (
                "{publisher_identity}/{track_type}-{track_source}",
                Some(&track),
                "{utc}/video-screen_share.webm",
            ),
        ] {
            assert_eq!(filename(given, "call", track), expected);
            assert_eq!(check_path(expected), Ok(()));
        }
    }

    #[test]
    fn expanded_path_must_stay_in_its_folder() {
        for given in ["../a", "a\n", &"{room_name}".repeat(999)] {
            assert!(
                check_path(&filename(given, "call", None)).is_err(),
                "{given}"
            );
        }
    }

    #[test]
    fn any_name_gets_a_valid_path_of_its_own() {
        let long = ["é".repeat(500), "é".repeat(501), "a/".repeat(490) + "a"];
        let names = [
            "..", ".", "../a", "a\\..", "a\n", "/a", "a/", "a//b", "a/b", "a_b", "a_b.ts",
        ];
        let mut paths = std::collections::BTreeSet::new();
        for name in names.into_iter().chain(long.iter().map(String::as_str)) {
            let track = RecordedTrack {
                publisher: name.into(),
                source: Source::Microphone,
                mime: "audio/opus".to_owned(),
            };
            let of_track = filename(
                ".{publisher_identity}/{publisher_identity}",
                "",
                Some(&track),
            );
            assert_eq!(of_track.matches('/').count(), 1);
            for path in [
                of_track,
                filename("{room_name}/{room_name}-{time}", name, None),
            ] {
                assert_eq!(check_path(&path), Ok(()));
                assert!(
                    path.split('/')
                        .all(|one| (1..=SEGMENT_BYTES_MAX).contains(&one.len()))
                );
                assert!(paths.insert(path));
            }
        }
        let ordinary = format!("team/{}", "a".repeat(150));
        assert_eq!(filename("{room_name}", &ordinary, None), ordinary + ".ogg");
    }
}
