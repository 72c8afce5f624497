//! Handles a session's inputs while its participant is in the room.

use std::sync::Arc;
use std::time::{Duration, Instant};

use flotilla_model::command::Reply;
use flotilla_model::event::RoomEvent;
use flotilla_model::id::{Epoch, Version};
use flotilla_model::limit::ACTIVATION_MS;
use flotilla_model::participant::{LeaveReason, Participant, ParticipantState};
use flotilla_model::room::Room;
use flotilla_model::track::Track;
use livekit_protocol::{SubscriptionError, UpdateParticipantMetadata};

use super::connection_quality::Qualities;
use super::core::{Core, Flow};
use super::data::Channels;
use super::data_tracks::DataTracks;
use super::fallback::Fallback;
use super::offers::Offers;
use super::proposals::Purpose;
use super::publish::Published;
use super::resource::Resource;
use super::stream_state::StreamStates;
use super::subscribe::Subscribed;
use super::takeover::socketless::Socketless;
use super::takeover::sync::Unsynced;
use super::update::LastSent;
use super::viewer::Introduced;
use super::{CommitError, Exchanges, Input, blobs, leave, negotiate, publish, subscribe};
use crate::media;

#[derive(Debug)]
pub(super) struct Live {
    /// This session's participant, as stored in the replicated state.
    pub(super) me: Arc<Participant>,
    /// The participant's latest epoch on this node. After a takeover by another node, `me` has a
    /// newer epoch.
    pub(super) epoch: Epoch,
    /// The newest replicated room state that the session has received.
    pub(super) room: Arc<Room>,
    /// Version of the last complete room state that the session loaded. Room events up to this
    /// version are skipped.
    seen: Version,
    /// The room and participant state last sent to the client.
    pub(super) sent: LastSent,
    /// The tracks that the client publishes.
    pub(super) published: Published,
    /// The tracks that the media engine forwards to the client.
    pub(super) subscribed: Subscribed,
    pub(super) stream_states: StreamStates,
    pub(super) qualities: Qualities,
    /// Rate limiter for the client's SDP offers.
    pub(super) offers: Offers,
    pub(super) fallback: Fallback,
    pub(super) channels: Channels,
    pub(super) data_tracks: DataTracks,
    pub(super) blob_reads: blobs::BlobReads,
    /// Whether the Raft proposal that marks the participant as active is pending.
    pub(super) activating: bool,
    /// Deadline for a viewer to become active. The state machine enforces that of other participants.
    pub(super) activate_by: Option<Instant>,
    pub(super) introduced: Introduced,
    /// Time of the next token refresh.
    pub(super) refresh_at: Instant,
    /// Deadline for the client to resume, set while it has no signal connection.
    pub(super) resume_by: Option<Instant>,
    /// Whether the client has closed its primary peer connection.
    pub(super) media_closed: bool,
    /// Whether the primary peer connection works.
    pub(super) is_media_connected: bool,
    pub(super) is_publisher_connected: bool,
    pub(super) socketless: Option<Socketless>,
    /// Time of the last change that needs signalling. A later request shows that the signal connection still worked.
    pub(super) unconfirmed_change_at: Option<Instant>,
    pub(super) exchanges: Exchanges,
    /// Deadline for a reattached client to reach this node.
    pub(super) path_by: Option<Instant>,
    /// Time of the client's last resume.
    pub(super) resumed_at: Option<Instant>,
    /// Time at which this draining node asks the client to resume elsewhere. The request is
    /// postponed if the client has only just resumed.
    pub(super) drain_at: Option<Instant>,
    /// Whether media to the client is suspended, because another node may be serving it.
    suspended: bool,
    /// The leave reason to use if the resume deadline passes.
    pub(super) leave_reason: LeaveReason,
    /// Set if `SimulateScenario` requested that the signal connection closes during the next
    /// resume.
    pub(super) disconnect_on_resume: Option<super::resume::Disconnect>,
    /// Time at which the client stops being a simulated active speaker (`SimulateScenario`).
    pub(super) speech_until: Option<Instant>,
    /// Set after a takeover, until the client has sent its `SyncState`.
    pub(super) unsynced: Option<Unsynced>,
    /// Whether to send the ICE candidates of the next SDP answer as separate trickle messages.
    pub(super) trickles: bool,
    /// Set for a WHIP or WHEP client.
    pub(super) resource: Option<Box<Resource>>,
}

