//! Sends updates to the client about participants, the room, speakers, permissions and the client's
//! token.
//!
//! Most updates are sent immediately. Large rooms batch the updates about participants that do not
//! publish. The client always learns of a publisher before it receives that publisher's media.
//!
//! Each update carries the participant's full state, so frequent changes would flood the room.
//! Updates above a per-participant rate are therefore coalesced and delayed.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use flotilla_model::id::{Identity, ParticipantSid, TrackSid};
use flotilla_model::participant::{LeaveReason, Participant};
use flotilla_model::rate::{RateLimiter, cost};
use flotilla_model::track::Source;
use livekit_protocol as proto;
use prost::Message as _;
use proto::signal_response::Message;

use super::core::Core;
use super::live::Live;
use crate::convert;
use crate::token;

/// Burst size of the rate limiter for updates about one participant. The burst in bytes is this
/// duration times
/// [`update_bytes_per_second`](crate::config::SessionLimits::update_bytes_per_second).
const UPDATES_BURST: Duration = Duration::from_secs(8);

/// A speaker becomes inactive after this time without an audio level. Its node may have failed, or
/// the message with level 0 may have been dropped.
const SPEAKER_TIMEOUT: Duration = Duration::from_secs(2);

/// The state last sent to the client, and the updates queued for it.
#[derive(Debug)]
pub(super) struct LastSent {
    /// The participants that the client knows about, each with the `ParticipantInfo` version last
    /// sent.
    known: BTreeMap<ParticipantSid, SentParticipant>,
    /// The newest queued update of each participant.
    waiting: BTreeMap<ParticipantSid, QueuedUpdate>,
    /// Earliest due time of the queued updates.
    flush_at: Option<Instant>,
    /// Time at which the current batch of participant updates is sent.
    batch_at: Option<Instant>,
    /// Time at which to send a `room_update` with new participant and publisher counts.
    room_at: Option<Instant>,
    room_sent_at: Instant,
    speaking: BTreeMap<ParticipantSid, ActiveSpeaker>,
}

#[derive(Debug)]
pub(super) struct ActiveSpeaker {
    /// The audio level last sent, in eighths.
    level: u8,
    /// The participant's loudest track.
    pub(super) track: TrackSid,
    expires: Instant,
}

#[derive(Debug)]
struct SentParticipant {
    identity: Identity,
    /// The `ParticipantInfo` version last sent to the client. 0 while the first update is still
    /// queued.
    version: u32,
    updates: RateLimiter,
}

impl SentParticipant {
    fn new(participant: &Participant, version: u32) -> Self {
        Self {
            identity: participant.identity.clone(),
            version,
            updates: RateLimiter::new(UPDATES_BURST),
        }
    }
}

#[derive(Debug)]
struct QueuedUpdate {
    participant: Arc<Participant>,
    /// The leave reason, if the participant left.
    left: Option<LeaveReason>,
    due: Instant,
    /// Whether rate limiting delayed this update. Subscriptions to the participant's new tracks
    /// start only after the update is sent.
    is_postponed: bool,
}

impl LastSent {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            known: BTreeMap::new(),
            waiting: BTreeMap::new(),
            flush_at: None,
            batch_at: None,
            room_at: None,
            room_sent_at: now,
            speaking: BTreeMap::new(),
        }
    }

    pub(super) fn deadline(&self) -> Option<Instant> {
        let expiries = self.speaking.values().map(|speaker| speaker.expires);
        expiries.chain(self.flush_at).chain(self.room_at).min()
    }

    fn mark_sent(&mut self, participant: &Participant) -> &mut SentParticipant {
        let known = self.known.entry(participant.sid.clone());
        let known = known.or_insert_with(|| SentParticipant::new(participant, 0));
        known.version = participant.version;
        known
    }

    fn wait(&mut self, waiting: QueuedUpdate) {
        let due = waiting.due;
        self.flush_at = Some(self.flush_at.map_or(due, |at| at.min(due)));
        self.waiting
            .insert(waiting.participant.sid.clone(), waiting);
    }

    /// Removes and returns the updates that are due.
    fn take_due(&mut self, now: Instant) -> Vec<QueuedUpdate> {
        if self.flush_at.take_if(|at| *at <= now).is_none() {
            return Vec::new();
        }
        self.batch_at.take_if(|at| *at <= now);
        let (due, waiting) = std::mem::take(&mut self.waiting)
            .into_iter()
            .partition::<BTreeMap<_, _>, _>(|(_, waiting)| waiting.due <= now);
        self.waiting = waiting;
        self.flush_at = self.waiting.values().map(|waiting| waiting.due).min();
        due.into_values().collect()
    }

    /// Returns whether rate limiting currently delays an update about `participant`.
    pub(super) fn is_postponed(&self, participant: &ParticipantSid) -> bool {
        let waiting = self.waiting.get(participant);
        waiting.is_some_and(|waiting| waiting.is_postponed)
    }

    fn knows(&self, participant: &Participant) -> bool {
        self.known
            .get(&participant.sid)
            .is_some_and(|known| known.version >= participant.version)
    }
}

