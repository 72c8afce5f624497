//! The client's published tracks: publishing, codec updates, muting, dynacast and unpublishing.
//!
//! The client's SDP offer may directly follow its `AddTrackRequest`. The session therefore adds the
//! track to the media engine without waiting for Raft. Other participants see the track once the
//! engine has reported its codecs.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use flotilla_model::command::{Command, Reply};
use flotilla_model::id::{Epoch, TrackSid};
use flotilla_model::limit;
use flotilla_model::participant::Participant;
use flotilla_model::track::{CodecRole, Kind, Quality, Track, TrackCodec};
use flotilla_model::unit::Size;
use livekit_protocol as proto;
use proto::request_response::{Reason, Request};
use proto::signal_response::Message;

use super::core::Core;
use super::live::Live;
use super::proposals::Purpose;
use super::{CommitError, rejoin};
use crate::convert;
use crate::media;
use crate::whip::Ranking;

/// How long a layer must have no subscriber before its publisher may pause it (LiveKit's
/// `dynacast_pause_delay`). A lower value costs more key frames when subscribers change.
const DYNACAST_PAUSE_DELAY: Duration = Duration::from_secs(5);

/// The client's published tracks, by sid. Only the session modifies a track, except that the server
/// API may change `muted`.
#[derive(Debug, Default)]
pub(super) struct Published {
    tracks: BTreeMap<TrackSid, PublishedTrack>,
    /// Tracks that an earlier client published under the same participant sid. This client must
    /// republish each track before its deadline.
    inherited: BTreeMap<TrackSid, Instant>,
    /// Tracks that the room has unpublished while the client had no signal connection.
    withdrawn: BTreeSet<TrackSid>,
    /// Whether [`Self::muted_by_client`] or [`Self::muted_in_log`] changed since the last `take_changed`.
    changed: bool,
}

#[derive(Debug)]
struct PublishedTrack {
    track: Track,
    /// The track id that the client chose. The client uses this id until it receives the track's
    /// sid.
    cid: String,
    /// Whether the track's publication is committed through Raft.
    committed: bool,
    /// Whether the media engine blocks the track. It does so while the client or the replicated
    /// state has the track muted, so an unmute takes effect only once it is committed.
    is_blocked: bool,
    /// The mute state that the client last reported. SDKs also report a mute by the server API.
    is_muted_by_client: bool,
    /// Whether the log has had that mute. A later unmute in the log then comes from the server API.
    is_mute_logged: bool,
    /// Whether `TrackSubscribed` waits for the client to resume.
    is_subscribed_pending: bool,
    /// What subscribers want of the primary and of the backup codec.
    dynacast: [Dynacast; 2],
    /// The order of a WHIP publisher's layers.
    ranking: Ranking,
}

/// The video quality that the server asks for in one codec.
#[derive(Clone, Copy, Debug, Default)]
struct Dynacast {
    /// The highest quality that the server last asked the client to send.
    wanted: Option<Quality>,
    /// The time at which the quality will be lowered, and the new quality.
    pending_downgrade: Option<(Instant, Quality)>,
}

impl PublishedTrack {
    fn new(track: Track, cid: String, committed: bool) -> Self {
        Self {
            is_blocked: track.muted,
            is_muted_by_client: track.muted,
            is_mute_logged: false,
            track,
            cid,
            committed,
            is_subscribed_pending: false,
            dynacast: Default::default(),
            ranking: Ranking::default(),
        }
    }

    /// Returns the quality that the client sends of a codec. It starts without the backup codec.
    fn wanted(&self, role: CodecRole) -> Quality {
        self.dynacast[role as usize].wanted.unwrap_or(match role {
            CodecRole::Primary => Quality::High,
            CodecRole::Backup => Quality::Off,
        })
    }

    /// Passes the track to the media engine.
    fn publish(&mut self, core: &mut Core, me: &Participant, epoch: Epoch) {
        self.is_blocked = self.is_muted_for(me);
        let track = Box::new(Track {
            muted: self.is_blocked,
            ..self.track.clone()
        });
        core.media(media::Command::Publish { track, epoch });
    }

