//! Property tests with random commands: replicas agree, snapshots are complete, and the invariants
//! hold.

use proptest::prelude::*;

use super::*;
use crate::encoding::{decode_entry, decode_snapshot, encode_entry, encode_snapshot, state_hash};
use crate::routing;

const SOURCES: [Source; 3] = [Source::Camera, Source::Microphone, Source::ScreenShare];

fn rooms() -> impl Strategy<Value = RoomName> {
    prop::sample::select(vec!["r1", "r2"]).prop_map(RoomName::from)
}

fn identities() -> impl Strategy<Value = Identity> {
    prop::sample::select(vec!["a", "b", "c", "d"]).prop_map(Identity::from)
}

/// Generates two sids per identity, so that some commands are stale.
fn sids() -> impl Strategy<Value = ParticipantSid> {
    prop::sample::select(vec!["PA_1", "PA_2"]).prop_map(ParticipantSid::from)
}

fn track_sids() -> impl Strategy<Value = TrackSid> {
    (0u8..6).prop_map(|number| TrackSid(format!("TR_{number}")))
}

fn homes() -> impl Strategy<Value = NodeId> {
    (1u64..=4).prop_map(NodeId)
}

fn permissions() -> impl Strategy<Value = Permission> {
    let sources = prop::collection::btree_set(prop::sample::select(SOURCES.to_vec()), 0..2);
    (any::<[bool; 3]>(), sources).prop_map(|([subscribe, publish, agent], sources)| Permission {
        can_subscribe: subscribe,
        can_publish: publish,
        can_publish_sources: sources,
        agent,
        ..permission()
    })
}

fn joins() -> impl Strategy<Value = Command> {
    let target = (rooms(), identities(), sids(), homes());
    let options = (
        permissions(),
        any::<bool>(),
        any::<bool>(),
        0u32..4,
        0u64..3,
    );
    (target, options).prop_map(|((room, identity, sid, home), options)| {
        let (permission, auto_subscribe, may_create, max_participants, issued) = options;
        let mut join = join_of(room.name(), identity.as_str(), home.0);
        join.sid = sid;
        join.permission = permission;
        join.auto_subscribe = auto_subscribe;
        join.token_issued_at = UnixMillis(issued);
        if let Some(create) = &mut join.create {
            create.options.max_participants = max_participants;
        }
        if !may_create {
            join.create = None;
        }
        Command::Join(Box::new(join))
    })
}

fn published() -> impl Strategy<Value = Box<Track>> {
    (
        track_sids(),
        prop::sample::select(SOURCES.to_vec()),
        any::<bool>(),
    )
        .prop_map(|(sid, source, announced)| Box::new(track(sid.as_str(), source, announced)))
}

fn of_participants() -> impl Strategy<Value = Command> {
    let target = || (rooms(), identities());
    let session = || (rooms(), identities(), sids());
    prop_oneof![
        session().prop_map(|(room, identity, sid)| Command::Activate {
            room,
            identity,
            sid
        }),
        (
            target(),
            prop::option::of(sids()),
            prop::option::of(0u64..3)
        )
            .prop_map(|((room, identity), sid, revoke)| Command::Leave {
                room,
                identity,
                sid,
                reason: LeaveReason::ClientInitiated,
                revoke_before: revoke.map(UnixMillis),
                epoch: None
            }),
        (target(), sids(), 0u64..12).prop_map(|((room, identity), sid, epoch)| Command::Leave {
            room,
            identity,
            sid: Some(sid),
            epoch: Some(Epoch(epoch)),
            reason: LeaveReason::MediaFailure,
            revoke_before: None
        }),
        (target(), prop::option::of(permissions()), "[ab]{0,1}").prop_map(
            |((room, identity), permission, text)| Command::UpdateParticipant {
                room,
                identity,
                update: ParticipantUpdate {
                    is_from_api: Some(true),
                    attribute_bytes_max: None,
                    metadata: Some(text.clone()),
                    attributes: BTreeMap::from([("key".to_owned(), text)]),
                    permission,
                    ..ParticipantUpdate::default()
                },
            }
        ),
        (session(), published()).prop_map(|((room, identity, sid), track)| {
            Command::PublishTrack {
                room,
                identity,
                sid,
                track,
            }
        }),
        (session(), published()).prop_map(|((room, identity, sid), track)| {
            Command::UpdateTrack {
                room,
                identity,
                sid,
                track,
            }
        }),
        (target(), track_sids()).prop_map(|((room, identity), track)| Command::UnpublishTrack {
            room,
            identity,
            track,
        }),
        (session(), 0u8..3, 0usize..9).prop_map(|((room, identity, sid), key, length)| {
            Command::StoreDataBlob {
                room,
                identity,
                sid,
                key: vec![key],
                contents: vec![7; length].into(),
                bytes_max: 12,
            }
        }),
        (target(), track_sids(), any::<bool>()).prop_map(|((room, identity), track, muted)| {
            Command::SetTrackMuted {
                room,
                identity,
                track,
                muted,
            }
        }),
    ]
}

