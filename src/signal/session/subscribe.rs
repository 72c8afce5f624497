//! Manages the client's subscriptions. Subscribe requests are committed through Raft and then
//! applied to the media engine.
//!
//! The desired subscriptions come from the room state ([`routing::is_subscribed`]). The session
//! compares them with the engine's subscriptions and sends the difference. The same step handles
//! permission changes, track changes and resumes. A subscription beyond the client's limits is
//! pending until another one ends.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use flotilla_model::command::Command;
use flotilla_model::id::{ParticipantSid, TrackSid};
use flotilla_model::media::PlayoutDelay;
use flotilla_model::participant::Participant;
use flotilla_model::routing;
use flotilla_model::track::{Kind, Quality, Source, Track, TrackCodec};
use flotilla_model::unit::Size;
use livekit_protocol as proto;
use minicbor::{Decode, Encode};
use prost::Message as _;
use proto::SubscriptionError;
use proto::request_response::Reason;
use proto::signal_response::Message;

use super::core::Core;
use super::live::Live;
use super::proposals::Purpose;
use crate::config::SessionLimits;
use crate::convert;
use crate::media::{self, Settings};
use crate::quirks::can_sync_streams;

#[derive(Debug)]
pub(super) struct Subscribed {
    /// The subscriptions last sent to the media engine.
    sent: BTreeMap<TrackSid, LastSent>,
    /// The tracks that were last reported to the client as forbidden by their publisher.
    forbidden: BTreeSet<TrackSid>,
    /// The pending tracks for which the client has got an error.
    refused: BTreeSet<TrackSid>,
    /// The client's requested settings per track, including tracks that it does not receive yet.
    track_settings: BTreeMap<TrackSid, TrackSettings>,
    /// Whether the client uses adaptive stream. Video then starts at the lowest layer until the
    /// client reports a size.
    adaptive: bool,
    /// Whether the state for a session snapshot changed since the last `take_changed`.
    changed: bool,
    pending: Pending,
    /// The tracks that the previous home forwarded while others were pending. Set only until the
    /// peer connections exist.
    inherited: Option<BTreeSet<TrackSid>>,
}

/// The state of the subscriptions that a limit keeps from starting.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Pending {
    None,
    Blocked,
    /// A subscription has ended, so a pending one may fit.
    Retry,
}

#[derive(Debug)]
struct LastSent {
    publisher: ParticipantSid,
    kind: Kind,
    settings: Settings,
}

/// The settings that the client requested for one subscribed track with `UpdateTrackSettings`.
#[derive(Clone, Copy, PartialEq, Eq, Encode, Decode, Debug)]
pub(super) struct TrackSettings {
    #[n(0)]
    enabled: bool,
    #[n(1)]
    quality: Quality,
    #[n(2)]
    size: Size,
    #[n(3)]
    fps_max: u32,
    #[cbor(n(4), default)]
    priority: u8,
}

/// How far this node's clock may be ahead of the clock that has dated a permission, in milliseconds.
const CLOCK_SKEW_MS: u64 = 1000;

/// Size threshold for the map of per-track settings. At this size, the session evicts the settings
/// of tracks that are no longer published.
const TRACK_SETTINGS_MAX: usize = 4096;

impl Subscribed {
    pub(super) fn new(adaptive: bool) -> Self {
        Self {
            sent: BTreeMap::new(),
            forbidden: BTreeSet::new(),
            refused: BTreeSet::new(),
            track_settings: BTreeMap::new(),
            adaptive,
            changed: false,
            pending: Pending::None,
            inherited: None,
        }
    }

    pub(super) fn track_settings(&self) -> &BTreeMap<TrackSid, TrackSettings> {
        &self.track_settings
    }

    pub(super) fn set_track_settings(&mut self, track_settings: BTreeMap<TrackSid, TrackSettings>) {
        self.track_settings = track_settings;
        self.changed = true;
    }