    /// Passes a changed mute state to the media engine.
    fn apply_mute(&mut self, core: &mut Core, me: &Participant) {
        let muted = self.is_muted_for(me);
        if std::mem::replace(&mut self.is_blocked, muted) != muted {
            let track = self.track.sid.clone();
            core.media(media::Command::SetMuted { track, muted });
        }
    }

    fn send_subscribed(&mut self, core: &mut Core) {
        self.is_subscribed_pending = !core.connected;
        core.reply(Message::TrackSubscribed(proto::TrackSubscribed {
            track_sid: self.track.sid.to_string(),
        }));
    }

    fn is_muted_for(&self, me: &Participant) -> bool {
        let committed = me.tracks.get(&self.track.sid);
        self.track.muted || committed.is_some_and(|track| track.muted)
    }
}

impl Published {
    pub(super) fn deadline(&self) -> Option<Instant> {
        self.tracks
            .values()
            .flat_map(|own| own.dynacast)
            .filter_map(|codec| codec.pending_downgrade.map(|(at, _)| at))
            .chain(self.inherited.values().copied())
            .min()
    }

    /// Retains the tracks of an earlier session with the same participant sid, until the client
    /// republishes them. See [`rejoin`].
    pub(super) fn inherit(&mut self, now: Instant, me: &Participant) {
        let until = now + rejoin::REPUBLISH_WITHIN;
        self.inherited = me.tracks.keys().map(|sid| (sid.clone(), until)).collect();
    }

    /// Restores the tracks from the participant's replicated record after a takeover.
    pub(super) fn of(
        me: &Participant,
        muted_by_client: &BTreeSet<TrackSid>,
        muted_in_log: &BTreeSet<TrackSid>,
    ) -> Self {
        let own = |track: &Arc<Track>| {
            let mut cids = track.codecs.iter().map(|codec| &codec.cid);
            let cid = cids.find(|cid| !cid.is_empty()).cloned();
            PublishedTrack {
                is_muted_by_client: muted_by_client.contains(&track.sid),
                is_mute_logged: muted_in_log.contains(&track.sid)
                    || track.muted && muted_by_client.contains(&track.sid),
                ..PublishedTrack::new(Track::clone(track), cid.unwrap_or_default(), true)
            }
        };
        let tracks = me.tracks.values();
        Self {
            tracks: tracks
                .map(|track| (track.sid.clone(), own(track)))
                .collect(),
            ..Self::default()
        }
    }

    /// Returns the tracks that the client knows to be muted.
    pub(super) fn muted_by_client(&self) -> BTreeSet<TrackSid> {
        let muted = self.tracks.values().filter(|own| own.is_muted_by_client);
        muted.map(|own| own.track.sid.clone()).collect()
    }

    /// Returns those of [`Self::muted_by_client`] whose mute the log has had.
    pub(super) fn muted_in_log(&self) -> BTreeSet<TrackSid> {
        let muted = self.tracks.values().filter(|own| own.is_mute_logged);
        muted.map(|own| own.track.sid.clone()).collect()
    }

    /// Whether the client may rightly believe that it publishes this track.
    pub(super) fn knows(&self, sid: &TrackSid) -> bool {
        self.tracks.contains_key(sid) || self.withdrawn.contains(sid)
    }

    pub(super) fn are_committed(&self) -> bool {
        self.tracks.values().all(|own| own.committed)
    }

    pub(super) fn take_changed(&mut self) -> bool {
        std::mem::take(&mut self.changed)
    }

    /// Repeats the server API's changes that the client has not confirmed. They must precede its
    /// participant update, or the JavaScript SDK reverts the mutes.
    pub(super) fn resend_changes(&self, core: &mut Core) {
        for own in self.tracks.values() {
            let muted = own.track.muted;
            // A snapshot can be newer than the log, which then looks like an unmute by the API.
            let may_unmute = own.is_mute_logged && core.config.remote_unmute;
            if muted != own.is_muted_by_client && (muted || may_unmute) {
                let sid = own.track.sid.to_string();
                core.reply(Message::Mute(proto::MuteTrackRequest { sid, muted }));
            }
        }
        self.withdrawn
            .iter()
            .for_each(|sid| send_unpublished(core, sid));
    }

