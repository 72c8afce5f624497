//! Converts state changes into webhook events, and queues them in the outbox.
//!
//! A participant's events are queued in the region of its home. Track events come between the
//! publisher's `participant_joined` and `participant_left`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::{Context, State, done};
use crate::command::{Command, Rejection, Reply};
use crate::event::{Event, RoomEvent};
use crate::holders::RoomHash;
use crate::id::{Identity, ParticipantSid, ProjectId, RoomName, UnixMillis, Version};
use crate::limit;
use crate::participant::{Participant, ParticipantState};
use crate::region::RegionCommand;
use crate::room::Room;
use crate::track::Track;
use crate::webhook::{Notice, QueuedEvent, Webhook, WebhookCommand};

impl State {
    pub(super) fn run_webhook(&mut self, command: &WebhookCommand) -> Result<Reply, Rejection> {
        match command {
            WebhookCommand::Configure(node, webhooks) => {
                limit::check_webhooks(webhooks)?;
                self.nodes.get(node).ok_or(Rejection::NodeNotFound)?;
                self.outbox.configure(*node, webhooks);
            }
            WebhookCommand::Confirm(receiver, numbers) => self.outbox.remove(receiver, numbers),
            WebhookCommand::Refuse(receiver, events) => {
                for (number, reason) in events {
                    self.outbox.refuse(receiver, *number, reason);
                }
            }
            WebhookCommand::Resend(numbers) => {
                for number in numbers {
                    self.outbox.resend(*number);
                }
            }
        }
        Ok(done(Version(0)))
    }

    /// Adds webhooks to a room, and returns true if the set changed. The result is independent of
    /// order, so regions converge.
    pub(super) fn add_room_webhooks(&mut self, name: &RoomName, more: &BTreeSet<Webhook>) -> bool {
        let Some(room) = self.rooms.get_mut(name) else {
            return false;
        };
        let all = room
            .services
            .webhooks
            .union(more)
            .take(limit::WEBHOOKS_MAX)
            .cloned()
            .collect();
        let is_change = room.services.webhooks != all;
        if is_change {
            Arc::make_mut(room).services.webhooks = all;
        }
        is_change
    }

    /// Queues the webhook events of a successful command.
    pub(super) fn queue_webhooks(&mut self, context: &Context<'_>, command: &Command) {
        let mut rooms = BTreeMap::new();
        let mut note = |state: &Self, room: Option<&Arc<Room>>| {
            let is_watched = |room: &&Arc<Room>| {
                !state.outbox.configured.is_empty()
                    || !room.services.webhooks.is_empty()
                    || state.webhooks_in(&room.name.project()).next().is_some()
            };
            rooms.extend(
                room.filter(is_watched)
                    .map(|room| (room.name.clone(), (Arc::clone(room), Vec::new()))),
            );
        };
        for event in &*context.events {
            match event {
                Event::Room {
                    change: RoomEvent::Closed(room),
                    ..
                } => note(self, Some(room)),
                Event::Room { room, .. } => note(self, self.rooms.get(room)),
                Event::NodeRemoved(node) => self.outbox.configure(*node, &BTreeSet::new()),
                Event::NodeChanged(_) => {}
            }
        }
        for (room, _) in &context.jobs {
            note(self, self.rooms.get(room));
        }
        for event in &*context.events {
            if let Event::Room { room, change, .. } = event
                && let Some((_, notices)) = rooms.get_mut(room)
            {
                let caused = self.notices(context, command, room, change);
                let of_ingress = caused.iter().find_map(|one| self.ingress_notice(room, one));
                notices.extend(caused.into_iter().chain(of_ingress));
            }
        }
        for (room, job) in &context.jobs {
            if let Some((_, notices)) = rooms.get_mut(room) {
                notices.push(Notice::Job(Box::new(job.clone())));
            }
        }
        for (room, mut notices) in rooms
            .into_values()
            .filter(|(_, notices)| !notices.is_empty())
        {
            notices
                .sort_by_key(|notice| matches!(notice, Notice::RoomDeleted | Notice::RoomExpired));
            self.queue(context.at, &room, &notices);
        }
    }

