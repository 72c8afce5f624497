//! Sends updates to the client about participants, the room, speakers, permissions and the client's
//! token.
//!
//! Most updates are sent immediately. In large rooms, [`crate::roster`] batches the updates about
//! participants that do not publish. The client always learns of a publisher before it receives that publisher's media.
//!
//! Each update carries the participant's full state, so frequent changes would flood the room.
//! Updates above a per-participant rate are therefore coalesced and delayed.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use flotilla_model::id::{Identity, ParticipantSid, TrackSid, Version};
use flotilla_model::participant::{LeaveReason, Participant};
use flotilla_model::rate::{RateLimiter, cost};
use flotilla_model::room::Room;
use flotilla_model::track::Source;
use livekit_protocol as proto;
use prost::Message as _;
use proto::signal_response::Message;

use super::core::Core;
use super::live::Live;
use crate::roster::{Batch, List, View};
use crate::{convert, token, wire};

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
    /// Each participant's record as last sent. It also has records that the client may not see.
    /// Sessions share most of this map.
    list: List,
    /// Version of the room from which `list` was last copied as a whole.
    version: Version,
    /// The rate limiters of the participants that were recently updated.
    limiters: BTreeMap<ParticipantSid, RateLimiter>,
    /// The participants whose update the rate limit delays, each with the time when it is due.
    /// Subscriptions to their new tracks start only after the update is sent.
    postponed: BTreeMap<ParticipantSid, Instant>,
    /// Time at which to send a `room_update` with new participant and publisher counts.
    room_at: Option<Instant>,
    room_sent_at: Instant,
    /// The `num_participants` last sent.
    count: u32,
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

impl LastSent {
    pub(super) fn new(now: Instant, count: u32) -> Self {
        Self {
            list: List::new(),
            version: Version(0),
            limiters: BTreeMap::new(),
            postponed: BTreeMap::new(),
            room_at: None,
            room_sent_at: now,
            count,
            speaking: BTreeMap::new(),
        }
    }

    pub(super) fn deadline(&self) -> Option<Instant> {
        let expiries = self.speaking.values().map(|speaker| speaker.expires);
        let updates = self.postponed.values().copied();
        expiries.chain(updates).chain(self.room_at).min()
    }

    /// Returns whether rate limiting currently delays an update about `participant`.
    pub(super) fn is_postponed(&self, participant: &ParticipantSid) -> bool {
        self.postponed.contains_key(participant)
    }
}

impl Live {
    pub(super) fn is_visible(&self, core: &Core, participant: &Participant) -> bool {
        core.kind.view().shows(participant) || participant.sid == self.me.sid
    }

    /// Returns the record that the client has for an identity.
    pub(super) fn listed(&self, core: &Core, identity: &Identity) -> Option<&Arc<Participant>> {
        let listed = self.sent.list.get(identity);
        listed.filter(|one| self.is_visible(core, one))
    }

    /// Returns the version of `participant` that the client has.
    fn sent_version(&self, core: &Core, participant: &Participant) -> Option<u32> {
        let listed = self.listed(core, &participant.identity)?;
        (listed.sid == participant.sid).then_some(listed.version)
    }

    fn knows(&self, core: &Core, participant: &Participant) -> bool {
        self.sent_version(core, participant) >= Some(participant.version)
    }

    /// Returns the encoded `ParticipantInfo` of all other visible participants, and records that the
    /// client has received them.
    pub(super) fn others(&mut self, core: &mut Core) -> Vec<Bytes> {
        let infos = std::mem::take(&mut core.infos);
        let all = &self.room.participants;
        self.sent.list = List::clone(all);
        self.sent.version = self.room.version;
        let info = |one: &Arc<Participant>| {
            let is_other = one.identity != self.me.identity && core.kind.view().shows(one);
            is_other.then(|| infos.of(one, &core.config.region))
        };
        match core.kind.view() {
            View::Stage => all.stage().chain(all.featured()).filter_map(info).collect(),
            View::Room => all.values().filter_map(info).collect(),
        }
    }

