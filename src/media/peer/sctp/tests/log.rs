//! Tests of SACKs that wait for a standby, and of takeovers from its receive log. The client is dcsctp.

use super::restart::{BINARY, DELAY, Link};
use super::restore::{LOSSY, STREAM, TIMEOUT};
use super::*;
use crate::peer::snapshot::{decode, encode};

const NEVER: Duration = Duration::from_secs(1000);
const fn ms(count: u64) -> Duration {
    Duration::from_millis(count)
}

/// A standby that stores and confirms each update after `delay`.
#[derive(Default)]
pub(super) struct Standby {
    pub(super) delay: Duration,
    pub(super) updates: VecDeque<(Instant, LogUpdate)>,
    pub(super) log: Option<ReceiveLog>,
    /// If set, no message reaches its recipients' nodes.
    pub(super) unreplicated: Option<Vec<Unreplicated>>,
    copied_bytes: usize,
}

impl Standby {
    pub(super) fn confirm_due(&mut self, now: Instant, server: &mut Sctp) {
        while let Some((_, update)) = self.updates.pop_front_if(|(at, _)| *at <= now) {
            let bytes = encode(&update.log);
            self.copied_bytes += bytes.len();
            decode::<ReceiveLog>(&bytes)
                .expect("decodes")
                .merge_into(&mut self.log);
            server.confirm_log(now, Confirmation::Stored(update.number));
        }
    }
}

impl Link {
    fn with_standby() -> Self {
        let mut link = Self::new();
        link.server.limits.delays_sacks = true;
        link.standby.delay = ms(3);
        link.open(STREAM);
        link.settle();
        link.server.open_negotiated(&[(Channel::Lossy, LOSSY)]);
        link.settle();
        link
    }

    fn run_for(&mut self, time: Duration) {
        self.run_until(self.now + time);
    }

    fn is_acknowledged_after(&mut self, time: Duration) -> bool {
        let before = self.state().acknowledged;
        self.run_for(time);
        self.state().acknowledged != before
    }
}

#[test]
fn sack_waits_for_the_standby_without_a_timeout_but_delivery_does_not() {
    let mut link = Link::with_standby();
    link.standby.delay = Duration::from_secs(20);
    link.client_sends(0..3);
    assert!(link.expect_delivered(0..3) <= DELAY);
    assert!(!link.is_acknowledged_after(Duration::from_secs(19)));
    assert!(link.is_acknowledged_after(Duration::from_secs(2)));
}

#[test]
fn replicated_messages_are_not_copied_again() {
    let mut link = Link::with_standby();
    for _ in 0..20 {
        link.browser.send(STREAM, BINARY, &[1; 900]);
        link.run_for(ms(100));
    }
    link.settle();
    assert!(
        link.standby.copied_bytes < 900,
        "{}",
        link.standby.copied_bytes
    );
    assert_eq!(link.server.deadline(), None);
}

#[test]
fn lossy_data_is_acknowledged_without_the_standby_and_delays_no_later_message() {
    let mut link = Link::with_standby();
    let state = link.state();
    link.standby.delay = NEVER;
    for number in 0..5 {
        link.browser.send_lossy(LOSSY, &[number; 3000]);
        assert!(link.is_acknowledged_after(ms(300)));
    }
    link.kill(state, 0);
    link.accept();
    link.client_sends(0..2);
    assert!(link.expect_delivered(0..2) <= DELAY);
}

#[test]
fn new_home_forwards_acknowledged_messages_without_the_client() {
    let mut link = Link::with_standby();
    link.standby.unreplicated = Some(Vec::new());
    link.client_sends(0..2);
    link.browser.send(STREAM, BINARY, &[2; 9000]);
    assert!(link.is_acknowledged_after(ms(500)));
    for _ in 0..2 {
        link.received.clear();
        link.kill(link.state(), 0);
        // The next standby has only what the new home sends it.
        link.standby.log = None;
        link.run_for(ms(10));
        assert_eq!(link.delivered(), [0, 1, 2]);
        assert_eq!(link.received[2].1.len(), 9000);
    }
    link.standby.unreplicated = None;
    link.settle();
    assert_eq!(link.standby.log.expect("a log").messages(), []);
}

