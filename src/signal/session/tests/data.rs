//! Tests of data messages: sequence numbers, destinations, permissions and queueing.

use super::*;
use prost::Message as _;

fn packet(sequence: u32, to: &[&str], payload: &str) -> bytes::Bytes {
    let packet = proto::DataPacket {
        sequence,
        destination_identities: to.iter().map(|to| (*to).to_owned()).collect(),
        value: Some(proto::data_packet::Value::User(proto::UserPacket {
            payload: payload.as_bytes().to_vec(),
            ..proto::UserPacket::default()
        })),
        ..proto::DataPacket::default()
    };
    packet.encode_to_vec().into()
}

fn send(world: &mut World, client_id: usize, channel: Channel, payload: bytes::Bytes) {
    world.send_packet(client_id, channel, payload);
}

fn open(world: &mut World, client_id: usize) {
    for channel in [Channel::Reliable, Channel::Lossy] {
        let target = Target::Publisher;
        world.media(client_id, media::Event::ChannelOpen { target, channel });
    }
    world.clients[client_id].take_media();
}

fn received(world: &mut World, client_id: usize) -> Vec<(Channel, proto::DataPacket)> {
    let sent = world.clients[client_id].host.sent.drain(..);
    sent.map(|(channel, payload)| {
        (
            channel,
            proto::DataPacket::decode(payload).expect("a packet"),
        )
    })
    .collect()
}

fn payloads(world: &mut World, client_id: usize) -> Vec<String> {
    let packets = received(world, client_id)
        .into_iter()
        .map(|(_, packet)| match packet.value {
            Some(proto::data_packet::Value::User(user)) => {
                String::from_utf8(user.payload).expect("a text")
            }
            other => panic!("unexpected: {other:?}"),
        });
    packets.collect()
}

fn three() -> (World, [usize; 3]) {
    let mut world = World::new();
    let clients = ["alice", "bob", "carol"].map(|name| world.join_default(name));
    for client_id in clients {
        open(&mut world, client_id);
        world.clients[client_id].take();
    }
    (world, clients)
}

#[test]
fn data_packets_reach_their_destinations_with_the_sender_identity() {
    let (mut world, [alice, bob, carol]) = three();
    send(&mut world, alice, Channel::Reliable, packet(1, &[], "hi"));
    assert!(received(&mut world, alice).is_empty());
    for client_id in [bob, carol] {
        let packets = received(&mut world, client_id);
        let [(Channel::Reliable, packet)] = &packets[..] else {
            panic!("unexpected: {packets:?}");
        };
        assert_eq!(packet.participant_identity, "alice");
        assert_eq!(
            packet.participant_sid,
            world.clients[alice].session.sid().as_str()
        );
        assert_eq!(packet.sequence, 1);
    }
    send(
        &mut world,
        alice,
        Channel::Lossy,
        packet(0, &["carol"], "hi"),
    );
    assert!(received(&mut world, bob).is_empty());
    assert_eq!(received(&mut world, carol)[0].0, Channel::Lossy);
}

#[test]
fn data_messages_with_duplicate_or_older_sequence_numbers_are_dropped() {
    let (mut world, [alice, bob, _]) = three();
    for (sequence, payload) in [(1, "a"), (2, "b"), (2, "b"), (1, "a"), (4, "d"), (3, "c")] {
        send(
            &mut world,
            alice,
            Channel::Reliable,
            packet(sequence, &[], payload),
        );
    }
    assert_eq!(payloads(&mut world, bob), ["a", "b", "d"]);
    assert_eq!(world.clients[alice].host.discards.duplicate, 3);
    // Pass an already delivered message to bob's session again, and check that it is dropped.
    let again = std::sync::Arc::clone(&world.data[0]);
    world.receive_data(bob, &again);
    assert!(payloads(&mut world, bob).is_empty());
    // Messages without a sequence number are not deduplicated.
    send(&mut world, alice, Channel::Reliable, packet(0, &[], "x"));
    send(&mut world, alice, Channel::Reliable, packet(0, &[], "x"));
    assert_eq!(payloads(&mut world, bob), ["x", "x"]);
    // The node numbers them instead, so a replay repeats none.
    let again = std::sync::Arc::clone(&world.data[3]);
    world.receive_data(bob, &again);
    assert!(again.counter.is_some() && payloads(&mut world, bob).is_empty());
}