impl Live {
    pub(super) fn new(core: &Core, now: Instant, room: Arc<Room>, me: Arc<Participant>) -> Self {
        Self {
            sent: LastSent::new(now, room.participants.counts().visible + core.viewers),
            published: Published::default(),
            subscribed: Subscribed::new(me.client.adaptive_stream),
            stream_states: StreamStates::default(),
            qualities: Qualities::default(),
            offers: Offers::new(&core.config.limits),
            fallback: Fallback::new(&core.config, &me.client),
            channels: Channels::default(),
            data_tracks: DataTracks::of(&me),
            blob_reads: blobs::BlobReads::default(),
            activating: false,
            activate_by: (!core.kind.is_logged())
                .then(|| now + Duration::from_millis(ACTIVATION_MS)),
            introduced: Introduced::default(),
            refresh_at: now + core.config.refresh_interval,
            resume_by: None,
            media_closed: false,
            is_media_connected: false,
            socketless: None,
            unconfirmed_change_at: None,
            is_publisher_connected: false,
            exchanges: Exchanges::default(),
            path_by: None,
            trickles: false,
            resource: None,
            resumed_at: None,
            drain_at: None,
            suspended: false,
            leave_reason: LeaveReason::SignalClose,
            disconnect_on_resume: None,
            speech_until: None,
            unsynced: None,
            seen: room.version,
            epoch: me.epoch,
            me,
            room,
        }
    }

    /// Suspends or resumes sending media to the client.
    pub(super) fn set_suspended(&mut self, core: &mut Core, suspended: bool) {
        if std::mem::replace(&mut self.suspended, suspended) != suspended {
            core.media(media::Command::SetSuspended { suspended });
        }
    }

    pub(super) fn handle(&mut self, core: &mut Core, now: Instant, input: Input<'_>) -> Flow {
        match input {
            Input::Request(request) => self.handle_request(core, now, *request),
            Input::Patch { id, patch } => {
                self.handle_patch(core, id, &patch);
                Flow::Stay
            }
            Input::Media(event) => self
                .handle_resource_event(core, now, &event)
                .unwrap_or_else(|| self.handle_media(core, now, event)),
            Input::Speakers(levels) => {
                self.handle_speakers(core, levels);
                Flow::Stay
            }
            Input::Read(result) => {
                self.blob_reads.handle_read(core, &result);
                Flow::Stay
            }
            Input::Snapshot { room } => self.handle_snapshot(core, now, room),
            Input::Batch(batch) => {
                self.handle_batch(core, batch);
                Flow::Stay
            }
            Input::Refresh { room, .. } => {
                self.refresh(core, room);
                Flow::Stay
            }
            Input::Senders(changes) => {
                self.handle_senders(core, changes);
                Flow::Stay
            }
            Input::Viewer(change) => self.handle_viewer_change(core, change),
            // `Session` handles these inputs.
            Input::Event { .. }
            | Input::Committed { .. }
            | Input::Resume(_)
            | Input::Claimed(_)
            | Input::Departures(_)
            | Input::Drain
            | Input::LeaseExpired
            | Input::LeaseRenewed
            | Input::Announce(_)
            | Input::SignalClosed
            | Input::ForwarderLost
            | Input::Shutdown
            | Input::Timeout => Flow::Stay,
        }
    }