fn of_subscriptions() -> impl Strategy<Value = Command> {
    let target = || (rooms(), identities());
    let subscriptions = prop::collection::btree_map(track_sids(), any::<bool>(), 0..4);
    let tracks = prop::option::of(prop::collection::btree_set(track_sids(), 0..3));
    let allowed = prop::collection::btree_map(identities(), tracks, 0..3);
    prop_oneof![
        (target(), subscriptions).prop_map(|((room, identity), tracks)| {
            Command::UpdateSubscriptions {
                room,
                identity,
                tracks,
            }
        }),
        (target(), any::<bool>(), allowed).prop_map(
            |((room, identity), all_participants, allowed)| Command::SetSubscriptionPermission {
                room,
                identity,
                permission: SubscriptionPermission {
                    all_participants,
                    allowed,
                },
            }
        ),
    ]
}

fn states() -> impl Strategy<Value = NodeState> {
    prop::sample::select(vec![
        NodeState::Serving,
        NodeState::Draining,
        NodeState::Lost {
            cause: LossCause::Crashed,
        },
    ])
}

fn causes() -> impl Strategy<Value = LossCause> {
    prop::sample::select(LossCause::ALL.to_vec())
}

fn of_nodes_and_rooms() -> impl Strategy<Value = Command> {
    let boot = || (1u64..3).prop_map(BootId);
    let moves = (rooms(), identities(), sids(), 1u64..40, homes()).prop_map(
        |(room, identity, sid, epoch, home)| Rehome {
            room,
            identity,
            sid,
            epoch: Epoch(epoch),
            home,
        },
    );
    prop_oneof![
        2 => (homes(), boot()).prop_map(|(id, boot)| Command::PutNode(node(id.0, boot.0))),
        1 => (homes(), states()).prop_map(|(node, state)| Command::SetNodeState { node, state }),
        1 => homes().prop_map(|node| Command::RemoveNode { node }),
        3 => (homes(), boot(), causes()).prop_map(|(node, boot, cause)| Command::node_lost(node, boot, cause)),
        3 => (homes(), boot()).prop_map(|(id, boot)| Command::PutNode(crate::fixture::as_standby(node(id.0, boot.0)))),
        2 => (homes(), boot(), 0u32..3, causes()).prop_map(
            |(node, boot, returns, cause)| Command::NodeLost { node, boot, returns: Some(returns), cause }
        ),
        2 => (homes(), boot()).prop_map(|(node, boot)| Command::NodeReturns { node, boot }),
        1 => rooms().prop_map(|room| Command::CreateRoom(create(room.name()))),
        1 => (rooms(), 0u64..3, 0u64..3).prop_map(|(room, empty, left)| Command::PutRoom { create: create(room.name()), options: RoomOptions {
                empty_timeout_ms: empty * 10_000,
                departure_timeout_ms: left * 10_000,
                ..RoomOptions::default()
            }, setup: None }),
        1 => rooms().prop_map(|room| Command::DeleteRoom { room }),
        1 => (rooms(), "[ab]{0,1}")
            .prop_map(|(room, metadata)| Command::SetRoomMetadata { room, metadata }),
        1 => prop::collection::vec(moves, 0..40).prop_map(|moves| Command::Rehome { moves }),
        3 => (rooms(), homes(), any::<bool>())
            .prop_map(|(room, node, has_viewers)| Command::SetAudienceNode { room, node, has_viewers }),
        1 => Just(Command::Expire),
        1 => Just(Command::Noop),
    ]
}

