//! Hard limits of the state machine, independent of node configuration.
//!
//! The limits bound the size of a command and of a room. All replicas must apply the same limits,
//! so changing one needs a new [`crate::encoding`] version. Nodes check their configurable limits
//! before they propose a command.

use std::collections::{BTreeMap, BTreeSet};

use crate::agent::AgentRequest;
use crate::command::Rejection;
use crate::encoding::encoded_len;
use crate::id::RoomName;
use crate::sealed::Sealed;
use crate::track::Track;
use crate::webhook::Webhook;

/// Maximum number of rooms in one region.
pub const ROOMS_MAX: usize = 1_000_000;
/// Maximum number of catalog entries, including tombstones.
pub const CATALOG_ENTRIES_MAX: usize = 1_000_000;
/// Maximum number of API keys of one project, besides those of the configuration.
pub const API_KEYS_MAX: usize = 100;
/// Maximum number of admin tokens of one project.
pub const ADMIN_TOKENS_MAX: usize = 1_000;
/// How long a deleted catalog entry is remembered. A region that is cut off for longer restores it.
pub const CATALOG_TOMBSTONE_MS: u64 = 30 * 24 * 60 * 60 * 1000;
/// Number of operations in one region from which each new one replaces the oldest result.
pub const OPERATIONS_MAX: usize = 500_000;
/// How long the record of an egress or an ingress stream outlasts its end. LiveKit keeps an egress as long.
pub const OPERATION_MS: u64 = 24 * 60 * 60 * 1000;
/// How long a repeated request for a worker is recognised.
pub const WORKER_REQUEST_MS: u64 = 10 * 60 * 1000;
/// Maximum number of participants in one room.
pub const PARTICIPANTS_MAX: usize = 100_000;
/// Maximum number of featured participants per room and region.
pub const FEATURED_MAX: usize = 100;
/// Maximum size of a featured participant's name, metadata and attributes, which every viewer gets.
pub const FEATURED_BYTES_MAX: usize = 4_096;
/// Maximum number of nodes in one region.
pub const NODES_MAX: usize = 16_384;
/// Maximum number of addresses per shard that clients get as standby candidates.
pub const STANDBY_ADDRESSES_MAX: usize = 4;
/// Maximum number of shards per node.
pub const SHARDS_MAX: usize = 1_024;
/// Maximum size of a name, identity, sid or address.
pub const NAME_BYTES_MAX: usize = 1_024;
/// Maximum size of a room's or participant's metadata.
pub const METADATA_BYTES_MAX: usize = 1 << 20;
/// Maximum total size of a participant's attributes or a room's tags, including keys.
pub const ATTRIBUTES_BYTES_MAX: usize = 1 << 18;
/// Maximum total size of a participant's data blobs, including keys.
pub const DATA_BLOBS_BYTES_MAX: usize = 1 << 20;
/// Maximum number of tracks per participant.
pub const TRACKS_MAX: usize = 256;
/// Tracks that one client receives.
pub const RECEIVED_TRACKS_MAX: usize = 1000;
/// Maximum number of codecs per track.
pub const CODECS_MAX: usize = 8;
/// Maximum number of layers per codec.
pub const LAYERS_MAX: usize = 8;
/// Maximum number of explicit subscription entries per participant.
pub const SUBSCRIPTIONS_MAX: usize = 16_384;
/// Maximum number of participants and tracks in one subscription permission.
pub const SUBSCRIPTION_PERMISSIONS_MAX: usize = 16_384;
/// Maximum number of participants that one command moves.
pub const MOVES_MAX: usize = 65_536;
/// Maximum number of token revocations. At the limit, the project with the most loses the one that expires first.
pub const REVOCATIONS_MAX: usize = 65_536;
/// Time for which a fallback to TCP or TURN/TLS also applies to new joins, as in LiveKit.
pub const FALLBACK_MS: u64 = 5 * 60 * 1000;
/// Maximum number of fallbacks kept for new joins. At the limit, the oldest is dropped.
pub const FALLBACKS_MAX: usize = 1024;
/// Maximum number of expired deadlines that one `Expire` command processes.
pub const EXPIRED_MAX: usize = 10_000;
/// Maximum number of requests in the deduplication cache.
pub const REQUESTS_MAX: usize = 65_536;
/// Lifetime of a request in the deduplication cache. Must be well above a proposer's retry period.
pub const REQUEST_AGE_MAX_MS: u64 = 5 * 60 * 1000;
/// Timeout for a participant to become active; LiveKit's join timeout.
pub const ACTIVATION_MS: u64 = 60_000;
/// How long a participant without signalling waits for its lost home, in milliseconds. Other clients
/// have as long to resume.
pub const HOME_RETURN_MS: u64 = 20_000;
/// How long a token revocation is stored. A token that outlives its revocation becomes valid again,
/// but 30 days far exceeds usual token lifetimes.
pub const REVOCATION_MS: u64 = 30 * 24 * 60 * 60 * 1000;
/// How much older than a removal or a change of permissions a token may be and still stay valid, with
/// `token_revocation.enabled`. As in LiveKit, it allows for the clock of the token's issuer.
pub const REVOCATION_LEEWAY_MS: u64 = 60_000;
/// How long a viewer's removal is kept, in milliseconds: the lifetime of the token with which it resumes.
pub const VIEWER_REMOVAL_MS: u64 = 10 * 60 * 1000;

