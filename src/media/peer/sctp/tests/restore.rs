//! Tests of restoring an association from a snapshot, with dcsctp as the client. All data that the
//! previous home did not acknowledge must reach the new home. There is no receive log, as after the loss of a region.

use dcsctp::api::DcSctpSocket;

use super::restart::{BINARY, Browser, DCEP, DELAY, Link};
use super::*;
use crate::peer::sctp::packet;
use crate::peer::sctp::takeover::restore::PreviousAssociation;
use crate::peer::sctp::takeover::tracker::PENDING_SKIPS_MAX;
use crate::peer::sctp::wire;

pub(super) const STREAM: u16 = 2;
pub(super) const LOSSY: u16 = 3;
/// Payload of a test's final message, which checks that the channel still works. It exceeds all
/// other payload values.
const PROBE: u8 = 200;
const CHANNELS: [(Channel, u16); 2] = [(Channel::Reliable, STREAM), (Channel::Lossy, LOSSY)];
/// Timeout for each wait in these tests, long enough for the client's fourth retransmission.
pub(super) const TIMEOUT: Duration = Duration::from_secs(8);

impl Link {
    /// Returns an idle, connected client and server with the reliable channel open.
    fn ready() -> Self {
        let mut link = Self::opened();
        link.settle();
        link
    }

    pub(super) fn state(&self) -> AssociationState {
        self.server.state().cloned().expect("established")
    }

    /// Simulates a crash: replaces the server with a new server that will restore `state`. Drops
    /// packets in flight, but keeps `received`.
    pub(super) fn kill(&mut self, mut state: AssociationState, sequence: u32) {
        self.flush();
        self.wire.clear();
        self.opened.clear();
        self.server = Sctp::new(ChannelPlan::Client, self.server.limits.clone());
        self.standby.updates.clear();
        self.server
            .restore_log(self.now, &mut state, self.standby.log.as_slice());
        let previous = PreviousAssociation { state, sequence };
        self.server.restore_channels(&CHANNELS, Some(previous));
    }

    /// Advances the clock by `time` and drops all packets.
    pub(super) fn outage(&mut self, time: Duration) {
        let until = self.now + time;
        while let Some(at) = self.browser.deadline().filter(|at| *at <= until) {
            self.now = self.now.max(at);
            let _ = self.browser.drive(self.now);
        }
        self.now = until;
        self.flush();
        self.wire.clear();
    }

    /// Starts restoring the SCTP association, and asserts that this completes within one RTT.
    pub(super) fn accept(&mut self) {
        self.server.begin(self.now);
        let took = self.run(TIMEOUT, |link| link.opened.len() == 2);
        assert!(took <= 2 * DELAY, "one round trip: {took:?}");
    }

    /// Kills the server, and restores the association on a new one after `outage`.
    fn take_over(&mut self, state: AssociationState, sequence: u32, outage: Duration) {
        self.kill(state, sequence);
        self.outage(outage);
        self.accept();
    }

    pub(super) fn client_sends(&mut self, numbers: std::ops::Range<u8>) {
        for number in numbers {
            self.browser.send(STREAM, BINARY, &[number]);
        }
    }

    /// Sends client messages with the given `DataPacket.sequence` values.
    fn client_sends_numbered(&mut self, numbers: impl IntoIterator<Item = u8>) {
        for number in numbers {
            self.browser.send(STREAM, BINARY, &numbered(number));
        }
    }

    pub(super) fn delivered(&self) -> Vec<u8> {
        let messages = self.received.iter();
        messages
            .filter(|(channel, _)| *channel == Channel::Reliable)
            .map(|(_, message)| message[0])
            .collect()
    }

    /// Returns the `DataPacket.sequence` of each received message.
    fn numbers(&self) -> Vec<u8> {
        let messages = self.received.iter();
        messages.map(|(_, message)| message[2]).collect()
    }

    /// Delivers messages 1 to 3, then performs a takeover with the messages `last` in flight.
    fn taken_over_after_three(last: std::ops::Range<u8>) -> Self {
        let mut link = Self::ready();
        let state = link.state();
        link.client_sends_numbered(1..4);
        link.settle();
        link.client_sends_numbered(last);
        link.take_over(state, 3, Duration::from_millis(100));
        link
    }

