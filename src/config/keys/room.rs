//! Descriptions of the `room.*` configuration keys.

use super::{Key, cluster, map, node};

pub(super) const KEYS: &[Key] = &[
    cluster(
        "room.auto_create",
        "true or false",
        "true",
        "Create a room when the first participant joins. Otherwise joining an unknown room is refused with 404.",
    ),
    cluster(
        "room.max_participants",
        "number",
        "0 (no limit)",
        "Default maximum number of participants in a room.",
    ),
    cluster(
        "room.empty_timeout",
        "seconds",
        "300",
        "Time until a room closes if no participant ever joins.",
    ),
    cluster(
        "room.departure_timeout",
        "seconds",
        "20",
        "How long a room is kept after the last participant left.",
    ),
    node(
        "room.colocate_up_to",
        "number",
        "16",
        "A room stays on one node of a region up to this many participants, whichever nodes they connect to. Use one value on all nodes. 0: each client stays on its node.",
    ),
    node(
        "room.audience_after",
        "number",
        "500",
        "Once a room has this many regular participants, further clients that may not publish join as viewers. See audience.md. 0: never.",
    ),
    node(
        "room.audience_deliveries_per_second",
        "number",
        "16000",
        "A large room's chat budget, in delivered packets per second and media thread. Above it, reliable messages wait. See audience.md. 0: no limit.",
    ),
    node(
        "room.enable_full_room_in_webhooks",
        "true or false",
        "false",
        "Include the full room in track events, not only its name and sid.",
    ),
    node(
        "room.revoke_tokens_on_removal",
        "true or false",
        "false",
        "`RemoveParticipant` without `revoke_token_ts` revokes the identity's earlier tokens for 30 days. Tokens need an accurate `nbf` or `iat`. Use the same value on all nodes.",
    ),
    node(
        "token_revocation.enabled",
        "true or false",
        "false",
        "`RemoveParticipant` revokes the identity's tokens that are over a minute old. A change of permissions does so too, except for tokens that grant exactly the new permissions. Use the same value on all nodes.",
    ),
    node(
        "token_revocation.ttl",
        "duration",
        "11m10s",
        "The least time for which a revocation is kept. Each is kept for 30 days, so a longer time causes a warning.",
    ),
    node(
        "room.restart_failed_agent_jobs",
        "true or false",
        "false",
        "Run an agent job again if it fails or crashes while its worker stays connected. This can repeat side effects, such as a phone call. Use the same value on all nodes.",
    ),
    map(node(
        "room.room_configurations",
        "map of name to `RoomConfiguration`",
        "none",
        "Named room presets with settings, agents and webhooks. A request selects one with `room_preset`, a token with `roomPreset`. Use the same value on all nodes.",
    )),
    cluster(
        "room.enable_remote_unmute",
        "true or false",
        "false",
        "Let the server API unmute tracks. This can turn on a microphone without the user's consent.",
    ),
    map(node(
        "room.enabled_codecs",
        "list of `mime` and optional `fmtp_line`",
        "VP8, H.264, VP9, AV1, H.265, Opus, RED, PCMU and PCMA",
        "Codecs that clients may use. Others than the default ones are skipped with a warning. If that leaves no video or audio codec, VP8 or Opus is used. Use the same value on all nodes.",
    )),
    cluster(
        "room.max_metadata_size",
        "bytes",
        "0",
        "Deprecated. Unless 0, it overrides `limit.max_metadata_size`.",
    ),
    cluster(
        "room.max_room_name_length",
        "bytes",
        "0",
        "Deprecated. Unless 0, it overrides `limit.max_room_name_length`.",
    ),
    cluster(
        "room.max_participant_identity_length",
        "bytes",
        "0",
        "Deprecated. Unless 0, it overrides `limit.max_participant_identity_length`.",
    ),
    cluster(
        "room.playout_delay.enabled",
        "true or false",
        "false",
        "Whether rooms without a playout delay of their own get the one below. See media.md.",
    ),
    cluster(
        "room.playout_delay.min",
        "milliseconds",
        "0",
        "The least time that subscribers buffer video, up to 10000.",
    ),
    cluster(
        "room.playout_delay.max",
        "milliseconds",
        "0",
        "The most time that subscribers buffer video. 0: 10000.",
    ),
    cluster(
        "room.sync_streams",
        "true or false",
        "false",
        "Whether subscribers synchronise a publisher's audio with its video. Without it, a playout delay holds back only the video.",
    ),
];
