//! At the end of a run, every participant's home is a live node that runs the participant's
//! session. Source: `flotilla_model::routing`.

use super::Invariant;
use crate::observer::{Context, Fact};
use crate::world::World;

/// Checks at the end of the run that each participant's home is alive and runs its session.
#[derive(Default)]
pub struct LiveHomes;

impl Invariant for LiveHomes {
    fn name(&self) -> &'static str {
        "homes"
    }

    fn observe(&mut self, _context: &Context, _fact: &Fact<'_>) -> Result<(), String> {
        Ok(())
    }

    fn end(&mut self, world: &World) -> Result<(), String> {
        let newest = world
            .nodes
            .values()
            .max_by_key(|node| node.replica.applied());
        let Some(state) = newest.map(|node| node.replica.state()) else {
            return Ok(());
        };
        for room in state.rooms.values() {
            for participant in room.participants.values() {
                let home = participant.home;
                let record = state.nodes.get(&home);
                if record.is_none_or(|record| record.state.is_lost()) {
                    return Err(format!(
                        "{} has the lost node {home} as its home",
                        participant.sid
                    ));
                }
                let process = world
                    .nodes
                    .get(&home.0)
                    .and_then(|node| node.process.as_ref());
                let has = process
                    .is_some_and(|process| process.rooms.has_session(&room.name, &participant.sid));
                if !has {
                    return Err(format!(
                        "{} has no session at its home {home}",
                        participant.sid
                    ));
                }
            }
        }
        Ok(())
    }
}
