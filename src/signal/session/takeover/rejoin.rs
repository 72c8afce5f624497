//! A new join that takes over the sid of a session whose node is gone.
//!
//! SDKs on the Rust core try one resume, and then join anew. The other participants should not notice.
//! So the new session keeps the sid, and a track that is published again keeps its sid too.

use std::time::Duration;

use flotilla_model::agent::JOB_ATTRIBUTE;
use flotilla_model::limit::REJOINS_MAX;
use flotilla_model::participant::Participant;
use flotilla_model::track::Track;

use crate::token::Claims;

/// How long the former session's tracks wait for the client to publish them again.
pub(in crate::session) const REPUBLISH_WITHIN: Duration = Duration::from_secs(10);

/// Whether a join with this token may take over a participant's sid. The caller checks that the
/// participant's session is gone.
#[must_use]
pub fn may_rejoin(claims: &Claims, participant: &Participant) -> bool {
    participant.presence.rejoins < REJOINS_MAX
        // A new client does not know of the former one's restriction, and would never lift it.
        && participant.subscription_permission.all_participants
        && !participant.is_forwarded()
        && claims.attributes.get(JOB_ATTRIBUTE) == participant.attributes.get(JOB_ATTRIBUTE)
        && claims.kind_number() == participant.kind
        && claims.permission().hidden == participant.permission.hidden
}

/// Whether a client that resumes was replaced by a newer one under the same sid.
pub(in crate::session) fn is_replaced(claims: &Claims, participant: &Participant) -> bool {
    let rejoins = participant.presence.rejoins;
    rejoins > 0 && claims.issued_at() < participant.token_issued_at
        || claims.rejoins.is_some_and(|own| own < rejoins)
}

/// What is added to the numbers of a participant's reliable messages. Each new client counts from 1,
/// and readers drop numbers that they have passed for a sid.
pub(in crate::session) fn sequence_offset(participant: &Participant) -> u32 {
    u32::from(participant.presence.rejoins.min(REJOINS_MAX)) << 26
}

/// Whether subscribers of `former` can take the packets of `new` without a new negotiation.
pub(in crate::session) fn continues(former: &Track, new: &Track) -> bool {
    let mut codecs = former.codecs.iter().zip(&new.codecs);
    (former.kind, former.source, &former.name, former.encryption)
        == (new.kind, new.source, &new.name, new.encryption)
        && codecs.all(|(former, new)| new.mime.is_empty() || new.mime == former.mime)
}