    fn handle_media(&mut self, core: &mut Core, now: Instant, event: media::Event) -> Flow {
        use media::Event;
        match event {
            Event::Answer {
                id,
                sdp,
                mid_to_track,
                target,
            } => {
                self.exchanges.answer(target, &sdp);
                self.fallback.expect_check(now);
                self.send_answer(core, id, sdp, mid_to_track);
            }
            Event::Offer {
                id,
                sdp,
                mid_to_track,
                target,
            } => {
                self.exchanges.offer(target, &sdp);
                self.fallback.expect_check(now);
                negotiate::send_offer(core, id, sdp, mid_to_track);
            }
            Event::Candidate {
                target,
                section: (index, mid),
                candidate,
            } => negotiate::send_candidate(core, target, (index, &mid), &candidate),
            Event::SectionsNeeded { audio, video } => {
                use livekit_protocol::{MediaSectionsRequirement, signal_response::Message};
                core.reply(Message::MediaSectionsRequirement(
                    MediaSectionsRequirement {
                        num_audios: audio,
                        num_videos: video,
                    },
                ));
            }
            Event::DescriptionRefused { reason, target: _ } => {
                return self.handle_description_refused(core, &reason);
            }
            Event::Connected { target } => self.handle_connected(core, target),
            Event::Closed { target } => self.handle_closed(core, now, target),
            Event::Failed { reason, target } => {
                tracing::info!(room = %core.room, participant = %core.sid, ?target, reason, "media failed");
                return self.handle_failed(core, now);
            }
            Event::Path(target, event) => {
                if self.fallback.handle_path(core, target, event) {
                    return self.handle_failed(core, now);
                }
            }
            Event::Lost => return leave::force_reconnect(core, LeaveReason::MediaFailure),
            // A resume would hide the gap from the application.
            Event::DataOverrun => {
                tracing::warn!(room = %core.room, participant = %core.sid,
                    "the client reads reliable messages too slowly, and must join again");
                return leave::force_reconnect(core, LeaveReason::StateMismatch);
            }
            // After a media engine restart, the client resumes as it does after a node failure.
            Event::Restarted => return leave::hand_over(core),
            Event::TrackDescribed { track, codecs } => {
                self.handle_track_described(core, &track, codecs);
            }
            Event::TrackSubscribed { track } => self.handle_track_subscribed(core, &track),
            Event::LayerMeasured { track, rid, size } => {
                self.handle_layer_measured(core, &track, rid, size)
            }
            Event::BFrames { track } => {
                tracing::warn!(room = %core.room, participant = %core.sid, %track,
                    "the publisher sends H.264 with B-frames, so browsers show few of its frames; turn B-frames off in the encoder");
            }
            Event::TrackEnded { track } => self.handle_track_ended(core, &track),
            Event::TrackStarted { track } => {
                tracing::debug!(room = %core.room, participant = %core.sid, %track, "track started");
            }
            Event::SubscriptionStarted { track } => {
                tracing::debug!(room = %core.room, participant = %core.sid, %track, "subscription started");
                self.handle_subscription_started(core, track);
            }
            Event::StreamState { track, is_paused } => {
                self.handle_stream_state(core, track, is_paused)
            }
            Event::ConnectionQuality(target, quality) => {
                self.qualities.handle_own(core, target, quality)
            }
            Event::PublisherQuality(track, quality) => {
                self.handle_publisher_quality(core, &track, quality)
            }
            Event::CodecUnsupported { track } => {
                tracing::info!(room = %core.room, participant = %core.sid, %track, "client lacks the codec");
                subscribe::send_error(core, &track, SubscriptionError::SeCodecUnsupported);
            }
            Event::ChannelOpen { target, channel } => {
                self.handle_channel_open(core, target, channel);
            }
            Event::QualityWanted {
                track,
                role,
                quality,
            } => {
                self.handle_quality_wanted(core, now, &track, role, quality);
            }
        }
        Flow::Stay
    }

