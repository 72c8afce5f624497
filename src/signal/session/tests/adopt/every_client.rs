//! Tests that a takeover needs nothing from a client that a resume on the same node does not need.

use proto::client_info::Sdk;

use super::*;
use crate::connect::JoinParameters;

pub(super) const OPEN: media::Event = media::Event::ChannelOpen {
    target: Target::Subscriber,
    channel: Channel::Reliable,
};

pub(super) fn client_of(sdk: Sdk, version: &str) -> JoinParameters {
    let mut parameters = parameters(false);
    parameters.client.sdk = sdk as i32;
    parameters.client.version = version.into();
    parameters
}

/// Takes over a client that has acknowledged message 2 of `PA_bob`, and replays messages 1 to 4.
fn taken_over(client: JoinParameters, has_checkpoint: bool) -> (World, usize) {
    let mut world = World::new();
    world.join(claims("alice"), client.clone());
    let next = world.begin_adopt("alice", client);
    for sequence in 1..=4 {
        world.receive_data(next, &data_from(&"PA_bob".into(), sequence));
    }
    let claimed = Claimed {
        delivered: vec![("PA_bob".into(), 2)],
        has_checkpoint,
        ..Claimed::default()
    };
    world.input(next, Input::Claimed(Box::new(claimed)));
    (world, next)
}

#[test]
fn new_home_offers_and_delivers_from_the_checkpoint_alone() {
    for (sdk, version) in [(Sdk::Swift, ""), (Sdk::Go, ""), (Sdk::Python, "1.3.0")] {
        let (mut world, next) = taken_over(client_of(sdk, version), true);
        assert!(matches!(
            world.clients[next].take_media()[..],
            [
                media::Command::CreatePeers { .. },
                media::Command::RestartIce
            ]
        ));
        world.media(next, OPEN);
        assert_eq!(delivered(&mut world, next), [3, 4]);
    }
}

#[test]
fn wrong_numbers_in_a_late_sync_state_block_no_sender() {
    let (mut world, next) = taken_over(client_of(Sdk::Android, ""), true);
    world.media(next, OPEN);
    sync_and_open(&mut world, next, &"PA_bob".into(), 1_000);
    world.receive_data(next, &data_from(&"PA_bob".into(), 5));
    assert_eq!(delivered(&mut world, next), [3, 4, 5]);
}

#[test]
fn sdk_that_keeps_repeated_messages_gets_them_after_its_sync_state_or_a_timeout() {
    for (syncs, expected) in [(true, &[4][..]), (false, &[3, 4])] {
        let (mut world, next) = taken_over(client_of(Sdk::Node, "1.1.0"), true);
        world.media(next, OPEN);
        assert!(delivered(&mut world, next).is_empty());
        if syncs {
            sync_and_open(&mut world, next, &"PA_bob".into(), 3);
        } else {
            world.advance(Duration::from_secs(3));
        }
        assert_eq!(delivered(&mut world, next), expected);
    }
}

#[test]
fn swift_client_without_a_checkpoint_joins_again_instead_of_waiting_for_an_offer() {
    let (mut world, next) = taken_over(client_of(Sdk::Swift, ""), false);
    world.advance(Duration::from_secs(3));
    assert_eq!(
        leave(&world, next).map(proto::LeaveRequest::action),
        Some(Action::Reconnect)
    );
}

#[test]
fn swift_client_with_one_connection_is_asked_for_an_offer_and_stays() {
    for (sdk, is_asked) in [(Sdk::Swift, true), (Sdk::Android, false)] {
        let client = JoinParameters {
            single_peer_connection: true,
            ..client_of(sdk, "")
        };
        let (mut world, next) = taken_over(client, true);
        let asks = Message::MediaSectionsRequirement(Default::default());
        assert_eq!(world.clients[next].take().contains(&asks), is_asked);
        let offer = proto::SessionDescription {
            r#type: "offer".into(),
            sdp: "v=0".into(),
            ..Default::default()
        };
        world.send_request(next, ClientMessage::Offer(offer));
        world.advance(Duration::from_secs(5));
        assert_eq!(leave(&world, next), None);
    }
}

#[test]
fn only_a_sip_participant_keeps_its_subscriptions_across_a_rejoin() {
    for (kind, keeps) in [("sip", true), ("standard", false)] {
        let mut world = World::new();
        let bob = world.join_default("bob");
        let track = world.publish(bob, microphone());
        let caller = world.join(
            crate::token::Claims {
                kind: kind.into(),
                ..claims("caller")
            },
            JoinParameters {
                auto_subscribe: false,
                ..parameters(false)
            },
        );
        world.send_request(
            caller,
            ClientMessage::Subscription(proto::UpdateSubscription {
                track_sids: vec![track.to_string()],
                subscribe: true,
                ..Default::default()
            }),
        );
        world.rejoin(caller);
        let subscriptions = &world.room().participants[&Identity::from("caller")].subscriptions;
        assert_eq!(subscriptions.explicit.get(&track), keeps.then_some(&true));
    }
}
