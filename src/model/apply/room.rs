//! Creates, updates and closes rooms.

use std::sync::Arc;

use super::served::shares;
use super::{Context, State, done};
use crate::command::{CreateRoom, Outcome, Rejection, Reply};
use crate::deadline::Due;
use crate::event::{Event, RoomEvent};
use crate::id::{Epoch, RoomName, Version};
use crate::limit;
use crate::participant::LeaveReason;
use crate::room::Room;

impl State {
    pub(super) fn create_room(
        &mut self,
        context: &mut Context<'_>,
        create: &CreateRoom,
    ) -> Result<Reply, Rejection> {
        if let Some(present) = self.rooms.get(&create.name) {
            return Ok(room_reply(present));
        }
        self.check_new_room(&create.name, create)?;
        self.add_room(context, &create.name, create);
        Ok(room_reply(self.room(&create.name)?))
    }

    pub(super) fn delete_room(
        &mut self,
        context: &mut Context<'_>,
        name: &RoomName,
    ) -> Result<Reply, Rejection> {
        self.room(name)?;
        Ok(done(self.close_room(
            context,
            name,
            LeaveReason::RoomDeleted,
        )))
    }

    pub(super) fn set_room_metadata(
        &mut self,
        context: &mut Context<'_>,
        name: &RoomName,
        metadata: &str,
    ) -> Result<Reply, Rejection> {
        limit::check_metadata(metadata)?;
        if self.room(name)?.metadata != metadata {
            let mut edit = self.edit(name, context.at);
            metadata.clone_into(&mut edit.room.metadata);
            edit.push(RoomEvent::Updated);
            edit.finish(context);
        }
        Ok(room_reply(self.room(name)?))
    }

    /// Checks the limits for a new room.
    pub(super) fn check_new_room(
        &self,
        name: &RoomName,
        create: &CreateRoom,
    ) -> Result<(), Rejection> {
        limit::check_room(name)?;
        limit::check_name("bytes of a room's sid", create.sid.as_str())?;
        limit::check_metadata(&create.metadata)?;
        limit::check_attributes(&create.options.tags)?;
        self.check_project_room(name)?;
        limit::check("rooms", self.rooms.len() + 1, limit::ROOMS_MAX)
    }

    /// Creates a room. The caller has run `check_new_room`.
    pub(super) fn add_room(
        &mut self,
        context: &mut Context<'_>,
        name: &RoomName,
        create: &CreateRoom,
    ) {
        let mut room = Room::new(
            name.clone(),
            create.sid.clone(),
            create.options.clone(),
            context.at.above(self.deleted_up_to(name)),
        );
        room.metadata.clone_from(&create.metadata);
        self.insert_room(context, room);
    }

    pub(super) fn insert_room(&mut self, context: &mut Context<'_>, mut room: Room) {
        let name = room.name.clone();
        room.version = Version(1);
        room.epoch_max = Epoch(self.revision.0);
        self.deadlines
            .change(Due::Room(name.clone()), None, room.close_at);
        let room = Arc::new(room);
        context.events.push(Event::Room {
            room: name.clone(),
            version: room.version,
            change: RoomEvent::Created(Arc::clone(&room)),
        });
        let before = self.rooms.insert(name, room);
        assert!(before.is_none(), "the room must not exist yet");
    }

    /// Removes all participants and deletes the room. Returns the room's last version.
    pub(super) fn close_room(
        &mut self,
        context: &mut Context<'_>,
        name: &RoomName,
        reason: LeaveReason,
    ) -> Version {
        let mut edit = self.edit(name, context.at);
        edit.close(reason);
        // Suppress `RoutesChanged`, because the `Closed` event implies that all relay routes are
        // removed.
        edit.routes_changed = false;
        let version = edit.finish(context);
        if let Some(room) = self.rooms.remove(name) {
            self.served.change(name, &shares(&room), &[]);
            self.regions.sources.remove(name);
            self.end_dispatches(context, &room);
            context.events.push(Event::Room {
                room: name.clone(),
                version,
                change: RoomEvent::Closed(room),
            });
        }
        version
    }
}

fn room_reply(room: &Arc<Room>) -> Reply {
    Reply {
        version: room.version,
        outcome: Outcome::Room(Arc::clone(room)),
    }
}