    /// Handles a room event. Skips the event if the session's room state already reflects it. This
    /// participant's removal is never skipped.
    pub(super) fn handle_event(
        &mut self,
        core: &mut Core,
        now: Instant,
        change: &RoomEvent,
        room: Option<&Arc<Room>>,
    ) -> Flow {
        if let RoomEvent::ParticipantLeft {
            participant,
            reason,
        } = change
            && participant.sid == core.sid
        {
            return leave::handle_removed(core, *reason);
        }
        if let Some(room) = room {
            // Compare with `seen`, not with the previous event's version, because all events of one
            // log entry have the same room version.
            if !self.is_own(core, room) || room.version <= self.seen {
                return Flow::Stay;
            }
            if self.is_replaced_in(room) {
                return leave::handle_removed(core, LeaveReason::DuplicateIdentity);
            }
            self.adopt(core, room);
        }
        self.handle_change(core, now, change)
    }

    /// Returns whether `room` is this session's room. Comparing sids is not enough, because a
    /// room's sid changes when rooms of two regions merge.
    /// A viewer's node ends the session when the room closes.
    fn is_own(&self, core: &Core, room: &Room) -> bool {
        !core.kind.is_logged() || room.sid == self.room.sid || self.record_in(room).is_some()
    }

    /// Returns whether a newer client has joined `room` with this session's participant sid.
    pub(super) fn is_replaced_in(&self, room: &Room) -> bool {
        self.record_in(room)
            .is_some_and(|me| me.presence.rejoins > self.me.presence.rejoins)
    }