    /// Returns the forwarded tracks if a limit keeps others pending, and `None` otherwise.
    pub(super) fn admitted(&self) -> Option<BTreeSet<TrackSid>> {
        let own = || (self.pending != Pending::None).then(|| self.sent.keys().cloned().collect());
        self.inherited.clone().or_else(own)
    }

    /// Stores the previous home's [`Self::admitted`].
    pub(super) fn inherit(&mut self, admitted: Option<BTreeSet<TrackSid>>) {
        self.inherited = admitted;
    }

    fn is_full(&self, kind: Kind, limits: &SessionLimits) -> bool {
        let max = match kind {
            Kind::Audio => limits.audio_subscriptions_max,
            Kind::Video => limits.video_subscriptions_max,
        };
        let of_kind = self.sent.values().filter(|sent| sent.kind == kind);
        self.sent.len() >= limits.subscriptions_max
            || self.sent.len() >= max && of_kind.count() >= max
    }

    /// Returns whether the state for a session snapshot changed since the last call.
    pub(super) fn take_changed(&mut self) -> bool {
        std::mem::take(&mut self.changed)
    }

    pub(super) fn contains(&self, track: &TrackSid) -> bool {
        self.sent.contains_key(track)
    }

    /// Returns whether the client was last told that it may not subscribe to this track.
    pub(super) fn is_forbidden(&self, track: &TrackSid) -> bool {
        self.forbidden.contains(track)
    }

    /// Returns whether the client gets this video track and has yet to say how it shows the track.
    pub(super) fn awaits_settings(&self, track: &TrackSid) -> bool {
        self.adaptive && self.contains(track) && !self.track_settings.contains_key(track)
    }

    pub(super) fn tracks(&self) -> impl Iterator<Item = &TrackSid> {
        self.sent.keys()
    }

    fn settings(
        &self,
        core: &Core,
        me: &Participant,
        track: &Track,
        delay: Option<PlayoutDelay>,
    ) -> Settings {
        let base = Settings {
            playout_delay: if track.kind == Kind::Video {
                delay
            } else {
                None
            },
            is_screen_share: track.source == Source::ScreenShare,
            never_pauses: !core.allows_pause,
            is_hidden: me.permission.hidden.then_some(true),
            ..Settings::default()
        };
        match self.track_settings.get(&track.sid) {
            Some(requested) => Settings {
                enabled: requested.enabled,
                quality: requested.quality_of(track, track.codecs.first()),
                backup_quality: (track.codecs.get(1))
                    .map(|codec| requested.quality_of(track, Some(codec))),
                fps_max: requested.fps_max,
                priority: requested.priority,
                pixels: requested.size.width.saturating_mul(requested.size.height),
                ..base
            },
            None if self.adaptive && track.kind == Kind::Video => Settings {
                quality: Quality::Low,
                ..base
            },
            None => base,
        }
    }
}

impl TrackSettings {
    /// Returns the video layer that LiveKit would choose: the lowest that has the requested quality,
    /// or nine tenths of the requested height. Among layers of equal height, the best one wins.
    fn quality_of(&self, track: &Track, codec: Option<&TrackCodec>) -> Quality {
        let layers = codec.map_or(&[][..], |codec| &codec.layers);
        let layers = layers.iter().filter(|layer| layer.quality != Quality::Off);
        if self.size.width == 0 {
            let sufficient = layers
                .map(|layer| layer.quality)
                .filter(|one| *one >= self.quality);
            return sufficient.min().unwrap_or(self.quality);
        }
        let height_min = u64::from(self.size.height) * 9 / 10;
        let heights = layers.map(|layer| match layer.size.height {
            0 => (
                track.size.height / scale(layer.quality),
                Reverse(layer.quality),
            ),
            height => (height, Reverse(layer.quality)),
        });
        let sufficient = heights.filter(|(height, _)| u64::from(*height) >= height_min);
        sufficient.min().map_or(Quality::High, |(_, best)| best.0)
    }
}

