//! Applies changes to subscriptions and subscription permissions.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::participant::participant_reply;
use super::{Context, State};
use crate::command::{Rejection, Reply};
use crate::event::RoomEvent;
use crate::id::{Identity, RoomName, TrackSid};
use crate::limit;
use crate::participant::{Participant, Subscriptions};
use crate::permission::SubscriptionPermission;
use crate::room::Room;
use crate::routing::may_subscribe;

impl State {
    /// Stores the desired subscriptions, even if a track is not yet published or permitted. Only
    /// choices that differ from the participant's auto-subscribe default are stored.
    pub(super) fn update_subscriptions(
        &mut self,
        context: &mut Context<'_>,
        room: &RoomName,
        identity: &Identity,
        tracks: &BTreeMap<TrackSid, bool>,
    ) -> Result<Reply, Rejection> {
        let (present, participant) = self.present(room, identity)?;
        let (after, changed) = updated_subscriptions(present, &participant.subscriptions, tracks)?;
        if changed.is_empty() {
            return Ok(participant_reply(present.version, participant));
        }
        let mut edit = self.edit(room, context.at);
        let participant = edit.participant_unversioned(identity, |participant| {
            participant.subscriptions = after;
        });
        for track in &changed {
            edit.subscription_changed(identity, track);
        }
        edit.push(RoomEvent::SubscriptionsChanged {
            identity: identity.clone(),
        });
        Ok(participant_reply(edit.finish(context), &participant))
    }

    pub(super) fn set_subscription_permission(
        &mut self,
        context: &mut Context<'_>,
        room: &RoomName,
        identity: &Identity,
        permission: &SubscriptionPermission,
    ) -> Result<Reply, Rejection> {
        let (present, before) = self.present(room, identity)?;
        check_size(permission)?;
        if before.subscription_permission == *permission {
            return Ok(participant_reply(present.version, before));
        }
        let before = Arc::clone(before);
        let changed_at = self.access_change(context);
        let mut edit = self.edit(room, context.at);
        let after = edit.participant_unversioned(identity, |participant| {
            participant.subscription_permission = permission.clone();
            participant.access_changed_at = changed_at;
        });
        for change in permission_changes(edit.room, &before, &after) {
            edit.push(change);
        }
        edit.route_all_of(&after);
        Ok(participant_reply(edit.finish(context), &after))
    }
}

/// Returns the updated subscriptions and the tracks that changed. If there are more than
/// `SUBSCRIPTIONS_MAX` entries, drops the entries of tracks that are not published.
fn updated_subscriptions(
    room: &Room,
    before: &Subscriptions,
    tracks: &BTreeMap<TrackSid, bool>,
) -> Result<(Subscriptions, Vec<TrackSid>), Rejection> {
    let mut after = before.clone();
    let mut changed = Vec::new();
    for (track, wanted) in tracks {
        limit::check_name("bytes of a track's sid", track.as_str())?;
        let was = if *wanted == before.auto {
            after.explicit.remove(track).is_none()
        } else {
            after.explicit.insert(track.clone(), *wanted).is_some()
        };
        if !was {
            changed.push(track.clone());
        }
    }
    if after.explicit.len() > limit::SUBSCRIPTIONS_MAX {
        after
            .explicit
            .retain(|track, _| room.publishers.contains_key(track));
    }
    limit::check(
        "subscriptions",
        after.explicit.len(),
        limit::SUBSCRIPTIONS_MAX,
    )?;
    Ok((after, changed))
}

fn check_size(permission: &SubscriptionPermission) -> Result<(), Rejection> {
    let mut named = permission.allowed.len();
    for (identity, tracks) in &permission.allowed {
        limit::check_name("bytes of an identity", identity.as_str())?;
        for track in tracks.iter().flatten() {
            limit::check_name("bytes of a track's sid", track.as_str())?;
            named += 1;
        }
    }
    limit::check(
        "subscription permissions",
        named,
        limit::SUBSCRIPTION_PERMISSIONS_MAX,
    )
}

/// Returns the events for a changed subscription permission. Each affected subscriber gets one
/// event per changed track, then `SubscriptionsChanged`.
pub(super) fn permission_changes(
    room: &Room,
    before: &Participant,
    after: &Arc<Participant>,
) -> Vec<RoomEvent> {
    let mut changes = Vec::new();
    if room.audience.is_some() {
        changes.push(RoomEvent::SubscriptionPermissionSet(Arc::clone(after)));
    }
    for subscriber in room.participants.values() {
        if subscriber.identity == after.identity {
            continue;
        }
        let known = changes.len();
        for track in after.tracks.keys() {
            let allowed = may_subscribe(subscriber, after, track);
            if allowed != may_subscribe(subscriber, before, track) {
                changes.push(RoomEvent::SubscriptionPermissionChanged {
                    publisher: after.identity.clone(),
                    subscriber: subscriber.identity.clone(),
                    track: track.clone(),
                    allowed,
                });
            }
        }
        let mut data_tracks = after.data_tracks.values();
        if changes.len() > known
            || data_tracks.any(|track| {
                subscriber.data_handle(before, &track.sid)
                    != subscriber.data_handle(after, &track.sid)
            })
        {
            changes.push(RoomEvent::SubscriptionsChanged {
                identity: subscriber.identity.clone(),
            });
        }
    }
    changes
}
