//! Tests of the replies, events and state changes of individual commands.

mod audience;
mod budget;
mod formats;
mod nodes;
mod operations;
mod owners;
mod projects;
mod property;
mod revocations;
mod routes;
mod services;
mod tracks;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::State;
use crate::apply::Applied;
use crate::cluster::{LivenessEpoch, LossCause, Node, NodeState};
use crate::command::{
    Command, CreateRoom, LoggedCommand, Origin, Outcome, ParticipantUpdate, Rehome, Rejection,
    Reply,
};
use crate::event::{Event, RoomEvent};
use crate::fixture::services::activate;
use crate::fixture::{self, create, join, join_of, leave, permission};
use crate::id::{
    BootId, Epoch, Identity, NodeId, ParticipantSid, RequestId, RoomName, TrackSid, UnixMillis,
    Version,
};
use crate::limit;
use crate::participant::{LeaveReason, Participant, ParticipantState};
use crate::permission::{Permission, SubscriptionPermission};
use crate::room::{Room, RoomOptions};
use crate::track::{Kind, Source, Track};

/// A state machine with a test clock and a request id counter.
pub(crate) struct Replica {
    pub(crate) state: State,
    now: u64,
    request: u128,
}

impl Replica {
    /// A state with nodes 1 to 3.
    pub(crate) fn new() -> Self {
        let mut replica = Self {
            state: State::default(),
            now: 1_000_000,
            request: 0,
        };
        for id in 1..=3 {
            replica.done(Command::PutNode(node(id, 1)));
        }
        replica
    }

    fn entry(&mut self, command: Command) -> LoggedCommand {
        self.request += 1;
        LoggedCommand {
            at: UnixMillis(self.now),
            request: RequestId(self.request),
            command,
            origin: None,
        }
    }

    fn apply(&mut self, command: Command) -> Applied {
        let entry = self.entry(command);
        self.state.apply(&entry)
    }

    pub(crate) fn done(&mut self, command: Command) -> (Reply, Vec<Event>) {
        let applied = self.apply(command);
        (applied.result.expect("is accepted"), applied.events)
    }

    fn refused(&mut self, command: Command) -> Rejection {
        let applied = self.apply(command);
        assert_eq!(applied.events, []);
        applied.result.expect_err("is refused")
    }

    fn advance_ms(&mut self, milliseconds: u64) {
        self.now += milliseconds;
    }

    fn room(&self, name: &str) -> &Arc<Room> {
        self.state.rooms.get(&RoomName::from(name)).expect("exists")
    }

    fn participant(&self, room: &str, identity: &str) -> &Arc<Participant> {
        let identity = Identity::from(identity);
        self.room(room)
            .participants
            .get(&identity)
            .expect("is in the room")
    }
}

pub(crate) fn node(id: u64, boot: u64) -> Node {
    Node {
        boot: BootId(boot),
        ..fixture::node(id)
    }
}

pub(crate) fn track(sid: &str, source: Source, announced: bool) -> Track {
    Track {
        source,
        announced,
        ..fixture::track(sid)
    }
}

pub(crate) fn publish(room: &str, identity: &str, sid: &str, source: Source) -> Command {
    let mut track = track(sid, source, true);
    if source == Source::Microphone {
        track.kind = Kind::Audio;
    }
    fixture::publish(room, identity, track)
}

fn permit(room: &str, identity: &str, permission: Permission) -> Command {
    Command::UpdateParticipant {
        room: room.into(),
        identity: identity.into(),
        update: ParticipantUpdate {
            permission: Some(permission),
            ..ParticipantUpdate::default()
        },
    }
}

