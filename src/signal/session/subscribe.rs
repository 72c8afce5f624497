//! The client's subscriptions: proposes its requests and applies the result to the media engine.
//!
//! The desired subscriptions come from the room state ([`placement::is_subscribed`]). The session
//! compares them with the engine's subscriptions and sends the difference. This covers requests,
//! permission changes, track changes and resumes alike.

use std::collections::BTreeMap;
use std::sync::Arc;

use flotilla_model::command::Command;
use flotilla_model::id::{ParticipantSid, TrackSid};
use flotilla_model::participant::Participant;
use flotilla_model::placement;
use flotilla_model::track::{Kind, Quality, Track};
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
use crate::convert;
use crate::media::{self, Settings};

#[derive(Debug)]
pub(super) struct Subscribed {
    /// The subscriptions last sent to the media engine.
    told: BTreeMap<TrackSid, Told>,
    /// The client's requested settings per track, including tracks that it does not receive yet.
    wishes: BTreeMap<TrackSid, Wish>,
    /// Whether the client uses adaptive stream. Video then starts at the lowest layer until the
    /// client reports a size.
    adaptive: bool,
    /// Whether the track settings changed since the last `take_changed`.
    changed: bool,
}

#[derive(Debug)]
struct Told {
    publisher: ParticipantSid,
    settings: Settings,
}

/// `UpdateTrackSettings` of a track.
#[derive(Clone, Copy, PartialEq, Eq, Encode, Decode, Debug)]
pub(super) struct Wish {
    #[n(0)]
    enabled: bool,
    #[n(1)]
    quality: Quality,
    #[n(2)]
    size: Size,
    #[n(3)]
    fps_max: u32,
}

/// Number of stored track settings at which those of unpublished tracks are evicted.
const WISHES_MAX: usize = 4096;

impl Subscribed {
    pub(super) fn new(adaptive: bool) -> Self {
        Self {
            told: BTreeMap::new(),
            wishes: BTreeMap::new(),
            adaptive,
            changed: false,
        }
    }

    pub(super) fn wishes(&self) -> &BTreeMap<TrackSid, Wish> {
        &self.wishes
    }

    pub(super) fn set_wishes(&mut self, wishes: BTreeMap<TrackSid, Wish>) {
        self.wishes = wishes;
        self.changed = true;
    }

    /// Forgets the subscriptions sent to the media engine, so that all are sent again.
    pub(super) fn forget_told(&mut self) {
        self.told.clear();
    }

    /// Returns whether the track settings changed since the last call.
    pub(super) fn take_changed(&mut self) -> bool {
        std::mem::take(&mut self.changed)
    }

    pub(super) fn contains(&self, track: &TrackSid) -> bool {
        self.told.contains_key(track)
    }

    fn settings(&self, track: &Track) -> Settings {
        match self.wishes.get(&track.sid) {
            Some(wish) => Settings {
                enabled: wish.enabled,
                quality: wish.quality_of(track),
                fps_max: wish.fps_max,
            },
            None => Settings {
                enabled: true,
                quality: if self.adaptive && track.kind == Kind::Video {
                    Quality::Low
                } else {
                    Quality::High
                },
                fps_max: 0,
            },
        }
    }
}

impl Wish {
    /// Returns the lowest layer that covers the requested size, regardless of orientation.
    fn quality_of(&self, track: &Track) -> Quality {
        let wanted = shorter_side(self.size);
        if wanted == 0 {
            return self.quality;
        }
        let layers = track.codecs.first().map_or(&[][..], |codec| &codec.layers);
        layers
            .iter()
            .filter(|layer| layer.quality != Quality::Off)
            .find(|layer| {
                let size = match shorter_side(layer.size) {
                    0 => shorter_side(track.size) / scale(layer.quality),
                    size => size,
                };
                // Allow for sizes that were rounded to even numbers.
                size.saturating_add(2) >= wanted
            })
            .map_or(Quality::High, |layer| layer.quality)
    }
}