    pub(super) fn expect_delivered(&mut self, all: std::ops::Range<u8>) -> Duration {
        let len = all.len();
        let took = self.run(TIMEOUT, |link| link.delivered().len() >= len);
        assert_eq!(self.delivered(), all.collect::<Vec<_>>());
        took
    }

    /// Runs until all client messages are acknowledged, then clears `received`.
    pub(super) fn settle(&mut self) {
        let until = self.now + Duration::from_millis(500);
        self.run_until(until);
        self.received.clear();
    }

    pub(super) fn run_until(&mut self, until: Instant) {
        let limit = until - self.now + DELAY;
        self.browser.wake_at(until);
        self.run(limit, |link| link.now >= until);
    }
}

#[test]
fn in_flight_messages_arrive_once_and_in_order_after_takeover() {
    let mut link = Link::ready();
    link.client_sends(0..3);
    link.settle();
    let state = link.state();
    link.client_sends(0..5);
    link.take_over(state, 0, Duration::from_millis(300));
    link.client_sends(5..9);
    link.expect_delivered(0..9);
    link.received.clear();
    link.exchange_messages();
    assert_eq!(link.browser.restarts, 0);
}

#[test]
fn messages_to_the_client_arrive_once_although_the_checkpoint_predates_them() {
    let send = |link: &mut Link, sequences: std::ops::RangeInclusive<u32>| {
        for sequence in sequences {
            let origin = "API".into();
            let number = Arc::new(MessageNumber { origin, sequence });
            let tracking = Some(Tracking {
                number,
                is_reported: true,
            });
            let message = Bytes::from(vec![sequence as u8; 500]);
            let sent =
                link.server
                    .send_shared(link.now, Channel::Reliable, message, None, tracking);
            sent.expect("queued");
        }
    };
    // The first probe may be lost.
    for (arrived, losses) in [(0, 0), (3, 0), (6, 0), (3, 1)] {
        let mut link = Link::ready();
        let state = link.state();
        let tag = state.our_tag;
        let before = link.browser.received.len();
        send(&mut link, 1..=arrived);
        link.run(TIMEOUT, |link| {
            link.browser.received.len() == before + arrived as usize
        });
        send(&mut link, arrived + 1..=6);
        link.kill(state, 0);
        link.outage(Duration::from_millis(300));
        link.server.delivered.restore(tag, &link.sent);
        link.losses = losses;
        link.server.begin(link.now);
        send(&mut link, 1..=7);
        link.run(TIMEOUT, |link| {
            link.browser
                .received
                .last()
                .is_some_and(|(_, last)| last[0] == 7)
        });
        let received = link.browser.received[before..]
            .iter()
            .map(|(_, message)| message[0]);
        assert_eq!(
            Vec::from_iter(received),
            [1, 2, 3, 4, 5, 6, 7],
            "{arrived} had arrived"
        );
        assert_eq!(link.browser.restarts, 0);
    }
}

#[test]
fn takeover_from_a_stale_checkpoint_loses_no_message() {
    let mut link = Link::ready();
    let state = link.state();
    link.client_sends(0..40);
    link.settle();
    // The previous home receives these messages, but its SACKs are lost.
    link.client_sends(40..42);
    link.flush();
    for (_, _, packet) in std::mem::take(&mut link.wire) {
        link.server
            .handle(link.now, packet)
            .expect("packet is accepted");
    }
    while link.server.poll_transmit().is_some() {}
    link.client_sends(42..45);
    link.kill(state, 0);
    link.outage(Duration::from_millis(200));
    link.received.clear();
    link.accept();
    link.client_sends(45..50);
    link.run(TIMEOUT, |link| link.delivered().len() >= 10);
    assert_eq!(link.delivered(), (40..50).collect::<Vec<_>>());
    assert_eq!(link.browser.restarts, 0);
    link.received.clear();
    link.exchange_messages();
}