/// Generates random commands for participants, subscriptions, nodes and rooms.
pub(super) fn commands() -> impl Strategy<Value = Command> {
    prop_oneof![
        4 => joins(),
        6 => of_participants(),
        3 => of_subscriptions(),
        2 => of_nodes_and_rooms(),
    ]
}

/// Generates a log with random time gaps, in which some entries are retries of earlier requests.
fn entries() -> impl Strategy<Value = Vec<LoggedCommand>> {
    let step = (commands(), 0u64..15_000, 0u8..12);
    prop::collection::vec(step, 1..120).prop_map(|steps| {
        let mut at = 1_000;
        let mut entries: Vec<LoggedCommand> = Vec::new();
        for (index, (command, pause, again)) in steps.into_iter().enumerate() {
            at += pause;
            let earlier = entries.len().checked_sub(1 + usize::from(again));
            let mut entry = LoggedCommand {
                at: UnixMillis(at),
                request: RequestId(index as u128),
                command,
                origin: None,
            };
            if let Some(earlier) = earlier
                && again < 2
            {
                entry.request = entries[earlier].request;
                entry.command = entries[earlier].command.clone();
            }
            entries.push(entry);
        }
        entries
    })
}

fn start() -> State {
    Replica::new().state
}

fn check_invariants(state: &State) {
    let mut deadlines = Vec::new();
    for room in state.rooms.values() {
        let is_occupied = room.participants.values().any(|one| one.needs_seat());
        let has_audience = !room.audience_nodes().is_empty();
        assert_eq!(room.close_at.is_none(), is_occupied || has_audience);
        let is_running = |id| state.node(id).is_some_and(|node| !node.state.is_lost());
        assert!(room.audience_nodes().iter().copied().all(is_running));
        let mut rebuilt = crate::participants::Participants::default();
        for participant in room.participants.values() {
            rebuilt.insert(participant.clone());
        }
        assert_eq!(room.participants, rebuilt, "the indexes match the records");
        assert_eq!(room.routes, routing::routes(room));
        deadlines.extend(room.close_at);
        let mut homes = BTreeMap::new();
        let mut published = 0;
        for (identity, participant) in room.participants.iter() {
            assert_eq!(*identity, participant.identity);
            assert!(state.nodes.contains_key(&participant.home));
            assert!(participant.epoch <= room.epoch_max);
            assert_eq!(
                participant.activate_by.is_some(),
                participant.state == ParticipantState::Joined
            );
            *homes.entry(participant.home).or_insert(0) += 1;
            deadlines.extend(participant.activate_by);
            for (sid, track) in &participant.tracks {
                assert_eq!(room.publishers.get(sid), Some(identity));
                assert_eq!(*sid, track.sid);
                let allowed = &participant.permission;
                assert!(allowed.may_publish(track.kind, track.source));
                published += 1;
            }
        }
        assert_eq!(room.homes, homes);
        assert_eq!(room.publishers.len(), published);
    }
    deadlines.extend(
        state
            .revocations
            .values()
            .map(|revocation| revocation.until),
    );
    deadlines.extend(
        state
            .regions
            .tombstones
            .values()
            .map(|tombstone| tombstone.until),
    );
    assert_eq!(state.next_deadline(), deadlines.into_iter().min());
}

/// Checks that each change to a room increases its version and emits an event. Data blobs and
/// subscription permissions may change without an event.
fn check_versions(before: &State, after: &State, entry: &LoggedCommand, applied: &Applied) {
    let with_events: BTreeSet<&RoomName> = applied
        .events
        .iter()
        .filter_map(|event| match event {
            Event::Room { room, .. } => Some(room),
            _ => None,
        })
        .collect();
    for (name, room) in &after.rooms {
        let Some(earlier) = before.rooms.get(name) else {
            assert!(with_events.contains(name));
            continue;
        };
        if earlier == room {
            assert!(!with_events.contains(name));
        } else {
            assert!(room.version > earlier.version);
            let silent = matches!(
                entry.command,
                Command::SetSubscriptionPermission { .. } | Command::StoreDataBlob { .. }
            );
            assert!(with_events.contains(name) || silent);
        }
    }
}

