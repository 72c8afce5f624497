//! LiveKit's data tracks: streams of frames on the lossy data channel `_data_track`.
//!
//! Each packet identifies its track by a 16-bit handle, which forwarding rewrites for each
//! subscriber. Tracks, subscriptions and handles are committed through Raft, so they survive a
//! takeover.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use flotilla_model::command::Command;
use flotilla_model::data_track::{DataTrack, DataTrackChange};
use flotilla_model::id::{Identity, TrackSid};
use flotilla_model::participant::Participant;
use livekit_protocol as proto;
use prost::Message as _;
use proto::data_track_subscriber_handles::PublishedDataTrack;
use proto::request_response::{Reason, Request};
use proto::signal_response::Message;

use super::blobs::custom_encoding;
use super::core::Core;
use super::live::Live;
use super::proposals::Purpose;
use crate::convert::data_track_info;
use crate::roster::{BATCH_ABOVE, View};

/// Maximum length of a data track's name, as in LiveKit.
const NAME_BYTES_MAX: usize = 256;

/// The data track state last sent to the client.
#[derive(Debug)]
pub(super) struct DataTracks {
    published: BTreeMap<u16, Arc<DataTrack>>,
    handles: BTreeMap<u16, TrackSid>,
    /// Tracks whose automatic subscription is proposed but not yet applied.
    pending_subscriptions: BTreeSet<TrackSid>,
    /// Whether each published track has subscribers.
    demand: BTreeMap<TrackSid, bool>,
}

impl DataTracks {
    pub(super) fn of(me: &Participant) -> Self {
        Self {
            published: me.data_tracks.clone(),
            handles: BTreeMap::new(),
            pending_subscriptions: BTreeSet::new(),
            demand: BTreeMap::new(),
        }
    }
}

impl Live {
    pub(super) fn publish_data_track(
        &self,
        core: &mut Core,
        requested: proto::PublishDataTrackRequest,
    ) {
        let request = Request::PublishDataTrack(requested.clone());
        let handle = match self.check_data_track(core, &requested) {
            Ok(handle) => handle,
            Err((reason, text)) => return core.respond(0, reason, text, Some(request)),
        };
        let info = proto::DataTrackInfo {
            pub_handle: requested.pub_handle,
            sid: core.ids.sid("DTR_"),
            name: requested.name,
            encryption: requested.encryption,
            frame_encoding: requested.frame_encoding,
            schema: requested.schema,
        };
        let track = DataTrack {
            info: info.encode_to_vec(),
            sid: info.sid.into(),
            name: info.name,
        };
        let tracks_max = core.config.limits.data_tracks_max;
        request_change(
            core,
            DataTrackChange::Publish(handle, Arc::new(track), tracks_max),
            request,
        );
    }

    fn check_data_track(
        &self,
        core: &Core,
        requested: &proto::PublishDataTrackRequest,
    ) -> Result<u16, (Reason, &'static str)> {
        // Skip the check for a duplicate name or handle while Raft proposals are pending, because
        // they may unpublish the conflicting track. The replicated state machine still checks for
        // duplicates.
        let mut own = BTreeMap::new();
        if core.proposals.is_empty() {
            own.extend(
                self.me
                    .data_tracks
                    .iter()
                    .map(|(handle, track)| (*handle, &track.name)),
            );
        }
        let handle = u16::try_from(requested.pub_handle).unwrap_or(0);
        let frames = requested.frame_encoding.as_ref();
        let frames = match frames.and_then(|encoding| encoding.value.as_ref()) {
            Some(proto::data_track_frame_encoding::Value::Custom(name)) => Some(name.as_str()),
            _ => None,
        };
        let schema = requested.schema.as_ref().and_then(custom_encoding);
        let mut encodings = frames.into_iter().chain(schema);
        let refusals = [
            (
                !core.config.data_tracks,
                Reason::NotAllowed,
                "data tracks are not enabled",
            ),
            (
                !self.me.permission.can_publish_data,
                Reason::NotAllowed,
                "may not publish data",
            ),
            (
                handle == 0,
                Reason::InvalidHandle,
                "a handle is a number from 1 to 65535",
            ),
            (
                !(1..=NAME_BYTES_MAX).contains(&requested.name.len()),
                Reason::InvalidName,
                "a name has 1 to 256 bytes",
            ),
            (
                encodings.any(|name| !core.config.limits.allows_encoding(name)),
                Reason::InvalidRequest,
                "the encoding's name is empty or too long",
            ),
            (
                requested.encoded_len() > 4 * NAME_BYTES_MAX,
                Reason::InvalidRequest,
                "the description is too long",
            ),
            (
                own.contains_key(&handle),
                Reason::DuplicateHandle,
                "another data track has this handle",
            ),
            (
                own.values().any(|name| **name == requested.name),
                Reason::DuplicateName,
                "another data track has this name",
            ),
        ];
        refusals
            .into_iter()
            .find(|(applies, ..)| *applies)
            .map_or(Ok(handle), |(_, reason, text)| Err((reason, text)))
    }