#[test]
fn first_data_message_from_an_idle_client_after_takeover_arrives_without_extra_delay() {
    let mut link = Link::ready();
    link.exchange_messages();
    link.settle();
    let state = link.state();
    link.take_over(state, 0, Duration::from_secs(3));
    link.received.clear();
    link.client_sends(0..1);
    let took = link.expect_delivered(0..1);
    assert!(took <= DELAY, "at once: {took:?}");
    link.received.clear();
    link.exchange_messages();
    assert_eq!(link.browser.restarts, 0);
}

#[test]
fn association_survives_consecutive_takeovers() {
    let mut link = Link::ready();
    let mut next = 0;
    for hop in 0..4 {
        let state = link.state();
        link.client_sends(next..next + 4);
        let early = Bytes::from(vec![hop; 2000]);
        link.server
            .send(link.now, Channel::Reliable, early.clone())
            .expect("message is queued");
        link.take_over(state, 0, Duration::from_millis(150));
        link.server
            .send(link.now, Channel::Reliable, early.clone())
            .expect("open");
        link.client_sends(next + 4..next + 8);
        next += 8;
        link.expect_delivered(0..next);
        assert_eq!(link.browser.received.len(), usize::from(hop) + 1);
        assert!(link.browser.received.iter().all(|(id, _)| *id == STREAM));
        assert_eq!(link.browser.restarts, 0);
    }
}

#[test]
fn takeover_needs_no_sctp_restart_when_a_client_retransmission_is_dropped() {
    let mut link = Link::ready();
    let state = link.state();
    link.client_sends(0..5);
    link.take_over(state, 0, Duration::from_millis(100));
    link.losses_up = 1;
    link.expect_delivered(0..5);
    assert_eq!(link.browser.restarts, 0);
}

#[test]
fn new_home_completes_an_sctp_handshake_interrupted_by_takeover() {
    let mut link = Link::opened();
    let state = link.state();
    link.client_sends(0..3);
    link.browser.send(STREAM, BINARY, &[3; 20_000]);
    link.browser.send(STREAM, BINARY, &[4; 20_000]);
    // The previous home received the client's last packet, but its response is lost.
    link.kill(state, 0);
    link.server.begin(link.now);
    link.run(TIMEOUT, |link| link.opened.len() == 2);
    link.expect_delivered(0..5);
    link.received.clear();
    link.exchange_messages();
}

#[test]
fn lost_forward_tsn_is_retransmitted() {
    let mut link = Link::ready();
    let state = link.state();
    link.client_sends(0..5);
    link.kill(state, 0);
    link.losses = 2;
    link.server.begin(link.now);
    link.run(Duration::from_millis(600), |link| link.opened.len() == 2);
    link.expect_delivered(0..5);
    assert_eq!(link.browser.restarts, 0);
}

/// Simulates a series of server crashes and returns the link to the final server.
///
/// The first server crashes with messages in flight. `servers` is the number of further crashes,
/// each before the client acknowledges that server's FORWARD TSN. `delivered` is how many of those
/// FORWARD TSNs reach the client.
fn after_unacknowledged_skips(servers: u16, delivered: u16) -> Link {
    let mut link = Link::ready();
    link.client_sends(0..3);
    for _ in 0..3 {
        let message = Bytes::from_static(b"lost");
        let sent = link.server.send(link.now, Channel::Reliable, message);
        sent.expect("open");
    }
    link.flush();
    for server in 0..servers {
        link.kill(link.state(), 0);
        link.server.begin(link.now);
        if server < delivered {
            let skip = link.server.poll_transmit().expect("FORWARD TSN is sent");
            link.browser.socket.handle_input(&skip);
        }
    }
    link.kill(link.state(), 0);
    link
}

#[test]
fn sctp_association_survives_takeovers_that_leave_forward_tsn_chunks_unacknowledged() {
    for servers in 0..=PENDING_SKIPS_MAX {
        for delivered in 0..=servers {
            let mut link = after_unacknowledged_skips(servers, delivered);
            link.accept();
            link.expect_delivered(0..3);
            link.received.clear();
            link.exchange_messages();
            assert_eq!(link.browser.restarts, 0, "{delivered} of {servers}");
            assert_eq!(link.state().pending_skips, 0);
        }
    }
}