#[test]
fn unreplicated_messages_close_the_window_until_they_are_released() {
    let mut link = Link::with_standby();
    link.standby.unreplicated = Some(Vec::new());
    for number in 0..200 {
        link.browser.send(STREAM, BINARY, &[number; 15_000]);
        link.run_for(ms(20));
    }
    assert!(
        (100..140).contains(&link.received.len()),
        "{}",
        link.received.len()
    );
    link.standby.unreplicated = None;
    link.expect_delivered(0..200);
}

#[test]
fn client_that_ignores_its_window_fills_neither_the_log_nor_the_link() {
    for skips in [false, true] {
        let mut link = Link::with_standby();
        let state = link.state();
        let accepted = (1..10_000).take_while(|count| {
            let tsn = state.acknowledged.wrapping_add(2 * count);
            let mut packet = wire::Packet::new(state.our_tag);
            if skips {
                packet.push(wire::FORWARD_TSN, &tsn.wrapping_sub(2).to_be_bytes());
            }
            let mut value = [1; 1000];
            wire::set_u32(&mut value, 0, tsn);
            packet.push(wire::DATA, &value);
            let handled = link
                .server
                .handle(link.now, packet.finish().expect("a chunk"));
            link.now += ms(30);
            link.server.handle_timeout(link.now);
            handled != Err(Discard::LimitReached)
        });
        assert!((2000..3000).contains(&accepted.count()), "skips: {skips}");
    }
}

#[test]
fn client_continues_after_a_home_that_acknowledged_alone() {
    let mut link = Link::with_standby();
    let state = link.state();
    let outdated = link.standby.log.clone();
    link.client_sends(0..5);
    link.settle();
    link.standby.log = outdated;
    link.kill(state, 0);
    link.accept();
    link.client_sends(5..8);
    link.expect_delivered(5..8);
    assert_eq!(link.browser.restarts, 0);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(96))]

    /// Covers fragments, gap ack blocks, lossy chunks in between, and homes that replicate no message.
    #[test]
    fn takeovers_lose_no_message_under_packet_loss(
        loss in 0.0..0.1,
        hops in proptest::collection::vec((
            proptest::collection::vec((prop_oneof![1_usize..50, 1000_usize..9000], any::<bool>(), 0_u64..60), 1..20),
            0_u64..900,
            prop_oneof![0_u64..60, 100_u64..2000],
            any::<bool>(),
        ), 1..4),
    ) {
        let mut link = Link::with_standby();
        let mut sent = Vec::new();
        for (messages, outage, delay, replicates) in hops {
            let state = link.state();
            let replicated = link.received.len();
            link.loss = loss;
            link.standby.delay = ms(delay);
            link.standby.unreplicated = (!replicates).then(Vec::new);
            for (len, is_lossy, pause) in messages {
                let message = vec![sent.len() as u8; len];
                if is_lossy {
                    link.browser.send_lossy(LOSSY, &message);
                } else {
                    // Pion can send the payload protocol identifier 0.
                    link.browser.send(STREAM, [BINARY, 0][len % 2], &message);
                    sent.push(message);
                }
                link.run_for(ms(pause));
            }
            link.kill(state, 0);
            if link.standby.unreplicated.take().is_some() {
                link.received.truncate(replicated);
            }
            link.loss = 0.0;
            link.outage(ms(outage));
            link.accept();
        }
        // A slow standby would let only one chunk through in each of its delays.
        link.standby.delay = ms(3);
        link.run_for(3 * TIMEOUT);
        let mut first = Vec::new();
        for (_, message) in link.received.iter().filter(|(channel, _)| !channel.is_lossy()) {
            if !first.contains(message) {
                first.push(message.clone());
            }
        }
        prop_assert!(first == sent, "{:?} of {}", link.delivered(), sent.len());
        prop_assert_eq!(link.browser.restarts, 0);
    }
}
