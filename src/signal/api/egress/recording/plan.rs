//! Chooses between nodes and workers: a node takes a request only if it can produce exactly that.

use flotilla_model::id::{Identity, ProjectId, TrackSid};
use livekit_protocol as proto;
use proto::EncodedFileType as FileType;
use proto::egress_info::Request;
pub use proto::{AudioMixing, AzureBlobUpload, GcpUpload, S3Upload};

use crate::config::RecordingConfig;
pub use crate::config::Store;

/// The sentence that ends the error for a request that neither a node nor a worker takes.
pub(in crate::api) const ABILITIES: &str = "Nodes record a room's audio as Opus in Ogg or MP4, or one Opus, G.711, VP8, VP9 or H.264 track, as one file in S3, GCS, Azure or `recording.directory`. With `recording.copy_composites`, they record a participant or two tracks";
/// LiveKit's bitrate for audio, in bits per second.
const BITRATE_BPS: u32 = 128_000;

/// Why nodes leave a request to the workers. It completes the words "no node takes it, because".
pub(in crate::api) type Refusal = &'static str;

const OUTPUTS: Refusal = "its output is not one file";

/// What a recording contains.
#[derive(Clone, PartialEq, Debug)]
pub enum Content {
    /// All audio of the room, at this bitrate in bits per second.
    Mix(AudioMixing, u32),
    /// One track.
    Track(TrackSid),
    /// An audio track, a video track, or both.
    Composite {
        /// The audio track.
        audio: Option<TrackSid>,
        /// The video track.
        video: Option<TrackSid>,
    },
    /// The camera and the microphones of a participant, or with the flag its screen share.
    Participant(Identity, bool),
}

/// A request that nodes can produce.
#[derive(Clone)]
pub struct Plan {
    /// Whose recording it is.
    pub project: ProjectId,
    /// What to record.
    pub content: Content,
    /// Where the file goes. `None` means `recording.directory`.
    pub store: Option<Store>,
    /// Whether that is the operator's `recording.storage`.
    pub has_default_store: bool,
    /// Whether a manifest is written.
    pub has_manifest: bool,
    pub(super) filepath: String,
    /// Whether a file without video is MP4, and not Ogg.
    pub(super) is_mp4: bool,
}

fn require(holds: bool, otherwise: Refusal) -> Result<(), Refusal> {
    if holds { Ok(()) } else { Err(otherwise) }
}

/// Builds a plan from one of LiveKit's three file outputs, each of which has its own type for the store.
macro_rules! plan {
    ($content:expr, $file:expr, $store:expr, $($kind:ident)::+) => {
        Plan {
            project: ProjectId::DEFAULT,
            content: $content,
            has_default_store: false,
            is_mp4: false,
            has_manifest: !$file.disable_manifest,
            filepath: $file.filepath.clone(),
            store: match $store {
                None => None,
                Some($($kind)::+::S3(store)) => Some(Store::S3(store.into())),
                Some($($kind)::+::Gcp(store)) => Some(Store::Gcs(store)),
                Some($($kind)::+::Azure(store)) => Some(Store::Azure(store)),
                Some($($kind)::+::AliOss(_)) => return Err("its store is AliOSS"),
            },
        }
    };
}

impl Plan {
    /// Identifies the bucket or container. `None` means `recording.directory`.
    pub(super) fn bucket(&self) -> Option<[&str; 3]> {
        self.store.as_ref().map(Store::bucket)
    }