#[test]
fn too_many_unacknowledged_forward_tsns_restart_the_association() {
    let mut link = after_unacknowledged_skips(PENDING_SKIPS_MAX + 1, 0);
    link.server.begin(link.now);
    link.run(4 * DELAY, |link| link.opened.len() == 2);
    link.settle();
    link.exchange_messages();
    assert_eq!(link.browser.restarts, 1);
    assert_eq!(link.state().pending_skips, 0);
}

#[test]
fn sctp_association_survives_takeover_if_the_checkpoint_counts_an_unsent_forward_tsn() {
    let mut link = Link::ready();
    link.exchange_messages();
    link.settle();
    let mut state = link.state();
    state.pending_skips += 1;
    link.take_over(state, 0, DELAY);
    link.exchange_messages();
    assert_eq!(link.browser.restarts, 0);
}

#[test]
fn remote_standby_restores_the_association_whether_or_not_a_local_one_has() {
    for has_local_restore in [false, true] {
        let mut link = Link::ready();
        link.exchange_messages();
        link.settle();
        let mut state = link.state();
        if has_local_restore {
            link.take_over(state.clone(), 0, DELAY);
            link.received.clear();
            link.exchange_messages();
            link.settle();
        }
        state.skip_takeover();
        link.take_over(state, 0, DELAY);
        link.received.clear();
        link.exchange_messages();
        assert_eq!(link.browser.restarts, 0, "{has_local_restore}");
    }
}

#[test]
fn fragmented_messages_arrive_intact_after_takeover() {
    let mut link = Link::ready();
    let state = link.state();
    link.browser.send(STREAM, BINARY, &[0; 20_000]);
    link.browser.send(STREAM, BINARY, &[1; 20_000]);
    link.take_over(state, 0, Duration::from_millis(100));
    link.expect_delivered(0..2);
    assert!(link.received.iter().all(|(_, m)| m.len() == 20_000));
    assert_eq!(link.browser.restarts, 0);
    assert_eq!(link.server.dropped_in(), 0);
}

#[test]
fn message_truncated_by_takeover_is_dropped() {
    let mut link = Link::ready();
    link.browser.send(STREAM, BINARY, &[0; 200_000]);
    link.client_sends(1..4);
    // The previous home acknowledges only the first fragments.
    link.run(TIMEOUT, |link| link.wire.iter().any(|(_, up, _)| !up));
    link.run(TIMEOUT, |link| link.wire.iter().all(|(_, up, _)| *up));
    assert!(link.delivered().is_empty());
    let state = link.state();
    link.take_over(state, 0, Duration::from_millis(100));
    link.run(TIMEOUT, |link| link.delivered().len() >= 3);
    assert_eq!(link.delivered(), [1, 2, 3]);
    assert_eq!(link.server.dropped_in(), 1);
    assert_eq!(link.browser.restarts, 0);
    link.received.clear();
    link.exchange_messages();
}

#[test]
fn abandoned_lossy_messages_do_not_block_reliable_ones() {
    for reliable_first in [true, false] {
        let mut link = Link::ready();
        let state = link.state();
        if reliable_first {
            link.client_sends(0..1);
        }
        for number in 0..5 {
            link.browser.send_lossy(LOSSY, &[number]);
        }
        if !reliable_first {
            link.client_sends(0..1);
        }
        link.take_over(state, 0, Duration::from_millis(900));
        link.client_sends(1..3);
        link.browser.send_lossy(LOSSY, &[9]);
        link.expect_delivered(0..3);
        assert_eq!(link.browser.restarts, 0);
        link.received.clear();
        link.exchange_messages();
    }
}

#[test]
fn unacknowledged_lossy_data_message_does_not_force_an_sctp_restart_after_takeover() {
    let mut link = Link::ready();
    let state = link.state();
    link.browser.send_lossy(LOSSY, &[1]);
    link.take_over(state, 0, Duration::from_millis(600));
    link.client_sends(0..3);
    link.expect_delivered(0..3);
    assert_eq!(link.browser.restarts, 0);
}

/// Encodes a `DataPacket` with only its `sequence` field.
fn numbered(number: u8) -> [u8; 3] {
    [0x80, 1, number]
}

