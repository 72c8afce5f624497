//! Tests that the cluster keeps an automatic recording running, and of the paths of recordings.

use std::sync::Arc;

use flotilla_model::fixture;
use flotilla_model::id::{EntryId, NodeId};
use flotilla_model::operation::{AutoEgress, Operation, Stage};
use flotilla_model::room::RoomSetup;
use flotilla_model::track::{Kind, Source, Track, TrackCodec};

use super::*;
use crate::api::egress::recording::{self, Action, Change, Content, Plan};
use crate::api::egress::{fail_pending, pending_delay, start_pending};

/// A room whose automatic egress writes `call.ogg`.
struct Recorded {
    world: World,
    config: SessionConfig,
}

impl Recorded {
    fn new() -> Self {
        Self::with_tracks(false)
    }

    fn with_tracks(records_tracks: bool) -> Self {
        let mut config = SessionConfig::clone(&config());
        config.region = "here".to_owned();
        config.recording.directory = Some("/recordings".into());
        let composite = json!({"audio_only": true, "file_outputs": [{"filepath": "call"}]});
        let request = proto::RoomEgress {
            room: Some(crate::json::from_value(composite).expect("valid")),
            ..Default::default()
        };
        let egress = AutoEgress {
            reseals: 0,
            sealed: config.cipher.seal(&request),
            records_room: true,
            records_participants: false,
            records_tracks,
            salt: None,
        };
        let mut world = World::new();
        let join = fixture::join("recorded", "a", config.node.0);
        let setup = RoomSetup {
            egress: Some(egress.into()),
            ..RoomSetup::default()
        };
        apply(&mut world, join.with_setup(setup)).expect("joins");
        Self { world, config }
    }

    fn context(&self) -> Context<'_> {
        Context {
            state: &self.world.state,
            config: &self.config,
            now: self.world.wall(),
        }
    }

    fn commit(&mut self, command: Option<Command>) {
        apply(&mut self.world, command.expect("is a change")).expect("is carried out");
    }

    fn get(&self, id: &EntryId) -> Arc<Operation> {
        self.world.state.operation(id).expect("is stored").clone()
    }

    fn pending(&self) -> Vec<Arc<Operation>> {
        let open = self.world.state.open_operations();
        let pending = open.values().filter(|one| one.stage < Stage::Starting);
        pending.cloned().collect()
    }

    /// Starts the only pending egress, and lets its recorder join.
    fn start(&mut self) -> EntryId {
        let [pending] = &self.pending()[..] else {
            panic!("{:?}", self.pending())
        };
        self.start_one(pending)
    }

    fn publish(&mut self, identity: &str, count: usize) {
        if identity != "a" {
            self.commit(Some(fixture::join("recorded", identity, 1)));
        }
        for number in 0..count {
            let track = Track {
                kind: Kind::Audio,
                source: Source::Microphone,
                codecs: vec![TrackCodec {
                    mime: "audio/opus".to_owned(),
                    fmtp: String::new(),
                    cid: String::new(),
                    mid: String::new(),
                    layers: Vec::new(),
                }],
                ..fixture::track(&format!("TR_{identity}{number}"))
            };
            self.commit(Some(fixture::publish("recorded", identity, track)));
        }
    }

    /// Offers all pending egresses at once, as the leader does, and returns how many start.
    fn start_all(&mut self) -> usize {
        let steps = self
            .pending()
            .into_iter()
            .map(|one| start_pending(self.context(), &one));
        let commands = Vec::from_iter(steps.filter_map(|step| match step {
            Ok(Step::Propose(command, _)) => Some(*command),
            _ => None,
        }));
        for command in &commands {
            self.commit(Some(command.clone()));
        }
        commands.len()
    }

    fn start_one(&mut self, pending: &Operation) -> EntryId {
        let Ok(Step::Propose(command, _)) = start_pending(self.context(), pending) else {
            panic!("no node takes it")
        };
        self.commit(Some(*command));
        let egress = self.get(&pending.id);
        let node = egress.recording.as_ref().expect("is a recording").node;
        self.config.node = node;
        let sid = format!("PA_{}", egress.id).into();
        self.commit(recording::enter(self.context(), &egress, node, sid));
        egress.id.clone()
    }

    fn change(&mut self, id: &EntryId, change: &Change) {
        self.commit(recording::apply(self.context(), &self.get(id), change));
    }

    fn next_action(&self, id: &EntryId, node: NodeId, is_stopping: bool) -> Action<'_> {
        let content = Content::Mix(Default::default(), 0);
        recording::next_action(&self.world.state, node, (id, &content), is_stopping)
    }

    fn own_name(&self, id: &EntryId) -> Option<String> {
        let egress = self.get(id);
        let plan = Plan::open(self.context(), egress.recording.as_ref()?).expect("opens");
        recording::own_name(self.context(), &egress, &plan)
    }
}