/// Formats each event as a short string for assertions.
fn describe(events: &[Event]) -> Vec<String> {
    let describe_one = |event: &Event| match event {
        Event::NodeChanged(node) => format!("node {node} changed"),
        Event::NodeRemoved(node) => format!("node {node} removed"),
        Event::Room { change, .. } => match change {
            RoomEvent::Created(_) => "created".to_owned(),
            RoomEvent::Updated => "updated".to_owned(),
            RoomEvent::Closed(_) => "closed".to_owned(),
            RoomEvent::ParticipantJoined(p) => format!("{} joined", p.identity),
            RoomEvent::ParticipantUpdated { participant, .. } => {
                format!("{} updated", participant.identity)
            }
            RoomEvent::ParticipantLeft {
                participant,
                reason,
            } => format!("{} left: {reason:?}", participant.identity),
            RoomEvent::ParticipantMoved { participant: p, .. } => {
                format!("{} moved to {}", p.identity, p.home)
            }
            RoomEvent::TrackPublished { track, .. } => format!("{} published", track.sid),
            RoomEvent::TrackUpdated { track, .. } => format!("{} changed", track.sid),
            RoomEvent::TrackUnpublished { track, .. } => format!("{} unpublished", track.sid),
            RoomEvent::SubscriptionsChanged { identity } => {
                format!("{identity} subscriptions changed")
            }
            RoomEvent::SubscriptionPermissionChanged {
                subscriber,
                track,
                allowed,
                ..
            } => format!("{subscriber} may have {track}: {allowed}"),
            RoomEvent::SubscriptionPermissionSet(p) => format!("{} set permissions", p.identity),
            RoomEvent::AudienceNodesChanged => "audience nodes".to_owned(),
            RoomEvent::RoutesChanged => "routes".to_owned(),
        },
    };
    events.iter().map(describe_one).collect()
}

#[test]
fn first_join_creates_and_returns_the_room() {
    let mut replica = Replica::new();
    let (reply, events) = replica.done(join("r", "a", 1));
    assert_eq!(describe(&events), ["created", "a joined"]);
    let Outcome::Joined { room, participant } = reply.outcome else {
        panic!("a join is answered with the room");
    };
    assert!(Arc::ptr_eq(&room, replica.room("r")));
    assert_eq!(room.version, reply.version);
    assert_eq!(room.close_at, None);
    assert_eq!(participant.state, ParticipantState::Joined);
    assert_eq!(participant.epoch, room.epoch_max);
    let mut refused = join_of("other", "a", 1);
    refused.create = None;
    let refused = replica.refused(Command::Join(Box::new(refused)));
    assert_eq!(refused, Rejection::RoomNotFound);
    assert_eq!(replica.refused(join("r", "b", 9)), Rejection::NodeNotFound);
}

#[test]
fn join_with_the_same_identity_replaces_the_session() {
    let mut replica = Replica::new();
    replica.done(join("r", "a", 1));
    replica.done(publish("r", "a", "TR_1", Source::Camera));
    let mut second = join_of("r", "a", 2);
    second.sid = "PA_second".into();
    let (reply, events) = replica.done(Command::Join(Box::new(second.clone())));
    assert_eq!(describe(&events), ["a left: DuplicateIdentity", "a joined"]);
    let versions: BTreeSet<Version> = events
        .iter()
        .filter_map(|event| match event {
            Event::Room { version, .. } => Some(*version),
            _ => None,
        })
        .collect();
    assert_eq!(versions, BTreeSet::from([reply.version]));
    assert!(replica.room("r").publishers.is_empty());
    assert_eq!(replica.room("r").homes, BTreeMap::from([(NodeId(2), 1)]));

    // Check that late commands from the replaced session are refused.
    assert_eq!(replica.refused(activate("r", "a")), Rejection::StaleSession);
    let late = publish("r", "a", "TR_2", Source::Camera);
    assert_eq!(replica.refused(late), Rejection::StaleSession);
    // Repeating the join under a new request id changes nothing.
    let (again, events) = replica.done(Command::Join(Box::new(second)));
    assert_eq!((again, events), (reply, vec![]));
}

#[test]
fn full_room_admits_only_agents_recorders_and_identities_already_present() {
    let mut replica = Replica::new();
    let mut first = join_of("r", "a", 1);
    if let Some(create) = &mut first.create {
        create.options.max_participants = 2;
    }
    replica.done(Command::Join(Box::new(first)));
    let mut agent = join_of("r", "agent", 1);
    agent.kind = 4;
    replica.done(Command::Join(Box::new(agent.clone())));
    replica.done(join("r", "b", 1));
    assert_eq!(replica.refused(join("r", "c", 1)), Rejection::RoomFull);
    let mut recorder = join_of("r", "recorder", 1);
    recorder.permission.recorder = true;
    replica.done(Command::Join(Box::new(recorder)));
    let mut again = join_of("r", "b", 2);
    again.sid = "PA_again".into();
    replica.done(Command::Join(Box::new(again)));
    replica.done(leave("r", "a"));
    replica.done(join("r", "c", 1));
    assert_eq!(replica.room("r").participants.len(), 4);
}

