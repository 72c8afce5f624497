//! The rules that tie an ingress to the participant that publishes through it.

use std::sync::Arc;

use super::{Context, State};
use crate::catalog::{Entry, EntryKind, Value};
use crate::command::{Join, Rejection};
use crate::id::{EntryId, Identity, RoomName};
use crate::ingress::{Ingress, IngressSettings, id_of};
use crate::participant::{LeaveReason, Participant};
use crate::room::Room;
use crate::sealed::Sealed;
use crate::webhook::Notice;

impl State {
    /// Returns an ingress, unless it is deleted.
    #[must_use]
    pub fn ingress(&self, id: EntryId) -> Option<&Ingress> {
        self.entry(&EntryKind::Ingress.key(id))?.live()?.ingress()
    }

    /// Returns the room and the participant of an active ingress.
    #[must_use]
    pub fn publisher_of(&self, ingress: &Ingress) -> Option<(&Arc<Room>, &Arc<Participant>)> {
        let found = self.present(&ingress.settings.room, &ingress.settings.identity);
        found.ok().filter(|(_, one)| ingress.has(one))
    }

    /// Removes the publisher of `before`, unless the entry's new version admits it.
    pub(super) fn handle_ingress_change(
        &mut self,
        context: &mut Context<'_>,
        before: &Ingress,
        after: &Entry,
    ) {
        let IngressSettings { room, identity, .. } = &before.settings;
        if self.publisher_of(before).is_some() && !admits(after, room, identity) {
            self.remove_participant(context, room, identity, LeaveReason::ParticipantRemoved);
        }
    }

    /// Refuses a join whose ingress has changed since its node checked the stream key.
    pub(super) fn check_ingress(&self, join: &Join) -> Result<(), Rejection> {
        match id_of(join.kind, &join.attributes).and_then(|id| self.ingress_entry(&join.room, id)) {
            Some(entry) if !admits(entry, &join.room, &join.identity) => Err(
                Rejection::NotPermitted("the ingress has changed".to_owned()),
            ),
            _ => Ok(()),
        }
    }

    /// Looks up an ingress that a participant of `room` names. A token can name one of another project.
    fn ingress_entry(&self, room: &RoomName, id: EntryId) -> Option<&Arc<Entry>> {
        let entry = self.entry(&EntryKind::Ingress.key(id))?;
        room.is_in(&entry.value.project()).then_some(entry)
    }

    /// Returns the value of [`Participant::ingress`] for a join.
    pub(super) fn ingress_of(&self, join: &Join) -> Option<EntryId> {
        let id = id_of(join.kind, &join.attributes)?;
        self.all_read(15).then_some(id)
    }

    /// Returns the `ingress_started` or `ingress_ended` event that goes with a participant's event.
    pub(super) fn ingress_notice(&self, room: &RoomName, notice: &Notice) -> Option<Notice> {
        let (publisher, end) = match notice {
            Notice::Joined(one) => (one, None),
            Notice::Left(one, reason) => (one, Some(*reason)),
            _ => return None,
        };
        // A worker joins with signalling, and reports its streams itself.
        if publisher.has_signalling() {
            return None;
        }
        let known = self.ingress_entry(room, publisher.ingress.clone()?)?;
        let ingress = Box::new(Ingress {
            sealed: Sealed::default(),
            ..known.value.ingress()?.clone()
        });
        Some(Notice::Ingress(ingress, Arc::clone(publisher), end))
    }
}

/// Whether an encoder may publish as `identity` in `room`.
fn admits(entry: &Entry, room: &RoomName, identity: &Identity) -> bool {
    let Some(Value::Ingress(Ingress { settings, .. })) = entry.live() else {
        return false;
    };
    settings.is_enabled != Some(false) && settings.room == *room && settings.identity == *identity
}