    pub(super) fn of(request: Option<Request>, config: &RecordingConfig) -> Result<Self, Refusal> {
        let mut plan = match request {
            Some(Request::RoomComposite(request)) => Self::of_composite(request)?,
            Some(Request::Egress(request)) => Self::of_unified(request)?,
            Some(Request::Track(request)) => {
                let Some(proto::track_egress_request::Output::File(file)) = request.output else {
                    return Err(OUTPUTS);
                };
                require(!request.track_id.is_empty(), "it has no track_id")?;
                plan!(
                    Content::Track(request.track_id.into()),
                    file,
                    file.output,
                    proto::direct_file_output::Output
                )
            }
            Some(Request::TrackComposite(_) | Request::Participant(_))
                if !config.copies_composites =>
            {
                return Err("`recording.copy_composites` is not set");
            }
            Some(Request::TrackComposite(request)) => Self::of_tracks(request)?,
            Some(Request::Participant(request)) => {
                let others = request.stream_outputs.len()
                    + request.segment_outputs.len()
                    + request.image_outputs.len();
                let ([file], 0) = (&request.file_outputs[..], others) else {
                    return Err(OUTPUTS);
                };
                require(!request.identity.is_empty(), "it has no identity")?;
                Self::of_copy(
                    Content::Participant(request.identity.into(), request.screen_share),
                    file,
                )?
            }
            _ => return Err("it is a web egress or a replay"),
        };
        let (role, proxy) = match &plan.store {
            Some(Store::S3(store)) => (&*store.assume_role_arn, &store.proxy),
            Some(Store::Gcs(store)) => ("", &store.proxy),
            _ => ("", &None),
        };
        require(role.is_empty(), "its store needs a role")?;
        require(proxy.is_none(), "its store has a proxy")?;
        let default = config.storage.as_ref();
        if let Some(store) = default.and_then(|own| own.instead_of(plan.store.as_ref())) {
            plan.store = Some(store);
            plan.has_default_store = true;
        } else if let Some(store) = &plan.store {
            require(
                store.has_credentials(),
                "it has no credentials for its store, which is not `recording.storage`",
            )?;
            require(
                !matches!(store, Store::S3(store) if store.region.is_empty() && store.endpoint.is_empty()),
                "its store has neither region nor endpoint",
            )?;
        }
        Ok(plan)
    }

    #[expect(deprecated, reason = "SDKs still set the single output")]
    fn of_composite(request: proto::RoomCompositeEgressRequest) -> Result<Self, Refusal> {
        use proto::room_composite_egress_request::{Options, Output};
        require_audio(
            request.audio_only && !request.video_only,
            &request.custom_base_url,
        )?;
        let (([file], None | Some(Output::File(_))) | ([], Some(Output::File(file)))) =
            (&request.file_outputs[..], &request.output)
        else {
            return Err(OUTPUTS);
        };
        require(
            request.stream_outputs.len()
                + request.segment_outputs.len()
                + request.image_outputs.len()
                == 0,
            OUTPUTS,
        )?;
        let options = match request.options {
            Some(Options::Advanced(options)) => options,
            _ => Default::default(),
        };
        let plan = Self::of_file(mix(request.audio_mixing(), &options)?, file)?;
        plan.encoded(file.file_type, &options)
    }

    fn of_file(content: Content, file: &proto::EncodedFileOutput) -> Result<Self, Refusal> {
        Ok(plan!(
            content,
            file,
            file.output.clone(),
            proto::encoded_file_output::Output
        ))
    }

    #[expect(deprecated, reason = "SDKs still set the single output")]
    fn of_tracks(request: proto::TrackCompositeEgressRequest) -> Result<Self, Refusal> {
        use proto::track_composite_egress_request::Output;
        let others = request.stream_outputs.len()
            + request.segment_outputs.len()
            + request.image_outputs.len();
        let (([file], None | Some(Output::File(_)), 0) | ([], Some(Output::File(file)), 0)) =
            (&request.file_outputs[..], &request.output, others)
        else {
            return Err(OUTPUTS);
        };
        let [audio, video] = [request.audio_track_id, request.video_track_id]
            .map(|id| (!id.is_empty()).then(|| id.into()));
        require(audio.is_some() || video.is_some(), "it has no track id")?;
        Self::of_copy(Content::Composite { audio, video }, file)
    }

    /// Copied video decides the container, and no encoding option applies.
    fn of_copy(content: Content, file: &proto::EncodedFileOutput) -> Result<Self, Refusal> {
        let is_audio = matches!(content, Content::Composite { video: None, .. });
        let is_mp4 = file.file_type == FileType::Mp4 as i32;
        let is_ogg = is_audio && file.file_type == FileType::Ogg as i32;
        require(
            file.file_type == 0 || is_mp4 || is_ogg,
            "its file_type is not MP4",
        )?;
        Ok(Self {
            is_mp4,
            ..Self::of_file(content, file)?
        })
    }

    /// Applies the type and the codec of a mix. Opus always has 48 kHz in its file, so the frequency is ignored.
    fn encoded(self, file_type: i32, options: &proto::EncodingOptions) -> Result<Self, Refusal> {
        let is_mp4 = file_type == FileType::Mp4 as i32;
        require(
            is_mp4 || [0, FileType::Ogg.into()].contains(&file_type),
            "its file_type is neither OGG nor MP4",
        )?;
        // In MP4, LiveKit's default codec is AAC.
        require(
            options.audio_codec == proto::AudioCodec::Opus as i32
                || options.audio_codec == 0 && !is_mp4,
            "its audio_codec is not OPUS",
        )?;
        Ok(Self { is_mp4, ..self })
    }