/// Maximum number of regions. Each region imports from all others.
pub const REGIONS_MAX: usize = 32;
/// How long another region's participant is kept after that region stops exporting it. The
/// participant may be moving to a third region.
pub const WITHDRAWN_MS: u64 = 20_000;
/// How long a region holds a room that it no longer uses.
pub const HOLD_MS: u64 = 30_000;
/// How long a hold lasts without its room: before the import, or after the room's end.
pub const EMPTY_HOLD_MS: u64 = 5_000;
/// How long a join in progress reserves a slot under the room's `max_participants` limit.
pub const SEAT_MS: u64 = 10_000;
/// Lifetime of the tombstone of an ended session or a deleted room.
pub const TOMBSTONE_MS: u64 = 10 * 60 * 1000;
/// Lifetime of a room's tombstone that an unreachable region may have missed.
pub const OUTAGE_TOMBSTONE_MS: u64 = 24 * 60 * 60 * 1000;
/// Maximum number of cross-region write conflicts kept for operators.
pub const CONFLICTS_MAX: usize = 100;
/// Maximum number of bytes kept of a value that lost a cross-region write conflict.
pub const CONFLICT_BYTES_MAX: usize = 16 * 1024;
/// Maximum number of full reconnects for which a participant keeps its sid.
pub const REJOINS_MAX: u8 = 63;

/// Maximum number of agent workers that are connected to one region.
pub const WORKERS_MAX: usize = 4_096;
/// Maximum number of agent dispatches per room. At the limit, finished dispatches are evicted.
pub const DISPATCHES_MAX: usize = 256;
/// Maximum number of jobs per agent dispatch.
pub const JOBS_MAX: usize = 1_024;
/// Maximum number of webhooks per room or node.
pub const WEBHOOKS_MAX: usize = 32;
/// Maximum size of a webhook's URL and filters.
pub const WEBHOOK_BYTES_MAX: usize = 4_096;
/// Maximum number of webhook receivers with queued events.
pub const RECEIVERS_MAX: usize = 4_096;
/// Maximum total size of a region's queued webhook events.
pub const OUTBOX_BYTES_MAX: usize = 64 << 20;
/// Maximum size of a data track's description.
pub const DATA_TRACK_BYTES_MAX: usize = 2_048;
/// Maximum number of rooms that one participant is forwarded to.
pub const FORWARDS_MAX: usize = 256;

