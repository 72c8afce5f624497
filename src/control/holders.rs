//! Decides which other regions get a client or an API call, and to which of their nodes this node links.
//!
//! `node/api/holders.rs` and `node/regions.rs` perform the I/O. [`flotilla_model::holders`] has the terms.

use std::collections::BTreeSet;

use flotilla_model::State;
use flotilla_model::agent::AgentCommand;
use flotilla_model::command::Command;
use flotilla_model::holders::RoomHash;
use flotilla_model::id::{NodeId, Region, RoomName};

pub mod search;

/// Number of a region's nodes that must fail before this node takes the region for unreachable.
const CONTACTS_MAX: usize = 3;

/// Returns the regions that have those parts of a room that this region cannot import. They are the backup
/// regions of the holders that do not answer, because no region exports imported participants.
pub fn substitutes<'a>(
    state: &'a State,
    room: &RoomName,
    answers: impl Fn(&Region) -> bool,
) -> Vec<&'a Region> {
    let regions = &state.regions;
    let holders = regions.other_holders(RoomHash::of(room)).into_iter();
    let silent = holders.filter(|holder| !regions.has_part_of(holder, room) && !answers(holder));
    silent
        .flat_map(|holder| regions.backups(holder))
        .filter(|backup| Some(*backup) != regions.own_name())
        .collect()
}

/// Returns whether a room may exist, although no region for which `has_answered` is true has it.
///
/// A room has ended with its holder and that holder's backup region, once neither has the status `serving`.
pub fn is_out_of_reach(
    state: &State,
    room: &RoomName,
    has_answered: impl Fn(&Region) -> bool,
) -> bool {
    let regions = &state.regions;
    regions
        .other_holders(RoomHash::of(room))
        .into_iter()
        .any(|holder| {
            let copies = || regions.holder_and_backups(holder);
            !copies().any(|region| Some(region) == regions.own_name() || has_answered(region))
                && copies().any(|region| regions.serves(region))
        })
}

/// Returns the room that `command` changes, or `None` if it concerns the whole cluster.
#[must_use]
pub fn room_of<'a>(state: &'a State, command: &'a Command) -> Option<&'a RoomName> {
    if let Command::Agent(command) = command
        && let AgentCommand::UpdateJob(_, job, _) = &**command
    {
        return Some(&state.job(job)?.room.name);
    }
    command.room()
}

/// Returns the other replicas of a room, or all other regions for `None`.
#[must_use]
pub fn concerned(state: &State, room: Option<&RoomName>) -> BTreeSet<Region> {
    let replicas = room.map(|room| state.regions.replicas(RoomHash::of(room)));
    let others = state.regions.others().map(|(region, _)| region);
    others
        .filter(|region| replicas.as_ref().is_none_or(|all| all.contains(region)))
        .cloned()
        .collect()
}

/// Returns the nodes of `region` to which `node` sends its requests, best first. In regions of equal size, two
/// nodes are each other's first contact.
#[must_use]
pub fn contacts(state: &State, node: NodeId, region: &Region) -> Vec<NodeId> {
    let mut theirs: Vec<_> = state.nodes_in(region).collect();
    let position = state.nodes.keys().take_while(|id| **id < node).count();
    let first = position.checked_rem(theirs.len()).unwrap_or(0);
    theirs.rotate_left(first);
    theirs
        .into_iter()
        .filter(|one| !one.state.is_lost())
        .map(|one| one.id)
        .take(CONTACTS_MAX)
        .collect()
}

/// Returns the nodes of other regions to which `node` keeps a link, even if it sends them nothing.
///
/// These are one contact in each region, and further ones while that one is unreachable. A region with clients
/// in this region's rooms or copies gets all links, for relays and takeovers.
pub fn persistent_links(
    state: &State,
    node: NodeId,
    is_unreachable: impl Fn(NodeId) -> bool,
) -> Vec<NodeId> {
    let mut links = Vec::new();
    for (region, _) in state.regions.others() {
        if state.has_clients_in(region) {
            links.extend(state.nodes_in(region).map(|one| one.id));
            continue;
        }
        let mut contacts = contacts(state, node, region);
        if contacts
            .first()
            .is_some_and(|first| !is_unreachable(*first))
        {
            contacts.truncate(1);
        }
        links.extend(contacts);
    }
    links
}