#[test]
fn ten_thousand_data_messages_arrive_in_order_exactly_once() {
    let (mut world, [alice, bob, _]) = three();
    for number in 1..=10_000u32 {
        send(
            &mut world,
            alice,
            Channel::Reliable,
            packet(number, &[], &number.to_string()),
        );
    }
    let got = payloads(&mut world, bob);
    assert_eq!(got.len(), 10_000);
    assert!(
        got.iter()
            .enumerate()
            .all(|(index, payload)| *payload == (index + 1).to_string())
    );
}

#[test]
fn unauthorized_and_malformed_data_packets_are_dropped() {
    let mut world = World::new();
    let mut mute = claims("mute");
    mute.video.get_or_insert_default().can_publish_data = Some(false);
    let mute = world.join(mute, parameters(true));
    send(&mut world, mute, Channel::Reliable, packet(1, &[], "no"));
    let alice = world.join_default("alice");
    let speaker = proto::DataPacket {
        value: Some(proto::data_packet::Value::Transcription(
            proto::Transcription::default(),
        )),
        ..proto::DataPacket::default()
    };
    send(
        &mut world,
        alice,
        Channel::Reliable,
        speaker.encode_to_vec().into(),
    );
    send(&mut world, alice, Channel::Reliable, vec![0xff; 9].into());
    send(&mut world, alice, Channel::DataTrack, packet(1, &[], "no"));
    send(&mut world, alice, Channel::Lossy, vec![0; 300 << 10].into());
    assert!(world.data.is_empty());
    assert_eq!(world.clients[mute].host.discards.refused, 1);
    let discards = world.clients[alice].host.discards;
    assert_eq!((discards.refused, discards.malformed), (2, 2));
}

#[test]
fn agents_can_send_data_as_another_identity_and_hidden_participants_send_anonymously() {
    let mut world = World::new();
    let mut agent = claims("agent");
    agent.kind = "agent".into();
    let agent = world.join(agent, parameters(true));
    let mut ghost = claims("ghost");
    ghost.video.get_or_insert_default().hidden = true;
    let ghost = world.join(ghost, parameters(true));
    let bob = world.join_default("bob");
    open(&mut world, bob);
    let transcription = proto::DataPacket {
        participant_identity: "alice".into(),
        value: Some(proto::data_packet::Value::ChatMessage(
            proto::ChatMessage::default(),
        )),
        ..proto::DataPacket::default()
    };
    send(
        &mut world,
        agent,
        Channel::Reliable,
        transcription.encode_to_vec().into(),
    );
    assert_eq!(received(&mut world, bob)[0].1.participant_identity, "alice");
    send(
        &mut world,
        agent,
        Channel::Reliable,
        packet(1, &[], "as myself"),
    );
    assert_eq!(received(&mut world, bob)[0].1.participant_identity, "agent");
    send(&mut world, ghost, Channel::Reliable, packet(1, &[], "boo"));
    let packet = &received(&mut world, bob)[0].1;
    assert_eq!(
        (packet.participant_identity.as_str(), packet.sequence),
        ("", 0)
    );
    assert_eq!(packet.participant_sid, "");
    let boo = world.data.last().expect("sent");
    assert!(boo.is_replayable() && !boo.shows_number());
}

#[test]
#[expect(deprecated, reason = "older clients address by sid")]
fn data_packets_can_address_recipients_by_participant_sid() {
    let (mut world, [alice, bob, carol]) = three();
    let to = |sids: Vec<String>| -> bytes::Bytes {
        let packet = proto::DataPacket {
            value: Some(proto::data_packet::Value::User(proto::UserPacket {
                payload: b"hi".to_vec(),
                destination_sids: sids,
                ..proto::UserPacket::default()
            })),
            ..proto::DataPacket::default()
        };
        packet.encode_to_vec().into()
    };
    let carol_sid = world.clients[carol].session.sid().to_string();
    send(&mut world, alice, Channel::Reliable, to(vec![carol_sid]));
    assert!(received(&mut world, bob).is_empty());
    assert_eq!(
        received(&mut world, carol)[0].1.destination_identities,
        ["carol"]
    );
    send(
        &mut world,
        alice,
        Channel::Reliable,
        to(vec!["PA_gone".into()]),
    );
    assert!(received(&mut world, bob).is_empty() && received(&mut world, carol).is_empty());
}