#[test]
fn successor_follows_a_stopped_node_under_its_own_name_and_reports_the_gap() {
    let mut room = Recorded::new();
    let first = room.start();
    let node = room.config.node;
    assert!(matches!(
        room.next_action(&first, node, false),
        Action::Record(..)
    ));
    assert_eq!(room.next_action(&first, NodeId(99), false), Action::Moved);
    assert_eq!(room.own_name(&first), None);
    let Action::End(reason) = room.next_action(&first, node, true) else {
        panic!("it continues")
    };
    room.change(&first, &Change::End(reason));
    assert_eq!(room.next_action(&first, node, true), Action::Ended);
    room.change(&first, &Change::Finish(String::new()));

    let second = room.start();
    assert_eq!(room.own_name(&second), Some(format!("call-{second}.ogg")));
    room.change(&second, &Change::End(recording::STOPPED));
    room.change(&second, &Change::Finish(String::new()));
    let details = recording::info_of(&room.get(&second)).details;
    assert!(details.contains(&format!("gap: this egress continues {first}")));
    assert!(room.world.state.open_operations().is_empty());
}

#[test]
fn only_a_failure_that_may_pass_gets_a_successor_and_each_waits_longer() {
    let mut room = Recorded::new();
    for seconds in [1, 2, 4, 8, 16, 32, 60, 60] {
        let id = room.start();
        room.change(&id, &Change::Fail(ApiError::new(Code::Unavailable, "down")));
        let delay = pending_delay(room.context(), &room.pending()[0], 0);
        assert_eq!(delay.as_secs(), seconds);
    }
    let id = room.start();
    room.change(
        &id,
        &Change::Fail(ApiError::new(Code::InvalidArgument, "refused")),
    );
    assert_eq!(room.pending(), []);
}

#[test]
fn full_nodes_fail_an_automatic_egress_once_and_its_successor_waits_for_them() {
    let mut room = Recorded::new();
    room.config.recording.max_per_node = 0;
    let error = ApiError::new(Code::Unavailable, "no worker");
    let fail = |room: &Recorded, attempts| {
        fail_pending(room.context(), &room.pending()[0], &error, attempts)
    };
    assert!(fail(&room, 2).is_none());
    room.commit(fail(&room, 3));
    assert!(fail(&room, 1000).is_none());
    room.config.recording.max_per_node = 1;
    room.start();

    let mut room = Recorded::new();
    room.config.recording.workers_only = true;
    room.commit(fail(&room, 3));
    assert_eq!(room.pending(), []);
}

#[test]
fn participant_and_room_get_only_their_share_of_the_recordings() {
    let mut room = Recorded::with_tracks(true);
    room.start();
    room.publish("a", 160);
    assert_eq!(room.start_all(), 16);
    assert_eq!(room.start_all(), 0);
    room.publish("b", 2);
    assert_eq!(room.start_all(), 2);
    // The room has a mix and 18 copies, which cost 26 together.
    let nodes = room.world.state.nodes.len();
    room.publish("c", 1);
    room.config.recording.max_per_node = 6 / nodes;
    assert_eq!(room.start_all(), 0);
    room.config.recording.max_per_node = 7_usize.div_ceil(nodes);
    assert_eq!(room.start_all(), 1);
}

