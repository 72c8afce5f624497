//! Tests of rejoins: a client joins again after its home was lost, and keeps its participant sid.

use flotilla_model::cluster::LossCause;
use flotilla_model::event::RoomEvent;
use flotilla_model::fixture;
use flotilla_model::id::{BootId, NodeId};
use flotilla_model::limit::ACTIVATION_MS;
use flotilla_model::participant::Participant;

use super::*;
use crate::connect::Reconnect;
use crate::session::{Claimed, may_adopt, may_rejoin};
use crate::token::{Claims, verify};

const CONNECTED: media::Event = media::Event::Connected {
    target: Target::Publisher,
};
const RECONNECT: Reconnect = Reconnect {
    sid: None,
    reason: 0,
};

/// Returns a test fixture in which alice is active on node 1, and her session's index.
fn world_with_alice() -> (World, usize) {
    let mut world = World::new();
    for id in [1, 2] {
        world.command(Command::PutNode(fixture::node(id)));
    }
    let client_id = world.join_default("alice");
    world.media(client_id, CONNECTED);
    (world, client_id)
}

fn alice(world: &World) -> &Participant {
    &world.room().participants[&Identity::from("alice")]
}

fn refreshed_token(world: &World, client_id: usize) -> Claims {
    let token = world.clients[client_id]
        .replies
        .iter()
        .find_map(|reply| match reply {
            Message::RefreshToken(token) => Some(token),
            _ => None,
        });
    verify(token.expect("is sent"), &world.config.keys, world.wall()).expect("is valid")
}

#[test]
fn client_replaced_by_a_rejoin_with_the_same_token_cannot_resume() {
    let (mut world, first) = world_with_alice();
    let second = world.rejoin(first);
    let reason = leave(&world, first).map(proto::LeaveRequest::reason);
    assert_eq!(reason, Some(proto::DisconnectReason::DuplicateIdentity));
    for (client_id, may) in [(first, false), (second, true)] {
        let token = refreshed_token(&world, client_id);
        assert_eq!(
            world.clients[second]
                .session
                .is_resumable_by(&token, &RECONNECT),
            may
        );
        assert_eq!(
            may_adopt(&token, &RECONNECT, &"room".into(), alice(&world)),
            may
        );
    }
    let token = refreshed_token(&world, second);
    let mut copy = alice(&world).clone();
    copy.presence.imported_from = Some("far".into());
    assert!(may_adopt(&token, &RECONNECT, &"room".into(), &copy));
    copy.presence.rejoins = 0;
    assert!(!may_adopt(&token, &RECONNECT, &"room".into(), &copy));
}

#[test]
fn lagging_node_takes_over_only_for_the_client_that_rejoined() {
    for (is_replaced, home) in [(true, 1), (false, 2)] {
        for rejection_comes_first in [true, false] {
            let (mut world, first) = world_with_alice();
            let stale = alice(&world).clone();
            let second = world.rejoin(first);
            let token = refreshed_token(&world, if is_replaced { first } else { second });
            let late = world.begin_adopt_as(stale.into(), token, parameters(true));
            if rejection_comes_first {
                world.run();
            }
            let room = world.room().clone();
            world.input(late, Input::Snapshot { room: Some(&room) });
            assert_eq!(alice(&world).home, NodeId(home));
            assert_eq!(leave(&world, late).is_some(), is_replaced);
            assert_eq!(world.clients[second].session.epoch().is_some(), is_replaced);
        }
    }
}

#[test]
fn rejected_takeover_is_not_retried_for_a_replaced_client() {
    let (mut world, first) = world_with_alice();
    let stale = alice(&world).clone();
    world.rejoin(first);
    let token = refreshed_token(&world, first);
    let late = world.begin_adopt_as(stale.into(), token, parameters(true));
    let room = world.room().clone();
    let unrelated = Input::Event {
        change: &RoomEvent::Updated,
        room: Some(&room),
    };
    world.input(late, unrelated);
    assert_eq!(alice(&world).home, NodeId(1));
    assert!(leave(&world, late).is_some());
}

#[test]
fn replaced_client_cannot_resume_during_the_takeover_of_its_successor() {
    let (mut world, first) = world_with_alice();
    let second = world.rejoin(first);
    let next = world.begin_adopt("alice", parameters(true));
    for (client_id, may) in [(first, false), (second, true)] {
        let token = refreshed_token(&world, client_id);
        let session = &world.clients[next].session;
        assert_eq!(session.is_resumable_by(&token, &RECONNECT), may);
    }
}

#[test]
fn rejoined_participant_times_out_unless_its_peer_connection_connects() {
    for connects in [false, true] {
        let (mut world, first) = world_with_alice();
        let second = world.rejoin(first);
        assert_eq!(alice(&world).state, ParticipantState::Active);
        if connects {
            world.media(second, CONNECTED);
        }
        world.advance(Duration::from_millis(ACTIVATION_MS));
        world.command(Command::Expire);
        assert_eq!(world.room().participants.len(), usize::from(connects));
    }
}

#[test]
fn track_keeps_its_sid_if_republished_within_the_grace_period_after_a_full_reconnect() {
    let (mut world, first) = world_with_alice();
    let kept = world.publish(first, microphone());
    world.publish(first, camera());
    let second = world.rejoin(first);
    assert_eq!(world.publish(second, microphone()), kept);
    assert_eq!(alice(&world).tracks.len(), 2);
    world.advance(crate::session::takeover::rejoin::REPUBLISH_WITHIN);
    assert!(alice(&world).tracks.keys().eq([&kept]));
}

#[test]
fn rejoining_client_cannot_reuse_a_participant_sid_that_restricted_access_to_its_tracks() {
    let (mut world, first) = world_with_alice();
    let second = world.rejoin(first);
    assert!(world.clients[second].session.take_snapshot_changed());
    assert!(may_rejoin(&claims("alice"), alice(&world)));
    world.send_request(
        second,
        ClientMessage::SubscriptionPermission(Default::default()),
    );
    assert!(!may_rejoin(&claims("alice"), alice(&world)));
}

#[test]
fn reconnect_response_does_not_acknowledge_data_sequence_numbers_from_before_a_rejoin() {
    let (mut world, first) = world_with_alice();
    world.rejoin(first);
    let next = world.begin_adopt("alice", parameters(true));
    world.run();
    // Simulate a node that has only messages from before the rejoin. Sequence numbers after the
    // rejoin start at an offset, and `last_sequence` is below it.
    let acknowledged = crate::session::takeover::rejoin::sequence_offset(alice(&world)) + 9;
    world.input(
        next,
        Input::Claimed(Box::new(Claimed {
            snapshot: None,
            last_sequence: 7,
            acknowledged,
            ..Claimed::default()
        })),
    );
    let answer = &world.clients[next].replies[0];
    assert!(matches!(answer, Message::Reconnect(answer) if answer.last_message_seq == 1));
}

#[test]
fn session_resume_on_a_new_home_completes_even_if_the_previous_home_crashes_midway() {
    let (mut world, _) = world_with_alice();
    let next = world.begin_adopt("alice", parameters(true));
    world.command(Command::node_lost(NodeId(1), BootId(1), LossCause::Crashed));
    assert!(alice(&world).presence.awaits_client);
    let claimed = Claimed::default();
    world.input(next, Input::Claimed(Box::new(claimed)));
    assert!(!alice(&world).presence.awaits_client);
}
