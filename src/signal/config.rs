//! The immutable configuration of sessions and the server API.

use std::collections::BTreeMap;
use std::time::Duration;

use flotilla_model::id::{NodeId, ProjectId};
use flotilla_model::participant::Client;
use flotilla_model::room::{Room, RoomOptions, RoomSetup};

use crate::ice_servers::IceServer;
use crate::quirks::has_rust_core;
use crate::seal::Cipher;
use crate::token::Keys;

mod project;
mod store;

pub use project::parse_presets;
pub use store::Store;

/// Number of one participant's tracks that automatic egress records at once.
pub(crate) const RECORDED_TRACKS_MAX: usize = 16;

/// The LiveKit server version that Flotilla is compatible with. Clients enable features by server
/// version, so they receive this value instead of Flotilla's own version.
pub const COMPATIBLE_VERSION: &str = "1.14.0";

/// The supported version of LiveKit's signal protocol.
pub const PROTOCOL: i32 = 20;

/// Per-client limits on sizes, counts and rates.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SessionLimits {
    /// Maximum size of a signal message in bytes, both compressed and decompressed.
    pub signal_message_bytes_max: usize,
    /// Maximum size of a decompressed `join_request`, in bytes.
    pub join_request_bytes_max: usize,
    /// Maximum size of room or participant metadata, in bytes.
    pub metadata_bytes_max: usize,
    /// Maximum bytes of attribute keys and values of a participant, without `lk.` attributes.
    pub attributes_bytes_max: usize,
    /// Maximum bytes of the attributes whose keys start with `lk.`.
    pub lk_attributes_bytes_max: usize,
    /// Maximum length of a room name, in bytes.
    pub room_name_bytes_max: usize,
    /// Maximum length of an identity, in bytes.
    pub identity_bytes_max: usize,
    /// Maximum length of a participant name in an update, in bytes.
    pub name_bytes_max: usize,
    /// Maximum number of tracks that a participant publishes.
    pub tracks_max: usize,
    /// Maximum number of tracks that a client receives. Further subscriptions get an error, and are pending.
    pub subscriptions_max: usize,
    /// Maximum number of audio tracks that a client receives. Further subscriptions are pending.
    pub audio_subscriptions_max: usize,
    /// Maximum number of video tracks that a client receives. Further subscriptions are pending.
    pub video_subscriptions_max: usize,
    /// Maximum number of data tracks per participant. `None` leaves only the model's hard limit.
    pub data_tracks_max: Option<u32>,
    /// Maximum number of unfinished dispatches per room. `None` leaves only the model's hard limit.
    pub dispatches_max: Option<u32>,
    /// Maximum length of a custom frame or schema encoding's name, in bytes.
    pub encoding_name_bytes_max: usize,
    /// Maximum number of pending Raft proposals per session. Further client requests are rejected.
    pub proposals_max: usize,
    /// Maximum size of a data message, in bytes.
    pub data_message_bytes_max: usize,
    /// Maximum length of a data blob's key, in bytes.
    pub data_blob_key_bytes_max: usize,
    /// Maximum total size of a participant's data blobs and their keys, in bytes.
    pub data_blobs_bytes_max: usize,
    /// Maximum number of tracks in one client request.
    pub tracks_per_request_max: usize,
    /// Maximum SDP offers answered per second and connection, or 0 for no limit. Above this rate,
    /// only the newest offer is answered.
    pub offers_per_second: u32,
    /// Rate limit for the updates that a client receives about each participant, in bytes per
    /// second, or 0 for no limit. Updates above the limit are coalesced.
    pub update_bytes_per_second: u32,
}

impl SessionLimits {
    /// Returns the size limit of a client's messages in a room with this many tracks. A resume repeats an offer
    /// and an answer, which take up to 8 KiB for each track. The configured limit has room for 250.
    #[must_use]
    pub fn signal_message_bytes_for(&self, tracks: usize) -> usize {
        let further = tracks.min(self.subscriptions_max).saturating_sub(250);
        self.signal_message_bytes_max.saturating_add(further << 13)
    }
}