#[test]
fn recorder_keeps_no_room_open() {
    let mut replica = Replica::new();
    replica.done(join("r", "a", 1));
    for recorder in [true, false] {
        let permission = Permission {
            recorder,
            ..permission()
        };
        replica.done(Command::UpdateParticipant {
            room: "r".into(),
            identity: "a".into(),
            update: ParticipantUpdate {
                permission: Some(permission),
                ..Default::default()
            },
        });
        assert_eq!(replica.room("r").close_at.is_some(), recorder);
    }
}

#[test]
fn data_blob_stored_by_a_participant_is_deleted_when_the_participant_leaves() {
    let mut replica = Replica::new();
    replica.done(join("r", "a", 1));
    let store = |sid: &str, contents: &[u8]| Command::StoreDataBlob {
        room: "r".into(),
        identity: "a".into(),
        sid: sid.into(),
        key: vec![1],
        contents: contents.into(),
        bytes_max: 9,
    };
    assert_eq!(
        replica.refused(store("PA_other", b"x")),
        Rejection::StaleSession
    );
    let (_, events) = replica.done(store("PA_a", b"first"));
    assert_eq!(events, []);
    replica.done(store("PA_a", b"second"));
    let blobs = &replica.participant("r", "a").data_blobs;
    assert_eq!(blobs.len(), 1);
    assert_eq!(blobs[&vec![1]][..], *b"second");
    let refused = replica.refused(store("PA_a", b"nine more"));
    assert!(matches!(refused, Rejection::LimitExceeded(_)));
    replica.done(activate("r", "a"));
    assert_eq!(replica.participant("r", "a").data_blobs.len(), 1);
    replica.done(leave("r", "a"));
    replica.done(join("r", "a", 1));
    assert_eq!(replica.participant("r", "a").data_blobs.len(), 0);
}

#[test]
fn room_closes_after_the_empty_or_departure_timeout() {
    let mut replica = Replica::new();
    replica.done(Command::CreateRoom(create("empty")));
    replica.done(join("left", "a", 1));
    replica.done(activate("left", "a"));
    let empty = UnixMillis(replica.now + 300_000);
    assert_eq!(replica.state.next_deadline(), Some(empty));
    replica.done(leave("left", "a"));
    let left = UnixMillis(replica.now + 20_000);
    assert_eq!(replica.room("left").close_at, Some(left));
    assert_eq!(replica.state.next_deadline(), Some(left));

    replica.advance_ms(19_999);
    let (reply, events) = replica.done(Command::Expire);
    assert_eq!(describe(&events), [""; 0]);
    let nothing = Outcome::Expired {
        rooms: 0,
        participants: 0,
    };
    assert_eq!(reply.outcome, nothing);
    replica.advance_ms(1);
    let (_, events) = replica.done(Command::Expire);
    assert_eq!(describe(&events), ["closed"]);
    replica.advance_ms(280_000);
    replica.done(Command::Expire);
    assert!(replica.state.rooms.is_empty());
    assert_eq!(replica.state.next_deadline(), None);
}

#[test]
fn participant_is_removed_when_its_media_does_not_connect_in_time() {
    let mut replica = Replica::new();
    replica.done(join("r", "a", 1));
    replica.done(join("r", "b", 1));
    let (_, events) = replica.done(activate("r", "b"));
    assert_eq!(describe(&events), ["b updated"]);
    assert_eq!(
        replica.participant("r", "b").state,
        ParticipantState::Active
    );
    replica.advance_ms(limit::ACTIVATION_MS);
    let (_, events) = replica.done(Command::Expire);
    assert_eq!(describe(&events), ["a left: JoinFailure"]);
    assert_eq!(replica.state.next_deadline(), None);
    let (_, events) = replica.done(Command::DeleteRoom { room: "r".into() });
    assert_eq!(describe(&events), ["b left: RoomDeleted", "closed"]);
}