    /// Sends the changes that the node has batched.
    pub(super) fn handle_batch(&mut self, core: &mut Core, batch: &Batch) {
        if batch.room.version <= self.sent.version {
            return;
        }
        self.refresh(core, &batch.room);
        if !core.connected || batch.room.version <= self.sent.version {
            return;
        }
        let sent = &mut self.sent;
        let reports_replaced = core.protocol < 12;
        let shared = batch.shared_updates(&sent.list, core.kind.view());
        if let Some(updates) = shared
            && sent.postponed.is_empty()
            && !reports_replaced
        {
            for update in updates {
                core.reply_encoded(update.clone());
            }
        } else {
            let is_due = |one: &Participant| !sent.is_postponed(&one.sid);
            let view = core.kind.view();
            let region = &core.config.region;
            let infos = batch.changes_since(&sent.list, view, region, is_due, reports_replaced);
            send_updates(core, &infos);
        }
        let before = std::mem::replace(&mut sent.list, List::clone(&batch.room.participants));
        sent.version = batch.room.version;
        let present = |sid: &ParticipantSid| batch.room.participants.with_sid(sid);
        let postponed = sent.postponed.keys().filter_map(present);
        for old in postponed.filter_map(|one| before.get(&one.identity)) {
            sent.list.insert(old.identity.clone(), Arc::clone(old));
        }
        sent.limiters.retain(|_, one| !one.is_idle(core.now));
    }

    /// Stores a newer state of the room that came without an event, and schedules a room update if
    /// the number of participants changed.
    pub(super) fn refresh(&mut self, core: &mut Core, room: &Arc<Room>) {
        let is_own = !core.kind.is_logged() || room.participants.with_sid(&core.sid).is_some();
        if is_own && room.version > self.room.version && !self.is_replaced_in(room) {
            self.adopt(core, room);
        }
        let count = self.room.participants.counts().visible + core.viewers;
        // The node already limits how often it reports a new count.
        if count != self.sent.count {
            self.send_room_update(core, core.now);
        }
    }

    pub(super) fn notify_joined(
        &mut self,
        core: &mut Core,
        now: Instant,
        participant: &Arc<Participant>,
    ) {
        self.presence_changed(core, now, participant);
        self.notify(core, participant);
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
        self.notify(core, participant);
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
        self.sent.limiters.remove(&participant.sid);
        self.sent.postponed.remove(&participant.sid);
        let listed = self.sent.list.get(&participant.identity);
        // A disconnected client learns of the departure when it resumes.
        if !core.connected || listed.is_none_or(|listed| listed.sid != participant.sid) {
            return;
        }
        let is_known = self.sent_version(core, participant).is_some();
        self.sent.list.remove(&participant.identity);
        // Send no leave update if a new session with the same identity replaced the participant
        // (signal protocol 12 and later). Clients only see that the sid changed.
        let successor = self.room.participants.get(&participant.identity);
        let is_replaced = reason == LeaveReason::DuplicateIdentity
            && core.protocol > 11
            && successor.is_some_and(|one| self.is_visible(core, one));
        if is_known && !is_replaced {
            send_departure(core, participant, reason);
        }
    }

    /// Sends a participant update unless the client already has it. Queues it if it is rate
    /// limited.
    pub(super) fn notify(&mut self, core: &mut Core, participant: &Arc<Participant>) {
        if !core.connected || self.knows(core, participant) {
            return;
        }
        if !self.is_visible(core, participant) {
            self.sent.postponed.remove(&participant.sid);
            if self.sent_version(core, participant).is_some() {
                // The participant became hidden, so report it as disconnected.
                self.sent.list.remove(&participant.identity);
                self.end_speakers(core, |sid, _| *sid == participant.sid);
                send_departure(core, participant, LeaveReason::Unknown);
            }
            return;
        }
        let limiter = self.sent.limiters.get(&participant.sid);
        let due = limiter.and_then(|limiter| limiter.blocked_until(core.now));
        // Never delay an update about the client's own participant, because SDKs wait for it after
        // each change.
        if let Some(due) = due
            && participant.sid != self.me.sid
        {
            core.discards.merged_updates += 1;
            self.sent.postponed.insert(participant.sid.clone(), due);
        } else {
            self.ensure_sent(core, participant);
        }
    }

    /// Sends a participant's current state, ignoring the rate limit. The client must learn about a
    /// participant before receiving its media.
    pub(super) fn ensure_sent(&mut self, core: &mut Core, participant: &Arc<Participant>) {
        if let Some(info) = self.info(core, participant) {
            send_updates(core, &[info]);
        }
    }

    /// Announces a participant to the client before that participant's data messages arrive. Does
    /// nothing if the client already has any version of the participant.
    pub(super) fn ensure_announced(&mut self, core: &mut Core, participant: &Arc<Participant>) {
        if self.sent_version(core, participant).is_none() {
            self.ensure_sent(core, participant);
        }
    }

