//! Tests of the viewers' records on three nodes that exchange reports.

use flotilla_model::command::{Join, Rejection};
use flotilla_model::data_track::{DataTrack, DataTrackChange};
use flotilla_model::participant::Participant;
use flotilla_signal::session::ViewerChange;
use flotilla_signal::token::ViewerClaim;

use super::*;

mod chat;

/// A room for a host and two viewers, which all three nodes serve.
struct Show {
    world: World,
    room: RoomName,
    nodes: Vec<Node>,
    now: Now,
}

struct Viewer {
    record: Arc<Participant>,
    inbox: TestInbox,
}

impl Viewer {
    fn messages(&mut self) -> impl Iterator<Item = Update> {
        self.inbox.take().into_iter()
    }

    fn removal(&mut self) -> Option<LeaveReason> {
        self.messages().find_map(|message| match message {
            Update::Viewer(ViewerChange::Removed(reason)) => Some(reason),
            _ => None,
        })
    }
}

fn listener(identity: &str, node: u64) -> Join {
    let mut join = fixture::join_of("r", identity, node);
    join.sid = format!("PA_{identity}{node}").into();
    join.permission.can_publish = false;
    join
}

fn leave(sid: Option<&str>, revoke_before: Option<UnixMillis>) -> Command {
    Command::Leave {
        room: "r".into(),
        identity: "v".into(),
        sid: sid.map(Into::into),
        reason: LeaveReason::ParticipantRemoved,
        revoke_before,
        epoch: None,
    }
}

impl Show {
    fn new() -> Self {
        let world = World::new();
        let mut show = Self {
            nodes: (1..=3).map(|id| world.rooms_at(NodeId(id))).collect(),
            world,
            room: "r".into(),
            now: Now {
                instant: test_epoch(),
                wall: WALL,
            },
        };
        let mut create = fixture::create("r");
        create.options.max_participants = 3;
        show.apply(Command::CreateRoom(create));
        show.apply(fixture::join("r", "host", 1));
        for node in (1..=3).map(NodeId) {
            show.apply(Command::SetAudienceNode {
                room: "r".into(),
                node,
                has_viewers: true,
            });
        }
        show.run(1);
        show
    }

    fn apply(&mut self, command: Command) {
        let change = self.world.apply(command);
        for rooms in &mut self.nodes {
            rooms.dispatch_change(self.now.instant, self.now.wall, &change);
        }
    }

    /// Lets time pass, and delivers the reports.
    fn run(&mut self, seconds: u32) {
        for _ in 0..seconds {
            self.now.instant += Duration::from_secs(1);
            self.now.wall = self.now.wall.after(1000);
            for index in 0..self.nodes.len() {
                self.nodes[index].handle_timeout(self.now);
                let id = index as u64 + 1;
                for sent in self.nodes[index].take_outgoing() {
                    let inbound = Inbound {
                        from: NodeId(id),
                        boot: BootId(id),
                        body: sent.body,
                    };
                    if let Some(rooms) = self.nodes.get_mut(sent.to.0 as usize - 1) {
                        rooms.receive(self.now.instant, inbound);
                    }
                }
            }
        }
    }

    fn try_join(&mut self, identity: &str, node: u64, seat: Seat) -> Result<Viewer, Refusal> {
        let join = listener(identity, node);
        let inbox = TestInbox::default();
        let rooms = &mut self.nodes[node as usize - 1];
        rooms.register(
            self.now.instant,
            &self.room,
            &join.sid,
            &join.identity,
            &inbox,
        );
        rooms.admit_viewer(self.now, &join, 0, seat)?;
        let record = rooms
            .viewer_with_sid(&self.room, &join.sid)
            .expect("admitted");
        rooms.open(self.now.instant, &format!("{identity}{node}"), false);
        self.run(1);
        Ok(Viewer { record, inbox })
    }

    fn join(&mut self, identity: &str, node: u64) -> Viewer {
        self.try_join(identity, node, Seat::Free).expect("admitted")
    }