    pub(super) fn update_data_subscription(
        &self,
        core: &mut Core,
        requested: &proto::UpdateDataSubscription,
    ) {
        let desired: BTreeMap<_, _> = requested
            .updates
            .iter()
            .map(|one| (one.track_sid.as_str(), one.subscribe))
            .collect();
        let named = self.data_tracks_of_others().filter_map(|(publisher, sid)| {
            Some((
                sid.clone(),
                (publisher.clone(), *desired.get(sid.as_str())?),
            ))
        });
        subscribe(core, named.collect());
    }

    fn data_tracks_of_others(&self) -> impl Iterator<Item = (&Identity, &TrackSid)> {
        let others = self
            .room
            .participants
            .with_tracks()
            .filter(|one| one.sid != self.me.sid);
        others.flat_map(|one| {
            one.data_tracks
                .values()
                .map(|track| (&one.identity, &track.sid))
        })
    }

    /// Reconciles data tracks after a resume: resends missed responses and proposes missed
    /// subscription changes.
    pub(super) fn sync_data_tracks(&mut self, core: &mut Core, state: &proto::SyncState) {
        let known: BTreeSet<_> = state
            .publish_data_tracks
            .iter()
            .filter_map(|one| Some(one.info.as_ref()?.sid.as_str()))
            .collect();
        self.data_tracks
            .published
            .retain(|_, track| known.contains(track.sid.as_str()));
        self.data_tracks.handles.clear();
        self.data_tracks.demand.clear();
        if let Some(mut requested) = state.data_subscription.clone() {
            let known = &self.me.data_subscriptions;
            requested.updates.retain(|one| {
                one.subscribe
                    != known
                        .get(&one.track_sid.as_str().into())
                        .is_some_and(|known| known.handle.is_some())
            });
            self.update_data_subscription(core, &requested);
        }
    }

    /// Notifies the client of changes to its data tracks and data subscriptions.
    pub(super) fn reconcile_data_tracks(&mut self, core: &mut Core) {
        let room = Arc::clone(&self.room);
        let me = Arc::clone(&self.me);
        let own = &me.data_tracks;
        let subscriptions = &me.data_subscriptions;
        if self.data_tracks.published != *own {
            let sent = std::mem::replace(&mut self.data_tracks.published, own.clone());
            for (_, track) in sent
                .iter()
                .filter(|(handle, track)| own.get(handle) != Some(track))
            {
                core.reply(Message::UnpublishDataTrackResponse(
                    proto::UnpublishDataTrackResponse {
                        info: data_track_info(track),
                    },
                ));
            }
            for (_, track) in own
                .iter()
                .filter(|(handle, track)| sent.get(handle) != Some(track))
            {
                core.reply(Message::PublishDataTrackResponse(
                    proto::PublishDataTrackResponse {
                        info: data_track_info(track),
                    },
                ));
            }
        }
        self.send_data_track_demand(core);
        if me.wants_all_data {
            // A viewer must ask for each data track from outside the stage.
            let is_on_stage = |identity| {
                room.participants
                    .get(identity)
                    .is_some_and(|one| one.is_on_stage())
            };
            let unknown = self
                .data_tracks_of_others()
                .filter(|(publisher, _)| core.kind.view() == View::Room || is_on_stage(*publisher))
                .filter(|(_, sid)| !subscriptions.contains_key(sid));
            let mut new: BTreeMap<_, _> = unknown
                .map(|(publisher, sid)| (sid.clone(), (publisher.clone(), true)))
                .collect();
            let requested = std::mem::replace(
                &mut self.data_tracks.pending_subscriptions,
                new.keys().cloned().collect(),
            );
            new.retain(|sid, _| !requested.contains(sid));
            subscribe(core, new);
        }
        let received = subscriptions.iter().filter_map(|(sid, subscription)| {
            let publisher = room
                .participants
                .get(&subscription.publisher)
                .filter(|one| one.has_data_track(sid))?;
            Some((me.data_handle(publisher, sid)?, sid, publisher))
        });
        let handles = received
            .clone()
            .map(|(handle, sid, _)| (handle, sid.clone()))
            .collect();
        if self.data_tracks.handles != handles {
            self.data_tracks.handles = handles;
            let named = received.map(|(handle, sid, publisher)| {
                self.ensure_sent(core, publisher);
                let track = PublishedDataTrack {
                    publisher_identity: publisher.identity.to_string(),
                    publisher_sid: publisher.sid.to_string(),
                    track_sid: sid.to_string(),
                };
                (handle.into(), track)
            });
            let sub_handles = named.collect();
            core.reply(Message::DataTrackSubscriberHandles(
                proto::DataTrackSubscriberHandles { sub_handles },
            ));
        }
    }