impl Live {
    pub(super) fn is_visible(&self, participant: &Participant) -> bool {
        !participant.permission.hidden || participant.sid == self.me.sid
    }

    /// Returns the `ParticipantInfo` of all other visible participants, and records that the client
    /// has received them.
    pub(super) fn others(&mut self, core: &Core) -> Vec<proto::ParticipantInfo> {
        let room = Arc::clone(&self.room);
        let mut others = Vec::new();
        for participant in room.participants.values() {
            if participant.sid != self.me.sid && self.is_visible(participant) {
                self.sent.mark_sent(participant);
                others.push(convert::participant_info(participant, &core.config.region));
            }
        }
        let me = Arc::clone(&self.me);
        self.sent.mark_sent(&me);
        others
    }

    pub(super) fn notify_joined(
        &mut self,
        core: &mut Core,
        now: Instant,
        participant: &Arc<Participant>,
    ) {
        self.presence_changed(core, now, participant);
        if self.is_large(core) && participant.tracks.is_empty() {
            self.collect(core, now, participant, None);
        } else {
            self.notify(core, participant);
        }
    }

    pub(super) fn notify_updated(
        &mut self,
        core: &mut Core,
        now: Instant,
        participant: &Arc<Participant>,
        before: &Participant,
    ) {
        if participant.is_recorder() != before.is_recorder() {
            self.send_room_update(core, now);
        } else if participant.is_publisher() != before.is_publisher() {
            self.count_changed(core, now);
        }
        let waits = self.is_large(core)
            && participant.tracks.is_empty()
            && has_same_details(before, participant);
        if waits {
            self.collect(core, now, participant, None);
        } else {
            self.notify(core, participant);
        }
    }

    pub(super) fn notify_left(
        &mut self,
        core: &mut Core,
        now: Instant,
        participant: &Arc<Participant>,
        reason: LeaveReason,
    ) {
        self.presence_changed(core, now, participant);
        self.end_speakers(core, |sid, _| *sid == participant.sid);
        if !core.connected {
            // Skip the update while the client is disconnected. When it resumes, it learns which
            // participants have left.
            return;
        }
        // Send no leave update if a new session with the same identity replaced the participant
        // (signal protocol 12 and later). Clients only see that the sid changed.
        let replaced = reason == LeaveReason::DuplicateIdentity
            && core.protocol > 11
            && self.room.participants.contains_key(&participant.identity);
        // Send no leave update if the client never learned of the participant. Version 0 means that
        // the join update is still queued.
        let known = self.sent.known.remove(&participant.sid);
        if replaced || known.is_none_or(|known| known.version == 0) {
            self.sent.waiting.remove(&participant.sid);
            return;
        }
        if self.is_large(core) && participant.tracks.is_empty() {
            self.collect(core, now, participant, Some(reason));
        } else {
            self.sent.waiting.remove(&participant.sid);
            send_updates(
                core,
                vec![convert::departed_info(
                    participant,
                    reason,
                    &core.config.region,
                )],
            );
        }
    }

