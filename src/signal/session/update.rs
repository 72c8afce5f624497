//! Sends the client updates on participants, the room, speakers, permissions and its token.
//!
//! Updates are sent immediately, except that large rooms batch those of non-publishers. A
//! publisher's update always precedes its media. Each update carries the participant's full state,
//! so many small changes would flood the room. Updates above a per-participant rate are therefore
//! coalesced and delayed.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use flotilla_model::id::{Identity, ParticipantSid, TrackSid};
use flotilla_model::participant::{LeaveReason, Participant};
use flotilla_model::rate::{RateLimiter, cost};
use livekit_protocol as proto;
use prost::Message as _;
use proto::signal_response::Message;

use super::core::Core;
use super::live::Live;
use super::subscribe::send_subscription_permission;
use crate::convert;
use crate::token;

/// Burst allowance for one participant's updates, as time at
/// [`update_bytes_per_second`](crate::config::SessionLimits::update_bytes_per_second).
const UPDATES_BURST: Duration = Duration::from_secs(8);

/// The state last sent to the client, and the updates queued for it.
#[derive(Debug)]
pub(super) struct Told {
    /// The last version sent for each participant that the client considers present.
    known: BTreeMap<ParticipantSid, Known>,
    /// The newest queued update of each participant.
    waiting: BTreeMap<ParticipantSid, Waiting>,
    /// Earliest due time of the queued updates.
    flush_at: Option<Instant>,
    /// Due time of the current batch.
    batch_at: Option<Instant>,
    /// When a `room_update` with new counts is due.
    room_at: Option<Instant>,
    room_told: Instant,
    /// The audio level last sent for each active speaker, in eighths.
    speaking: BTreeMap<ParticipantSid, u8>,
}

#[derive(Debug)]
struct Known {
    identity: Identity,
    /// The version last sent, or 0 if the participant's join is still queued.
    version: u32,
    updates: RateLimiter,
}

impl Known {
    fn new(participant: &Participant, version: u32) -> Self {
        Self {
            identity: participant.identity.clone(),
            version,
            updates: RateLimiter::new(UPDATES_BURST),
        }
    }
}

#[derive(Debug)]
struct Waiting {
    participant: Arc<Participant>,
    /// The leave reason, if the participant left.
    left: Option<LeaveReason>,
    due: Instant,
    /// Whether rate limiting delayed the update. Subscriptions to its new tracks wait until it is
    /// sent.
    is_postponed: bool,
}