impl Default for SessionLimits {
    fn default() -> Self {
        Self {
            signal_message_bytes_max: 2 << 20,
            join_request_bytes_max: 1 << 20,
            metadata_bytes_max: 512 << 10,
            attributes_bytes_max: 64 << 10,
            lk_attributes_bytes_max: 64 << 10,
            room_name_bytes_max: 256,
            identity_bytes_max: 256,
            name_bytes_max: 256,
            tracks_max: 250,
            subscriptions_max: flotilla_model::limit::RECEIVED_TRACKS_MAX,
            audio_subscriptions_max: usize::MAX,
            video_subscriptions_max: usize::MAX,
            data_tracks_max: None,
            dispatches_max: None,
            encoding_name_bytes_max: 32,
            proposals_max: 256,
            data_message_bytes_max: 256 << 10,
            data_blob_key_bytes_max: 256,
            data_blobs_bytes_max: 64_000,
            tracks_per_request_max: 10_000,
            offers_per_second: 10,
            update_bytes_per_second: 16 << 10,
        }
    }
}

impl SessionLimits {
    /// Returns the size and the limit, in bytes, of the ordinary and of the `lk.` attributes.
    pub(crate) fn attribute_sizes<'a>(
        &self,
        attributes: impl IntoIterator<Item = (&'a String, &'a String)>,
    ) -> [(usize, usize); 2] {
        let [ordinary, reserved] = flotilla_model::limit::attribute_bytes(attributes);
        [
            (ordinary, self.attributes_bytes_max),
            (reserved, self.lk_attributes_bytes_max),
        ]
    }

    /// Returns the limits for a participant's attributes after an update.
    pub(crate) const fn attribute_bytes_max(&self) -> [usize; 2] {
        [self.attributes_bytes_max, self.lk_attributes_bytes_max]
    }

    /// Returns whether the name of a custom encoding is neither empty nor too long.
    pub(crate) fn allows_encoding(&self, name: &str) -> bool {
        (1..=self.encoding_name_bytes_max).contains(&name.len())
    }
}

/// An entry of `Room.enabled_codecs` and `JoinResponse.enabled_publish_codecs`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct EnabledCodec {
    /// MIME type, e.g. `video/VP8`.
    pub mime: String,
    /// The codec's SDP format parameters (`a=fmtp`). Empty for most codecs.
    pub fmtp: String,
}

/// Conditions for moving a client from UDP to TCP or TURN/TLS.
#[derive(Clone, Copy, Debug)]
pub struct FallbackConfig {
    /// Whether a failed connection causes a fallback.
    pub on_failure: bool,
    /// Whether sustained loss on UDP counts as a failure. Needs `tcp_rtt_max`.
    pub on_loss: bool,
    /// The signalling RTT from which a fallback skips ICE-TCP.
    pub tcp_rtt_max: Option<Duration>,
}

/// The `recording` section of the configuration.
#[derive(Clone, Debug)]
pub struct RecordingConfig {
    /// Whether every egress goes to a worker.
    pub workers_only: bool,
    /// The absolute path of the folder for requests without a store.
    pub directory: Option<std::path::PathBuf>,
    /// The store for those requests instead. Without credentials, it takes the machine's cloud role.
    pub storage: Option<Store>,
    /// Whether nodes take participant and track composite egresses, whose media they copy.
    pub copies_composites: bool,
    /// Number of mixes with which a node is full.
    pub max_per_node: usize,
    /// The bytes that recordings leave free on their disk. `None` chooses them by its size.
    pub min_free_bytes: Option<u64>,
    /// The size at which a recording ends, in bytes that one node has written.
    pub max_file_bytes: u64,
    /// The age at which a recording ends.
    pub max_duration: Option<Duration>,
    /// Whether a recorded room refuses tracks that its recording would leave out.
    pub refuses_unrecordable_tracks: bool,
    /// How long a node repeats a failed request to a store, once it has stopped recording.
    pub store_timeout: Duration,
}

impl RecordingConfig {
    /// Returns why `room` refuses another track of a session that has `own_tracks`.
    pub(crate) fn track_refusal(
        &self,
        room: &Room,
        own_tracks: usize,
        is_encrypted: bool,
    ) -> Option<&'static str> {
        let present = || room.participants.values();
        let is_recorded =
            || room.services.egress.is_some() || present().any(|one| one.is_recorder());
        if !(self.refuses_unrecordable_tracks && is_recorded()) {
            return None;
        }
        if is_encrypted {
            Some("this room is recorded, and refuses end-to-end encrypted tracks")
        } else {
            (own_tracks >= RECORDED_TRACKS_MAX)
                .then_some("this room is recorded, and takes 16 tracks of a participant")
        }
    }
}

impl Default for RecordingConfig {
    fn default() -> Self {
        Self {
            workers_only: false,
            directory: None,
            storage: None,
            copies_composites: false,
            max_per_node: 50,
            min_free_bytes: None,
            // An upload to S3 has at most 10,000 parts, which hold 52 GB.
            max_file_bytes: 40_000_000_000,
            max_duration: None,
            refuses_unrecordable_tracks: false,
            store_timeout: Duration::from_hours(24),
        }
    }
}