    /// Sends a participant update unless the client already has it. Queues it if it is rate
    /// limited.
    pub(super) fn notify(&mut self, core: &mut Core, participant: &Arc<Participant>) {
        if !core.connected || self.sent.knows(participant) {
            return;
        }
        let known = self.sent.known.get(&participant.sid);
        let due = known.and_then(|known| known.updates.blocked_until(core.now));
        // Never delay an update about the client's own participant, because SDKs wait for it after
        // each change.
        let may_wait = participant.sid != self.me.sid && self.is_visible(participant);
        if let Some(due) = due.filter(|_| may_wait) {
            core.discards.merged_updates += 1;
            self.sent.wait(QueuedUpdate {
                participant: Arc::clone(participant),
                left: None,
                due,
                is_postponed: true,
            });
            return;
        }
        self.sent.waiting.remove(&participant.sid);
        if self.is_visible(participant) {
            let info = self.info(core, participant);
            send_updates(core, vec![info]);
        } else if self.sent.known.remove(&participant.sid).is_some() {
            // The participant became hidden, so report it as disconnected.
            self.end_speakers(core, |sid, _| *sid == participant.sid);
            let departed =
                convert::departed_info(participant, LeaveReason::Unknown, &core.config.region);
            send_updates(core, vec![departed]);
        }
    }

    /// Sends a participant's current state, ignoring the rate limit. The client must learn about a
    /// participant before receiving its media.
    pub(super) fn ensure_sent(&mut self, core: &mut Core, participant: &Arc<Participant>) {
        if core.connected && self.is_visible(participant) && !self.sent.knows(participant) {
            self.sent.waiting.remove(&participant.sid);
            let info = self.info(core, participant);
            send_updates(core, vec![info]);
        }
    }

    /// Announces a participant to the client before that participant's data messages arrive. Does
    /// nothing if the client already has any version of the participant.
    pub(super) fn ensure_announced(&mut self, core: &mut Core, participant: &Arc<Participant>) {
        let known = self.sent.known.get(&participant.sid);
        if known.is_none_or(|known| known.version == 0) {
            self.ensure_sent(core, participant);
        }
    }

    /// Builds a `ParticipantInfo`, records its version as sent, and deducts its size from the
    /// update rate limit.
    fn info(&mut self, core: &Core, participant: &Participant) -> proto::ParticipantInfo {
        let info = convert::participant_info(participant, &core.config.region);
        let rate = core.config.limits.update_bytes_per_second;
        let known = self.sent.mark_sent(participant);
        known.updates.take(core.now, cost(info.encoded_len(), rate));
        info
    }

    fn is_large(&self, core: &Core) -> bool {
        self.room.participants.len() > core.config.update_batch_above
    }

    fn collect(
        &mut self,
        core: &Core,
        now: Instant,
        participant: &Arc<Participant>,
        left: Option<LeaveReason>,
    ) {
        if !core.connected || (left.is_none() && !self.is_visible(participant)) {
            return;
        }
        let batch_at = &mut self.sent.batch_at;
        let due = *batch_at.get_or_insert(now + core.config.update_batch_interval);
        self.sent.wait(QueuedUpdate {
            participant: Arc::clone(participant),
            left,
            due,
            is_postponed: false,
        });
        if left.is_none() {
            // Mark the participant as known now, so that the session notices if the participant
            // leaves. Version 0 means that no update was sent yet.
            self.sent
                .known
                .entry(participant.sid.clone())
                .or_insert_with(|| SentParticipant::new(participant, 0));
        }
    }

    /// Sends the participant and room updates that are due.
    pub(super) fn flush_updates(&mut self, core: &mut Core, now: Instant) {
        self.end_speakers(core, |_, speaker| speaker.expires <= now);
        // A disconnected client keeps its expired speakers until it resumes.
        for speaker in self
            .sent
            .speaking
            .values_mut()
            .filter(|speaker| speaker.expires <= now)
        {
            speaker.expires = now + SPEAKER_TIMEOUT;
        }
        let (left, present): (Vec<_>, Vec<_>) = self
            .sent
            .take_due(now)
            .into_iter()
            .partition(|waiting| waiting.left.is_some());
        let mut infos = Vec::with_capacity(left.len() + present.len());
        for QueuedUpdate {
            participant, left, ..
        } in left
        {
            let reason = left.unwrap_or(LeaveReason::Unknown);
            infos.push(convert::departed_info(
                &participant,
                reason,
                &core.config.region,
            ));
        }
        let room = Arc::clone(&self.room);
        let mut subscribe = Vec::new();
        for waiting in present {
            // Prefer the participant's latest replicated state to the queued copy, because not
            // every change queues an update.
            let newest = room.participants.get(&waiting.participant.identity);
            let newest = newest.filter(|newest| newest.sid == waiting.participant.sid);
            let participant = newest.unwrap_or(&waiting.participant);
            if !self.sent.knows(participant) && self.is_visible(participant) {
                infos.push(self.info(core, participant));
            }
            if waiting.is_postponed {
                subscribe.push(Arc::clone(participant));
            }
        }
        send_updates(core, infos);
        for publisher in subscribe {
            self.subscribe_to(core, &publisher);
        }
        if self.sent.room_at.is_some_and(|at| at <= now) {
            self.send_room_update(core, now);
        }
    }