    /// Continues a viewer on node 1.
    fn resume(&mut self, viewer: &Viewer) -> Result<(), Refusal> {
        let record = &viewer.record;
        let claim = ViewerClaim {
            sid: record.sid.to_string(),
            node: record.home.0,
            joined_at_ms: record.joined_at.0,
            issued_at_ms: record.joined_at.0,
            version: record.version,
            is_active: true,
        };
        self.nodes[0].resume_viewer(
            self.now,
            &self.room,
            (record, &claim),
            TestInbox::default(),
        )?;
        self.nodes[0].open(self.now.instant, &record.sid.as_str()["PA_".len()..], true);
        Ok(())
    }

    /// Claims on `node` the seat that a viewer had on node 3.
    fn claim(&mut self, node: usize, identity: &str) -> Result<(), Rejection> {
        self.nodes[node - 1].claim_seat(
            self.now.instant,
            &self.room,
            &listener(identity, 3).sid,
            NodeId(3),
        )
    }

    fn kill_node_3(&mut self) {
        self.nodes.truncate(2);
        self.apply(Command::node_lost(NodeId(3), BootId(3), LossCause::Crashed));
    }

    fn promote(&mut self, viewer: &Viewer) {
        self.apply(Command::Promote {
            room: "r".into(),
            viewer: Box::new((*viewer.record).clone()),
            logged_max: None,
        });
    }

    fn is_full(&self) -> bool {
        self.nodes[1].is_full_for(&listener("other", 2))
    }
}

#[test]
fn later_session_of_an_identity_ends_the_earlier_one_also_in_a_full_room() {
    let mut show = Show::new();
    show.join("w", 1);
    let mut first = show.join("v", 1);
    let refusal = show.try_join("other", 2, Seat::Free).err();
    assert!(matches!(
        refusal,
        Some(Refusal::Rejected(Rejection::RoomFull))
    ));
    let mut second = show.try_join("v", 2, Seat::Replaced).expect("admitted");
    assert_eq!(first.removal(), Some(LeaveReason::DuplicateIdentity));
    assert_eq!(second.removal(), None);
    show.apply(fixture::join("r", "v", 3));
    assert_eq!(second.removal(), Some(LeaveReason::DuplicateIdentity));
}

#[test]
fn node_releases_a_viewer_once_and_without_a_departure() {
    let mut show = Show::new();
    let mut viewer = show.join("v", 2);
    let mut release =
        || show.nodes[1].release_viewer(show.now, &show.room, &viewer.record.sid, show.now.wall);
    assert!(matches!(release(), Released::Viewer(record) if record == viewer.record));
    assert!(matches!(release(), Released::Left));
    assert_eq!(viewer.removal(), None);
}

#[test]
fn leave_of_an_earlier_session_spares_the_viewer() {
    let mut show = Show::new();
    let mut viewer = show.join("v", 1);
    let result = show.nodes[0].change_viewer(
        show.now,
        &show.room,
        &viewer.record.sid,
        &leave(Some("PA_old"), None),
    );
    assert!(result.is_none() && viewer.removal().is_none());
}

#[test]
fn promoted_viewer_keeps_its_session_and_its_chat_limit_even_with_a_data_track() {
    let mut show = Show::new();
    // A packet costs two viewers, the host and three nodes.
    show.nodes[0].limit_broadcasts(5 * 6);
    let mut sender = show.join("v", 1);
    show.join("w", 1);
    show.promote(&sender);
    assert!(show.nodes[0].has_session(&show.room, &sender.record.sid));
    assert_eq!((sender.removal(), show.nodes[0].local_viewers()), (None, 1));
    let track = DataTrack {
        sid: "DTR_1".into(),
        name: "pointer".into(),
        info: Vec::new(),
    };
    show.apply(Command::UpdateDataTracks {
        room: "r".into(),
        identity: "v".into(),
        sid: sender.record.sid.clone(),
        change: DataTrackChange::Publish(1, Arc::new(track), None),
    });
    for sequence in 1..=100 {
        show.nodes[0].distribute(
            show.now.instant,
            &show.room,
            message("v1", sequence, &[]),
            Pending::default(),
        );
    }
    assert_eq!(show.nodes[0].data("w1"), [1, 2, 3, 4, 5, 6]);
}

