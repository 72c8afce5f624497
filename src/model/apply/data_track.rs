//! Publishes and unpublishes data tracks, and assigns the 16-bit handles that identify them in
//! packets to subscribers.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::{Context, State, done};
use crate::command::{Rejection, Reply};
use crate::data_track::{DataSubscription, DataTrackChange};
use crate::event::RoomEvent;
use crate::id::{Identity, ParticipantSid, RoomName, TrackSid};
use crate::limit;
use crate::participant::Participant;
use crate::room::Room;

impl State {
    pub(super) fn update_data_tracks(
        &mut self,
        context: &mut Context<'_>,
        name: &RoomName,
        (identity, sid): (&Identity, &ParticipantSid),
        change: &DataTrackChange,
    ) -> Result<Reply, Rejection> {
        let (room, before) = self.session(name, identity, sid)?;
        let mut after = Participant::clone(before);
        let before = Arc::clone(before);
        match change {
            DataTrackChange::Publish(handle, track, tracks_max) => {
                if !before.permission.can_publish_data {
                    return Err(Rejection::NotPermitted("may not publish data".to_owned()));
                }
                limit::check(
                    "bytes of a data track",
                    track.info.len() + track.name.len(),
                    limit::DATA_TRACK_BYTES_MAX,
                )?;
                limit::check(
                    "data tracks",
                    after.data_tracks.len() + 1,
                    limit::configured(*tracks_max, limit::TRACKS_MAX),
                )?;
                if after
                    .data_tracks
                    .iter()
                    .any(|(other, known)| other == handle || known.name == track.name)
                {
                    return Err(Rejection::TrackExists);
                }
                after.data_tracks.insert(*handle, Arc::clone(track));
            }
            DataTrackChange::Unpublish(handle) => {
                _ = after
                    .data_tracks
                    .remove(handle)
                    .ok_or(Rejection::TrackNotFound)?
            }
            DataTrackChange::Subscribe(tracks) => subscribe(room, &mut after, tracks)?,
            DataTrackChange::SubscribeAll => after.wants_all_data = true,
        }
        let mut edit = self.edit(name, context.at);
        if after.data_tracks == before.data_tracks {
            edit.participant_unversioned(identity, |one| *one = after);
            edit.push(RoomEvent::SubscriptionsChanged {
                identity: identity.clone(),
            });
        } else {
            let participant = edit.participant(identity, |one| one.data_tracks = after.data_tracks);
            edit.push(RoomEvent::ParticipantUpdated {
                participant,
                before,
            });
        }
        Ok(done(edit.finish(context)))
    }
}

/// Updates data track subscriptions. Even a repeated request gets a new track handle, because SDKs
/// wait for one in response.
fn subscribe(
    room: &Room,
    subscriber: &mut Participant,
    tracks: &BTreeMap<TrackSid, (Identity, bool)>,
) -> Result<(), Rejection> {
    let exists = |publisher: &Identity, sid: &TrackSid| {
        room.participants
            .get(publisher)
            .is_some_and(|one| one.has_data_track(sid))
    };
    let all = &mut subscriber.data_subscriptions;
    let used: BTreeSet<_> = all.values().filter_map(|known| known.handle).collect();
    all.retain(|sid, known| exists(&known.publisher, sid));
    let mut free = (subscriber.last_data_handle..=u16::MAX)
        .skip(1)
        .chain(1..=subscriber.last_data_handle)
        .filter(|handle| !used.contains(handle));
    for (sid, (publisher, is_wanted)) in tracks
        .iter()
        .filter(|(sid, (publisher, _))| exists(publisher, sid))
    {
        let handle = is_wanted.then(|| free.next()).flatten();
        subscriber.last_data_handle = handle.unwrap_or(subscriber.last_data_handle);
        all.insert(
            sid.clone(),
            DataSubscription {
                publisher: publisher.clone(),
                handle,
            },
        );
    }
    limit::check("subscriptions", all.len(), limit::SUBSCRIPTIONS_MAX)
}
