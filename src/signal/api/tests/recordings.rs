//! Tests that the cluster keeps an automatic recording running, and of the paths of recordings.

use std::sync::Arc;

use flotilla_model::id::{EntryId, NodeId};
use flotilla_model::operation::{AutoEgress, Operation, Stage};
use flotilla_model::room::RoomSetup;

use super::*;
use crate::api::egress::recording::{self, Change, Content, Course, Plan};
use crate::api::egress::{fail_pending, pending_delay, start_pending};

/// A room whose automatic egress writes `call.ogg`.
struct Recorded {
    world: World,
    config: SessionConfig,
}

impl Recorded {
    fn new() -> Self {
        let mut config = SessionConfig::clone(&config());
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
            records_tracks: false,
        };
        let mut world = World::new();
        let join = flotilla_model::fixture::join("recorded", "a", config.node.0);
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

    fn course(&self, id: &EntryId, node: NodeId, is_stopping: bool) -> Course<'_> {
        let content = Content::Mix(Default::default(), 0);
        recording::course(&self.world.state, node, (id, &content), is_stopping)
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
        room.course(&first, node, false),
        Course::Record(..)
    ));
    assert_eq!(room.course(&first, NodeId(99), false), Course::Moved);
    assert_eq!(room.own_name(&first), None);
    let Course::End(reason) = room.course(&first, node, true) else {
        panic!("it continues")
    };
    room.change(&first, &Change::End(reason));
    assert_eq!(room.course(&first, node, true), Course::Ended);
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