    fn of_unified(request: proto::StartEgressRequest) -> Result<Self, Refusal> {
        use proto::start_egress_request::{Encoding, Source};
        let [
            proto::Output {
                storage,
                config: Some(proto::output::Config::File(file)),
            },
        ] = &request.outputs[..]
        else {
            return Err(OUTPUTS);
        };
        let is_copy = request.encoding
            == Some(Encoding::Preset(
                proto::EncodingOptionsPreset::Passthrough.into(),
            ));
        let options = match request.encoding {
            Some(Encoding::Advanced(options)) => options,
            _ => Default::default(),
        };
        let content = match request.source {
            Some(Source::Template(template)) if !is_copy => {
                require_audio(
                    template.audio_only && !template.video_only,
                    &template.custom_base_url,
                )?;
                mix(AudioMixing::DefaultMixing, &options)?
            }
            Some(Source::Media(media)) if is_copy && file.file_type == 0 => Content::Track(
                only_track(media)
                    .ok_or("its source is not one track")?
                    .into(),
            ),
            _ => return Err("it is neither a template nor a track with the preset PASSTHROUGH"),
        };
        let provider = storage
            .clone()
            .or(request.storage)
            .and_then(|storage| storage.provider);
        plan!(content, file, provider, proto::storage_config::Provider)
            .encoded(file.file_type, &options)
    }
}

fn only_track(media: proto::MediaSource) -> Option<String> {
    if media.data.is_some() {
        return None;
    }
    let audio = media.audio.unwrap_or_default();
    match (&media.video, &audio.routes[..], audio.capture_all) {
        (Some(proto::media_source::Video::VideoTrackId(track)), [], false) => Some(track.clone()),
        (
            None,
            [
                proto::AudioRoute {
                    channel: 0,
                    exclude: false,
                    track_name,
                    r#match: Some(proto::audio_route::Match::TrackId(track)),
                },
            ],
            false,
        ) if track_name.is_empty() => Some(track.clone()),
        _ => None,
    }
}

fn require_audio(is_audio_only: bool, custom_base_url: &str) -> Result<(), Refusal> {
    require(is_audio_only, "it is not audio_only")?;
    require(custom_base_url.is_empty(), "it has a custom_base_url")
}