/// Returns the default downscale factor of a layer whose size the publisher omitted.
fn scale(quality: Quality) -> u32 {
    match quality {
        Quality::Low => 4,
        Quality::Medium => 2,
        Quality::High | Quality::Off => 1,
    }
}

impl Live {
    /// Starts pending subscriptions if another subscription has ended.
    pub(super) fn start_pending_subscriptions(&mut self, core: &mut Core) {
        while self.subscribed.pending == Pending::Retry {
            self.subscribed.pending = Pending::None;
            self.subscribed.changed = true;
            self.subscribe_to_all(core);
        }
    }

    /// Sends all subscriptions to the media engine after a takeover. The tracks that the previous
    /// home forwarded go first, so that a limit selects the same tracks.
    pub(super) fn restore_subscriptions(&mut self, core: &mut Core) {
        self.subscribed.sent.clear();
        let room = Arc::clone(&self.room);
        for sid in self.subscribed.inherited.take().unwrap_or_default() {
            if let Some((publisher, track)) = room.track(&sid)
                && routing::is_subscribed(&self.me, publisher, track)
            {
                self.subscribe(core, publisher, track);
            }
        }
        self.subscribe_to_all(core);
    }

    /// Reconciles the media engine's subscriptions for all tracks in the room.
    pub(super) fn subscribe_to_all(&mut self, core: &mut Core) {
        let room = Arc::clone(&self.room);
        let gone: Vec<TrackSid> = self
            .subscribed
            .sent
            .keys()
            .filter(|sid| room.track(sid).is_none())
            .cloned()
            .collect();
        for sid in gone {
            self.unsubscribe(core, &sid);
        }
        for publisher in room.participants.with_tracks() {
            self.subscribe_to(core, publisher);
        }
    }

    /// Reconciles the media engine's subscriptions for one publisher's tracks.
    pub(super) fn subscribe_to(&mut self, core: &mut Core, publisher: &Arc<Participant>) {
        for track in publisher.tracks.values() {
            let wanted = routing::is_subscribed(&self.me, publisher, track)
                && (self.resource.iter()).all(|resource| resource.plays(&track.sid));
            match (wanted, self.subscribed.sent.get(&track.sid)) {
                (true, None) => self.subscribe(core, publisher, track),
                (true, Some(_)) => self.adjust(core, track),
                (false, Some(_)) => self.unsubscribe(core, &track.sid),
                (false, None) => {
                    self.subscribed.refused.remove(&track.sid);
                    self.notify_if_forbidden(core, publisher, track);
                }
            }
        }
    }

    /// Tells the client once that a publisher forbids a track that the client would receive.
    fn notify_if_forbidden(
        &mut self,
        core: &mut Core,
        publisher: &Arc<Participant>,
        track: &Track,
    ) {
        if self.me.permission.can_subscribe
            && routing::wants(&self.me, publisher, track)
            && !routing::may_subscribe(&self.me, publisher, &track.sid)
            && !self.subscribed.forbidden.contains(&track.sid)
            && !self.sent.is_postponed(&publisher.sid)
        {
            self.ensure_sent(core, publisher);
            self.notify_subscription_permission(core, &track.sid, false);
        }
    }

    /// Sends a `SubscriptionPermissionUpdate`, if other participants can see the track.
    pub(super) fn notify_subscription_permission(
        &mut self,
        core: &mut Core,
        sid: &TrackSid,
        allowed: bool,
    ) {
        let room = &self.room;
        let Some((publisher, _)) = room.track(sid).filter(|(_, track)| track.announced) else {
            return;
        };
        let forbidden = &mut self.subscribed.forbidden;
        if forbidden.len() > 2 * room.publishers.len() {
            forbidden.retain(|known| room.publishers.contains_key(known));
        }
        if allowed || !core.connected {
            forbidden.remove(sid);
        } else {
            forbidden.insert(sid.clone());
        }
        core.reply(Message::SubscriptionPermissionUpdate(
            proto::SubscriptionPermissionUpdate {
                participant_sid: publisher.sid.to_string(),
                track_sid: sid.to_string(),
                allowed,
            },
        ));
    }