    pub(super) fn get(&self, sid: &TrackSid) -> Option<&Track> {
        self.tracks.get(sid).map(|own| &own.track)
    }

    pub(super) fn get_mut(&mut self, sid: &TrackSid) -> Option<&mut Track> {
        self.tracks.get_mut(sid).map(|own| &mut own.track)
    }
}

impl Live {
    pub(super) fn add_track(&mut self, core: &mut Core, request: proto::AddTrackRequest) {
        if let Err((reason, text)) = self.check_add_track(core, &request) {
            core.respond(0, reason, text, Some(Request::AddTrack(request)));
            return;
        }
        let again = TrackSid(request.sid.clone());
        if self.published.tracks.contains_key(&again) {
            self.add_codecs(core, again, request);
            return;
        }
        let sid = core
            .ids
            .track(kind_of(&request), convert::source(request.source));
        let track = convert::track_of(&request, sid.clone(), &core.publish_codecs());
        let mut inherited = self
            .published
            .inherited
            .keys()
            .filter_map(|sid| self.me.tracks.get(sid));
        if let Some(former) = inherited
            .find(|former| rejoin::continues(former, &track))
            .cloned()
        {
            return self.continue_track(core, &former, track, request.cid);
        }
        let command = Command::PublishTrack {
            room: core.room.clone(),
            identity: core.identity.clone(),
            sid: core.sid.clone(),
            track: Box::new(track.clone()),
        };
        let purpose = Purpose::Publish {
            track: sid.clone(),
            fresh: true,
            request: Box::new(request.clone()),
        };
        if !core.propose(command, purpose) {
            let request = Some(Request::AddTrack(request));
            core.respond(
                0,
                Reason::LimitExceeded,
                "too many changes at once",
                request,
            );
            return;
        }
        self.begin_track(core, track, request.cid, false);
    }

    /// Publishes `new`, reusing the sid of `former`, which the client published before it rejoined.
    /// The session proposes the track's codecs later, when the media engine reports them.
    fn continue_track(&mut self, core: &mut Core, former: &Track, new: Track, cid: String) {
        self.published.inherited.remove(&former.sid);
        let muted = new.muted;
        let track = Track {
            sid: former.sid.clone(),
            announced: former.announced,
            ..new
        };
        send_published(core, cid.clone(), &track);
        self.begin_track(core, track, cid, true);
        if muted != former.muted {
            let sid = former.sid.to_string();
            self.handle_mute(core, proto::MuteTrackRequest { sid, muted });
        }
    }

    /// After a rejoin, unpublishes each old track that the client did not publish again in time.
    pub(super) fn end_inherited_tracks(&mut self, core: &mut Core, now: Instant) {
        let over: Vec<_> = self
            .published
            .inherited
            .extract_if(.., |_, until| *until <= now)
            .collect();
        for (sid, _) in over {
            self.propose_unpublish(core, &sid);
        }
    }

    fn begin_track(&mut self, core: &mut Core, track: Track, cid: String, committed: bool) {
        self.published.changed |= track.muted;
        let mut own = PublishedTrack::new(track, cid, committed);
        own.publish(core, &self.me, self.epoch);
        self.published.tracks.insert(own.track.sid.clone(), own);
    }