    /// Encodes a `ParticipantInfo` that the client lacks, records it as sent, and deducts its size
    /// from the update rate limit.
    fn info(&mut self, core: &Core, participant: &Arc<Participant>) -> Option<Bytes> {
        if !core.connected || !self.is_visible(core, participant) || self.knows(core, participant) {
            return None;
        }
        let info = convert::participant_info(participant, &core.config.region).encode_to_vec();
        let sent = &mut self.sent;
        let rate = core.config.limits.update_bytes_per_second;
        sent.postponed.remove(&participant.sid);
        // A viewer's own record stays out of the list, which would otherwise need its own copy.
        if core.kind.is_logged() || participant.sid != core.sid {
            let identity = participant.identity.clone();
            sent.list.insert(identity, Arc::clone(participant));
            let limiter = sent.limiters.entry(participant.sid.clone());
            let limiter = limiter.or_insert(RateLimiter::new(UPDATES_BURST));
            limiter.take(core.now, cost(info.len(), rate));
        }
        Some(info.into())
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
        let due = self.sent.postponed.extract_if(.., |_, due| *due <= now);
        let due = due.filter_map(|(sid, _)| self.room.participants.with_sid(&sid).cloned());
        let due: Vec<_> = due.collect();
        let infos: Vec<_> = due.iter().filter_map(|one| self.info(core, one)).collect();
        send_updates(core, &infos);
        for publisher in due {
            self.subscribe_to(core, &publisher);
        }
        if self.sent.room_at.is_some_and(|at| at <= now) {
            self.send_room_update(core, now);
        }
    }

    /// Sends the full participant list to the client, after a resume or missed room events. The
    /// list includes the client's own participant and any departures that the client has missed.
    pub(super) fn send_all_participants(&mut self, core: &mut Core) {
        self.sent.postponed.clear();
        self.sent.limiters.clear();
        let list = std::mem::take(&mut self.sent.list);
        let mut infos = self.missed_departures(core, &list);
        infos.extend(self.others(core));
        infos.extend(self.repeat_introductions(core));
        let own = convert::participant_info(&self.me, &core.config.region);
        infos.push(own.encode_to_vec().into());
        send_updates(core, &infos);
    }

    pub(super) fn send_room_update(&mut self, core: &mut Core, now: Instant) {
        self.sent.room_at = None;
        self.sent.room_sent_at = now;
        let room = convert::room(&self.room, core.viewers, &core.config.enabled_codecs);
        self.sent.count = room.num_participants;
        core.reply(Message::RoomUpdate(proto::RoomUpdate { room: Some(room) }));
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
            if own || (self.subscribed.contains(track) && self.is_visible(core, publisher)) {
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
    /// state. Returns whether it did.
    pub(super) fn handle_own_update(&mut self, core: &mut Core, now: Instant) -> bool {
        let is_change = self.update_claims(core);
        if is_change {
            self.refresh_token(core, now);
        }
        is_change
    }

    /// Copies the participant's details into the session's claims. Returns whether they differed.
    pub(super) fn update_claims(&self, core: &mut Core) -> bool {
        let me = &self.me;
        let claims = &mut core.claims;
        let same = claims.name == me.name
            && claims.metadata == me.metadata
            && claims.attributes == me.attributes
            && claims.permission() == me.permission;
        if same {
            return false;
        }
        claims.name.clone_from(&me.name);
        claims.metadata.clone_from(&me.metadata);
        claims.attributes.clone_from(&me.attributes);
        claims.set_permission(&me.permission);
        claims.permitted_at_ms = claims
            .permitted_at_ms
            .max(me.access_changed_at.map(|at| at.0));
        true
    }

    /// Sends a new token, so that the client can still reconnect after its original token expires.
    pub(super) fn refresh_token(&mut self, core: &mut Core, now: Instant) {
        self.refresh_at = now + core.config.refresh_interval;
        // A standby starts its session without a token.
        if core.claims.iss.is_empty() {
            return;
        }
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
        claims.viewer = self.viewer_claim(core);
        match token::create_for_session(&claims, &core.sid, &core.config.keys, &core.config.cipher)
        {
            Ok(token) => core.reply(Message::RefreshToken(token)),
            Err(error) => tracing::error!(%error, "cannot refresh the client's token"),
        }
    }
}

/// Sends encoded `ParticipantInfo`s, in messages of limited size.
pub(super) fn send_updates(core: &mut Core, infos: &[Bytes]) {
    for update in wire::participant_updates(infos) {
        core.reply_encoded(update);
    }
}

fn send_departure(core: &mut Core, participant: &Participant, reason: LeaveReason) {
    let info = convert::departed_info(participant, reason, &core.config.region);
    send_updates(core, &[info.encode_to_vec().into()]);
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