#[test]
fn revocation_and_logged_removal_end_a_viewer_and_refuse_its_resume() {
    let removal = Command::RemoveViewer {
        room: "r".into(),
        identity: "v".into(),
        joined_until: WALL.after(1000),
    };
    for (command, may_join) in [
        (leave(None, Some(UnixMillis(600_000))), false),
        (removal, true),
    ] {
        let mut show = Show::new();
        let mut viewer = show.join("v", 3);
        show.apply(command);
        assert_eq!(viewer.removal(), Some(LeaveReason::ParticipantRemoved));
        show.kill_node_3();
        assert!(show.resume(&viewer).is_err());
        assert_eq!(show.try_join("v", 2, Seat::Free).is_ok(), may_join);
    }
}

#[test]
fn viewers_of_a_lost_node_keep_their_seats_until_their_tokens_are_stale() {
    let mut show = Show::new();
    let viewer = show.join("v", 3);
    show.join("w", 3);
    let issued_at = show.now.wall;
    let is_stale = |show: &Show| show.nodes[0].is_token_stale(show.now, NodeId(3), issued_at);
    show.kill_node_3();
    assert_eq!(show.claim(1, "v"), Ok(()));
    show.resume(&viewer).expect("resumes");
    show.run(44);
    assert!(show.is_full() && !is_stale(&show));
    show.run(2);
    assert!(!show.is_full() && is_stale(&show));
}

#[test]
fn resumed_viewer_occupies_one_seat_even_if_it_returns_before_the_loss_is_declared() {
    for is_early in [false, true] {
        let mut show = Show::new();
        let viewer = show.join("v", 3);
        show.nodes.truncate(2);
        if !is_early {
            show.kill_node_3();
        }
        assert_eq!(show.claim(1, "v"), Ok(()));
        show.resume(&viewer).expect("resumes");
        show.run(1);
        show.kill_node_3();
        show.join("w", 2);
        assert_eq!(show.claim(1, "unreported"), Err(Rejection::RoomFull));
    }
}

#[test]
fn token_claims_a_seat_once_and_none_after_its_viewer_has_left() {
    let mut show = Show::new();
    let left = show.join("v", 3);
    show.nodes[2].change_viewer(show.now, &show.room, &left.record.sid, &leave(None, None));
    let first = show.join("first", 3);
    show.join("second", 3);
    show.kill_node_3();
    assert_eq!(show.claim(1, "first"), Ok(()));
    show.resume(&first).expect("resumes");
    show.run(1);
    for (node, identity) in [(1, "v"), (1, "first"), (2, "first")] {
        assert_eq!(show.claim(node, identity), Err(Rejection::StaleSession));
    }
    assert!(show.is_full());
    assert_eq!(show.claim(2, "second"), Ok(()));
}

#[test]
fn sessions_learn_that_a_sender_has_left_in_any_way_but_not_that_it_has_moved() {
    type Step = fn(&mut Show, &Viewer);
    let leaves: Step = |show, sender| {
        show.nodes[2].change_viewer(show.now, &show.room, &sender.record.sid, &leave(None, None));
    };
    let leaves_the_log: Step = |show, sender| {
        show.promote(sender);
        show.apply(leave(None, None));
    };
    let is_lost: Step = |show, _| show.kill_node_3();
    let moves: Step = |show, sender| {
        show.kill_node_3();
        show.resume(sender).expect("resumes");
    };
    for (step, seconds, has_left) in [
        (leaves, 2, true),
        (leaves_the_log, 1, true),
        (is_lost, 44, false),
        (is_lost, 45, true),
        (moves, 60, false),
    ] {
        let mut show = Show::new();
        let sender = show.join("v", 3);
        let mut reader = show.join("w", 2);
        let chat = DataOut {
            sender: "info".into(),
            ..(*message("v3", 0, &[])).clone()
        };
        show.nodes[2].distribute(
            show.now.instant,
            &show.room,
            Arc::new(chat),
            Pending::default(),
        );
        show.run(1);
        step(&mut show, &sender);
        show.run(seconds);
        assert_eq!(
            reader
                .messages()
                .any(|one| matches!(one, Update::Senders(_))),
            has_left,
            "{seconds}"
        );
        assert_eq!(
            !show.nodes[1].departures_of(&show.room).is_empty(),
            has_left
        );
    }
}