    fn check_add_track(
        &self,
        core: &Core,
        request: &proto::AddTrackRequest,
    ) -> Result<(), (Reason, &'static str)> {
        let permission = &self.me.permission;
        let source = convert::source(request.source);
        if !permission.can_publish {
            return Err((Reason::NotAllowed, "may not publish tracks"));
        }
        if !permission.may_publish(kind_of(request), source) {
            let text = "may not publish this kind of track from this source";
            return Err((Reason::NotAllowed, text));
        }
        if request.r#type == proto::TrackType::Data as i32 {
            return Err((
                Reason::UnsupportedType,
                "data is not published as a media track",
            ));
        }
        if !request.sid.is_empty() && self.published.get(&request.sid.as_str().into()).is_none() {
            return Err((Reason::NotFound, "no such track"));
        }
        let limits = &core.config.limits;
        if request.name.len() > limit::NAME_BYTES_MAX {
            return Err((Reason::LimitExceeded, "track name is too long"));
        }
        if self.published.tracks.len() >= limits.tracks_max {
            return Err((Reason::LimitExceeded, "too many tracks"));
        }
        let refusal = core.config.recording.track_refusal(
            &self.room,
            self.published.tracks.len(),
            request.encryption != proto::encryption::Type::None as i32,
        );
        match refusal {
            Some(text) if request.sid.is_empty() => {
                // Some SDKs report only a timeout.
                tracing::info!(why = text, "a track is refused");
                Err((Reason::NotAllowed, text))
            }
            _ => Ok(()),
        }
    }

    /// Adds a backup codec to a published track.
    fn add_codecs(&mut self, core: &mut Core, sid: TrackSid, request: proto::AddTrackRequest) {
        let Some(own) = self.published.tracks.get_mut(&sid) else {
            return;
        };
        for codec in convert::codecs(&request, &core.publish_codecs()) {
            let known = own
                .track
                .codecs
                .iter_mut()
                .find(|own| own.mime == codec.mime);
            match known {
                Some(known) if known.mid.is_empty() && !request.layers.is_empty() => *known = codec,
                Some(known) => known.cid = codec.cid,
                None => {
                    own.track.codecs.truncate(1);
                    own.track.codecs.push(codec);
                }
            }
        }
        own.publish(core, &self.me, self.epoch);
        let track = Box::new(own.track.clone());
        let command = Command::UpdateTrack {
            room: core.room.clone(),
            identity: core.identity.clone(),
            sid: core.sid.clone(),
            track,
        };
        let purpose = Purpose::Publish {
            track: sid,
            fresh: false,
            request: Box::new(request.clone()),
        };
        if !core.propose(command, purpose) {
            let request = Some(Request::AddTrack(request));
            core.respond(
                0,
                Reason::LimitExceeded,
                "too many changes at once",
                request,
            );
        }
    }

    pub(super) fn handle_published(
        &mut self,
        core: &mut Core,
        sid: &TrackSid,
        fresh: bool,
        request: proto::AddTrackRequest,
        result: Result<Reply, CommitError>,
    ) {
        match (result, self.published.tracks.get_mut(sid)) {
            (Ok(_), Some(own)) => {
                own.committed = true;
                send_published(core, request.cid, &own.track);
            }
            // The track ended before its publication committed, so unpublish it now.
            (Ok(_), None) => self.propose_unpublish(core, sid),
            (Err(error), known) => {
                if fresh && known.is_some() {
                    self.forget(core, sid);
                }
                core.respond_failed(0, &error, Some(Request::AddTrack(request)));
            }
        }
    }

    /// Stores the codecs that the media engine negotiated for a track, and makes the track visible
    /// to other participants.
    pub(super) fn handle_track_described(
        &mut self,
        core: &mut Core,
        sid: &TrackSid,
        codecs: Vec<TrackCodec>,
    ) {
        let Some(own) = self.published.tracks.get_mut(sid) else {
            return;
        };
        let mut track = own.track.clone();
        track.announced = true;
        for described in codecs {
            let used = described.mime.clone();
            if let Some(asked) = merge(&mut track.codecs, described) {
                let room = &core.room;
                let participant = &core.sid;
                tracing::info!(%room, %participant, track = %sid, asked, used, "fell back to a codec that the client offers");
            }
        }
        if track != own.track {
            let primary = track.codecs.first().map_or(&[][..], |codec| &codec.layers);
            track.simulcast = primary.len() > 1 && primary.iter().any(|one| !one.rid.is_empty());
            own.track = track;
            self.propose_track(core, sid, Purpose::Describe(sid.clone()));
        }
    }

    /// Stores the picture size of a WHIP publisher's layer. The media engine then describes the track again.
    pub(super) fn handle_layer_measured(
        &mut self,
        core: &mut Core,
        sid: &TrackSid,
        rid: String,
        size: Size,
    ) {
        if let Some(own) = self.published.tracks.get_mut(sid)
            && own.ranking.measure(&mut own.track, rid, size)
        {
            own.publish(core, &self.me, self.epoch);
            self.propose_track(core, sid, Purpose::Describe(sid.clone()));
        }
    }

    /// Proposes to replace the replicated track with the session's local copy. Returns false if the
    /// track is unknown or the proposal queue is full.
    pub(super) fn propose_track(
        &mut self,
        core: &mut Core,
        sid: &TrackSid,
        purpose: Purpose,
    ) -> bool {
        let Some(own) = self.published.tracks.get(sid) else {
            return false;
        };
        let command = Command::UpdateTrack {
            room: core.room.clone(),
            identity: core.identity.clone(),
            sid: core.sid.clone(),
            track: Box::new(own.track.clone()),
        };
        core.propose(command, purpose)
    }

    /// Unpublishes a track that the client removed from its offer.
    pub(super) fn handle_track_ended(&mut self, core: &mut Core, sid: &TrackSid) {
        if let Some(own) = self.published.tracks.get(sid) {
            let committed = own.committed;
            self.forget(core, sid);
            // If the publish proposal is still pending, `handle_published` unpublishes the track
            // once that proposal commits.
            if committed {
                self.propose_unpublish(core, sid);
            }
        }
    }

    fn propose_unpublish(&mut self, core: &mut Core, sid: &TrackSid) {
        let command = Command::UnpublishTrack {
            room: core.room.clone(),
            identity: core.identity.clone(),
            track: sid.clone(),
        };
        core.propose(command, Purpose::Unpublish(sid.clone()));
    }

    fn forget(&mut self, core: &mut Core, sid: &TrackSid) {
        self.published.tracks.remove(sid);
        core.media(media::Command::Unpublish { track: sid.clone() });
    }

    pub(super) fn handle_mute(&mut self, core: &mut Core, request: proto::MuteTrackRequest) {
        let sid = TrackSid(request.sid.clone());
        let Some(own) = self.published.tracks.get_mut(&sid) else {
            let request = Some(Request::Mute(request));
            core.respond(0, Reason::NotFound, "no such track", request);
            return;
        };
        own.track.muted = request.muted;
        self.published.changed |=
            std::mem::take(&mut own.is_mute_logged) || own.is_muted_by_client != request.muted;
        own.is_muted_by_client = request.muted;
        own.apply_mute(core, &self.me);
        let command = Command::SetTrackMuted {
            room: core.room.clone(),
            identity: core.identity.clone(),
            track: sid.clone(),
            muted: request.muted,
        };
        core.propose(command, Purpose::Mute(sid));
    }

    /// Reconciles one of the client's tracks with its replicated state.
    pub(super) fn handle_own_track(&mut self, core: &mut Core, track: &Arc<Track>) {
        let Some(own) = self.published.tracks.get_mut(&track.sid) else {
            // The replicated state has a track that this session does not know, so unpublish it.
            // This happens when a publish proposal times out but commits later.
            let unpublish = Purpose::Unpublish(track.sid.clone());
            if !core.proposals.has(&unpublish) && !self.published.inherited.contains_key(&track.sid)
            {
                self.propose_unpublish(core, &track.sid);
            }
            return;
        };
        own.committed = true;
        let mute = Purpose::Mute(track.sid.clone());
        let is_settled = !core.proposals.has(&mute);
        let is_changed = own.track.muted != track.muted && is_settled;
        if is_settled && track.muted && own.is_muted_by_client {
            self.published.changed |= !std::mem::replace(&mut own.is_mute_logged, true);
        }
        if is_changed {
            own.track.muted = track.muted;
            core.reply(Message::Mute(proto::MuteTrackRequest {
                sid: track.sid.to_string(),
                muted: track.muted,
            }));
        }
        own.apply_mute(core, &self.me);
        if is_changed && !track.muted {
            self.prompt_resume_soon(core);
        }
    }

    /// Reconciles all of the client's tracks with the replicated state after the session missed
    /// room events.
    pub(super) fn compare_own_tracks(&mut self, core: &mut Core) {
        let me = Arc::clone(&self.me);
        let gone: Vec<TrackSid> = self
            .published
            .tracks
            .iter()
            .filter(|(sid, own)| own.committed && !me.tracks.contains_key(*sid))
            .map(|(sid, _)| sid.clone())
            .collect();
        for sid in gone {
            handle_own_track_gone(self, core, &sid);
        }
        for track in me.tracks.values() {
            self.handle_own_track(core, track);
        }
    }

    /// Tells the client that what it sends now arrives. Voice agents wait for this before they speak.
    pub(super) fn handle_track_subscribed(&mut self, core: &mut Core, sid: &TrackSid) {
        if let Some(own) = self.published.tracks.get_mut(sid) {
            own.send_subscribed(core);
        }
    }

    /// Publishes all of the client's tracks to the media engine under the current epoch.
    pub(super) fn publish_again(&mut self, core: &mut Core) {
        for own in self.published.tracks.values_mut() {
            own.publish(core, &self.me, self.epoch);
        }
    }

    /// Updates the quality requested from the publisher (dynacast). Increases apply immediately,
    /// decreases after a delay.
    pub(super) fn handle_quality_wanted(
        &mut self,
        core: &mut Core,
        now: Instant,
        sid: &TrackSid,
        role: CodecRole,
        quality: Quality,
    ) {
        let Some(own) = self.published.tracks.get_mut(sid) else {
            return;
        };
        let is_lower = rank(quality) < rank(own.wanted(role));
        let codec = &mut own.dynacast[role as usize];
        if is_lower {
            let at = codec
                .pending_downgrade
                .map_or(now + DYNACAST_PAUSE_DELAY, |(at, _)| at);
            codec.pending_downgrade = Some((at, quality));
            return;
        }
        codec.pending_downgrade = None;
        if codec.wanted.replace(quality) != Some(quality) {
            send_quality(core, own);
        }
    }

    pub(super) fn lower_qualities(&mut self, core: &mut Core, now: Instant) {
        for own in self.published.tracks.values_mut() {
            let mut is_lowered = false;
            for codec in &mut own.dynacast {
                if let Some((_, quality)) = codec.pending_downgrade.take_if(|(at, _)| *at <= now) {
                    codec.wanted = Some(quality);
                    is_lowered = true;
                }
            }
            if is_lowered {
                send_quality(core, own);
            }
        }
    }

    /// Resends the publish responses and quality updates that a resuming client may have missed.
    pub(super) fn resend_published(&mut self, core: &mut Core) {
        for own in self.published.tracks.values_mut() {
            if own.is_subscribed_pending {
                own.send_subscribed(core);
            }
            if own.committed && !own.track.announced {
                send_published(core, own.cid.clone(), &own.track);
            }
            send_quality(core, own);
        }
    }

    pub(super) fn set_size(&mut self, sid: &TrackSid, size: Size) {
        if let Some(track) = self.published.get_mut(sid) {
            track.size = size;
        }
    }
}