#[test]
fn mix_has_a_late_participant_although_another_has_too_many_tracks() {
    let mut room = Recorded::new();
    let id = room.start();
    room.publish("a", 200);
    room.publish("b", 1);
    let Action::Record(state, me) = room.next_action(&id, room.config.node, false) else {
        panic!("it has ended")
    };
    let recording = room.get(&id).recording.clone().expect("is a recording");
    let plan = Plan::open(room.context(), &recording).expect("opens");
    let selection = plan.select((state, me), &mut Default::default(), &mut None);
    assert!(
        selection
            .tracks
            .iter()
            .any(|(track, ..)| track.sid.as_str() == "TR_b0")
    );
    assert_eq!(selection.problems.len(), 201 - 128);
}

#[test]
fn no_token_replaces_a_recorder_and_its_id_depends_on_a_secret() {
    let mut room = Recorded::new();
    let id = room.start();
    for is_recorder in [false, true] {
        let mut join = fixture::join_of("recorded", id.as_str(), 1);
        join.sid = "PA_other".into();
        join.permission.recorder = is_recorder;
        assert!(apply(&mut room.world, Command::Join(join.into())).is_err());
    }
    let sid = room
        .get(&id)
        .recording
        .as_ref()
        .expect("is a recording")
        .room
        .clone();
    let known = flotilla_model::encoding::digest(&Stage::Pending(
        sid,
        flotilla_model::operation::Recorded::Room,
    ));
    assert_ne!(
        id,
        flotilla_model::operation::egress_id(&room.get(&id).region, known)
    );
}

#[test]
fn node_that_has_passed_a_recording_on_does_not_get_it_back() {
    let mut room = Recorded::new();
    let id = room.start();
    let free = |room: &Recorded| room.world.state.free_recording_nodes(&room.get(&id), 1);
    assert!(free(&room).contains(&room.config.node));
    room.change(&id, &Change::PassOn(NodeId(2)));
    assert!(!free(&room).contains(&room.config.node));
}

#[test]
fn recorded_room_refuses_unrecordable_tracks_only_on_request() {
    let mut room = Recorded::new();
    for is_set in [false, true] {
        room.config.recording.refuses_unrecordable_tracks = is_set;
        let state = room
            .world
            .state
            .rooms
            .get(&flotilla_model::id::RoomName::from("recorded"))
            .expect("is open");
        let refuses = |(tracks, is_encrypted)| {
            room.config
                .recording
                .track_refusal(state, tracks, is_encrypted)
                .is_some()
        };
        assert_eq!(
            [(15, false), (16, false), (0, true)].map(refuses),
            [false, is_set, is_set]
        );
    }
}

#[test]
fn stop_of_an_interrupted_egress_ends_its_waiting_or_running_successor() {
    for is_running in [false, true] {
        let mut room = Recorded::new();
        let first = room.start();
        let down = Change::Fail(ApiError::new(Code::Unavailable, "down"));
        room.change(&first, &down);
        let second = room.start();
        room.change(&second, &down);
        let third = room.pending()[0].id.clone();
        if is_running {
            room.start();
        }
        let Ok(Step::Propose(command, _)) = recording::stop(room.context(), first.to_string())
        else {
            panic!("nothing stops")
        };
        room.commit(Some(*command));
        assert!(room.get(&third).stage >= Stage::Ending && room.pending().is_empty());
        assert!(
            recording::info_of(&room.get(&third))
                .details
                .contains(recording::STOPPED)
        );
    }
}

#[test]
fn successor_of_an_egress_at_its_limit_never_waits() {
    let mut room = Recorded::new();
    for _ in 0..3 {
        let id = room.start();
        room.change(&id, &Change::End(recording::LIMIT_REACHED));
        assert!(pending_delay(room.context(), &room.pending()[0], 0).is_zero());
    }
}

