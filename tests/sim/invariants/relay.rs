//! Nodes relay a track exactly along the routes in the replicated state, and only while it has
//! remote subscribers. Source: `flotilla_model::routing`.

use std::collections::BTreeSet;

use flotilla_model::id::NodeId;

use super::Invariant;
use crate::observer::{Context, Fact};
use crate::world::World;

/// Checks at the end of the run that the engines' relays match the routes in the replicated state.
#[derive(Default)]
pub struct RelaysMatchRoutes;

impl Invariant for RelaysMatchRoutes {
    fn name(&self) -> &'static str {
        "relay-needed"
    }

    fn observe(&mut self, _context: &Context, fact: &Fact<'_>) -> Result<(), String> {
        match fact {
            Fact::Relayed { from, to, track } if from == to => {
                Err(format!("node {from} relays {track} to itself"))
            }
            _ => Ok(()),
        }
    }

    fn end(&mut self, world: &World) -> Result<(), String> {
        for node in world.nodes.values() {
            let Some(process) = &node.process else {
                continue;
            };
            let own = NodeId(node.id);
            let mut outgoing = BTreeSet::new();
            let mut incoming = BTreeSet::new();
            for room in process.fed_state.rooms.values() {
                for (track, routes) in room.routes.iter() {
                    for route in routes {
                        if route.from == own {
                            outgoing.insert((track.clone(), route.to));
                        } else if route.to == own {
                            incoming.insert((track.clone(), route.from, route.epoch));
                        }
                    }
                }
            }
            let engine = &process.engine;
            let sends: BTreeSet<_> = engine
                .outgoing
                .iter()
                .flat_map(|(track, nodes)| nodes.iter().map(|node| (track.clone(), *node)))
                .collect();
            if sends != outgoing {
                let sends = sends.len();
                let wanted = outgoing.len();
                return Err(format!(
                    "node {} relays {sends} tracks, expected {wanted}",
                    node.id
                ));
            }
            let expects: BTreeSet<_> = engine
                .incoming
                .iter()
                .map(|(track, (from, epoch))| (track.clone(), *from, *epoch))
                .collect();
            if !incoming.is_subset(&expects) {
                return Err(format!(
                    "node {} lacks an incoming relay for a routed track",
                    node.id
                ));
            }
        }
        Ok(())
    }
}
