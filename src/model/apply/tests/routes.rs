//! Compares incremental route updates with a full recomputation after each kind of change.

use super::*;
use crate::room::Route;
use crate::routing;

/// Returns a track's routes, each formatted as `from>to`.
fn routes(replica: &Replica, track: &str) -> Vec<String> {
    let room = replica.room("r");
    assert_eq!(room.routes, routing::routes(room));
    let routes = room.routes.get(&TrackSid::from(track));
    let text = |route: &Route| format!("{}>{}", route.from, route.to);
    routes.into_iter().flatten().map(text).collect()
}

fn subscribe(identity: &str, track: &str, wanted: bool) -> Command {
    Command::UpdateSubscriptions {
        room: "r".into(),
        identity: identity.into(),
        tracks: BTreeMap::from([(track.into(), wanted)]),
    }
}

#[test]
fn track_is_routed_once_to_each_node_with_a_subscriber() {
    let mut replica = Replica::new();
    replica.done(join("r", "a", 1));
    replica.done(publish("r", "a", "TR_1", Source::Camera));
    assert_eq!(routes(&replica, "TR_1"), [""; 0]);
    let (_, events) = replica.done(join("r", "b", 2));
    assert_eq!(describe(&events), ["b joined", "routes"]);
    let (_, events) = replica.done(join("r", "c", 2));
    assert_eq!(describe(&events), ["c joined"]);
    replica.done(join("r", "d", 3));
    assert_eq!(routes(&replica, "TR_1"), ["1>2", "1>3"]);

    replica.done(leave("r", "b"));
    assert_eq!(routes(&replica, "TR_1"), ["1>2", "1>3"]);
    let (_, events) = replica.done(leave("r", "c"));
    assert_eq!(describe(&events), ["c left: ClientInitiated", "routes"]);
    assert_eq!(routes(&replica, "TR_1"), ["1>3"]);
    replica.done(leave("r", "a"));
    assert_eq!(routes(&replica, "TR_1"), [""; 0]);
}

#[test]
fn track_is_not_relayed_until_it_is_visible_to_other_participants() {
    let mut replica = Replica::new();
    replica.done(join("r", "a", 1));
    replica.done(join("r", "b", 2));
    let silent = Box::new(track("TR_1", Source::Camera, false));
    replica.done(Command::PublishTrack {
        room: "r".into(),
        identity: "a".into(),
        sid: "PA_a".into(),
        track: silent,
    });
    assert_eq!(routes(&replica, "TR_1"), [""; 0]);
    let (_, events) = replica.done(Command::UpdateTrack {
        room: "r".into(),
        identity: "a".into(),
        sid: "PA_a".into(),
        track: Box::new(track("TR_1", Source::Camera, true)),
    });
    assert_eq!(describe(&events), ["TR_1 changed", "routes"]);
    assert_eq!(routes(&replica, "TR_1"), ["1>2"]);
}

#[test]
fn track_is_relayed_to_a_node_only_while_it_has_an_authorized_subscriber_there() {
    let mut replica = Replica::new();
    replica.done(join("r", "a", 1));
    replica.done(publish("r", "a", "TR_1", Source::Camera));
    replica.done(join("r", "b", 2));
    let mut selective = join_of("r", "c", 2);
    selective.auto_subscribe = false;
    replica.done(Command::Join(Box::new(selective)));

    let (_, events) = replica.done(subscribe("b", "TR_1", false));
    assert_eq!(describe(&events), ["b subscriptions changed", "routes"]);
    assert_eq!(routes(&replica, "TR_1"), [""; 0]);
    replica.done(subscribe("c", "TR_1", true));
    assert_eq!(routes(&replica, "TR_1"), ["1>2"]);
    let (_, events) = replica.done(subscribe("c", "TR_1", true));
    assert_eq!(describe(&events), [""; 0]);
    replica.done(subscribe("b", "TR_1", true));
    let explicit = &replica.participant("r", "b").subscriptions.explicit;
    assert!(
        explicit.is_empty(),
        "a subscription that equals `auto` is not stored"
    );
    replica.done(subscribe("c", "TR_1", false));
    assert_eq!(routes(&replica, "TR_1"), ["1>2"]);

    let mut no_subscribe = permission();
    no_subscribe.can_subscribe = false;
    replica.done(permit("r", "b", no_subscribe));
    assert_eq!(routes(&replica, "TR_1"), [""; 0]);
    replica.done(permit("r", "b", permission()));
    assert_eq!(routes(&replica, "TR_1"), ["1>2"]);
    replica.done(Command::SetSubscriptionPermission {
        room: "r".into(),
        identity: "a".into(),
        permission: SubscriptionPermission {
            all_participants: false,
            allowed: BTreeMap::new(),
        },
    });
    assert_eq!(routes(&replica, "TR_1"), [""; 0]);
}

#[test]
fn routes_of_a_moved_publisher_use_its_new_home_and_epoch() {
    let mut replica = Replica::new();
    for (identity, home) in [("a", 1), ("b", 2), ("c", 3)] {
        replica.done(join("r", identity, home));
    }
    replica.done(publish("r", "a", "TR_1", Source::Camera));
    let moved = |replica: &Replica, identity: &str, home| Command::Rehome {
        moves: vec![Rehome {
            room: "r".into(),
            identity: identity.into(),
            sid: ParticipantSid(format!("PA_{identity}")),
            epoch: replica.participant("r", identity).epoch,
            home: NodeId(home),
        }],
    };
    replica.done(moved(&replica, "a", 2));
    assert_eq!(routes(&replica, "TR_1"), ["2>3"]);
    let epoch = replica.participant("r", "a").epoch;
    let kind = replica.room("r").routes[&TrackSid::from("TR_1")].first();
    assert_eq!(kind.map(|route| route.epoch), Some(epoch));
    replica.done(moved(&replica, "b", 1));
    assert_eq!(routes(&replica, "TR_1"), ["2>1", "2>3"]);
    assert_eq!(replica.room("r").homes.len(), 3);
}

/// Route updates must stay fast in a room with thousands of participants.
#[test]
fn incrementally_updated_routes_match_a_full_recomputation_with_3000_participants() {
    let mut replica = Replica::new();
    for number in 0..3000 {
        replica.done(join("r", &number.to_string(), number % 3 + 1));
        if number % 10 == 0 {
            let identity = number.to_string();
            replica.done(publish(
                "r",
                &identity,
                &format!("TR_{number}"),
                Source::Camera,
            ));
        }
    }
    assert_eq!(replica.room("r").routes, routing::routes(replica.room("r")));
    assert_eq!(replica.room("r").routes.len(), 300);
    for number in 0..1000 {
        replica.done(leave("r", &number.to_string()));
    }
    replica.done(Command::node_lost(NodeId(2), BootId(1), LossCause::Crashed));
    assert_eq!(replica.room("r").routes, routing::routes(replica.room("r")));
    replica.done(Command::DeleteRoom { room: "r".into() });
}
