//! Estimates the memory that a buffered state change retains ([`crate::feed`]).
//!
//! Successive states share unchanged data, but modifying a participant copies the whole participant
//! record. Muting a participant with large metadata therefore costs as much as that metadata.

use flotilla_model::State;
use flotilla_model::command::Command;
use flotilla_model::event::{Event, RoomEvent};
use flotilla_model::participant::Participant;
use flotilla_model::size::record_bytes;

/// Estimated size of a typical state change event, in bytes.
const EVENT_BYTES: usize = 512;

/// Estimates the bytes of memory that a buffered state change retains, excluding the command.
/// `state` is the state after the change.
pub(crate) fn weight(state: &State, command: &Command, events: &[Event]) -> usize {
    let changed = events.iter().filter_map(|event| match event {
        Event::Room { change, .. } => record_of(change),
        _ => None,
    });
    // These commands can modify a participant record that appears in no event, so look the record
    // up in the state.
    let unseen = match command {
        Command::UpdateSubscriptions { room, identity, .. }
        | Command::SetSubscriptionPermission { room, identity, .. }
        | Command::UpdateDataTracks { room, identity, .. }
        | Command::MoveParticipant { room, identity, .. }
        | Command::ForwardParticipant { room, identity, .. }
        | Command::SetCandidateProtocol { room, identity, .. }
        | Command::StoreDataBlob { room, identity, .. } => {
            let room = state.rooms.get(room);
            room.and_then(|room| room.participants.get(identity))
        }
        _ => None,
    };
    let room = events.iter().find_map(|event| match event {
        Event::Room { room, .. } => state.rooms.get(room),
        _ => None,
    });
    events.len() * EVENT_BYTES
        + room.map_or(0, |room| room.metadata.len())
        + unseen.map_or(0, |record| record_bytes(record))
        + changed.map(record_bytes).sum::<usize>()
}

fn record_of(change: &RoomEvent) -> Option<&Participant> {
    match change {
        RoomEvent::ParticipantJoined(participant)
        | RoomEvent::ParticipantUpdated { participant, .. }
        | RoomEvent::ParticipantMoved { participant, .. }
        | RoomEvent::ParticipantLeft { participant, .. } => Some(participant),
        RoomEvent::TrackPublished { publisher, .. }
        | RoomEvent::TrackUpdated { publisher, .. }
        | RoomEvent::TrackUnpublished { publisher, .. } => Some(publisher),
        RoomEvent::Created(_)
        | RoomEvent::Updated
        | RoomEvent::Closed(_)
        | RoomEvent::SubscriptionsChanged { .. }
        | RoomEvent::SubscriptionPermissionChanged { .. }
        | RoomEvent::SubscriptionPermissionSet(_)
        | RoomEvent::AudienceNodesChanged
        | RoomEvent::RoutesChanged => None,
    }
}

#[cfg(test)]
mod tests {
    use flotilla_model::command::{LoggedCommand, ParticipantUpdate};
    use flotilla_model::fixture::{join, node};
    use flotilla_model::id::{RequestId, UnixMillis};
    use flotilla_model::permission::SubscriptionPermission;

    use super::*;

    /// Applies a command and returns its estimated memory use.
    fn apply(state: &mut State, number: u128, command: Command) -> usize {
        let entry = LoggedCommand {
            at: UnixMillis(1),
            request: RequestId(number),
            command,
            origin: None,
        };
        let applied = state.apply(&entry);
        applied.result.expect("accepted");
        weight(state, &entry.command, &applied.events)
    }

    #[test]
    fn change_feed_memory_estimate_for_a_rename_counts_the_whole_copied_participant_record() {
        let mut state = State::default();
        apply(&mut state, 1, Command::PutNode(node(1)));
        apply(&mut state, 2, join("r", "a", 1));
        let rename = |name: &str| Command::UpdateParticipant {
            room: "r".into(),
            identity: "a".into(),
            update: ParticipantUpdate {
                name: Some(name.to_owned()),
                ..ParticipantUpdate::default()
            },
        };
        let light = apply(&mut state, 3, rename("one"));
        assert!(light < 2 * EVENT_BYTES, "{light}");
        let names = (0..1000).map(|n| (n.to_string().as_str().into(), None));
        let permission = Command::SetSubscriptionPermission {
            room: "r".into(),
            identity: "a".into(),
            permission: SubscriptionPermission {
                all_participants: false,
                allowed: names.collect(),
            },
        };
        let heavy = 1000 * 96;
        assert!(apply(&mut state, 4, permission) > heavy);
        assert!(apply(&mut state, 5, rename("two")) > heavy);
    }
}