/// The `ingress` section of the configuration. An empty URL is unset.
#[derive(Clone, Debug, Default, serde::Deserialize)]
#[serde(default)]
pub struct IngressConfig {
    /// The URL for WHIP encoders. If unset, it derives from the API request.
    pub whip_base_url: Option<String>,
    /// The ingress worker's URL for WHIP with transcoding. If unset, it is `whip_base_url`.
    pub whip_worker_url: Option<String>,
    /// The ingress worker's URL for RTMP.
    pub rtmp_base_url: Option<String>,
    /// Whether a URL input may have the scheme `udp`.
    pub enable_udp_url_pull: bool,
    /// Whether a subscriber of a WHIP stream may get cached video from before its token was issued.
    pub whip_instant_picture: bool,
}

/// The node settings that sessions and the server API use.
#[derive(Clone, Debug)]
pub struct SessionConfig {
    /// This node's id.
    pub node: NodeId,
    /// The project that these settings are for. See [`Self::for_project`].
    pub project: ProjectId,
    /// The name of this node's region.
    pub region: String,
    /// The version reported to clients, see [`COMPATIBLE_VERSION`].
    pub server_version: String,
    /// Free text in `ServerInfo.debug_info`.
    pub debug_info: String,
    /// The API keys.
    pub keys: Keys,
    /// The TURN and STUN servers advertised to clients.
    pub ice_servers: Vec<IceServer>,
    /// The `stun:` URL of this node's media port, for clients that need an ICE server.
    pub own_stun_url: Option<String>,
    /// Whether video may pause for a client that has not set `subscriber_allow_pause`.
    pub allow_pause: bool,
    /// Whether Safari and the other WebKit browsers get a standby candidate.
    pub has_safari_standby_candidate: bool,
    /// Whether clients get a standby candidate in the backup region too.
    pub has_remote_standby_candidate: bool,
    /// Whether this node offers ICE-TCP candidates.
    pub has_ice_tcp: bool,
    /// Conditions for a fallback from UDP.
    pub fallback: FallbackConfig,
    /// Per-client limits.
    pub limits: SessionLimits,
    /// Interval between client pings. A shorter interval lets clients detect a dead node sooner.
    pub ping_interval: Duration,
    /// How long clients wait for any message before they reconnect.
    pub ping_timeout: Duration,
    /// The longest time until a lost region's URL leads to another region.
    pub url_failover: Duration,
    /// Whether the first join creates a missing room.
    pub auto_create: bool,
    /// Options of rooms that are created by a join.
    pub room_defaults: RoomOptions,
    /// Whether the server API may unmute tracks.
    pub remote_unmute: bool,
    /// The value of `agents.enable_user_data_recording`. See [`Self::records_agents`].
    pub user_data_recording: bool,
    /// The value of `agents.enable_user_data_redaction`.
    pub user_data_redaction: bool,
    /// Settings of the Ingress API.
    pub ingress: IngressConfig,
    /// Whether LiveKit's workers can connect: the node has `worker_bus` or `redis`.
    pub has_bus: bool,
    /// What the nodes record themselves.
    pub recording: RecordingConfig,
    /// Seals credentials for the replicated state.
    pub cipher: Cipher,
    /// Whether participants may store data blobs.
    pub data_blobs: bool,
    /// Whether clients may publish data tracks.
    pub data_tracks: bool,
    /// Whether `RemoveParticipant` revokes tokens even if the request has no `revoke_token_ts`.
    pub revoke_tokens_on_removal: bool,
    /// Whether removals and changes of permissions revoke tokens by LiveKit's rules (`token_revocation.enabled`).
    pub has_token_revocation: bool,
    /// Room configurations by name.
    pub room_presets: BTreeMap<String, RoomTemplate>,
    /// Codecs that may be published.
    pub enabled_codecs: Vec<EnabledCodec>,
    /// How often a client gets a new token.
    pub refresh_interval: Duration,
    /// Minimum lifetime of a refreshed token. If the original token expires later, its expiry time
    /// is used instead.
    pub refresh_lifetime: Duration,
    /// Timeout for a client to resume after its signal connection closes.
    pub resume_timeout: Duration,
    /// Timeout for a client to resume if its media connection has failed or never connected. It is
    /// shorter than `resume_timeout`.
    pub media_failed_timeout: Duration,
    /// Number of participants in the log from which further clients that may not publish join as
    /// viewers. 0 means never.
    pub audience_after: u32,
    /// Minimum interval between `room_update` messages that only change participant counts.
    pub room_update_interval: Duration,
    /// Delay before retrying a Raft proposal that failed for lack of a quorum.
    pub proposal_retry_interval: Duration,
}

