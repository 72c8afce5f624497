//! Lets a new join reuse the participant sid of a session whose node was lost.
//!
//! SDKs built on LiveKit's Rust SDK try one resume and then do a full reconnect. To hide the
//! reconnect from other participants, the participant and its republished tracks keep their sids.

use std::collections::BTreeMap;
use std::time::Duration;

use flotilla_model::agent::JOB_ATTRIBUTE;
use flotilla_model::id::TrackSid;
use flotilla_model::limit::REJOINS_MAX;
use flotilla_model::participant::Participant;
use flotilla_model::track::Track;
use livekit_protocol::participant_info::Kind;

use crate::token::Claims;

/// Time for a rejoined client to republish the previous session's tracks.
pub(in crate::session) const REPUBLISH_WITHIN: Duration = Duration::from_secs(10);

/// Returns whether a client that joins with this token may reuse the participant's sid. The caller
/// must check that the previous session has ended.
#[must_use]
pub fn may_rejoin(claims: &Claims, participant: &Participant) -> bool {
    participant.presence.rejoins < REJOINS_MAX
        // Do not reuse the sid if the previous client restricted access to its tracks. The new
        // client would inherit the restriction without knowing it, and would never lift it.
        && participant.subscription_permission.all_participants
        && !participant.is_forwarded()
        && claims.attributes.get(JOB_ATTRIBUTE) == participant.attributes.get(JOB_ATTRIBUTE)
        && claims.kind_number() == participant.kind
        && claims.permission().hidden == participant.permission.hidden
}

/// Returns the subscriptions that outlive a rejoin. LiveKit's SIP worker takes an unchanged sid for
/// a resume, and does not subscribe again.
pub(in crate::session) fn kept_subscriptions(former: &Participant) -> BTreeMap<TrackSid, bool> {
    if former.kind != Kind::Sip as i32 {
        return BTreeMap::new();
    }
    let kept = former.subscriptions.explicit.iter();
    kept.map(|(track, wanted)| (track.clone(), *wanted))
        .collect()
}

/// Returns whether a resuming client has been replaced by a newer client that joined with the same
/// participant sid.
pub(in crate::session) fn is_replaced(claims: &Claims, participant: &Participant) -> bool {
    let rejoins = participant.presence.rejoins;
    rejoins > 0 && claims.issued_at() < participant.token_issued_at
        || claims.rejoins.is_some_and(|own| own < rejoins)
}

/// Returns the offset added to the sequence numbers of a participant's reliable data messages. A
/// client that rejoins with the same sid restarts at 1, so receivers would otherwise drop its
/// messages as duplicates.
pub(in crate::session) fn sequence_offset(participant: &Participant) -> u32 {
    // `REJOINS_MAX` fits into the upper 6 bits, which leaves 2²⁶ message numbers for each client.
    u32::from(participant.presence.rejoins.min(REJOINS_MAX)) << 26
}

/// Returns whether subscribers of `former` can receive `new` without renegotiation.
pub(in crate::session) fn continues(former: &Track, new: &Track) -> bool {
    let mut codecs = former.codecs.iter().zip(&new.codecs);
    (former.kind, former.source, &former.name, former.encryption)
        == (new.kind, new.source, &new.name, new.encryption)
        && codecs.all(|(former, new)| new.mime.is_empty() || new.mime == former.mime)
}
