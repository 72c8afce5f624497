//! What a change keeps in memory as long as it is in the history ([`crate::feed`]).
//!
//! States share what is equal in them. A change replaces whole records, however little is new in
//! them, and the history keeps the old ones. So a mute of a participant with large metadata weighs
//! as much as that metadata.

use flotilla_model::State;
use flotilla_model::command::Command;
use flotilla_model::event::{Event, RoomEvent};
use flotilla_model::participant::Participant;

/// Bytes of an event with an ordinary record.
const EVENT: usize = 512;
/// Bytes of an entry in a map beside its text: the allocation of the text, and its place in a map that
/// is two thirds full.
const ENTRY: usize = 96;

/// Bytes that a change keeps in memory, those of its command aside. `state` is the one after it.
pub(crate) fn weight(state: &State, command: &Command, events: &[Event]) -> usize {
    let changed = events.iter().filter_map(|event| match event {
        Event::Room { change, .. } => record_of(change),
        _ => None,
    });
    // These change records of which no event tells.
    let unseen = match command {
        Command::UpdateSubscriptions { room, identity, .. }
        | Command::SetSubscriptionPermission { room, identity, .. }
        | Command::UpdateDataTracks { room, identity, .. }
        | Command::MoveParticipant { room, identity, .. }
        | Command::ForwardParticipant { room, identity, .. }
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
    events.len() * EVENT
        + room.map_or(0, |room| room.metadata.len())
        + unseen.map_or(0, |record| record_bytes(record))
        + changed.map(record_bytes).sum::<usize>()
}

/// Bytes of the parts of a record whose size a client chooses.
fn record_bytes(participant: &Participant) -> usize {
    let entries = |sizes: &mut dyn Iterator<Item = usize>| sizes.map(|size| ENTRY + size).sum();
    let attributes = participant.attributes.iter();
    let permitted = &participant.subscription_permission.allowed;
    let permitted_tracks = permitted.values().flatten().flatten();
    let explicit = participant.subscriptions.explicit.keys();
    let parts: [usize; 6] = [
        entries(&mut attributes.map(|(key, value)| key.len() + value.len())),
        entries(&mut permitted.keys().map(|identity| identity.as_str().len())),
        entries(&mut permitted_tracks.map(|track| track.as_str().len())),
        entries(&mut explicit.map(|track| track.as_str().len())),
        // The tracks and the contents of data blobs are shared by all copies of the record.
        entries(&mut participant.tracks.keys().map(|track| track.as_str().len())),
        entries(&mut participant.data_blobs.keys().map(Vec::len)),
    ];
    let other_entries = participant.data_tracks.len()
        + 2 * (participant.data_subscriptions.len() + participant.forwards.len());
    participant.metadata.len() + other_entries * ENTRY + parts.iter().sum::<usize>()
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

    /// Applies a command and weighs it.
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
    fn a_small_change_of_a_large_record_is_heavy() {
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
        assert!(light < 2 * EVENT, "{light}");
        let names = (0..1000).map(|n| (n.to_string().as_str().into(), None));
        let permission = Command::SetSubscriptionPermission {
            room: "r".into(),
            identity: "a".into(),
            permission: SubscriptionPermission {
                all_participants: false,
                allowed: names.collect(),
            },
        };
        let heavy = 1000 * ENTRY;
        assert!(apply(&mut state, 4, permission) > heavy);
        assert!(apply(&mut state, 5, rename("two")) > heavy);
    }
}