#[test]
fn data_packets_with_a_sequence_field_need_only_one_sctp_retransmission_after_takeover() {
    let mut link = Link::taken_over_after_three(4..6);
    // The client's first retransmission must be delivered. Its `DataPacket.sequence` shows that no
    // earlier chunk is missing, so the server need not wait for another retransmission.
    link.run(Duration::from_millis(700), |link| link.received.len() == 2);
    assert_eq!(link.received[1].1, numbered(5)[..]);
    assert_eq!(link.browser.restarts, 0);
}

#[test]
fn new_data_message_is_delivered_when_the_client_resends_an_older_one_after_takeover() {
    let mut link = Link::taken_over_after_three(4..5);
    link.client_sends_numbered([5, 4]);
    link.run(Duration::from_millis(700), |link| link.received.len() == 3);
    assert_eq!(link.numbers(), [4, 5, 4]);
    assert_eq!(link.browser.restarts, 0);
}

#[test]
fn packets_reordered_after_a_takeover_cause_no_message_loss() {
    let mut link = Link::ready();
    let state = link.state();
    link.client_sends(0..20);
    link.settle();
    link.client_sends(20..22);
    link.kill(state, 0);
    link.accept();
    // Deliver two new packets in reverse order.
    link.client_sends(22..23);
    link.flush();
    link.client_sends(23..24);
    link.flush();
    let mut packets: Vec<_> = link.wire.drain(..).collect();
    packets.reverse();
    link.wire.extend(packets);
    link.run(TIMEOUT, |link| link.delivered().len() >= 4);
    assert_eq!(link.delivered(), [20, 21, 22, 23]);
    assert_eq!(link.browser.restarts, 0);
}

#[test]
fn association_restarts_if_previous_home_selectively_acknowledged_a_chunk() {
    for later in [0, 3] {
        let mut link = Link::ready();
        let state = link.state();
        // The first message is lost, and the previous home gap-acks the second.
        link.client_sends(0..1);
        link.losses_up = 1;
        link.flush();
        link.client_sends(1..2);
        link.run(TIMEOUT, |link| link.wire.iter().any(|(_, up, _)| !up));
        link.run(TIMEOUT, |link| link.wire.iter().all(|(_, up, _)| *up));
        link.client_sends(2..3);
        link.kill(state, 0);
        link.accept();
        link.client_sends(3..3 + later);
        link.run(TIMEOUT, |link| link.browser.restarts == 1);
        link.run(TIMEOUT, |link| link.server.is_open(Channel::Reliable));
        assert!(link.delivered().starts_with(&[0]), "{:?}", link.delivered());
        link.received.clear();
        link.exchange_messages();
    }
}

#[test]
fn association_restarts_if_client_does_not_support_forward_tsn() {
    let mut link = Link::ready();
    let mut state = link.state();
    state.supports_forward_tsn = false;
    link.kill(state, 0);
    link.server.begin(link.now);
    link.run(TIMEOUT, |link| link.opened.len() == 2);
    assert_eq!(link.browser.restarts, 1);
    link.received.clear();
    link.exchange_messages();
}

#[test]
fn takeover_restarts_the_sctp_association_if_the_checkpoint_has_a_wrong_verification_tag() {
    let mut link = Link::ready();
    let mut state = link.state();
    state.client_tag ^= 1;
    link.kill(state, 0);
    link.server.begin(link.now);
    let took = link.run(TIMEOUT, |link| link.opened.len() == 2);
    assert!(took >= Duration::from_secs(2) && took < Duration::from_millis(2500));
    assert_eq!(link.browser.restarts, 1);
    link.received.clear();
    link.exchange_messages();
}

#[test]
fn sctp_association_restarts_when_a_second_takeover_restores_the_same_checkpoint() {
    let mut link = Link::ready();
    let state = link.state();
    link.kill(state.clone(), 0);
    link.accept();
    link.exchange_messages();
    // The new home fails before it stores a checkpoint. The next takeover therefore restores the
    // original checkpoint again.
    link.kill(state, 0);
    link.server.begin(link.now);
    link.run(TIMEOUT, |link| link.opened.len() == 2);
    assert_eq!(link.browser.restarts, 1);
    link.received.clear();
    link.exchange_messages();
}