    fn subscribe(&mut self, core: &mut Core, publisher: &Arc<Participant>, track: &Track) {
        if self.sent.is_postponed(&publisher.sid) {
            // The client does not know this track yet, because rate limiting delays the participant
            // update. The subscription starts when that update is sent.
            return;
        }
        if self.subscribed.is_full(track.kind, &core.config.limits) {
            if self.subscribed.pending == Pending::None {
                self.subscribed.pending = Pending::Blocked;
                self.subscribed.changed = true;
            }
            return self.report_limit(core, &track.sid);
        }
        self.subscribed.refused.remove(&track.sid);
        self.subscribed.changed |= self.subscribed.pending != Pending::None;
        // Send the publisher's `ParticipantInfo` first, so that the client has the track's metadata
        // before its media arrives.
        self.ensure_sent(core, publisher);
        let settings = Settings {
            not_before: self.permitted_since(core, publisher, track),
            ..self
                .subscribed
                .settings(core, &self.me, track, self.playout_delay())
        };
        let sent = LastSent {
            publisher: publisher.sid.clone(),
            kind: track.kind,
            settings,
        };
        self.subscribed.sent.insert(track.sid.clone(), sent);
        self.prompt_resume_soon(core);
        // Clients take the track's sid from elsewhere than the stream id from protocol 10 on.
        let is_synced = self.room.options.sync_streams
            && core.protocol >= 10
            && can_sync_streams(&self.me.client);
        let name = match track.stream.as_str() {
            name if is_synced && is_msid_token(name) => name,
            _ => track.sid.as_str(),
        };
        let stream = if core.kind.has_signalling() {
            format!("{}|{name}", publisher.sid)
        } else {
            let track = Box::new(track.clone());
            core.media(media::Command::DescribeTrack { track });
            // Players show one stream, which must have the audio and the video.
            core.sid.to_string()
        };
        core.media(media::Command::Subscribe {
            track: track.sid.clone(),
            stream,
            settings,
        });
    }

    /// Tells the client once that a track exceeds the fixed limit. As in LiveKit, a configured limit gives no error.
    fn report_limit(&mut self, core: &mut Core, track: &TrackSid) {
        let max = core.config.limits.subscriptions_max;
        let Subscribed { sent, refused, .. } = &mut self.subscribed;
        // A burst of further errors would overflow the connection's queue.
        if sent.len() >= max
            && core.connected
            && refused.len() < max
            && refused.insert(track.clone())
        {
            core.discards.limited_requests += 1;
            send_error(core, track, SubscriptionError::SeUnknown);
        }
    }

    /// Returns a time since which the client has certainly been allowed to see a video track. `None`
    /// means that the key frame cache needs no bound.
    fn permitted_since(
        &self,
        core: &Core,
        publisher: &Participant,
        track: &Track,
    ) -> Option<Instant> {
        if track.kind != Kind::Video {
            return None;
        }
        let logged = self.me.access_changed_at.max(publisher.access_changed_at);
        // A token without an issue time may be as new as the join.
        let issued_at = Some(core.claims.issued_at()).filter(|at| at.0 > 0);
        let is_public = core.config.ingress.whip_instant_picture && !publisher.has_signalling();
        let admitted_at = (!is_public).then(|| issued_at.unwrap_or(self.me.joined_at));
        let changed_at = logged
            .max(admitted_at)
            .map(|at| at.0)
            .max(core.claims.permitted_at_ms)?;
        let age = core.wall(core.now).0.saturating_sub(changed_at);
        core.now
            .checked_sub(Duration::from_millis(age.saturating_sub(CLOCK_SKEW_MS)))
    }

