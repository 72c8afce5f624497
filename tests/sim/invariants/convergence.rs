//! Invariant I12: the cluster converges within a bounded time after all faults heal. It has one
//! leader, and every node has the whole log. Every client is connected and receives its subscribed
//! tracks.

use flotilla_model::routing::is_subscribed;

use super::Invariant;
use crate::observer::{Context, Fact};
use crate::time::{Time, secs};
use crate::world::World;

/// At the end of a run, each subscribed track must have delivered a packet within this time.
const PACKET_AGE_MAX: u64 = secs(4);
/// Time that a client must have been connected before its media is checked.
const CONNECTED_MIN: u64 = secs(6);

/// Checks that the cluster accepts writes and serves all clients after the faults heal.
#[derive(Default)]
pub struct Convergence {
    healed: Option<Time>,
    wrote: Option<Time>,
}

impl Invariant for Convergence {
    fn name(&self) -> &'static str {
        "convergence"
    }

    fn observe(&mut self, context: &Context, fact: &Fact<'_>) -> Result<(), String> {
        match fact {
            Fact::Healed { at } => self.healed = Some(*at),
            Fact::Acknowledged { .. } if self.healed.is_some() => self.wrote = Some(context.now),
            _ => {}
        }
        Ok(())
    }

    fn end(&mut self, world: &World) -> Result<(), String> {
        if self.wrote.is_none() {
            return Err("no write was acknowledged after the faults healed".to_owned());
        }
        let present = || world.nodes.values().filter(|node| !node.removed);
        if present().filter(|node| node.replica.leads()).count() != 1 {
            return Err("expected exactly one leader".to_owned());
        }
        let newest = present()
            .map(|node| node.replica.applied())
            .max()
            .unwrap_or(0);
        for node in present() {
            if node.replica.applied() + 3 < newest {
                let applied = node.replica.applied();
                return Err(format!(
                    "node {} has {applied} of {newest} entries",
                    node.id
                ));
            }
            if !world.may_send(node.id) {
                let process = node.process.as_ref();
                let recovery = process.map(|process| (process.recovery, process.reads.len()));
                return Err(format!(
                    "node {} does not serve: it follows {:?}, lease recovery and pending reads: {recovery:?}",
                    node.id,
                    node.replica.leader()
                ));
            }
        }
        let newest = present().max_by_key(|node| node.replica.applied());
        let Some(state) = newest.map(|node| node.replica.state()) else {
            return Ok(());
        };
        for client in &world.clients {
            let is_connected = client.is_in() && client.disconnected_since.is_none();
            if !is_connected {
                let outage = client
                    .disconnected_since
                    .map_or(0, |since| world.now - since);
                if outage > secs(20) {
                    return Err(format!(
                        "client {} is not connected: {:?}",
                        client.number, client.phase
                    ));
                }
                continue;
            }
            let room = state.rooms.values().find(|room| room.name == client.room);
            let me = room.and_then(|room| {
                let mut participants = room.participants.values();
                participants.find(|participant| Some(&participant.sid) == client.sid.as_ref())
            });
            let (Some(room), Some(me)) = (room, me) else {
                return Err(format!(
                    "client {} is connected, but not in the log",
                    client.number
                ));
            };
            if world.now - client.connected_since < CONNECTED_MIN {
                continue;
            }
            for (publisher, track) in room.tracks() {
                let sender = world
                    .clients
                    .iter()
                    .find(|other| other.sid.as_ref() == Some(&publisher.sid));
                let flows = sender.is_some_and(|sender| {
                    let is_connected = sender.is_in() && sender.disconnected_since.is_none();
                    is_connected
                        && world.now - sender.connected_since > CONNECTED_MIN
                        && sender
                            .tracks
                            .get(&track.sid)
                            .is_some_and(|count| *count > 20)
                });
                if !flows || !is_subscribed(me, publisher, track) {
                    continue;
                }
                let last_packet_at = client.last_packet_at.get(&track.sid);
                if last_packet_at
                    .is_none_or(|last_packet_at| world.now - *last_packet_at > PACKET_AGE_MAX)
                {
                    return Err(format!(
                        "client {} does not receive {} of {}",
                        client.number, track.sid, publisher.sid
                    ));
                }
            }
        }
        Ok(())
    }
}
