//! Tests of the takeover store: merging, expiry and staleness of checkpoints and `ProxyOffer`s.

use flotilla_control::fixture::World;
use flotilla_control::takeover::claim::Reply as _;
use flotilla_control::takeover::{Trigger, choose_mode};
use flotilla_model::command::Command;
use flotilla_model::fixture;

use super::*;

fn sid() -> ParticipantSid {
    "PA_a".into()
}

fn checkpoint(epoch: u64, publisher: &'static str, session: &'static str) -> proto::Checkpoint {
    proto::Checkpoint {
        sid: sid().0,
        room: "r".into(),
        epoch,
        publisher: publisher.into(),
        session: session.into(),
        ..proto::Checkpoint::default()
    }
}

fn reply(store: &Store) -> proto::ClaimReply {
    store.complete_reply(&sid(), Default::default())
}

/// Builds a replicated state with three nodes, and one participant on node 1.
fn world() -> World {
    let mut world = World::new();
    world.apply(Command::PutNode(fixture::node(3)));
    world
}

fn participant(world: &World) -> &Participant {
    participants(&world.state).next().expect("has joined")
}

#[test]
fn partial_checkpoint_is_merged_into_the_stored_one_unless_it_has_an_older_epoch() {
    let now = Instant::now();
    let store = Store::new(NodeId(1));
    let parts = || store.checkpoint(&sid()).map(|stored| stored.parts);
    store.put(now, checkpoint(2, "keys", ""));
    store.put(now, checkpoint(2, "", "settings"));
    store.put(now, checkpoint(1, "old keys", "old settings"));
    assert_eq!(parts(), Some(checkpoint(2, "keys", "settings")));
    store.put(now, checkpoint(3, "", ""));
    assert_eq!(parts(), Some(checkpoint(3, "", "settings")));
    let left = world().apply(fixture::leave("r", "a"));
    store.handle_events(&left);
    assert_eq!(parts(), None);
}

/// An old checkpoint can lag the client by over 2¹⁵ packets, which breaks SRTP index estimation (RFC 3711 §3.3.1).
#[test]
fn takeover_uses_the_newest_checkpoint_when_the_standby_has_changed() {
    let now = Instant::now();
    let [home, standby, former] = [1, 2, 3].map(|id| Store::new(NodeId(id)));
    let first = home.put_local(now, checkpoint(5, "first", ""));
    former.put(now, first.clone());
    standby.put(now, first);
    standby.put(now, home.put_local(now, checkpoint(5, "last", "")));
    let chosen = |stores: [&Store; 2]| {
        let replies = stores.map(reply);
        let trigger = Trigger::Resume {
            previous: Epoch(6),
            replaced: None,
            proxied: None,
        };
        let decision = choose_mode(
            Epoch(7),
            trigger,
            &replies.each_ref().map(|one| one.report().checkpoint),
        );
        replies[decision.checkpoint.expect("both have keys")].clone()
    };
    for stores in [[&standby, &former], [&former, &standby], [&home, &former]] {
        let chosen = chosen(stores);
        assert_eq!((&chosen.publisher[..], chosen.number), (&b"last"[..], 2));
    }
    // Checkpoint numbers restart at 1 in each epoch.
    assert_eq!(home.put_local(now, checkpoint(6, "next", "")).number, 1);
    assert_eq!(chosen([&home, &standby]).epoch, 6);
}

#[test]
fn checkpoint_of_a_departed_participant_is_deleted_after_10_seconds() {
    let now = Instant::now();
    let store = Store::new(NodeId(1));
    store.put(now, checkpoint(1, "keys", ""));
    store.put_claim(now, &sid(), NodeId(2), Epoch(2));
    for (seconds, left) in [(0, 1), (9, 1), (10, 0)] {
        store.expire(now + Duration::from_secs(seconds), &State::default());
        assert_eq!(store.checkpoint_count(), left, "after {seconds} s");
    }
    assert!(store.lock().is_empty());
}

#[test]
fn checkpoint_expires_after_10_seconds_on_nodes_other_than_the_home_and_standby() {
    let now = Instant::now();
    let world = world();
    let standby = world.state.standbys(participant(&world)).next();
    for id in [1, 2, 3].map(NodeId) {
        let store = Store::new(id);
        let parts = checkpoint(participant(&world).epoch.0, "keys", "");
        store.put(now, proto::Checkpoint { number: 7, ..parts });
        let is_needed = id == NodeId(1) || Some(id) == standby;
        for (seconds, is_stored) in [(0, true), (9, true), (10, is_needed)] {
            store.expire(now + Duration::from_secs(seconds), &world.state);
            let number = if is_stored { 7 } else { 0 };
            assert_eq!(reply(&store).number, number, "node {id} after {seconds} s");
            assert_eq!(reply(&store).publisher.is_empty(), !is_stored);
        }
    }
}

#[test]
fn peer_connection_state_is_handed_over_once_and_only_to_the_node_that_claimed_it_last() {
    let now = Instant::now();
    let store = Store::new(NodeId(1));
    let sid = sid();
    let offer = || proto::ProxyOffer {
        epoch: 17,
        publisher: "sealed".into(),
        ..Default::default()
    };
    let claim = |node| store.put_claim(now, &sid, NodeId(node), Epoch(18));
    let take = |node| store.take_offer(now, &sid, NodeId(node));
    claim(2);
    assert_eq!(store.proxy_target(now, &sid), Some(NodeId(2)));
    assert_eq!(take(2), None, "the proxy has not started");
    assert_eq!(store.proxy_target(now, &sid), None);
    store.put_offer(now, &sid, NodeId(2), offer());
    claim(2);
    assert_eq!(take(3), None);
    assert_eq!(store.take_offer(now + RETENTION, &sid, NodeId(2)), None);
    assert_eq!(take(2), Some(offer()));
    assert_eq!(take(2), None);
    store.put_offer(now, &sid, NodeId(2), offer());
    claim(3);
    assert_eq!((take(2), take(3)), (None, None), "the last claim wins");
}

#[test]
fn new_epoch_keeps_descriptions_only_if_the_home_is_the_same() {
    let now = Instant::now();
    let [home, standby] = [1, 2].map(|id| Store::new(NodeId(id)));
    let first = proto::Checkpoint {
        publisher_descriptions: "sdp".into(),
        ..checkpoint(5, "keys", "")
    };
    standby.put(now, home.put_local(now, first));
    standby.put(now, home.put_local(now, checkpoint(6, "keys", "")));
    assert_eq!(&reply(&standby).descriptions[..], b"sdp");
    standby.put(now, checkpoint(7, "keys of another home", ""));
    assert!(reply(&standby).descriptions.is_empty());
}

#[test]
fn flood_of_one_origin_does_not_evict_the_last_tsn_of_another() {
    let mut sent = VecDeque::new();
    for tsn in 0..5000 {
        let number = flotilla_media::peer::sctp::MessageNumber {
            origin: if tsn < 2 { "quiet" } else { "busy" }.into(),
            sequence: tsn,
        };
        sent.push_back(SentMessage {
            tag: 1,
            tsn,
            number,
        });
        compact(&mut sent);
        assert!(sent.len() <= 3 * SENT_MAX);
    }
    assert_eq!(sent.front().map(|one| one.tsn), Some(1));
    assert!(
        sent.iter()
            .rev()
            .map(|one| one.tsn)
            .take(SENT_MAX)
            .eq((5000 - SENT_MAX as u32..5000).rev())
    );
}
