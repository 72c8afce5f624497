//! Tests of the threshold, the audience nodes and the nodes that a resume asks.

use super::*;
use crate::command::Join;

fn listener(identity: &str, home: u64) -> Join {
    Join {
        permission: Permission {
            can_publish: false,
            ..permission()
        },
        audience_after: Some(2),
        ..join_of("r", identity, home)
    }
}

fn set_audience_node(node: u64, has_viewers: bool) -> Command {
    Command::SetAudienceNode {
        room: "r".into(),
        node: NodeId(node),
        has_viewers,
    }
}

fn room(replica: &Replica) -> &Room {
    &replica.state.rooms[&RoomName::from("r")]
}

#[test]
fn log_refuses_only_listeners_beyond_the_threshold() {
    let mut replica = Replica::new();
    for identity in ["a", "b"] {
        replica.done(Command::Join(Box::new(listener(identity, 1))));
    }
    let refusal = replica.refused(Command::Join(Box::new(listener("c", 1))));
    assert_eq!(refusal, Rejection::AudienceOnly);
    replica.done(join("r", "speaker", 1));
}

#[test]
fn audience_node_gets_every_track_and_keeps_the_room_open_until_it_is_lost() {
    let mut replica = Replica::new();
    replica.done(join("r", "host", 1));
    replica.done(fixture::publish("r", "host", fixture::track("TR_a")));
    replica.done(set_audience_node(2, true));
    let routes = room(&replica).routes.values().flatten();
    assert_eq!(routes.map(|route| route.to.0).collect::<Vec<_>>(), [2]);
    replica.done(leave("r", "host"));
    assert_eq!(room(&replica).close_at, None);
    replica.done(Command::node_lost(NodeId(2), BootId(1), LossCause::Crashed));
    assert!(room(&replica).audience_nodes().is_empty() && room(&replica).close_at.is_some());
}

#[test]
fn resume_asks_no_more_nodes_among_thirty_than_among_nine() {
    let asked = [9, 30].map(|count| {
        let mut replica = Replica::new();
        for id in 4..=count {
            replica.done(Command::PutNode(node(id, 1)));
        }
        replica.done(join("r", "a", 1));
        replica.done(join("r", "b", 2));
        let sids = (0..200).map(|number| ParticipantSid(format!("PA_{number}")));
        let sources = sids.map(|sid| replica.state.takeover_sources(&"r".into(), &sid, NodeId(1)));
        sources.map(|nodes| nodes.len()).max()
    });
    assert_eq!(asked, [Some(8); 2]);
}

#[test]
fn removal_of_a_viewer_ends_its_publish_only_connections_and_spares_a_later_join() {
    let mut replica = Replica::new();
    replica.done(join("r", "host", 1));
    let owned = Join {
        owner: Some("v".into()),
        ..join_of("r", "v#screen", 1)
    };
    replica.done(Command::Join(Box::new(owned)));
    let joined_at = UnixMillis(replica.now);
    let admit = |replica: &Replica| {
        replica
            .state
            .admit_viewer(&listener("v", 2), joined_at)
            .expect("admitted")
    };
    let removed = admit(&replica);
    replica.done(Command::RemoveViewer {
        room: "r".into(),
        identity: "v".into(),
        joined_until: joined_at,
    });
    assert_eq!(room(&replica).participants.len(), 1);
    assert!(replica.state.has_removed(&"r".into(), &removed));
    assert!(!replica.state.has_removed(&"r".into(), &admit(&replica)));
    replica.advance_ms(limit::VIEWER_REMOVAL_MS);
    replica.done(Command::Expire);
    assert!(replica.state.revocations.is_empty());
}