/// Notifies the client that an administrator or a permission change unpublished its track.
pub(super) fn handle_own_track_gone(live: &mut Live, core: &mut Core, sid: &TrackSid) {
    if live.published.tracks.contains_key(sid) {
        live.forget(core, sid);
        if !core.connected && live.published.withdrawn.len() < core.config.limits.tracks_max {
            live.published.withdrawn.insert(sid.clone());
        }
        send_unpublished(core, sid);
    }
}

fn send_unpublished(core: &mut Core, sid: &TrackSid) {
    let sid = sid.to_string();
    // Clients know `TrackUnpublished` from protocol 7. A mute makes older ones stop sending.
    core.reply(if core.protocol >= 7 {
        Message::TrackUnpublished(proto::TrackUnpublishedResponse { track_sid: sid })
    } else {
        Message::Mute(proto::MuteTrackRequest { sid, muted: true })
    });
}

fn kind_of(request: &proto::AddTrackRequest) -> Kind {
    match request.r#type() {
        proto::TrackType::Video => Kind::Video,
        proto::TrackType::Audio | proto::TrackType::Data => Kind::Audio,
    }
}

fn send_published(core: &mut Core, cid: String, track: &Track) {
    core.reply(Message::TrackPublished(proto::TrackPublishedResponse {
        cid,
        track: Some(convert::track_info(track)),
    }));
}