/// Refuses an agent request with an oversized field.
pub fn check_agent(request: &AgentRequest) -> Result<(), Rejection> {
    check_name("bytes of an agent's name", &request.agent_name)?;
    check_name("bytes of an agent's deployment", &request.deployment)?;
    check_metadata(&request.metadata)?;
    check_attributes(&request.attributes)
}

/// Refuses a set of webhooks that has too many entries or an oversized entry.
pub fn check_webhooks(webhooks: &BTreeSet<Webhook>) -> Result<(), Rejection> {
    check("webhooks", webhooks.len(), WEBHOOKS_MAX)?;
    webhooks
        .iter()
        .try_for_each(|one| check("bytes of a webhook", encoded_len(one), WEBHOOK_BYTES_MAX))
}

/// Refuses a `count` above `max`. `what` names the quantity in the error.
pub fn check(what: &str, count: usize, max: usize) -> Result<(), Rejection> {
    if count <= max {
        return Ok(());
    }
    Err(Rejection::LimitExceeded(format!(
        "{what}: {count}, at most {max}"
    )))
}

/// Returns the limit that a command carries, if any, but at most the hard limit `max`.
#[must_use]
pub fn configured(limit: Option<u32>, max: usize) -> usize {
    limit.map_or(max, |limit| max.min(limit as usize))
}

/// Refuses long names, identities, sids and addresses.
pub fn check_name(what: &str, name: &str) -> Result<(), Rejection> {
    check(what, name.len(), NAME_BYTES_MAX)
}

/// Refuses a room with a long name.
pub fn check_room(room: &RoomName) -> Result<(), Rejection> {
    check_name("bytes of a room's name", room.name())
}

/// Rejects metadata that exceeds the size limit.
pub fn check_metadata(metadata: &str) -> Result<(), Rejection> {
    check("bytes of metadata", metadata.len(), METADATA_BYTES_MAX)
}

/// Returns the bytes of the ordinary attributes, and of those whose keys start with `lk.`.
pub fn attribute_bytes<'a>(
    attributes: impl IntoIterator<Item = (&'a String, &'a String)>,
) -> [usize; 2] {
    let mut bytes = [0; 2];
    for (key, value) in attributes {
        bytes[usize::from(key.starts_with("lk."))] += key.len() + value.len();
    }
    bytes
}

/// Refuses attributes or tags whose total size exceeds `ATTRIBUTES_BYTES_MAX`.
pub fn check_attributes(attributes: &BTreeMap<String, String>) -> Result<(), Rejection> {
    let bytes = attributes
        .iter()
        .map(|(key, value)| key.len() + value.len())
        .sum();
    check("bytes of attributes", bytes, ATTRIBUTES_BYTES_MAX)
}

/// Refuses a track with an oversized field, or with too many features, codecs or layers.
pub fn check_track(track: &Track) -> Result<(), Rejection> {
    check_name("bytes of a track's sid", track.sid.as_str())?;
    check_name("bytes of a track's name", &track.name)?;
    check_name("bytes of a track's stream", &track.stream)?;
    check("features of a track", track.features.len(), 64)?;
    check("codecs of a track", track.codecs.len(), CODECS_MAX)?;
    for codec in &track.codecs {
        for text in [&codec.mime, &codec.fmtp, &codec.cid, &codec.mid] {
            check_name("bytes of a codec's parameter", text)?;
        }
        check("layers of a codec", codec.layers.len(), LAYERS_MAX)?;
        for layer in &codec.layers {
            check_name("bytes of a layer's rid", &layer.rid)?;
        }
    }
    Ok(())
}

/// Refuses a sealed value that exceeds the size limit of metadata.
pub fn check_sealed(sealed: &Sealed) -> Result<(), Rejection> {
    check(
        "bytes of a record with credentials",
        sealed.0.len(),
        METADATA_BYTES_MAX,
    )
}