    fn notices(
        &self,
        context: &Context<'_>,
        command: &Command,
        room: &RoomName,
        change: &RoomEvent,
    ) -> Vec<Notice> {
        // Some events occur independently in each replica of the room. To avoid duplicates, only the region
        // that `home_region` selects queues them.
        let is_home = || {
            self.home_region(room).is_none_or(|home| {
                Some(home) == self.regions.own_name() || self.regions.is_silent(home)
            })
        };
        // A holder that is out of service still withdraws its room, perhaps before the copy expires.
        let posts_expiry = || match self.regions.holders(RoomHash::of(room)).first() {
            Some(oldest) if !self.regions.is_silent(oldest) => {
                Some(*oldest) == self.regions.own_name()
            }
            _ => is_home(),
        };
        let is_reported = |one: &Participant| {
            one.presence.imported_from.is_none() && one.state == ParticipantState::Active
        };
        match change {
            RoomEvent::Created(_) if !matches!(command, Command::Region(_)) => {
                vec![Notice::RoomStarted]
            }
            RoomEvent::Closed(_) if matches!(command, Command::DeleteRoom { .. }) => {
                vec![Notice::RoomDeleted]
            }
            RoomEvent::Closed(_) if !self.is_active(&room.project()) && posts_expiry() => {
                vec![Notice::RoomDeleted]
            }
            RoomEvent::Closed(_) if *command == Command::Expire && posts_expiry() => {
                vec![Notice::RoomExpired]
            }
            // This arm matches only participants forwarded from another room, which are already
            // active when they join. Their tracks get separate events.
            RoomEvent::ParticipantJoined(one)
                if is_reported(one) && !matches!(command, Command::Promote { .. }) =>
            {
                vec![Notice::Joined(for_event(one))]
            }
            RoomEvent::ParticipantUpdated {
                participant: one,
                before,
            } if is_reported(one) && before.state != one.state => [
                vec![Notice::Joined(for_event(one))],
                of_tracks(one, one.tracks.values(), Notice::Published),
            ]
            .concat(),
            RoomEvent::ParticipantLeft {
                participant: one,
                reason,
            } => {
                let is_evicted = matches!(command, Command::Region(command) if matches!(**command, RegionCommand::Evict(_)));
                let is_ours = one.presence.imported_from.as_ref().is_none_or(|from| {
                    !self.regions.serves(from)
                        && (is_evicted || self.regions.is_silent(from))
                        && is_home()
                });
                if !is_ours {
                    Vec::new()
                } else if context.aborted.contains(&one.sid) {
                    vec![Notice::Aborted(for_event(one), *reason)]
                } else {
                    [
                        of_tracks(one, one.tracks.values(), Notice::Unpublished),
                        vec![Notice::Left(for_event(one), *reason)],
                    ]
                    .concat()
                }
            }
            RoomEvent::TrackUpdated { before, .. } if before.announced => Vec::new(),
            RoomEvent::TrackPublished { publisher, track }
            | RoomEvent::TrackUpdated {
                publisher, track, ..
            } if is_reported(publisher) => of_tracks(publisher, [track], Notice::Published),
            RoomEvent::TrackUnpublished { publisher, track } if is_reported(publisher) => {
                of_tracks(publisher, [track], Notice::Unpublished)
            }
            _ => Vec::new(),
        }
    }

    /// Returns the webhooks that get a room's events: those of its project, and its own.
    #[must_use]
    pub fn webhooks_of(&self, room: &Room) -> BTreeSet<Webhook> {
        self.webhooks_for(&room.name.project(), &room.services.webhooks)
    }

    /// Returns a project's webhooks, and `more`. Those in the nodes' configuration are the default project's.
    pub(super) fn webhooks_for(
        &self,
        project: &ProjectId,
        more: &BTreeSet<Webhook>,
    ) -> BTreeSet<Webhook> {
        if self.deletion_of(project).is_some() {
            return BTreeSet::new();
        }
        let added = self.webhooks_in(project).map(|one| &one.webhook);
        let mut all = BTreeSet::from_iter(added.chain(more));
        if project.is_default() {
            all.extend(self.outbox.configured.values().flat_map(|all| &**all));
        }
        all.into_iter().map(|one| one.within(project)).collect()
    }

    fn queue(&mut self, at: UnixMillis, room: &Room, notices: &[Notice]) {
        let webhooks = self.webhooks_of(room);
        let mut summary = room.summary(0);
        // The events are part of the state, so all replicas must count alike.
        if let Some(details) = &mut summary.details
            && !webhooks.is_empty()
            && !self.all_read(19)
        {
            details.participants = room.participants.counts().seats;
            details.publishers = room.participants.counts().publishers;
        }
        let name_only = summary.name_only();
        for notice in notices {
            let wanting = webhooks
                .iter()
                .filter(|webhook| webhook.wants(notice.name()));
            let receivers: BTreeMap<_, _> = wanting
                .map(|webhook| (&webhook.receiver, webhook.has_full_room))
                .collect();
            for (receiver, has_full_room) in receivers {
                let is_short = self.outbox.is_near_quota(receiver, &room.name)
                    || !has_full_room
                        && matches!(notice, Notice::Published(..) | Notice::Unpublished(..));
                self.outbox.push(
                    receiver,
                    QueuedEvent::new(at, if is_short { &name_only } else { &summary }, notice),
                );
            }
        }
    }
}

fn of_tracks<'a>(
    publisher: &Participant,
    tracks: impl IntoIterator<Item = &'a Arc<Track>>,
    notice: fn(Identity, ParticipantSid, Arc<Track>) -> Notice,
) -> Vec<Notice> {
    let announced = tracks.into_iter().filter(|track| track.announced);
    announced
        .map(|track| {
            notice(
                publisher.identity.clone(),
                publisher.sid.clone(),
                Arc::clone(track),
            )
        })
        .collect()
}

/// Returns the participant without the large fields that webhooks omit, to save space in the
/// outbox.
fn for_event(participant: &Arc<Participant>) -> Arc<Participant> {
    let mut participant = Arc::clone(participant);
    if !participant.data_blobs.is_empty() || !participant.data_subscriptions.is_empty() {
        let copy = Arc::make_mut(&mut participant);
        copy.data_blobs.clear();
        copy.data_subscriptions.clear();
    }
    participant
}