    /// Sends the full participant list to the client, after a resume or missed room events. The
    /// list includes the client's own participant and any departures that the client has missed.
    pub(super) fn send_all_participants(&mut self, core: &mut Core) {
        self.sent.waiting.clear();
        (self.sent.flush_at, self.sent.batch_at) = (None, None);
        let known = std::mem::take(&mut self.sent.known).into_iter();
        let listed = known.map(|(sid, known)| (sid, known.identity, known.version));
        let mut infos = self.missed_departures(core, listed);
        infos.extend(self.others(core));
        infos.push(convert::participant_info(&self.me, &core.config.region));
        send_updates(core, infos);
    }

    pub(super) fn send_room_update(&mut self, core: &mut Core, now: Instant) {
        self.sent.room_at = None;
        self.sent.room_sent_at = now;
        core.reply(Message::RoomUpdate(proto::RoomUpdate {
            room: Some(convert::room(&self.room, &core.config.enabled_codecs)),
        }));
    }

    /// Updates the room after a join or a departure. Clients learn of a recording immediately.
    fn presence_changed(&mut self, core: &mut Core, now: Instant, participant: &Participant) {
        if participant.is_recorder() {
            self.send_room_update(core, now);
        } else {
            self.count_changed(core, now);
        }
    }

    /// Schedules a room update after the number of participants or publishers changed.
    fn count_changed(&mut self, core: &Core, now: Instant) {
        let earliest = self.sent.room_sent_at + core.config.room_update_interval;
        self.sent.room_at.get_or_insert(earliest.max(now));
    }

    /// Schedules a room update if a track change may have changed the number of publishers.
    pub(super) fn handle_track_count(
        &mut self,
        core: &Core,
        now: Instant,
        publisher: &Participant,
    ) {
        if publisher
            .tracks
            .values()
            .filter(|track| track.announced)
            .count()
            <= 1
        {
            self.count_changed(core, now);
        }
    }

    /// Aggregates track audio levels per visible participant and sends the changes.
    pub(super) fn handle_speakers(&mut self, core: &mut Core, levels: &[(TrackSid, f32)]) {
        if !core.connected {
            return;
        }
        let mut speaker_levels = BTreeMap::new();
        for (track, level) in levels {
            // As in LiveKit, a shared screen's sound makes no speaker.
            let found = self.room.track(track);
            let Some((publisher, _)) = found.filter(|(_, one)| one.source == Source::Microphone)
            else {
                continue;
            };
            let own = publisher.sid == self.me.sid;
            if own || (self.subscribed.contains(track) && self.is_visible(publisher)) {
                let candidate = (eighths(*level), track);
                let loudest = speaker_levels
                    .entry(publisher.sid.clone())
                    .or_insert(candidate);
                *loudest = candidate.max(*loudest);
            }
        }
        let mut changed = Vec::new();
        for (sid, (level, track)) in speaker_levels {
            let before = if level == 0 {
                self.sent.speaking.remove(&sid)
            } else {
                let speaker = ActiveSpeaker {
                    level,
                    track: track.clone(),
                    expires: core.now + SPEAKER_TIMEOUT,
                };
                self.sent.speaking.insert(sid.clone(), speaker)
            };
            if before.map_or(0, |before| before.level) != level {
                changed.push(speaker(&sid, level));
            }
        }
        send_speakers(core, changed);
    }

    /// Reports the active speakers that match `is_selected` as inactive. This must precede a
    /// participant's departure, because SDKs ignore speaker updates for unknown participants.
    pub(super) fn end_speakers(
        &mut self,
        core: &mut Core,
        is_selected: impl Fn(&ParticipantSid, &ActiveSpeaker) -> bool,
    ) {
        if core.connected {
            let ended = self
                .sent
                .speaking
                .extract_if(.., |sid, active| is_selected(sid, active));
            send_speakers(core, ended.map(|(sid, _)| speaker(&sid, 0)).collect());
        }
    }