impl Told {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            known: BTreeMap::new(),
            waiting: BTreeMap::new(),
            flush_at: None,
            batch_at: None,
            room_at: None,
            room_told: now,
            speaking: BTreeMap::new(),
        }
    }

    pub(super) fn deadline(&self) -> Option<Instant> {
        self.flush_at.into_iter().chain(self.room_at).min()
    }

    fn note(&mut self, participant: &Participant) -> &mut Known {
        let known = self.known.entry(participant.sid.clone());
        let known = known.or_insert_with(|| Known::new(participant, 0));
        known.version = participant.version;
        known
    }

    fn wait(&mut self, waiting: Waiting) {
        let due = waiting.due;
        self.flush_at = Some(self.flush_at.map_or(due, |at| at.min(due)));
        self.waiting
            .insert(waiting.participant.sid.clone(), waiting);
    }

    /// Removes and returns the updates that are due.
    fn take_due(&mut self, now: Instant) -> Vec<Waiting> {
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

    /// Whether updates of a participant are delayed because it changes too fast.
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
    fn is_visible(&self, participant: &Participant) -> bool {
        !participant.permission.hidden || participant.sid == self.me.sid
    }

    /// Returns the other visible participants and marks them as sent.
    pub(super) fn others(&mut self) -> Vec<proto::ParticipantInfo> {
        let room = Arc::clone(&self.room);
        let mut others = Vec::new();
        for participant in room.participants.values() {
            if participant.sid != self.me.sid && self.is_visible(participant) {
                self.told.note(participant);
                others.push(convert::participant_info(participant));
            }
        }
        let me = Arc::clone(&self.me);
        self.told.note(&me);
        others
    }

    pub(super) fn tell_joined(
        &mut self,
        core: &mut Core,
        now: Instant,
        participant: &Arc<Participant>,
    ) {
        self.count_changed(core, now);
        if self.is_large(core) && participant.tracks.is_empty() {
            self.collect(core, now, participant, None);
        } else {
            self.tell(core, participant);
        }
    }

    pub(super) fn tell_updated(
        &mut self,
        core: &mut Core,
        now: Instant,
        participant: &Arc<Participant>,
        before: &Participant,
    ) {
        let waits = self.is_large(core)
            && participant.tracks.is_empty()
            && looks_alike(before, participant);
        if waits {
            self.collect(core, now, participant, None);
        } else {
            self.tell(core, participant);
        }
    }

    pub(super) fn tell_left(
        &mut self,
        core: &mut Core,
        now: Instant,
        participant: &Arc<Participant>,
        reason: LeaveReason,
    ) {
        self.count_changed(core, now);
        self.told.speaking.remove(&participant.sid);
        if !core.connected {
            // The next resume reports the leave.
            return;
        }
        // From protocol 12, clients see a replaced participant as one identity with a new sid.
        let replaced = reason == LeaveReason::DuplicateIdentity
            && core.protocol > 11
            && self.room.participants.contains_key(&participant.identity);
        // Version 0 means that the participant's join was never sent.
        let known = self.told.known.remove(&participant.sid);
        if replaced || known.is_none_or(|known| known.version == 0) {
            self.told.waiting.remove(&participant.sid);
            return;
        }
        if self.is_large(core) && participant.tracks.is_empty() {
            self.collect(core, now, participant, Some(reason));
        } else {
            self.told.waiting.remove(&participant.sid);
            send_updates(core, vec![convert::departed_info(participant, reason)]);
        }
    }

    /// Sends a participant update unless the client already has it. Queues it if it is rate
    /// limited.
    pub(super) fn tell(&mut self, core: &mut Core, participant: &Arc<Participant>) {
        if !core.connected || self.told.knows(participant) {
            return;
        }
        let known = self.told.known.get(&participant.sid);
        let due = known.and_then(|known| known.updates.blocked_until(core.now));
        // SDKs wait for an update about their own participant after each change.
        let may_wait = participant.sid != self.me.sid && self.is_visible(participant);
        if let Some(due) = due.filter(|_| may_wait) {
            core.discards.merged_updates += 1;
            self.told.wait(Waiting {
                participant: Arc::clone(participant),
                left: None,
                due,
                is_postponed: true,
            });
            return;
        }
        self.told.waiting.remove(&participant.sid);
        if self.is_visible(participant) {
            let info = self.info(core, participant);
            send_updates(core, vec![info]);
        } else if self.told.known.remove(&participant.sid).is_some() {
            // The participant became hidden, so report it as disconnected.
            let departed = convert::departed_info(participant, LeaveReason::Unknown);
            send_updates(core, vec![departed]);
        }
    }

    /// Sends a participant's current state regardless of the rate limit, so that it precedes the
    /// participant's media.
    pub(super) fn ensure_told(&mut self, core: &mut Core, participant: &Arc<Participant>) {
        if core.connected && self.is_visible(participant) && !self.told.knows(participant) {
            self.told.waiting.remove(&participant.sid);
            let info = self.info(core, participant);
            send_updates(core, vec![info]);
        }
    }

    /// Ensures that the client knows a participant before its data arrives. A stale version is
    /// enough.
    pub(super) fn introduce(&mut self, core: &mut Core, participant: &Arc<Participant>) {
        let known = self.told.known.get(&participant.sid);
        if known.is_none_or(|known| known.version == 0) {
            self.ensure_told(core, participant);
        }
    }

    /// Builds a participant's update, marks it as sent and charges the rate limiter.
    fn info(&mut self, core: &Core, participant: &Participant) -> proto::ParticipantInfo {
        let info = convert::participant_info(participant);
        let rate = core.config.limits.update_bytes_per_second;
        let known = self.told.note(participant);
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
        let batch_at = &mut self.told.batch_at;
        let due = *batch_at.get_or_insert(now + core.config.update_batch_interval);
        self.told.wait(Waiting {
            participant: Arc::clone(participant),
            left,
            due,
            is_postponed: false,
        });
        if left.is_none() {
            // Track the participant so that its leave is handled. The version is set when the
            // update is sent.
            self.told
                .known
                .entry(participant.sid.clone())
                .or_insert_with(|| Known::new(participant, 0));
        }
    }

    /// Sends the participant and room updates that are due.
    pub(super) fn flush_updates(&mut self, core: &mut Core, now: Instant) {
        let (left, present): (Vec<_>, Vec<_>) = self
            .told
            .take_due(now)
            .into_iter()
            .partition(|waiting| waiting.left.is_some());
        let mut infos = Vec::with_capacity(left.len() + present.len());
        for Waiting {
            participant, left, ..
        } in left
        {
            let reason = left.unwrap_or(LeaveReason::Unknown);
            infos.push(convert::departed_info(&participant, reason));
        }
        let room = Arc::clone(&self.room);
        let mut subscribe = Vec::new();
        for waiting in present {
            // Use the newest record, because not every change queues an update.
            let newest = room.participants.get(&waiting.participant.identity);
            let newest = newest.filter(|newest| newest.sid == waiting.participant.sid);
            let participant = newest.unwrap_or(&waiting.participant);
            if !self.told.knows(participant) && self.is_visible(participant) {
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
        if self.told.room_at.is_some_and(|at| at <= now) {
            self.send_room_update(core, now);
        }
    }

    /// Sends all participants, including the client's own, and any leaves that the client missed.
    /// Used after a resume or lost events.
    pub(super) fn tell_everything(&mut self, core: &mut Core) {
        self.told.waiting.clear();
        (self.told.flush_at, self.told.batch_at) = (None, None);
        let known = std::mem::take(&mut self.told.known);
        let room = Arc::clone(&self.room);
        let mut infos = Vec::new();
        for (sid, known) in known {
            let present = room.participants.get(&known.identity);
            let is_present = present.is_some_and(|p| p.sid == sid && self.is_visible(p));
            let is_replaced = present.is_some() && core.protocol > 11;
            if !is_present && !is_replaced {
                infos.push(departed(&sid, &known));
            }
        }
        infos.extend(self.others());
        infos.push(convert::participant_info(&self.me));
        send_updates(core, infos);
    }

    pub(super) fn send_room_update(&mut self, core: &mut Core, now: Instant) {
        self.told.room_at = None;
        self.told.room_told = now;
        core.reply(Message::RoomUpdate(proto::RoomUpdate {
            room: Some(convert::room(&self.room, &core.config.enabled_codecs)),
        }));
    }

    /// Schedules a room update after the number of participants or publishers changed.
    fn count_changed(&mut self, core: &Core, now: Instant) {
        let earliest = self.told.room_told + core.config.room_update_interval;
        self.told.room_at.get_or_insert(earliest.max(now));
    }

    /// Schedules a room update if a track change may have changed the number of publishers.
    pub(super) fn notice_publishers(&mut self, core: &Core, now: Instant, tracks: usize) {
        if tracks <= 1 {
            self.count_changed(core, now);
        }
    }

    pub(super) fn tell_subscription_permission(
        &mut self,
        core: &mut Core,
        publisher: &Identity,
        track: &TrackSid,
        allowed: bool,
    ) {
        if let Some(publisher) = self.room.participants.get(publisher) {
            let publisher = publisher.sid.to_string();
            send_subscription_permission(core, publisher, track, allowed);
        }
    }

    /// Aggregates track audio levels per visible participant and sends the changes.
    pub(super) fn handle_speakers(&mut self, core: &mut Core, levels: &[(TrackSid, f32)]) {
        let mut heard: BTreeMap<ParticipantSid, u8> = BTreeMap::new();
        for (track, level) in levels {
            let Some((publisher, _)) = self.room.track(track) else {
                continue;
            };
            let own = publisher.sid == self.me.sid;
            if own || (self.subscribed.contains(track) && self.is_visible(publisher)) {
                let level = eighths(*level);
                let known = heard.entry(publisher.sid.clone()).or_default();
                *known = level.max(*known);
            }
        }
        let mut changed = Vec::new();
        for (sid, level) in heard {
            let before = self.told.speaking.get(&sid).copied().unwrap_or(0);
            if before == level {
                continue;
            }
            changed.push(speaker(&sid, level));
            if level == 0 {
                self.told.speaking.remove(&sid);
            } else {
                self.told.speaking.insert(sid, level);
            }
        }
        send_speakers(core, changed);
    }

    /// Reports the client as a speaker to itself, for `SimulateScenario`.
    pub(super) fn send_own_speech(&mut self, core: &mut Core, level: f32) {
        let speakers = vec![speaker(&self.me.sid, eighths(level))];
        send_speakers(core, speakers);
    }

    /// Refreshes the client's token if its claims no longer match the participant's record.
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
        claims.rejoins = Some(self.me.presence.rejoins);
        match token::create(claims, key, secret) {
            Ok(token) => core.reply(Message::RefreshToken(token)),
            Err(error) => tracing::error!(%error, "cannot refresh the client's token"),
        }
    }
}

/// Returns whether two records have the same name, metadata, attributes, permission and data
/// tracks.
fn looks_alike(one: &Participant, other: &Participant) -> bool {
    one.name == other.name
        && one.metadata == other.metadata
        && one.attributes == other.attributes
        && one.permission == other.permission
        && one.data_tracks == other.data_tracks
}

fn departed(sid: &ParticipantSid, known: &Known) -> proto::ParticipantInfo {
    proto::ParticipantInfo {
        sid: sid.to_string(),
        identity: known.identity.to_string(),
        state: proto::participant_info::State::Disconnected as i32,
        version: known.version.saturating_add(1),
        ..proto::ParticipantInfo::default()
    }
}

/// Sends updates in messages of limited size; one participant is never split.
fn send_updates(core: &mut Core, infos: Vec<proto::ParticipantInfo>) {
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

fn speaker(sid: &ParticipantSid, level: u8) -> proto::SpeakerInfo {
    proto::SpeakerInfo {
        sid: sid.to_string(),
        level: f32::from(level) / 8.0,
        active: level > 0,
    }
}

fn send_speakers(core: &mut Core, speakers: Vec<proto::SpeakerInfo>) {
    if !speakers.is_empty() {
        core.reply(Message::SpeakersChanged(proto::SpeakersChanged {
            speakers,
        }));
    }
}