fn mix(mixing: AudioMixing, options: &proto::EncodingOptions) -> Result<Content, Refusal> {
    match options.audio_bitrate {
        0 => Ok(Content::Mix(mixing, BITRATE_BPS)),
        // The range of Opus (RFC 6716 §2.1.1).
        kbps @ 1.. => Ok(Content::Mix(mixing, kbps.clamp(6, 510) as u32 * 1000)),
        _ => Err("its audio_bitrate is negative"),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn plan(info: Value, config: &RecordingConfig) -> Result<Plan, Refusal> {
        let info = crate::json::from_value::<proto::EgressInfo>(info).expect("valid");
        Plan::of(info.request, config)
    }

    fn content(info: Value) -> Result<Content, Refusal> {
        plan(info, &RecordingConfig::default()).map(|plan| plan.content)
    }

    #[test]
    fn no_request_sends_the_default_credentials_elsewhere() {
        let own = S3Upload {
            bucket: "calls".into(),
            region: "here".into(),
            secret: "the operator's".into(),
            ..Default::default()
        };
        let config = RecordingConfig {
            storage: Some(Store::S3(own.clone().into())),
            ..Default::default()
        };
        let store = |file: Value| {
            let request = json!({"room_composite": {"audio_only": true, "file_outputs": [file]}});
            match plan(request, &config).ok()?.store? {
                Store::S3(store) => Some(*store),
                other => panic!("{other:?}"),
            }
        };
        for same in [
            json!({}),
            json!({"s3": {}}),
            json!({"s3": {"bucket": "calls", "region": "there"}}),
        ] {
            assert_eq!(store(same), Some(own.clone()));
        }
        for other in [
            json!({"s3": {"bucket": "calls", "endpoint": "https://a.test"}}),
            json!({"s3": {"bucket": "other", "region": "here"}}),
            json!({"s3": {"bucket": "calls", "proxy": {"url": "http://a.test"}}}),
            json!({"gcp": {"bucket": "calls"}}),
        ] {
            assert_eq!(store(other), None);
        }
        let theirs =
            store(json!({"s3": {"bucket": "calls", "endpoint": "https://a.test", "secret": "s"}}));
        assert_eq!(theirs.map(|store| store.secret).as_deref(), Some("s"));
        assert!(!format!("{config:?}").contains("operator"));
    }

    #[test]
    fn nodes_copy_no_track_that_its_route_excludes_or_narrows() {
        let route =
            |field: &str, value: Value| json!({"routes": [{"track_id": "a", field: value}]});
        for (media, is_taken) in [
            (json!({"audio": route("exclude", json!(false))}), true),
            (json!({"audio": route("exclude", json!(true))}), false),
            (json!({"audio": route("track_name", json!("mic"))}), false),
            (json!({"video_track_id": "v", "data": {}}), false),
        ] {
            let request =
                json!({"media": media, "preset": "PASSTHROUGH", "outputs": [{"file": {}}]});
            let taken = content(json!({"egress": request}));
            assert_eq!(taken.is_ok(), is_taken, "{request}");
        }
    }

    #[test]
    fn nodes_take_a_composite_only_as_requested() {
        for (field, value, is_taken) in [
            ("layout", json!("grid"), true),
            ("file", json!({}), true),
            ("advanced", json!({"audio_bitrate": 64, "width": 1}), true),
            (
                "file_outputs",
                json!([{"s3": {"secret": "s", "region": "r"}}]),
                true,
            ),
            (
                "advanced",
                json!({"audio_bitrate": 24, "audio_frequency": 16000}),
                true,
            ),
            ("file_outputs", json!([{"file_type": "MP3"}]), false),
            ("file_outputs", json!([{"s3": {"region": "r"}}]), false),
            ("file_outputs", json!([{"aliOSS": {}}]), false),
            ("file_outputs", json!([{"file_type": "MP4"}]), false),
            ("file_outputs", json!([{}, {}]), false),
            ("stream_outputs", json!([{}]), false),
            ("audio_only", json!(false), false),
            ("custom_base_url", json!("https://a.test"), false),
            ("advanced", json!({"audio_codec": "AAC"}), false),
        ] {
            let mut request = json!({"audio_only": true, "file_outputs": [{}]});
            request[field] = value;
            assert_eq!(
                content(json!({"room_composite": request})).is_ok(),
                is_taken,
                "{request}"
            );
        }
    }

    #[test]
    fn request_and_first_track_choose_the_layout() {
        let config = RecordingConfig {
            copies_composites: true,
            ..Default::default()
        };
        let opus = json!({"audio_only": true, "advanced": {"audio_codec": "OPUS"}});
        let both = json!({"audio_track_id": "a", "video_track_id": "v"});
        let anna = json!({"identity": "anna"});
        for (kind, request, file_type, mime, expected) in [
            ("room_composite", &opus, "MP4", "", ("mp4", true, false)),
            (
                "track_composite",
                &both,
                "MP4",
                "video/vp8",
                ("webm", true, true),
            ),
            (
                "track_composite",
                &both,
                "MP4",
                "video/vp9",
                ("mp4", true, true),
            ),
            (
                "track_composite",
                &json!({"video_track_id": "v"}),
                "MP4",
                "video/h264",
                ("mp4", false, true),
            ),
            (
                "track_composite",
                &json!({"audio_track_id": "a"}),
                "DEFAULT_FILETYPE",
                "audio/opus",
                ("ogg", true, false),
            ),
            (
                "participant",
                &anna,
                "MP4",
                "video/h264",
                ("mp4", true, true),
            ),
            (
                "participant",
                &anna,
                "MP4",
                "audio/opus",
                ("webm", true, true),
            ),
        ] {
            let mut request = request.clone();
            request["file_outputs"] = json!([{"file_type": file_type}]);
            let info = json!({kind: request});
            let track = flotilla_model::recording::RecordedTrack {
                publisher: "anna".into(),
                source: flotilla_model::track::Source::Camera,
                mime: mime.to_owned(),
            };
            let layout = plan(info.clone(), &config)
                .expect("is taken")
                .layout(Some(&track));
            assert_eq!(
                (layout.extension, layout.has_audio, layout.has_video),
                expected,
                "{info}"
            );
            assert_eq!(content(info).is_ok(), kind == "room_composite");
        }
    }

    #[test]
    fn start_egress_copies_a_track_only_with_passthrough() {
        let request = |preset| json!({"egress": {"media": {"video_track_id": "TR_a"}, "preset": preset, "outputs": [{"file": {}}]}});
        assert_eq!(
            content(request("PASSTHROUGH")),
            Ok(Content::Track("TR_a".into()))
        );
        assert!(content(request("H264_720P_30")).is_err());
    }
}