#[test]
fn participant_epochs_keep_increasing_when_a_room_is_recreated() {
    let mut replica = Replica::new();
    for identity in ["a", "b", "c"] {
        replica.done(join("r", identity, 1));
    }
    let before = replica.room("r").epoch_max;
    replica.done(Command::DeleteRoom { room: "r".into() });
    replica.done(join("r", "a", 1));
    assert!(replica.participant("r", "a").epoch > before);
}

#[test]
fn revoked_tokens_are_refused_until_the_revocation_expires() {
    let mut replica = Replica::new();
    let revoke = |identity: &str| Command::Leave {
        room: "r".into(),
        identity: identity.into(),
        sid: None,
        reason: LeaveReason::ParticipantRemoved,
        revoke_before: Some(UnixMillis(600_000)),
        epoch: None,
    };
    assert_eq!(replica.refused(leave("r", "a")), Rejection::RoomNotFound);
    replica.done(join("r", "a", 1));
    replica.done(revoke("a"));
    replica.done(revoke("not here yet"));
    for identity in ["a", "not here yet"] {
        let refused = replica.refused(join("r", identity, 1));
        assert_eq!(refused, Rejection::TokenRevoked);
    }
    let mut fresh = join_of("r", "a", 1);
    fresh.token_issued_at = UnixMillis(600_000);
    replica.done(Command::Join(Box::new(fresh)));
    replica.advance_ms(limit::REVOCATION_MS);
    replica.done(Command::Expire);
    assert!(replica.state.revocations.is_empty());
    replica.done(join("r", "not here yet", 1));
}

#[test]
fn participant_update_merges_attributes_and_increments_the_version_once() {
    let mut replica = Replica::new();
    let mut first = join_of("r", "a", 1);
    first.attributes = BTreeMap::from([("k".into(), "v".into()), ("gone".into(), "x".into())]);
    replica.done(Command::Join(Box::new(first)));
    let room = replica.room("r").version;
    let own = replica.participant("r", "a").version;
    let update = Command::UpdateParticipant {
        room: "r".into(),
        identity: "a".into(),
        update: ParticipantUpdate {
            name: Some("A".to_owned()),
            attributes: BTreeMap::from([("gone".into(), String::new()), ("n".into(), "1".into())]),
            ..ParticipantUpdate::default()
        },
    };
    let (reply, _) = replica.done(update.clone());
    assert_eq!(reply.version, Version(room.0 + 1));
    let (again, events) = replica.done(update);
    assert_eq!((again, events), (reply, vec![]));
    let after = replica.participant("r", "a");
    assert_eq!(after.version, own + 1);
    let attributes = BTreeMap::from([("k".into(), "v".into()), ("n".into(), "1".into())]);
    assert_eq!(after.attributes, attributes);

    let refused = replica.refused(Command::SetRoomMetadata {
        room: "r".into(),
        metadata: "x".repeat(limit::METADATA_BYTES_MAX + 1),
    });
    assert!(matches!(refused, Rejection::LimitExceeded(_)));
    let (_, events) = replica.done(Command::SetRoomMetadata {
        room: "r".into(),
        metadata: "m".to_owned(),
    });
    assert_eq!(describe(&events), ["updated"]);
}

#[test]
fn commands_that_change_nothing_are_answered_without_a_log_entry() {
    let mut replica = Replica::new();
    replica.done(join("r", "a", 1));
    replica.done(publish("r", "a", "TR_1", Source::Camera));
    let room = RoomName::from("r");
    let identity = Identity::from("a");
    let track = TrackSid::from("TR_1");
    let update = ParticipantUpdate {
        is_from_api: None,
        attribute_bytes_max: None,
        name: Some("Ann".to_owned()),
        metadata: Some("m".to_owned()),
        attributes: BTreeMap::from([("k".to_owned(), "v".to_owned())]),
        permission: None,
    };
    let permission = SubscriptionPermission {
        all_participants: false,
        allowed: BTreeMap::from([("b".into(), None)]),
    };
    let commands = [
        Command::UpdateParticipant {
            room: room.clone(),
            identity: identity.clone(),
            update,
        },
        Command::SetSubscriptionPermission {
            room: room.clone(),
            identity: identity.clone(),
            permission,
        },
        Command::UpdateSubscriptions {
            room: room.clone(),
            identity: identity.clone(),
            tracks: BTreeMap::from([("TR_2".into(), false)]),
        },
        Command::SetTrackMuted {
            room,
            identity,
            track,
            muted: true,
        },
    ];
    for command in commands {
        assert_eq!(replica.state.reply_if_noop(&command), None, "{command:?}");
        let (reply, _) = replica.done(command.clone());
        assert_eq!(replica.state.reply_if_noop(&command), Some(reply));
    }
    // `Noop` is a log barrier, so it must always be proposed.
    assert_eq!(replica.state.reply_if_noop(&Command::Noop), None);
}