/// Orders qualities with `Off` lowest, unlike their protobuf values.
fn rank(quality: Quality) -> u8 {
    match quality {
        Quality::Off => 0,
        Quality::Low => 1,
        Quality::Medium => 2,
        Quality::High => 3,
    }
}

#[expect(deprecated, reason = "older clients read `subscribed_qualities`")]
fn send_quality(core: &mut Core, own: &PublishedTrack) {
    if own.track.kind == Kind::Audio || own.dynacast.iter().all(|codec| codec.wanted.is_none()) {
        return;
    }
    let qualities = |role| {
        [Quality::Low, Quality::Medium, Quality::High]
            .map(|quality| proto::SubscribedQuality {
                quality: quality as i32,
                enabled: rank(quality) <= rank(own.wanted(role)),
            })
            .to_vec()
    };
    let mut codecs: Vec<_> = (own.track.codecs.iter().zip(CodecRole::ALL))
        .filter(|(codec, _)| !codec.mime.is_empty())
        .map(|(codec, role)| proto::SubscribedCodec {
            codec: short_codec(&codec.mime).to_owned(),
            qualities: qualities(role),
        })
        .collect();
    // The client may have fallen back to its backup codec as the primary one.
    codecs.dedup_by(|backup, primary| backup.codec == primary.codec);
    core.reply(Message::SubscribedQualityUpdate(
        proto::SubscribedQualityUpdate {
            track_sid: own.track.sid.to_string(),
            subscribed_codecs: codecs,
            subscribed_qualities: qualities(CodecRole::Primary),
        },
    ));
}