/// Returns the sid and tracks of every participant, which must survive a takeover.
fn present(state: &State) -> BTreeMap<(RoomName, Identity), (ParticipantSid, Vec<TrackSid>)> {
    let mut present = BTreeMap::new();
    for room in state.rooms.values() {
        for participant in room.participants.values() {
            let key = (room.name.clone(), participant.identity.clone());
            let tracks = participant.tracks.keys().cloned().collect();
            present.insert(key, (participant.sid.clone(), tracks));
        }
    }
    present
}

/// Checks the state after a node's loss, restart or removal. If another node is serving, every
/// participant must stay in its room and have a live home. Moved participants must have a higher
/// epoch.
fn check_takeover(before: &State, after: &State, entry: &LoggedCommand) {
    let node = match &entry.command {
        Command::NodeLost { node, .. } | Command::RemoveNode { node } => *node,
        Command::PutNode(node) => node.id,
        _ => return,
    };
    let others = |state: &State| {
        state
            .nodes
            .values()
            .any(|other| other.id != node && other.state == NodeState::Serving)
    };
    if others(before) || !matches!(entry.command, Command::RemoveNode { .. }) {
        assert_eq!(present(before), present(after));
    }
    for room in after.rooms.values() {
        for participant in room.participants.values() {
            let earlier = &before.rooms.get(&room.name).expect("there is no new room");
            let earlier = earlier.participants.get(&participant.identity);
            let earlier = earlier.expect("a takeover adds no participant");
            let moved = earlier.home != participant.home;
            assert!(!moved || earlier.home == node);
            assert!(!moved || participant.epoch > earlier.epoch);
            assert_ne!(participant.presence.standby, Some(participant.home));
            let expected = before.standby(earlier);
            assert!(!moved || Some(participant.home) == expected);
        }
        let is_lost = after
            .nodes
            .get(&node)
            .is_some_and(|node| node.state.is_lost());
        assert!(!(is_lost && others(after) && room.homes.contains_key(&node)));
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 192, ..ProptestConfig::default() })]

    #[test]
    fn random_commands_keep_replicas_identical_and_preserve_invariants(entries in entries()) {
        let mut one = start();
        let mut other = start();
        let mut sizes = crate::size::Sizes::default();
        for entry in &entries {
            let before = one.clone();
            let known = one.requests.cached(entry.request).is_some();
            let applied = one.apply(entry);
            let decoded = decode_entry(&encode_entry(entry)).expect("decodes");
            prop_assert_eq!(&decoded, entry);
            prop_assert_eq!(&applied, &other.apply(&decoded));
            check_invariants(&one);
            sizes.update(&before, &one);
            let mut whole = crate::size::Sizes::default();
            whole.update(&State::default(), &one);
            prop_assert_eq!(&sizes, &whole);
            check_versions(&before, &one, entry, &applied);
            if let Some(reply) = before.reply_if_noop(&entry.command)
                && !known
            {
                prop_assert_eq!(&applied.result, &Ok(reply));
                prop_assert_eq!(&one.rooms, &before.rooms);
            }
            if !known && applied.result.is_ok() {
                check_takeover(&before, &one, entry);
            }
            if known || applied.result.is_err() {
                prop_assert!(applied.events.is_empty());
                prop_assert_eq!(&one.rooms, &before.rooms);
                prop_assert_eq!(&one.nodes, &before.nodes);
                prop_assert_eq!(&one.revocations, &before.revocations);
            }
        }
        prop_assert_eq!(&one, &other);
        prop_assert_eq!(state_hash(&one), state_hash(&other));
    }

    #[test]
    fn raft_snapshot_plus_later_entries_yields_the_same_state_as_full_replay(entries in entries(), cut in any::<prop::sample::Index>()) {
        let cut = cut.index(entries.len());
        let mut whole = start();
        let mut snapshot = Vec::new();
        for (index, entry) in entries.iter().enumerate() {
            if index == cut {
                snapshot = encode_snapshot(&whole);
            }
            whole.apply(entry);
        }
        let mut resumed = decode_snapshot(&snapshot).expect("decodes");
        prop_assert_eq!(&encode_snapshot(&resumed), &snapshot);
        for entry in &entries[cut..] {
            resumed.apply(entry);
        }
        prop_assert_eq!(&resumed, &whole);
        prop_assert_eq!(state_hash(&resumed), state_hash(&whole));
        check_invariants(&resumed);
    }
}