    /// Forgets and returns the active speakers.
    pub(super) fn take_speakers(&mut self) -> impl Iterator<Item = ParticipantSid> + use<> {
        std::mem::take(&mut self.sent.speaking).into_keys()
    }

    /// Tells the client that it is an active speaker. Used by `SimulateScenario`.
    pub(super) fn send_own_speech(&mut self, core: &mut Core, level: f32) {
        let speakers = vec![speaker(&self.me.sid, eighths(level))];
        send_speakers(core, speakers);
    }

    /// Refreshes the client's token if its claims no longer match the participant's replicated
    /// state.
    pub(super) fn handle_own_update(&mut self, core: &mut Core, now: Instant) {
        let me = &self.me;
        let claims = &mut core.claims;
        let same = claims.name == me.name
            && claims.metadata == me.metadata
            && claims.attributes == me.attributes
            && claims.permission() == me.permission;
        if same {
            return;
        }
        claims.name.clone_from(&me.name);
        claims.metadata.clone_from(&me.metadata);
        claims.attributes.clone_from(&me.attributes);
        claims.set_permission(&me.permission);
        self.refresh_token(core, now);
    }

    /// Sends a new token, so that the client can still reconnect after its original token expires.
    pub(super) fn refresh_token(&mut self, core: &mut Core, now: Instant) {
        self.refresh_at = now + core.config.refresh_interval;
        let Some((key, secret)) = core.config.keys.first() else {
            return;
        };
        let seconds = core.wall(now).0 / 1000;
        let mut claims = core.claims.clone();
        let exp = seconds.saturating_add(core.config.refresh_lifetime.as_secs());
        claims.exp = Some(exp.max(core.claims.exp.unwrap_or(0)));
        core.identity.as_str().clone_into(&mut claims.sub);
        claims.identity.clone_from(&claims.sub);
        if claims.kind.is_empty() {
            "standard".clone_into(&mut claims.kind);
        }
        claims.rejoins = Some(self.me.presence.rejoins);
        match token::create(claims, key, secret) {
            Ok(token) => core.reply(Message::RefreshToken(token)),
            Err(error) => tracing::error!(%error, "cannot refresh the client's token"),
        }
    }
}

/// Returns whether two versions of a participant have the same name, metadata, attributes,
/// permission and data tracks.
fn has_same_details(one: &Participant, other: &Participant) -> bool {
    one.name == other.name
        && one.metadata == other.metadata
        && one.attributes == other.attributes
        && one.permission == other.permission
        && one.data_tracks == other.data_tracks
}

/// Sends participant updates in messages of limited size. One `ParticipantInfo` is never split
/// across messages.
pub(super) fn send_updates(core: &mut Core, infos: Vec<proto::ParticipantInfo>) {
    let bytes_max = core.config.limits.update_bytes_max;
    let mut participants = Vec::new();
    let mut bytes = 0;
    for info in infos {
        let info_bytes = info.encoded_len();
        if bytes + info_bytes > bytes_max && !participants.is_empty() {
            let participants = std::mem::take(&mut participants);
            core.reply(Message::Update(proto::ParticipantUpdate { participants }));
            bytes = 0;
        }
        bytes += info_bytes;
        participants.push(info);
    }
    if !participants.is_empty() {
        core.reply(Message::Update(proto::ParticipantUpdate { participants }));
    }
}

/// Quantizes an audio level to eighths. Any positive level gives at least 1.
fn eighths(level: f32) -> u8 {
    if level.is_nan() || level <= 0.0 {
        return 0;
    }
    ((level.min(1.0) * 8.0).round() as u8).max(1)
}

pub(super) fn speaker(sid: &ParticipantSid, level: u8) -> proto::SpeakerInfo {
    proto::SpeakerInfo {
        sid: sid.to_string(),
        level: f32::from(level) / 8.0,
        active: level > 0,
    }
}

pub(super) fn send_speakers(core: &mut Core, speakers: Vec<proto::SpeakerInfo>) {
    if !speakers.is_empty() {
        core.reply(Message::SpeakersChanged(proto::SpeakersChanged {
            speakers,
        }));
    }
}