    /// Returns the room's playout delay. A client that would then play audio too early gets none.
    fn playout_delay(&self) -> Option<PlayoutDelay> {
        let options = &self.room.options;
        if !options.sync_streams || can_sync_streams(&self.me.client) {
            PlayoutDelay::new(options.min_playout_delay_ms, options.max_playout_delay_ms)
        } else {
            None
        }
    }

    /// Updates a subscription after its settings or the track's layers changed.
    fn adjust(&mut self, core: &mut Core, track: &Track) {
        let settings = self
            .subscribed
            .settings(core, &self.me, track, self.playout_delay());
        if let Some(sent) = self.subscribed.sent.get_mut(&track.sid)
            && let settings = (Settings {
                not_before: sent.settings.not_before,
                ..settings
            })
            && sent.settings != settings
        {
            sent.settings = settings;
            core.media(media::Command::SetSettings {
                track: track.sid.clone(),
                settings,
            });
        }
    }

    pub(super) fn unsubscribe(&mut self, core: &mut Core, sid: &TrackSid) {
        self.end_speakers(core, |_, speaker| speaker.track == *sid);
        self.stream_states.forget(sid);
        self.subscribed.refused.remove(sid);
        if let Some(ended) = self.subscribed.sent.remove(sid) {
            if self
                .subscribed
                .sent
                .values()
                .all(|sent| sent.publisher != ended.publisher)
            {
                self.qualities.forget(&ended.publisher);
            }
            core.media(media::Command::Unsubscribe { track: sid.clone() });
            if self.subscribed.pending == Pending::Blocked {
                self.subscribed.pending = Pending::Retry;
            }
        }
        if self.room.track(sid).is_none() {
            self.subscribed.track_settings.remove(sid);
        }
    }

    /// Unsubscribes from all tracks of a publisher that left the room. A leave produces no
    /// unpublish events that would do this.
    pub(super) fn unsubscribe_from(&mut self, core: &mut Core, publisher: &ParticipantSid) {
        let tracks: Vec<TrackSid> = self
            .subscribed
            .sent
            .iter()
            .filter(|(_, sent)| sent.publisher == *publisher)
            .map(|(sid, _)| sid.clone())
            .collect();
        for sid in tracks {
            self.unsubscribe(core, &sid);
        }
        let room = &self.room;
        (self.subscribed.refused).retain(|sid| room.publishers.contains_key(sid));
    }

    /// Handles the client's request to subscribe or unsubscribe.
    pub(super) fn handle_subscription(
        &mut self,
        core: &mut Core,
        request: &proto::UpdateSubscription,
    ) {
        let named = request.track_sids.iter().chain(
            request
                .participant_tracks
                .iter()
                .flat_map(|p| &p.track_sids),
        );
        let mut tracks = BTreeMap::new();
        for sid in named.take(core.config.limits.tracks_per_request_max) {
            let sid = TrackSid(sid.clone());
            match self.room.track(&sid) {
                Some((publisher, _)) if publisher.sid != core.sid => {
                    if request.subscribe && !routing::may_subscribe(&self.me, publisher, &sid) {
                        self.notify_subscription_permission(core, &sid, false);
                    }
                    tracks.insert(sid, request.subscribe);
                }
                Some(_) => {}
                None if request.subscribe => {
                    send_error(core, &sid, SubscriptionError::SeTrackNotfound);
                }
                None => {}
            }
        }
        self.propose_subscriptions(core, tracks);
    }

    pub(super) fn propose_subscriptions(
        &mut self,
        core: &mut Core,
        tracks: BTreeMap<TrackSid, bool>,
    ) {
        if tracks.is_empty() {
            return;
        }
        let request = core.ids.request();
        let waiting = core.proposals.waiting_mut(&Purpose::Subscriptions, request);
        if let Some(Command::UpdateSubscriptions { tracks: known, .. }) = waiting {
            known.extend(tracks);
            let room = &self.room;
            if known.len() > core.config.limits.tracks_per_request_max {
                known.retain(|sid, _| room.track(sid).is_some());
            }
            return;
        }
        let command = Command::UpdateSubscriptions {
            room: core.room.clone(),
            identity: core.identity.clone(),
            tracks,
        };
        core.propose(command, Purpose::Subscriptions);
    }

