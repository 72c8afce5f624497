//! The grants of an access token, and LiveKit's names for participant kinds and track sources.

use std::collections::BTreeSet;

use flotilla_model::track::Source;
use flotilla_model::webhook::{Receiver, Webhook};
use livekit_protocol::RoomConfiguration;
use percent_encoding::{AsciiSet, utf8_percent_encode};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::json;

fn is_false(value: &bool) -> bool {
    !value
}

/// The `video` grant.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct VideoGrant {
    /// May create and delete rooms.
    #[serde(skip_serializing_if = "is_false")]
    pub room_create: bool,
    /// May list rooms.
    #[serde(skip_serializing_if = "is_false")]
    pub room_list: bool,
    /// May record rooms.
    #[serde(skip_serializing_if = "is_false")]
    pub room_record: bool,
    /// May administer `room`.
    #[serde(skip_serializing_if = "is_false")]
    pub room_admin: bool,
    /// May join `room`.
    #[serde(skip_serializing_if = "is_false")]
    pub room_join: bool,
    /// The room that `room_join` and `room_admin` apply to.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub room: String,
    /// May publish tracks. Defaults to true.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub can_publish: Option<bool>,
    /// May subscribe to tracks. Defaults to true.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub can_subscribe: Option<bool>,
    /// May send data messages. Defaults to `can_publish`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub can_publish_data: Option<bool>,
    /// The track sources that may be published. An empty list allows all.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub can_publish_sources: Vec<String>,
    /// May update the participant's own metadata. Defaults to false.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub can_update_own_metadata: Option<bool>,
    /// May administer ingress.
    #[serde(skip_serializing_if = "is_false")]
    pub ingress_admin: bool,
    /// Hides the participant from other participants.
    #[serde(skip_serializing_if = "is_false")]
    pub hidden: bool,
    /// Marks the participant as a recorder.
    #[serde(skip_serializing_if = "is_false")]
    pub recorder: bool,
    /// Marks the holder as an agent or an agent worker.
    #[serde(skip_serializing_if = "is_false")]
    pub agent: bool,
    /// May receive the metrics of other participants.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub can_subscribe_metrics: Option<bool>,
    /// May manage an agent's session.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub can_manage_agent_session: Option<bool>,
    /// The room to which the holder may move or forward participants.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub destination_room: String,
}

/// The `sip` grant.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct SipGrant {
    /// May administer SIP trunks and dispatch rules.
    #[serde(skip_serializing_if = "is_false")]
    pub admin: bool,
    /// May make outbound SIP calls.
    #[serde(skip_serializing_if = "is_false")]
    pub call: bool,
}

/// Permissions to administer agents: the `agent` claim of an access token.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct AgentGrant {
    /// May administer agents.
    #[serde(skip_serializing_if = "is_false")]
    pub admin: bool,
    /// May administer agent simulations.
    #[serde(skip_serializing_if = "is_false")]
    pub simulation_admin: bool,
    /// May administer the databases of agents.
    #[serde(skip_serializing_if = "is_false")]
    pub database_admin: bool,
}

/// The `inference` grant.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct InferenceGrant {
    /// May use LiveKit's AI model inference service.
    #[serde(skip_serializing_if = "is_false")]
    pub perform: bool,
}

/// Permission to write telemetry: the `observability` claim of an access token.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ObservabilityGrant {
    /// May write telemetry.
    #[serde(skip_serializing_if = "is_false")]
    pub write: bool,
}

/// The `roomConfig` claim. It preserves the original JSON for refreshed tokens.
/// `Debug` omits the content, which can have the credentials of an object store.
#[derive(Clone, PartialEq)]
pub struct RoomConfigClaim {
    raw: serde_json::Value,
    parsed: RoomConfiguration,
    /// The claim's `webhooks` list, an extension to LiveKit's `RoomConfiguration`.
    pub webhooks: BTreeSet<Webhook>,
}

impl RoomConfigClaim {
    /// Returns the parsed configuration, without unknown fields.
    #[must_use]
    pub fn parsed(&self) -> &RoomConfiguration {
        &self.parsed
    }

    /// Returns the dotted path of a field that [`Self::parsed`] has ignored, if there is one.
    #[must_use]
    pub fn unknown_field(&self) -> Option<String> {
        let mut raw = self.raw.clone();
        raw.as_object_mut()?.remove("webhooks");
        json::unknown_field(
            &mut raw,
            &<RoomConfiguration as json::Described>::descriptor(),
        )
    }
}

impl std::fmt::Debug for RoomConfigClaim {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("RoomConfigClaim")
    }
}