#[test]
fn waiting_egress_takes_no_place_once_its_track_is_gone() {
    let mut room = Recorded::with_tracks(true);
    room.start();
    room.publish("b", 3);
    room.commit(Some(fixture::leave("recorded", "b")));
    assert_eq!((room.pending().len(), room.start_all()), (3, 0));
}

#[test]
fn note_of_an_omitted_track_outlasts_an_outage() {
    let mut room = Recorded::new();
    let id = room.start();
    for change in [
        Change::Omit("track TR_a is left out".into()),
        Change::Warn("down".into()),
        Change::Clear("down".into()),
        Change::End(recording::STOPPED),
    ] {
        room.change(&id, &change);
    }
    let details = recording::info_of(&room.get(&id)).details;
    assert_eq!(
        details,
        "End reason: StopEgress API; gap: track TR_a is left out"
    );
}

fn stored(filename: &str, location: &str) -> Change {
    Change::File(recording::FileInfo {
        filename: filename.to_owned(),
        location: location.to_owned(),
        started_at: 1,
        size: 9,
        ..Default::default()
    })
}

#[test]
fn egress_with_a_file_never_fails_and_names_the_machine_of_a_local_one() {
    use proto::EgressStatus::{EgressComplete, EgressFailed, EgressLimitReached};
    for (code, has_file, status) in [
        (Code::ResourceExhausted, true, EgressLimitReached),
        (Code::Unavailable, true, EgressComplete),
        (Code::ResourceExhausted, false, EgressFailed),
    ] {
        let mut room = Recorded::new();
        let id = room.start();
        if has_file {
            room.change(&id, &stored("call.ogg", "/recordings/call.ogg"));
        }
        room.change(&id, &Change::Fail(ApiError::new(code, "trouble")));
        room.change(&id, &Change::Finish(String::new()));
        let info = recording::info_of(&room.get(&id));
        assert_eq!((info.status(), &*info.error), (status, "trouble"));
        for file in &info.file_results {
            let node = &room.world.state.nodes[&room.config.node];
            let (host, _) = node.cluster_address.split_once(':').expect("has a port");
            let machine = format!("node {} ({host})", node.id);
            assert_eq!(recording::machine_of(&info, file), Some(&*machine));
            assert_eq!(info.details.matches(&machine).count(), 1);
        }
    }
}

#[test]
fn file_from_a_spool_completes_an_egress_that_has_ended_without_one() {
    let mut room = Recorded::new();
    let id = room.start();
    let begun = recording::FileInfo {
        filename: "call.ogg".to_owned(),
        started_at: 1,
        ..Default::default()
    };
    room.change(&id, &Change::File(begun));
    room.change(&id, &Change::End(recording::STOPPED));
    room.change(&id, &Change::Finish(String::new()));
    let status = recording::info_of(&room.get(&id)).status();
    assert_eq!(status, proto::EgressStatus::EgressFailed);

    let late = stored("call-rest1.ogg", "https://store/call-rest1.ogg");
    room.change(&id, &late);
    let info = recording::info_of(&room.get(&id));
    assert_eq!(info.status(), proto::EgressStatus::EgressComplete);
    assert_eq!((&*info.error, info.error_code), ("", 0));
    assert_eq!(info.file_results[0].filename, "call-rest1.ogg");
    assert!(recording::apply(room.context(), &room.get(&id), &late).is_none());
}

#[test]
fn neither_a_past_outage_nor_the_name_of_a_file_changes_the_result() {
    let mut room = Recorded::new();
    let id = room.start();
    let name = format!("{}.ogg", recording::LIMIT_REACHED);
    let rename = Change::Rename(name.clone());
    let outage = Change::Warn(format!("down{}", recording::RETRYING));
    for change in [rename, outage, stored(&name, "/recordings/call.ogg")] {
        room.change(&id, &change);
    }
    room.change(&id, &Change::End(recording::STOPPED));
    room.change(&id, &Change::Finish(String::new()));
    let info = recording::info_of(&room.get(&id));
    assert!(info.details.contains(&name));
    assert_eq!(info.status(), proto::EgressStatus::EgressComplete);
    assert_eq!(info.error, "");
}
