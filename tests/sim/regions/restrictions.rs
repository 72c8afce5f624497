//! The invariant that a revocation or a deletion is never undone, once a region has accepted it.

use flotilla_control::fixture::regions::Site;
use flotilla_model::command::Command;
use flotilla_model::event::RoomEvent;
use flotilla_model::id::{Identity, RoomName, UnixMillis};

use super::invariants::CATCH_UP_TIME;
use super::{Ms, Simulation, Violation};

/// A revocation or a deletion that a region has accepted.
#[derive(Debug)]
pub(super) struct Restriction {
    room: RoomName,
    /// The identity of the revoked tokens, or `None` for a deletion.
    identity: Option<Identity>,
    /// It applies to tokens and rooms from before this time.
    before: UnixMillis,
    region: usize,
    at: Ms,
}

impl Restriction {
    /// Describes `command`, before the region `site` executes it.
    pub(super) fn of(command: &Command, site: &Site, (region, at): (usize, Ms)) -> Option<Self> {
        let room = command.room()?.clone();
        let before = match (command, site.state.rooms.get(&room)) {
            (Command::Leave { revoke_before, .. }, _) => (*revoke_before)?,
            (_, Some(deleted)) => deleted.created_at.after(1),
            (_, None) => site.clock,
        };
        Some(Self {
            room,
            identity: command.participant().map(|(_, identity)| identity.clone()),
            before,
            region,
            at,
        })
    }

    fn forbids(&self, room: &RoomName, identity: Option<&Identity>, from: UnixMillis) -> bool {
        self.room == *room && self.identity.as_ref() == identity && from < self.before
    }
}

impl Simulation {
    /// Checks that region `at` admits no revoked token and opens no deleted room, if it must know of that.
    pub(super) fn check_restrictions(
        &self,
        at: usize,
        room: &RoomName,
        event: &RoomEvent,
    ) -> Result<(), Violation> {
        let is_broken = |one: &&Restriction| match event {
            RoomEvent::ParticipantJoined(joined) => {
                let has_arrived =
                    self.now > one.at + CATCH_UP_TIME && self.is_steady(one.region, at);
                (one.region == at || has_arrived)
                    && one.forbids(room, Some(&joined.identity), joined.token_issued_at)
            }
            RoomEvent::Created(created) => {
                one.region == at && one.forbids(room, None, created.created_at)
            }
            _ => false,
        };
        let all = self.history.restrictions.iter();
        let broken = all.filter(|one| one.at < self.now).find(is_broken);
        self.check("restrictions", broken.is_none(), || {
            format!("r{at} undid {broken:?}")
        })
    }

    /// Checks at the end of a run that every region enforces every restriction.
    pub(super) fn check_restrictions_hold(&self) -> Result<(), Violation> {
        for (at, region) in self.regions.iter().enumerate() {
            let state = &region.site.state;
            let broken = self
                .history
                .restrictions
                .iter()
                .find(|one| match &one.identity {
                    Some(identity) => {
                        !state.is_revoked(&one.room, [identity], UnixMillis(one.before.0 - 1))
                    }
                    None => state
                        .rooms
                        .get(&one.room)
                        .is_some_and(|room| room.created_at < one.before),
                });
            self.check("restrictions", broken.is_none(), || {
                format!("r{at} lacks {broken:?}")
            })?;
        }
        Ok(())
    }
}
