//! Tests of joins that reuse the sid of a session whose node was lost.

use flotilla_model::cluster::LossCause;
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

/// Returns a world in which alice is active on node 1, and her session's index.
fn call() -> (World, usize) {
    let mut world = World::new();
    for id in [1, 2] {
        world.command(Command::PutNode(fixture::node(id)));
    }
    let seat = world.enter("alice");
    world.media(seat, CONNECTED);
    (world, seat)
}

fn alice(world: &World) -> &Participant {
    &world.room().participants[&Identity::from("alice")]
}

fn refreshed_token(world: &World, seat: usize) -> Claims {
    let token = world.seats[seat]
        .replies
        .iter()
        .find_map(|reply| match reply {
            Message::RefreshToken(token) => Some(token),
            _ => None,
        });
    verify(token.expect("is sent"), &world.config.keys, world.wall()).expect("is valid")
}

#[test]
fn the_replaced_client_cannot_resume_although_both_joined_with_one_token() {
    let (mut world, first) = call();
    let second = world.rejoin(first);
    let reason = leave(&world, first).map(proto::LeaveRequest::reason);
    assert_eq!(reason, Some(proto::DisconnectReason::DuplicateIdentity));
    let reconnect = Reconnect {
        sid: None,
        reason: 0,
    };
    for (seat, may) in [(first, false), (second, true)] {
        let token = refreshed_token(&world, seat);
        assert_eq!(
            world.seats[second]
                .session
                .is_resumable_by(&token, &reconnect),
            may
        );
        assert_eq!(may_adopt(&token, &reconnect, "room", alice(&world)), may);
    }
    let (token, mut copy) = (refreshed_token(&world, second), alice(&world).clone());
    copy.presence.imported_from = Some("far".into());
    assert!(may_adopt(&token, &reconnect, "room", &copy));
    copy.presence.rejoins = 0;
    assert!(!may_adopt(&token, &reconnect, "room", &copy));
}

#[test]
fn rejoined_participant_expires_unless_its_media_connects() {
    for connects in [false, true] {
        let (mut world, first) = call();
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
fn a_track_keeps_its_sid_if_it_is_published_again_in_time() {
    let (mut world, first) = call();
    let kept = world.publish(first, microphone());
    world.publish(first, camera());
    let second = world.rejoin(first);
    assert_eq!(world.publish(second, microphone()), kept);
    assert_eq!(alice(&world).tracks.len(), 2);
    world.advance(crate::session::takeover::rejoin::REPUBLISH_WITHIN);
    assert!(alice(&world).tracks.keys().eq([&kept]));
}

#[test]
fn rejoin_inherits_neither_track_settings_nor_subscription_restrictions() {
    let (mut world, first) = call();
    let second = world.rejoin(first);
    assert!(world.seats[second].session.take_snapshot_changed());
    assert!(may_rejoin(&claims("alice"), alice(&world)));
    world.ask(second, Asked::SubscriptionPermission(Default::default()));
    assert!(!may_rejoin(&claims("alice"), alice(&world)));
}

#[test]
fn takeover_after_a_rejoin_requests_data_retransmission() {
    let (mut world, first) = call();
    world.rejoin(first);
    let next = world.begin_adopt("alice", parameters(true));
    world.run();
    // One node has only the previous client's sequence numbers.
    let acknowledged = crate::session::takeover::rejoin::sequence_offset(alice(&world)) + 9;
    world.input(
        next,
        Input::Claimed(Box::new(Claimed {
            snapshot: None,
            last_sequence: 7,
            acknowledged,
        })),
    );
    let answer = &world.seats[next].replies[0];
    assert!(matches!(answer, Message::Reconnect(answer) if answer.last_message_seq == 1));
}

#[test]
fn resume_concurrent_with_node_loss_clears_awaits_client() {
    let (mut world, _) = call();
    let next = world.begin_adopt("alice", parameters(true));
    world.command(Command::node_lost(NodeId(1), BootId(1), LossCause::Crashed));
    assert!(alice(&world).presence.awaits_client);
    let claimed = Claimed {
        snapshot: None,
        last_sequence: 0,
        acknowledged: 0,
    };
    world.input(next, Input::Claimed(Box::new(claimed)));
    assert!(!alice(&world).presence.awaits_client);
}