#[test]
fn data_messages_are_queued_up_to_a_limit_until_the_data_channel_opens() {
    let mut world = World::new();
    let alice = world.join_default("alice");
    let bob = world.join_default("bob");
    for number in 1..=3 {
        send(
            &mut world,
            alice,
            Channel::Reliable,
            packet(number, &[], &number.to_string()),
        );
    }
    assert!(received(&mut world, bob).is_empty());
    let target = Target::Publisher;
    let channel = Channel::Reliable;
    world.media(bob, media::Event::ChannelOpen { target, channel });
    assert_eq!(payloads(&mut world, bob), ["1", "2", "3"]);

    let carol = world.join_default("carol");
    for number in 4..=99 {
        let payload = number.to_string().repeat(100_000);
        send(
            &mut world,
            alice,
            Channel::Reliable,
            packet(number, &[], &payload),
        );
    }
    world.media(carol, media::Event::ChannelOpen { target, channel });
    let got = payloads(&mut world, carol);
    assert!(got.len() < 96 && got.last().is_some_and(|last| last.starts_with("99")));
    let host = &world.clients[carol].host;
    assert_eq!(host.discards.overflowed, 96 - got.len() as u64);
    assert!(!host.is_overrun, "a new client merely starts later");
}

#[test]
fn dual_connection_client_receives_data_on_the_subscriber_connection() {
    let mut world = World::new();
    let alice = world.join_default("alice");
    let bob = world.join(claims("bob"), parameters(false));
    send(&mut world, alice, Channel::Reliable, packet(1, &[], "hi"));
    let channel = Channel::Reliable;
    let target = Target::Publisher;
    world.media(bob, media::Event::ChannelOpen { target, channel });
    assert!(received(&mut world, bob).is_empty());
    let target = Target::Subscriber;
    world.media(bob, media::Event::ChannelOpen { target, channel });
    assert_eq!(payloads(&mut world, bob), ["hi"]);
}

#[test]
fn data_received_during_a_join_is_delivered_once_the_join_completes() {
    let (mut world, [alice, ..]) = three();
    send(
        &mut world,
        alice,
        Channel::Reliable,
        packet(1, &[], "before"),
    );
    let message = std::sync::Arc::clone(&world.data[0]);
    let dave = world.begin_join(claims("dave"), parameters(true));
    world.receive_data(dave, &message);
    world.receive_data(dave, &message);
    let target = Target::Publisher;
    let channel = Channel::Reliable;
    world.media(dave, media::Event::ChannelOpen { target, channel });
    assert_eq!(payloads(&mut world, dave), ["before"]);
}

#[test]
fn only_an_agents_text_and_encrypted_packets_are_sent_on_behalf_of_another_participant() {
    use proto::data_packet::Value;
    use proto::data_stream::{Header, TextHeader, header::ContentHeader};

    let header = |content| {
        Value::StreamHeader(Header {
            content_header: Some(content),
            ..Default::default()
        })
    };
    let text = |generated| {
        header(ContentHeader::TextHeader(TextHeader {
            generated,
            ..Default::default()
        }))
    };
    let chat = |generated| {
        Value::ChatMessage(proto::ChatMessage {
            generated,
            ..Default::default()
        })
    };
    for (kind, sent, changed, expected) in [
        (
            "agent",
            text(false),
            Some(text(true)),
            ["alice", "alice", "sender"],
        ),
        (
            "agent",
            chat(false),
            Some(chat(true)),
            ["alice", "alice", "sender"],
        ),
        (
            "agent",
            Value::EncryptedPacket(Default::default()),
            None,
            ["sender", "alice", "sender"],
        ),
        (
            "agent",
            header(ContentHeader::ByteHeader(Default::default())),
            None,
            ["sender", "", ""],
        ),
        ("standard", text(false), None, ["sender", "", ""]),
    ] {
        let mut world = World::new();
        let mut sender = claims("sender");
        sender.kind = kind.into();
        let sender = world.join(sender, parameters(true));
        let bob = world.join_default("bob");
        open(&mut world, bob);
        let packet = proto::DataPacket {
            value: Some(sent.clone()),
            ..Default::default()
        };
        let claimed = proto::DataPacket {
            data_stream_on_behalf_of_identity: "alice".into(),
            data_stream_actual_sender_identity: "forged".into(),
            ..packet
        };
        send(
            &mut world,
            sender,
            Channel::Reliable,
            claimed.encode_to_vec().into(),
        );
        let (_, payload) = world.clients[bob].host.sent.pop().expect("a packet");
        let packet = proto::DataPacket::decode(payload).expect("a packet");
        assert_eq!(
            [
                packet.participant_identity,
                packet.data_stream_on_behalf_of_identity,
                packet.data_stream_actual_sender_identity
            ],
            expected
        );
        assert_eq!(packet.value, changed.or(Some(sent)));
    }
}