/// Returns the MIME subtype, such as `vp8` for `video/vp8`.
fn short_codec(mime: &str) -> &str {
    mime.split_once('/').map_or(mime, |(_, codec)| codec)
}

/// Merges a negotiated codec into the codecs that the client declared. Fields that the negotiation
/// left unset keep their declared values. Returns the declared MIME type if it differs from the
/// negotiated one.
fn merge(codecs: &mut Vec<TrackCodec>, mut described: TrackCodec) -> Option<String> {
    described.mime.make_ascii_lowercase();
    let has_id = |known: &&TrackCodec| !known.cid.is_empty() && known.cid == described.cid;
    let has_mime = |known: &&TrackCodec| known.mime.is_empty() || known.mime == described.mime;
    let is_free = |known: &&TrackCodec| described.cid.is_empty() || known.mid.is_empty();
    let find = |is_it: &dyn Fn(&&TrackCodec) -> bool| codecs.iter().position(|known| is_it(&known));
    // Match by client track id (cid) before MIME type, because the negotiated codec may differ from
    // the codec that the client declared.
    let index = find(&|known| has_id(known) && has_mime(known))
        .or_else(|| find(&has_id))
        .or_else(|| find(&|known| has_mime(known) && is_free(known)));
    let Some(known) = index.and_then(|index| codecs.get_mut(index)) else {
        codecs.push(described);
        return None;
    };
    if described.cid.is_empty() {
        described.cid.clone_from(&known.cid);
    }
    for layer in &mut described.layers {
        let announced = known
            .layers
            .iter()
            .find(|a| a.quality == layer.quality && (a.rid == layer.rid || layer.rid.is_empty()));
        if let Some(announced) = announced {
            if layer.size == Size::default() {
                layer.size = announced.size;
            }
            if layer.bitrate_bps == 0 {
                layer.bitrate_bps = announced.bitrate_bps;
            }
        }
    }
    if described.layers.is_empty() {
        described.layers.clone_from(&known.layers);
    }
    let is_other = !known.mime.is_empty() && known.mime != described.mime;
    let announced = std::mem::replace(known, described).mime;
    is_other.then_some(announced)
}