    fn record_in<'a>(&self, room: &'a Room) -> Option<&'a Arc<Participant>> {
        room.participants
            .get(&self.me.identity)
            .filter(|me| me.sid == self.me.sid)
    }

    /// Stores a newer room state. Returns whether this participant is still in the room.
    pub(super) fn adopt(&mut self, core: &mut Core, room: &Arc<Room>) -> bool {
        self.room = Arc::clone(room);
        match room.participants.get(&core.identity) {
            Some(me) if me.sid == core.sid => {
                self.me = Arc::clone(me);
                core.kind = core.kind.limited_to(&me.permission);
                if me.home == core.config.node {
                    self.epoch = me.epoch;
                }
                if !core.kind.is_logged() {
                    self.handle_promotion(core);
                }
                true
            }
            _ => !core.kind.is_logged(),
        }
    }

    /// Resynchronizes the client and the media engine from the full room state after the session
    /// missed room events.
    pub(super) fn handle_snapshot(
        &mut self,
        core: &mut Core,
        now: Instant,
        room: Option<&Arc<Room>>,
    ) -> Flow {
        let Some(room) = room.filter(|room| self.is_own(core, room)) else {
            return leave::handle_removed(core, LeaveReason::Unknown);
        };
        if room.version <= self.seen {
            return Flow::Stay;
        }
        if self.is_replaced_in(room) {
            return leave::handle_removed(core, LeaveReason::DuplicateIdentity);
        }
        let before = self.me.epoch;
        if !self.adopt(core, room) {
            return leave::handle_removed(core, LeaveReason::Unknown);
        }
        self.seen = room.version;
        if self.me.home != core.config.node {
            return leave::hand_over(core);
        }
        self.handle_own_update(core, now);
        self.compare_own_tracks(core);
        if self.me.epoch != before {
            self.publish_again(core);
        }
        self.send_all_participants(core);
        self.send_room_update(core, now);
        self.subscribe_to_all(core);
        Flow::Stay
    }

    fn handle_change(&mut self, core: &mut Core, now: Instant, change: &RoomEvent) -> Flow {
        if self.needs_signalling(core, change) {
            self.prompt_resume_soon(core);
        }
        match change {
            RoomEvent::Created(_)
            | RoomEvent::Closed(_)
            | RoomEvent::RoutesChanged
            | RoomEvent::AudienceNodesChanged => {}
            RoomEvent::SubscriptionPermissionSet(publisher) => {
                if !core.kind.is_logged() {
                    self.handle_permission_set(core, publisher);
                }
            }
            RoomEvent::Updated => self.send_room_update(core, now),
            RoomEvent::ParticipantJoined(participant) => {
                self.notify_joined(core, now, participant);
            }
            RoomEvent::ParticipantUpdated {
                participant,
                before,
            } => {
                self.notify_updated(core, now, participant, before);
                if participant.sid == core.sid {
                    self.handle_own_update(core, now);
                    self.subscribe_to_all(core);
                }
            }
            RoomEvent::ParticipantLeft {
                participant,
                reason,
            } => {
                self.unsubscribe_from(core, &participant.sid);
                self.notify_left(core, now, participant, *reason);
            }
            RoomEvent::ParticipantMoved { participant, .. } => {
                if participant.sid == core.sid {
                    if participant.home != core.config.node {
                        return leave::hand_over(core);
                    }
                    // This node is still the home, but the epoch has changed. Republish the tracks,
                    // because other nodes refuse relayed media with the old epoch.
                    self.publish_again(core);
                    self.confirm_presence(core);
                }
            }
            RoomEvent::TrackPublished { publisher, track } => {
                self.handle_track(core, now, publisher, track, None);
            }
            RoomEvent::TrackUpdated {
                publisher,
                track,
                before,
            } => self.handle_track(core, now, publisher, track, Some(before)),
            RoomEvent::TrackUnpublished { publisher, track } => {
                if publisher.sid == core.sid {
                    publish::handle_own_track_gone(self, core, &track.sid);
                }
                self.unsubscribe(core, &track.sid);
                if track.announced {
                    self.notify(core, publisher);
                }
                self.handle_track_count(core, now, publisher);
            }
            RoomEvent::SubscriptionsChanged { identity } => {
                if *identity == core.identity {
                    self.subscribe_to_all(core);
                }
            }
            RoomEvent::SubscriptionPermissionChanged {
                subscriber,
                track,
                allowed,
                ..
            } => {
                if *subscriber == core.identity {
                    self.notify_subscription_permission(core, track, *allowed);
                }
            }
        }
        Flow::Stay
    }

    /// Handles a published or updated track.
    fn handle_track(
        &mut self,
        core: &mut Core,
        now: Instant,
        publisher: &Arc<Participant>,
        track: &Arc<Track>,
        before: Option<&Arc<Track>>,
    ) {
        if publisher.sid == core.sid {
            self.handle_own_track(core, track);
        }

        if track.announced && before.is_none_or(|before| is_visible_change(before, track)) {
            self.notify(core, publisher);
        }
        self.subscribe_to(core, publisher);
        self.handle_track_count(core, now, publisher);
    }

    pub(super) fn handle_decided(
        &mut self,
        core: &mut Core,
        purpose: Purpose,
        result: Result<Reply, CommitError>,
    ) {
        match purpose {
            Purpose::Join | Purpose::Adopt | Purpose::Leave | Purpose::Unpublish(_) => {}
            Purpose::CandidateProtocol => {
                if let Err(error) = result {
                    tracing::info!(room = %core.room, participant = %core.sid, %error, "fallback not stored");
                }
            }
            Purpose::Activate => self.activating = false,
            Purpose::Publish {
                track,
                fresh,
                request,
            } => self.handle_published(core, &track, fresh, *request, result),
            Purpose::Mute(track)
                if result
                    .as_ref()
                    .is_ok_and(|reply| reply.version <= self.room.version) =>
            {
                // Apply the track's current mute state. The session ignored mute events while its
                // proposal was in flight, so it may have missed a mute from the server API.
                if let Some(track) = self.me.tracks.get(&track).cloned() {
                    self.handle_own_track(core, &track);
                }
            }
            Purpose::Describe(_) | Purpose::Mute(_) => {
                if let Err(error) = result {
                    tracing::debug!(room = %core.room, participant = %core.sid, %error, "track not updated");
                }
            }
            Purpose::DataTrack(Some(request)) => {
                if let Err(error) = result {
                    core.respond_failed(0, &error, Some(*request));
                }
            }
            Purpose::DataTrack(None)
            | Purpose::DataSubscriptions
            | Purpose::Subscriptions
            | Purpose::SubscriptionPermission => {
                if let Err(error) = result {
                    tracing::info!(room = %core.room, participant = %core.sid, %error, "subscriptions not updated");
                }
            }
            Purpose::Metadata(request) => super::request::answer_metadata(core, request, result),
            Purpose::MergedMetadata { request_ids, .. } => {
                for request_id in request_ids {
                    let request = UpdateParticipantMetadata {
                        request_id,
                        ..Default::default()
                    };
                    super::request::answer_metadata(core, request, result.clone());
                }
            }
            Purpose::AudioTrack(request) => {
                super::request::answer_audio_track(core, request, result);
            }
            Purpose::VideoTrack(request) => {
                super::request::answer_video_track(core, request, result);
            }
            Purpose::StoreDataBlob(id, key) => blobs::answer_store(core, id, key, result),
        }
    }

    pub(super) fn deadline(&self) -> Option<Instant> {
        [
            Some(self.refresh_at),
            self.resume_by,
            self.activate_by,
            self.path_by,
            self.socketless.and_then(|one| one.prompt_at),
            self.unsynced.and_then(Unsynced::deadline),
            self.drain_at,
            self.speech_until,
            self.sent.deadline(),
            self.published.deadline(),
            self.stream_states.deadline(),
            self.qualities.deadline(),
            self.offers.deadline(),
            self.fallback.deadline(),
            self.introduced.deadline(),
            self.resource.as_ref().and_then(|one| one.stream_by),
        ]
        .into_iter()
        .flatten()
        .min()
    }

    pub(super) fn handle_timeout(&mut self, core: &mut Core, now: Instant) -> Flow {
        if self.resume_by.is_some_and(|by| by <= now) {
            return Flow::Leave(self.leave_reason);
        }
        let is_overdue = self.activate_by.take_if(|by| *by <= now).is_some();
        if is_overdue && self.me.state != ParticipantState::Active {
            let _ = leave::handle_removed(core, LeaveReason::JoinFailure);
            return Flow::Leave(LeaveReason::JoinFailure);
        }
        if let flow @ Flow::Leave(_) = self.handle_sync_timeout(core) {
            return flow;
        }
        if self.refresh_at <= now {
            self.refresh_token(core, now);
        }
        if self.drain_at.take_if(|at| *at <= now).is_some() {
            self.drain(core, now);
        }
        if self.speech_until.take_if(|until| *until <= now).is_some() {
            self.send_own_speech(core, 0.0);
        }
        self.prompt_resume_if_due(core);
        self.check_path_if_due(core);
        self.send_delayed(core);
        self.send_offer_if_due(core);
        self.flush_updates(core, now);
        self.repeat_stream_states(core);
        self.qualities.handle_timeout(core);
        self.lower_qualities(core, now);
        self.end_inherited_tracks(core, now);
        if self.fallback.handle_timeout(core) {
            return self.handle_failed(core, now);
        }
        Flow::Stay
    }
}

/// Returns whether a track change is relevant to other clients. SSRCs, mids and fmtp are ignored.
fn is_visible_change(before: &Track, track: &Track) -> bool {
    let visible_fields = |track: &Track| {
        let mut track = track.clone();
        for codec in &mut track.codecs {
            codec.mime = codec.mime_type().to_owned();
            codec.fmtp.clear();
            codec.mid.clear();
            for layer in &mut codec.layers {
                layer.ssrc = 0;
                layer.repair_ssrc = 0;
            }
        }
        track
    };
    visible_fields(before) != visible_fields(track)
}