#[test]
fn subscription_permission_change_notifies_only_affected_subscribers() {
    let mut replica = Replica::new();
    for identity in ["a", "b", "c"] {
        replica.done(join("r", identity, 1));
    }
    replica.done(publish("r", "a", "TR_1", Source::Camera));
    let only_b = SubscriptionPermission {
        all_participants: false,
        allowed: BTreeMap::from([("b".into(), Some(BTreeSet::from(["TR_1".into()])))]),
    };
    let (_, events) = replica.done(Command::SetSubscriptionPermission {
        room: "r".into(),
        identity: "a".into(),
        permission: only_b,
    });
    assert_eq!(
        describe(&events),
        ["c may have TR_1: false", "c subscriptions changed"]
    );
}

#[test]
fn move_to_a_new_home_is_refused_when_the_epoch_is_stale() {
    let mut replica = Replica::new();
    replica.done(join("r", "a", 1));
    replica.done(join("r", "b", 1));
    let to = |identity: &str, epoch: Epoch, home: u64| Rehome {
        room: "r".into(),
        identity: identity.into(),
        sid: ParticipantSid(format!("PA_{identity}")),
        epoch,
        home: NodeId(home),
    };
    let epoch_a = replica.participant("r", "a").epoch;
    let epoch_b = replica.participant("r", "b").epoch;
    let moves = vec![to("a", epoch_a, 2), to("b", Epoch(0), 2)];
    let (_, events) = replica.done(Command::Rehome { moves });
    assert_eq!(describe(&events), ["a moved to 2"]);
    assert!(replica.participant("r", "a").epoch > epoch_b);
    let moves = vec![to("a", epoch_a, 3)];
    let refused = replica.refused(Command::Rehome { moves });
    assert_eq!(refused, Rejection::StaleEpoch);
    let moves = vec![to("b", epoch_b, 8)];
    let refused = replica.refused(Command::Rehome { moves });
    assert_eq!(refused, Rejection::NodeNotFound);
}

#[test]
fn leave_command_from_a_previous_home_is_refused() {
    let mut replica = Replica::new();
    replica.done(join("r", "a", 1));
    replica.done(join("r", "b", 1));
    let before = replica.participant("r", "a").epoch;
    let depart = |epoch| Command::Leave {
        room: "r".into(),
        identity: "a".into(),
        sid: Some("PA_a".into()),
        epoch: Some(epoch),
        reason: LeaveReason::ServerShutdown,
        revoke_before: None,
    };
    let moves = vec![Rehome {
        room: "r".into(),
        identity: "a".into(),
        sid: "PA_a".into(),
        epoch: before,
        home: NodeId(2),
    }];
    replica.done(Command::Rehome { moves });
    assert_eq!(replica.refused(depart(before)), Rejection::StaleEpoch);
    let now = replica.participant("r", "a").epoch;
    let (_, events) = replica.done(depart(now));
    assert_eq!(describe(&events), ["a left: ServerShutdown"]);
    assert_eq!(replica.refused(depart(now)), Rejection::ParticipantNotFound);
}