/// Margin between the failover of a URL and the earliest ping timeout.
const FAILOVER_MARGIN: Duration = Duration::from_secs(5);

impl SessionConfig {
    /// Returns the ping timeout in a region that has a backup region. Swift and the SDKs on the Rust core try only one
    /// resume, so theirs outlasts the failover of a lost region's URL.
    pub(crate) fn ping_timeout_with_backup(&self, client: &Client) -> Duration {
        let resumes_once =
            has_rust_core(client) || client.sdk == livekit_protocol::client_info::Sdk::Swift as i32;
        if !self.has_remote_standby_candidate || self.url_failover.is_zero() || !resumes_once {
            return self.ping_timeout;
        }
        self.ping_timeout
            .max(self.url_failover + self.ping_interval + FAILOVER_MARGIN)
    }

    /// Returns how long a client without a session has to resume, in a region that has a backup region.
    /// A longer ping timeout lets it notice a frozen node later.
    #[must_use]
    pub fn resume_timeout_with_backup(&self, client: &Client) -> Duration {
        self.resume_timeout + (self.ping_timeout_with_backup(client) - self.ping_timeout)
    }

    /// Creates a configuration with LiveKit's defaults. A node must replace the cipher, whose key is public.
    #[must_use]
    pub fn new(node: NodeId, keys: Keys) -> Self {
        let codec = |mime: &str| EnabledCodec {
            mime: mime.to_owned(),
            fmtp: String::new(),
        };
        Self {
            node,
            project: ProjectId::DEFAULT,
            region: String::new(),
            server_version: COMPATIBLE_VERSION.to_owned(),
            debug_info: String::new(),
            keys,
            ice_servers: Vec::new(),
            own_stun_url: None,
            allow_pause: true,
            has_safari_standby_candidate: false,
            has_remote_standby_candidate: true,
            has_ice_tcp: true,
            fallback: FallbackConfig {
                on_failure: true,
                on_loss: false,
                tcp_rtt_max: None,
            },
            limits: SessionLimits::default(),
            ping_interval: Duration::from_secs(5),
            ping_timeout: Duration::from_secs(15),
            url_failover: Duration::from_secs(30),
            auto_create: true,
            room_defaults: RoomOptions {
                empty_timeout_ms: 300_000,
                departure_timeout_ms: 20_000,
                max_participants: 0,
                tags: Default::default(),
                min_playout_delay_ms: 0,
                max_playout_delay_ms: 0,
                sync_streams: false,
            },
            remote_unmute: false,
            user_data_recording: false,
            user_data_redaction: false,
            ingress: IngressConfig::default(),
            has_bus: false,
            recording: RecordingConfig::default(),
            cipher: Cipher::new([0; 32], []),
            data_blobs: false,
            data_tracks: true,
            revoke_tokens_on_removal: false,
            has_token_revocation: false,
            room_presets: BTreeMap::new(),
            enabled_codecs: vec![
                codec("video/VP8"),
                codec("video/H264"),
                codec("video/VP9"),
                codec("video/AV1"),
                codec("video/H265"),
                codec("audio/opus"),
                codec("audio/red"),
                codec("audio/PCMU"),
                codec("audio/PCMA"),
            ],
            refresh_interval: Duration::from_secs(300),
            refresh_lifetime: Duration::from_secs(600),
            resume_timeout: Duration::from_secs(20),
            media_failed_timeout: Duration::from_secs(5),
            audience_after: 0,
            room_update_interval: Duration::from_secs(5),
            proposal_retry_interval: Duration::from_secs(1),
        }
    }
}

/// The requested settings of a room, before defaults are applied.
#[derive(Clone, PartialEq, Debug)]
pub struct RoomTemplate {
    /// The room options. A zero value means unset.
    pub options: RoomOptions,
    /// The room metadata. Empty means unset.
    pub metadata: String,
    /// The room's agent dispatches and webhooks.
    pub setup: RoomSetup,
    /// The room's automatic egress.
    pub egress: Option<EgressTemplate>,
}

/// Automatic egress with its credentials in plain text. `Debug` omits it.
#[derive(Clone, PartialEq)]
pub struct EgressTemplate(pub(crate) Box<livekit_protocol::RoomEgress>);

impl std::fmt::Debug for EgressTemplate {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("EgressTemplate")
    }
}