impl Serialize for RoomConfigClaim {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.raw.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for RoomConfigClaim {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let raw = serde_json::Value::deserialize(deserializer)?;
        let parsed = json::from_value(raw.clone()).map_err(serde::de::Error::custom)?;
        let listed: Option<Vec<WebhookConfig>> =
            Deserialize::deserialize(&raw["webhooks"]).map_err(serde::de::Error::custom)?;
        let webhooks: Result<_, _> = listed
            .into_iter()
            .flatten()
            .map(Webhook::try_from)
            .collect();
        Ok(Self {
            raw,
            parsed,
            webhooks: webhooks.map_err(serde::de::Error::custom)?,
        })
    }
}

/// Deserializes Unix seconds. Accepts fractions and strings, which some JWT libraries write.
pub(super) fn seconds<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<u64>, D::Error> {
    let seconds: Result<Option<f64>, _> = match serde_json::Value::deserialize(deserializer)? {
        serde_json::Value::String(text) => serde_json::from_str(&text),
        other => serde_json::from_value(other),
    };
    Ok(seconds
        .map_err(serde::de::Error::custom)?
        .map(|seconds| seconds.max(0.0) as u64))
}

/// The values of the `kind` claim, with their `livekit.ParticipantInfo.Kind` numbers.
pub(super) const KINDS: [(&str, i32); 7] = [
    ("standard", 0),
    ("ingress", 1),
    ("egress", 2),
    ("sip", 3),
    ("agent", 4),
    ("connector", 7),
    ("bridge", 8),
];

/// Parses a name into its `livekit.ParticipantInfo.KindDetail` number.
pub(super) fn kind_detail(text: &str) -> Option<i32> {
    livekit_protocol::participant_info::KindDetail::from_str_name(&text.to_ascii_uppercase())
        .map(|detail| detail as i32)
}

/// Parses a track source name, such as `camera` or `screen_share`.
pub(super) fn source(text: &str) -> Option<Source> {
    [
        Source::Unknown,
        Source::Camera,
        Source::Microphone,
        Source::ScreenShare,
        Source::ScreenShareAudio,
    ]
    .into_iter()
    .find(|source| source_name(*source).eq_ignore_ascii_case(text))
}

/// Returns the name of a track source in tokens.
pub(super) fn source_name(source: Source) -> &'static str {
    match source {
        Source::Unknown => "unknown",
        Source::Camera => "camera",
        Source::Microphone => "microphone",
        Source::ScreenShare => "screen_share",
        Source::ScreenShareAudio => "screen_share_audio",
    }
}

/// The settings of one webhook, as in `livekit.WebhookConfig`.
#[derive(Clone, Debug, Deserialize)]
pub struct WebhookConfig {
    /// The receiver's URL.
    pub url: String,
    /// The API key that signs the requests.
    #[serde(default, alias = "signingKey")]
    pub signing_key: String,
    /// The filter that selects events for this webhook.
    #[serde(default, alias = "filterParams")]
    pub filter_params: FilterParams,
}

/// Event names to include or exclude, as in `livekit.FilterParams`.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct FilterParams {
    #[serde(alias = "includeEvents")]
    include_events: BTreeSet<String>,
    #[serde(alias = "excludeEvents")]
    exclude_events: BTreeSet<String>,
}

impl From<livekit_protocol::WebhookConfig> for WebhookConfig {
    fn from(config: livekit_protocol::WebhookConfig) -> Self {
        let filter = config.filter_params.unwrap_or_default();
        Self {
            url: config.url,
            signing_key: config.signing_key,
            filter_params: FilterParams {
                include_events: filter.include_events.into_iter().collect(),
                exclude_events: filter.exclude_events.into_iter().collect(),
            },
        }
    }
}

impl TryFrom<WebhookConfig> for Webhook {
    type Error = &'static str;

    fn try_from(config: WebhookConfig) -> Result<Self, Self::Error> {
        // Go's client encodes these too, and so does a browser.
        const ENCODED: &AsciiSet = &AsciiSet::EMPTY
            .add(b' ')
            .add(b'"')
            .add(b'<')
            .add(b'>')
            .add(b'`');
        let url = utf8_percent_encode(&config.url, ENCODED).to_string();
        match url.parse::<http::Uri>() {
            Ok(url) if matches!(url.scheme_str(), Some("http" | "https")) => {}
            Err(_) if url.starts_with("http") => {
                return Err(
                    "a webhook's URL is malformed: write its host in ASCII, and no line break",
                );
            }
            _ => return Err("a webhook needs a URL that begins with http:// or https://"),
        }
        Ok(Self {
            receiver: Receiver {
                url,
                api_key: config.signing_key,
                project: None,
            },
            include: config.filter_params.include_events,
            exclude: config.filter_params.exclude_events,
            has_full_room: false,
        })
    }
}