#[test]
fn commands_from_a_stale_session_or_home_are_refused() {
    let mut replica = Replica::new();
    replica.done(join("r", "a", 2));
    replica.done(publish("r", "a", "TR_1", Source::Camera));
    let room = RoomName::from("r");
    let identity = Identity::from("a");
    let changes = [
        Command::SetTrackMuted {
            room: room.clone(),
            identity: identity.clone(),
            track: "TR_1".into(),
            muted: true,
        },
        Command::UpdateSubscriptions {
            room: room.clone(),
            identity: identity.clone(),
            tracks: [("TR_2".into(), false)].into(),
        },
        Command::UnpublishTrack {
            room,
            identity,
            track: "TR_1".into(),
        },
    ];
    for command in changes {
        let mut rejection_from = |sid: &str, home| {
            let sid = sid.into();
            let home = NodeId(home);
            let mut entry = replica.entry(command.clone());
            entry.origin = Some(Origin { sid, home });
            replica.state.apply(&entry).result.err()
        };
        assert_eq!(rejection_from("PA_a", 1), Some(Rejection::StaleEpoch));
        assert_eq!(rejection_from("PA_old", 2), Some(Rejection::StaleSession));
        assert_eq!(rejection_from("PA_a", 2), None);
    }
}

#[test]
fn state_machine_does_not_reapply_a_command_retried_with_the_same_request_id() {
    let mut replica = Replica::new();
    let entry = replica.entry(join("r", "a", 1));
    let first = replica.state.apply(&entry);
    replica.done(publish("r", "a", "TR_1", Source::Camera));
    let before = replica.state.clone();
    let again = replica.state.apply(&entry);
    assert_eq!(again.events, []);
    let first = first.result.expect("joins");
    let again = again.result.expect("the retry succeeds");
    assert_eq!(first.version, again.version);
    let Outcome::Joined { room, participant } = again.outcome else {
        panic!("a retry has the same outcome");
    };
    assert_eq!(participant.sid, ParticipantSid::from("PA_a"));
    assert!(room.publishers.contains_key(&TrackSid::from("TR_1")));
    let mut after = replica.state.clone();
    assert_eq!(after.revision.0, before.revision.0 + 1);
    after.revision = before.revision;
    assert_eq!(after, before);

    // The participant leaves. A later retry of the original join must fail and must not bring the
    // participant back.
    replica.done(leave("r", "a"));
    let again = replica.state.apply(&entry);
    assert_eq!(again.result, Err(Rejection::ParticipantNotFound));
    assert!(replica.room("r").participants.is_empty());

    let refused = replica.entry(activate("r", "b"));
    let first = replica.state.apply(&refused);
    replica.done(join("r", "b", 1));
    assert_eq!(replica.state.apply(&refused), first);
}

#[test]
fn viewers_see_the_participants_that_the_server_api_has_changed_last() {
    let mut replica = Replica::new();
    for number in (0..=limit::FEATURED_MAX + 1).rev() {
        let mut join = join_of("r", &format!("v{number:03}"), 1);
        join.permission.can_publish = false;
        let update = Command::UpdateParticipant {
            room: "r".into(),
            identity: join.identity.clone(),
            update: ParticipantUpdate {
                metadata: Some("hand".into()),
                is_from_api: (number > 0).then_some(true),
                ..ParticipantUpdate::default()
            },
        };
        replica.done(Command::Join(Box::new(join)));
        replica.done(update);
    }
    let room = replica.state.rooms.values().next().expect("one room");
    let featured = room
        .participants
        .featured()
        .map(|one| one.identity.to_string());
    assert!(featured.eq((1..=limit::FEATURED_MAX).map(|number| format!("v{number:03}"))));
}

#[test]
fn confirmation_by_the_server_api_features_a_participant_until_its_metadata_is_large() {
    let mut replica = Replica::new();
    let mut join = join_of("r", "v", 1);
    join.permission.can_publish = false;
    replica.done(Command::Join(Box::new(join)));
    for (len, is_from_api, featured) in [
        (1, None, 0),
        (1, Some(true), 1),
        (2, None, 1),
        (5000, None, 0),
    ] {
        replica.done(Command::UpdateParticipant {
            room: "r".into(),
            identity: "v".into(),
            update: ParticipantUpdate {
                metadata: Some("x".repeat(len)),
                is_from_api,
                ..ParticipantUpdate::default()
            },
        });
        let room = replica.state.rooms.values().next().expect("one room");
        assert_eq!(room.participants.featured().count(), featured, "{len}");
    }
}