    /// Tells the publisher which of its data tracks it may pause.
    fn send_data_track_demand(&mut self, core: &mut Core) {
        // In these cases the session does not see each subscription, and a wrong pause would lose frames.
        let is_unknown = self.room.participants.len() > BATCH_ABOVE
            || !self.room.audience_nodes().is_empty()
            || !self.me.forwards.is_empty();
        let sent = std::mem::take(&mut self.data_tracks.demand);
        for (handle, track) in &self.me.data_tracks {
            let has_subscribers = is_unknown
                || self.room.participants.values().any(|one| {
                    // An automatic subscription is about to follow.
                    let known = one.data_subscriptions.get(&track.sid);
                    one.sid != self.me.sid
                        && known.map_or(one.wants_all_data, |known| known.handle.is_some())
                });
            if sent.get(&track.sid) != Some(&has_subscribers) {
                let update = proto::DataTrackDemandUpdate {
                    pub_handle: (*handle).into(),
                    has_subscribers,
                };
                core.reply(Message::DataTrackDemandUpdate(update));
            }
            self.data_tracks
                .demand
                .insert(track.sid.clone(), has_subscribers);
        }
    }
}

pub(super) fn unpublish(core: &mut Core, requested: proto::UnpublishDataTrackRequest) {
    let change = DataTrackChange::Unpublish(requested.pub_handle.try_into().unwrap_or(0));
    request_change(core, change, Request::UnpublishDataTrack(requested));
}

fn request_change(core: &mut Core, change: DataTrackChange, request: Request) {
    if !propose(
        core,
        change,
        Purpose::DataTrack(Some(Box::new(request.clone()))),
    ) {
        core.respond(
            0,
            Reason::LimitExceeded,
            "too many changes at once",
            Some(request),
        );
    }
}

fn subscribe(core: &mut Core, tracks: BTreeMap<TrackSid, (Identity, bool)>) {
    if tracks.is_empty() {
        return;
    }
    let request = core.ids.request();
    if let Some(Command::UpdateDataTracks { change, .. }) = core
        .proposals
        .waiting_mut(&Purpose::DataSubscriptions, request)
        && let DataTrackChange::Subscribe(waiting) = change
    {
        waiting.extend(tracks);
    } else {
        propose(
            core,
            DataTrackChange::Subscribe(tracks),
            Purpose::DataSubscriptions,
        );
    }
}

pub(super) fn propose(core: &mut Core, change: DataTrackChange, purpose: Purpose) -> bool {
    let room = core.room.clone();
    let identity = core.identity.clone();
    let sid = core.sid.clone();
    core.propose(
        Command::UpdateDataTracks {
            room,
            identity,
            sid,
            change,
        },
        purpose,
    )
}