#[test]
fn data_channel_works_if_the_client_starts_a_new_sctp_association_after_takeover() {
    let mut link = Link::ready();
    let state = link.state();
    link.kill(state, 0);
    link.accept();
    link.browser = Browser::new(link.now);
    link.opened.clear();
    link.open(STREAM);
    link.run(TIMEOUT, |link| link.opened == [Channel::Reliable]);
    link.received.clear();
    link.exchange_messages();
}

#[test]
fn new_home_sends_sctp_init_if_the_client_sends_abort_during_takeover() {
    let mut link = Link::ready();
    let state = link.state();
    link.kill(state.clone(), 0);
    link.server.begin(link.now);
    let mut abort = wire::Packet::new(state.our_tag);
    abort.push(wire::ABORT, &[]);
    let abort = abort.finish().expect("has a chunk");
    link.server
        .handle(link.now, abort)
        .expect("packet is accepted");
    // The server falls back to a restart and sends an INIT.
    let init = std::iter::from_fn(|| link.server.poll_transmit()).last();
    let init = init.expect("sends");
    let kinds: Vec<_> = wire::chunks(&init).map(|chunk| chunk.kind).collect();
    assert_eq!(kinds, [wire::INIT]);
}

#[test]
fn malformed_sctp_packets_during_takeover_cause_no_association_restart_or_message_loss() {
    let mut link = Link::ready();
    let state = link.state();
    link.client_sends(0..3);
    link.kill(state.clone(), 0);
    link.server.begin(link.now);
    let mut packet = wire::Packet::new(state.our_tag);
    packet.push(wire::SACK, &[0; 3]);
    packet.push(wire::FORWARD_TSN, &[0; 2]);
    packet.push(wire::DATA, &[0; 5]);
    packet.push(wire::RE_CONFIG, &[0, 13, 0, 5, 0]);
    packet.push(wire::SHUTDOWN, &[]);
    let packet = packet.finish().expect("has chunks");
    let mut wrong = packet.to_vec();
    wrong[9] ^= 1;
    let refused = link.server.handle(link.now, wrong.into());
    assert_eq!(refused, Err(Discard::Malformed));
    // The packet may be either rejected or ignored.
    let _ = link.server.handle(link.now, packet);
    link.run(TIMEOUT, |link| link.opened.len() == 2);
    link.expect_delivered(0..3);
    assert_eq!(link.browser.restarts, 0);
}

#[test]
fn clients_sctp_stream_reset_closes_its_data_channel_after_a_takeover() {
    let mut link = Link::ready();
    let state = link.state();
    link.kill(state, 0);
    link.accept();
    link.client_sends(0..2);
    link.expect_delivered(0..2);
    link.browser.reset(STREAM);
    link.run(TIMEOUT, |link| !link.server.is_open(Channel::Reliable));
    assert!(link.server.is_open(Channel::Lossy));
    link.run(TIMEOUT, |link| link.browser.was_reset(STREAM));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    /// Messages stay in order under random takeovers and packet loss. A message may go missing only
    /// if packets are lost or the association restarts.
    #[test]
    fn random_takeovers_preserve_messages_and_their_order(
        loss in prop_oneof![Just(0.0), 0.0..0.1],
        hops in proptest::collection::vec((0_u64..600, 0_u64..1500, 1_u8..20), 1..4),
        behind in any::<bool>(),
    ) {
        let mut link = Link::ready();
        let mut next = 0;
        let mut state = link.state();
        link.loss = loss;
        for (lived, outage, messages) in hops {
            let begun = link.now;
            for number in next..next + messages {
                link.browser.send(STREAM, BINARY, &[number]);
                let until = link.now + Duration::from_millis(lived / u64::from(messages));
                link.run_until(until);
            }
            next += messages;
            // If `behind` is set, a server that ran for at most 500 ms takes no further checkpoint.
            // The next server then restores stale state.
            if !behind || link.now - begun > Duration::from_millis(500) {
                state = link.state();
            }
            link.kill(state.clone(), 0);
            link.outage(Duration::from_millis(outage));
            link.server.begin(link.now);
            state = link.state();
        }
        // The channel must work again once the faults stop.
        link.loss = 0.0;
        let begun = link.now;
        while link.delivered().iter().all(|number| *number < PROBE) {
            prop_assert!(link.now - begun < Duration::from_secs(30), "{:?}", link.delivered());
            link.browser.send(STREAM, BINARY, &[PROBE]);
            link.run_until(link.now + Duration::from_millis(250));
        }
        let answer = Bytes::from_static(&[PROBE]);
        link.server.send(link.now, Channel::Reliable, answer).expect("open");
        link.run(TIMEOUT, |link| link.browser.received == [(STREAM, vec![PROBE])]);
        let mut first = Vec::new();
        for number in link.delivered() {
            if !first.contains(&number) {
                first.push(number);
            }
        }
        first.retain(|number| *number < PROBE);
        prop_assert!(first.is_sorted(), "{:?}", first);
        // Check this only without packet loss. With loss, the previous home may acknowledge chunks
        // beyond a gap, and the client never resends those chunks.
        if loss == 0.0 && !behind {
            prop_assert_eq!(link.browser.restarts, 0);
        }
        if loss == 0.0 && link.browser.restarts == 0 {
            prop_assert_eq!(first, (0..next).collect::<Vec<_>>());
        }
    }
}