    /// Applies the client's requested size, quality and frame rate to subscribed tracks.
    pub(super) fn handle_track_setting(
        &mut self,
        core: &mut Core,
        request: &proto::UpdateTrackSettings,
    ) {
        let requested = TrackSettings {
            enabled: !request.disabled,
            quality: convert::quality(request.quality),
            size: Size {
                width: request.width,
                height: request.height,
            },
            fps_max: request.fps,
            priority: u8::try_from(request.priority).unwrap_or(u8::MAX),
        };
        let sids = &request.track_sids;
        for sid in sids.iter().take(core.config.limits.tracks_per_request_max) {
            let sid = TrackSid(sid.clone());
            self.update_track_settings(core, sid, requested);
        }
    }

    /// Disables the tracks that a resuming client reports as disabled.
    pub(super) fn disable_tracks(&mut self, core: &mut Core, sids: &[String]) {
        for sid in sids.iter().take(core.config.limits.tracks_per_request_max) {
            let sid = TrackSid(sid.clone());
            let requested =
                self.subscribed
                    .track_settings
                    .get(&sid)
                    .copied()
                    .unwrap_or(TrackSettings {
                        enabled: false,
                        quality: Quality::High,
                        size: Size::default(),
                        fps_max: 0,
                        priority: 0,
                    });
            let requested = TrackSettings {
                enabled: false,
                ..requested
            };
            self.update_track_settings(core, sid, requested);
        }
    }

    fn update_track_settings(&mut self, core: &mut Core, sid: TrackSid, requested: TrackSettings) {
        let room = Arc::clone(&self.room);
        let Some((_, track)) = room.track(&sid) else {
            return;
        };
        if self.subscribed.track_settings.len() >= TRACK_SETTINGS_MAX {
            self.subscribed
                .track_settings
                .retain(|sid, _| room.track(sid).is_some());
        }
        self.subscribed.changed |=
            self.subscribed.track_settings.insert(sid, requested) != Some(requested);
        self.adjust(core, track);
    }

    /// Proposes the client's `SubscriptionPermission` through Raft. It determines which
    /// participants may subscribe to the client's tracks.
    pub(super) fn handle_subscription_permission(
        &mut self,
        core: &mut Core,
        request: &proto::SubscriptionPermission,
    ) {
        let bytes = request.encoded_len();
        if bytes > convert::SUBSCRIPTION_PERMISSION_BYTES_MAX {
            let max = convert::SUBSCRIPTION_PERMISSION_BYTES_MAX;
            let text =
                format!("subscription permission has {bytes} bytes, at most {max} are allowed");
            core.discards.refused_changes += 1;
            core.respond(0, Reason::LimitExceeded, text, None);
            return;
        }
        let command = Command::SetSubscriptionPermission {
            room: core.room.clone(),
            identity: core.identity.clone(),
            permission: convert::subscription_permission(request, &self.room, |sid| {
                let sender = self.introduced().find(|info| info.sid == sid)?;
                Some(sender.identity.into())
            }),
        };
        core.propose(command, Purpose::SubscriptionPermission);
    }
}

/// Returns whether a publisher's stream name can be part of a subscriber's `a=msid` (RFC 8830 §2).
fn is_msid_token(name: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    (1..=48).contains(&name.len()) && name.bytes().all(is_allowed) && !name.starts_with("TR")
}

/// Sends the client a subscription error for a track.
pub(super) fn send_error(core: &mut Core, track: &TrackSid, error: SubscriptionError) {
    core.reply(Message::SubscriptionResponse(proto::SubscriptionResponse {
        track_sid: track.to_string(),
        err: error as i32,
    }));
}