fn shorter_side(size: Size) -> u32 {
    size.width.min(size.height)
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
    /// Reconciles the media engine's subscriptions for all tracks in the room.
    pub(super) fn subscribe_to_all(&mut self, core: &mut Core) {
        let room = Arc::clone(&self.room);
        let gone: Vec<TrackSid> = self
            .subscribed
            .told
            .keys()
            .filter(|sid| room.track(sid).is_none())
            .cloned()
            .collect();
        for sid in gone {
            self.unsubscribe(core, &sid);
        }
        for publisher in room.participants.values() {
            self.subscribe_to(core, publisher);
        }
    }

    /// Reconciles the media engine's subscriptions for one publisher's tracks.
    pub(super) fn subscribe_to(&mut self, core: &mut Core, publisher: &Arc<Participant>) {
        for track in publisher.tracks.values() {
            let wanted = placement::is_subscribed(&self.me, publisher, track);
            match (wanted, self.subscribed.told.get(&track.sid)) {
                (true, None) => self.subscribe(core, publisher, track),
                (true, Some(_)) => self.adjust(core, track),
                (false, Some(_)) => self.unsubscribe(core, &track.sid),
                (false, None) => {}
            }
        }
    }

    fn subscribe(&mut self, core: &mut Core, publisher: &Arc<Participant>, track: &Track) {
        if self.told.is_postponed(&publisher.sid) {
            // Subscribes when the publisher's update is sent.
            return;
        }
        // The client must know a track before media of it arrives.
        self.ensure_told(core, publisher);
        let settings = self.subscribed.settings(track);
        let told = Told {
            publisher: publisher.sid.clone(),
            settings,
        };
        self.subscribed.told.insert(track.sid.clone(), told);
        core.media(media::Command::Subscribe {
            track: track.sid.clone(),
            stream: format!("{}|{}", publisher.sid, track.sid),
            settings,
        });
    }

    /// Updates a subscription after its settings or the track's layers changed.
    fn adjust(&mut self, core: &mut Core, track: &Track) {
        let settings = self.subscribed.settings(track);
        if let Some(told) = self.subscribed.told.get_mut(&track.sid)
            && told.settings != settings
        {
            told.settings = settings;
            core.media(media::Command::SetSettings {
                track: track.sid.clone(),
                settings,
            });
        }
    }

    pub(super) fn unsubscribe(&mut self, core: &mut Core, sid: &TrackSid) {
        if self.subscribed.told.remove(sid).is_some() {
            core.media(media::Command::Unsubscribe { track: sid.clone() });
        }
        if self.room.track(sid).is_none() {
            self.subscribed.wishes.remove(sid);
        }
    }

    /// Unsubscribes from all tracks of a departed publisher. A leave emits no per-track events.
    pub(super) fn unsubscribe_from(&mut self, core: &mut Core, publisher: &ParticipantSid) {
        let tracks: Vec<TrackSid> = self
            .subscribed
            .told
            .iter()
            .filter(|(_, told)| told.publisher == *publisher)
            .map(|(sid, _)| sid.clone())
            .collect();
        for sid in tracks {
            self.unsubscribe(core, &sid);
        }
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
                    if request.subscribe && !placement::may_subscribe(&self.me, publisher, &sid) {
                        let publisher = publisher.sid.to_string();
                        send_subscription_permission(core, publisher, &sid, false);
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
        let wish = Wish {
            enabled: !request.disabled,
            quality: convert::quality(request.quality),
            size: Size {
                width: request.width,
                height: request.height,
            },
            fps_max: request.fps,
        };
        let sids = &request.track_sids;
        for sid in sids.iter().take(core.config.limits.tracks_per_request_max) {
            let sid = TrackSid(sid.clone());
            self.set_wish(core, sid, wish);
        }
    }

    /// Disables the tracks that a resuming client reports as disabled.
    pub(super) fn disable_tracks(&mut self, core: &mut Core, sids: &[String]) {
        for sid in sids.iter().take(core.config.limits.tracks_per_request_max) {
            let sid = TrackSid(sid.clone());
            let wish = self.subscribed.wishes.get(&sid).copied().unwrap_or(Wish {
                enabled: false,
                quality: Quality::High,
                size: Size::default(),
                fps_max: 0,
            });
            let wish = Wish {
                enabled: false,
                ..wish
            };
            self.set_wish(core, sid, wish);
        }
    }

    fn set_wish(&mut self, core: &mut Core, sid: TrackSid, wish: Wish) {
        let room = Arc::clone(&self.room);
        let Some((_, track)) = room.track(&sid) else {
            return;
        };
        if self.subscribed.wishes.len() >= WISHES_MAX {
            self.subscribed
                .wishes
                .retain(|sid, _| room.track(sid).is_some());
        }
        self.subscribed.changed |= self.subscribed.wishes.insert(sid, wish) != Some(wish);
        self.adjust(core, track);
    }

    /// Proposes which participants may subscribe to the client's tracks.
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
            permission: convert::subscription_permission(request, &self.room),
        };
        core.propose(command, Purpose::SubscriptionPermission);
    }
}

/// Sends the client a subscription error for a track.
pub(super) fn send_error(core: &mut Core, track: &TrackSid, error: SubscriptionError) {
    core.reply(Message::SubscriptionResponse(proto::SubscriptionResponse {
        track_sid: track.to_string(),
        err: error as i32,
    }));
}

pub(super) fn send_subscription_permission(
    core: &mut Core,
    publisher: String,
    track: &TrackSid,
    allowed: bool,
) {
    core.reply(Message::SubscriptionPermissionUpdate(
        proto::SubscriptionPermissionUpdate {
            participant_sid: publisher,
            track_sid: track.to_string(),
            allowed,
        },
    ));
}