proptest! {
    /// Arbitrary chunks cause neither a panic nor an endless timer loop.
    #[test]
    fn receiving_arbitrary_sctp_chunks_after_a_takeover_does_not_panic(
        packets in proptest::collection::vec(
            proptest::collection::vec(
                (
                    proptest::sample::select(vec![0_u8, 3, 4, 10, 130, 192]),
                    any::<u8>(),
                    proptest::collection::vec(prop_oneof![Just(0_u8), any::<u8>()], 0..40),
                    any::<bool>(),
                ),
                1..4,
            ),
            1..12,
        ),
        accepted in any::<bool>(),
    ) {
        let mut link = Link::ready();
        let state = link.state();
        link.kill(state.clone(), 0);
        if accepted {
            link.accept();
        } else {
            link.server.begin(link.now);
        }
        for chunks in packets {
            let mut packet = wire::Packet::new(state.our_tag);
            for (kind, flags, mut value, is_near) in chunks {
                // Use a TSN near the last acknowledged TSN, so that the chunk passes validation and
                // exercises more code.
                if is_near {
                    wire::add_u32(&mut value, 0, state.acknowledged);
                    if let Some(first) = value.get_mut(..2) {
                        first.copy_from_slice(&state.acknowledged.to_be_bytes()[..2]);
                    }
                }
                let mut chunk = vec![kind, flags, 0, value.len() as u8 + 4];
                chunk.extend(value);
                packet.copy(&chunk);
            }
            let _ = link.server.handle(link.now, packet.finish().expect("has chunks"));
            link.flush();
        }
        while let Some(at) = link.server.deadline().filter(|at| *at < link.now + TIMEOUT) {
            link.server.handle_timeout(at);
            while link.server.poll_transmit().is_some() {}
            link.now = link.now.max(at) + Duration::from_millis(1);
        }
    }
}

#[test]
fn forward_tsn_packet_has_a_valid_checksum() {
    let mut link = Link::ready();
    let state = link.state();
    link.kill(state, 0);
    link.server.begin(link.now);
    let packet = link.server.poll_transmit().expect("FORWARD TSN is sent");
    assert!(packet::has_valid_checksum(&packet));
}

#[test]
fn channels_with_custom_labels_survive_two_takeovers() {
    let mut link = Link::ready();
    let open = Message::DataChannelOpen(DataChannelOpen {
        channel_type: ChannelType::Reliable,
        priority: CHANNEL_PRIORITY_NORMAL,
        reliability_parameter: 0,
        label: b"own".to_vec(),
        protocol: vec![],
    });
    for stream in 10..110 {
        link.browser
            .send(stream, DCEP, &open.marshal().expect("writes"));
    }
    link.settle();
    for _ in 0..2 {
        link.take_over(link.state(), 0, Duration::from_millis(100));
        for stream in 10..110 {
            link.browser.send(stream, BINARY, b"raw");
        }
        link.run(2 * TIMEOUT, |link| link.received.len() == 100);
        assert!(link.received.iter().all(|one| one.0 == Channel::Custom));
        link.settle();
    }
}
