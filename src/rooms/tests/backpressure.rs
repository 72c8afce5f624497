//! Tests of backpressure on senders that outpace receivers on another node.

use flotilla_media::backlog::Backlog;

use super::*;

/// Anna sends from node 1 to ben on node 2. Ben reads only when the test lets him.
struct Pair {
    now: Instant,
    one: Node,
    two: Node,
    /// Anna's undelivered bytes. She cannot send while this backlog is full.
    backlog: Backlog,
    sent: u32,
}

impl Pair {
    fn new() -> Self {
        let now = test_epoch();
        let (world, [mut one, mut two, _]) = three_nodes(&[("ben", 2), ("cleo", 3)]);
        for (rooms, name) in [(&mut one, "anna"), (&mut two, "ben")] {
            rooms.connect(name, false);
            rooms.restart(now, WALL, Arc::new(world.state.clone()));
            rooms.take_outgoing();
        }
        Self {
            now,
            one,
            two,
            backlog: Backlog::default(),
            sent: 0,
        }
    }

    /// Delivers the outgoing messages of both nodes.
    fn exchange(&mut self) {
        for out in self
            .one
            .take_outgoing()
            .into_iter()
            .filter(|out| out.to == NodeId(2))
        {
            self.two.receive(self.now, inbound(1, out.body));
        }
        for out in self.two.take_outgoing() {
            self.one.receive(self.now, inbound(2, out.body));
        }
    }

    /// Sends messages from anna until backpressure blocks her.
    fn send_until_full(&mut self) {
        while self.backlog.bytes() < Backlog::FULL {
            self.sent += 1;
            assert!(self.sent < 10_000, "nothing slows the sender down");
            let pending = Pending {
                receipt: None,
                share: Some(self.backlog.add(0)),
            };
            let packet = (Channel::Reliable, Bytes::new());
            self.one
                .handle_packet(self.now, &node::source("anna"), packet, pending);
            self.exchange();
        }
    }

    fn poll_backpressure(&mut self) {
        self.now += 5 * POLL_INTERVAL;
        self.two.tick(self.now);
        self.one.tick(self.now);
        self.exchange();
    }
}

#[test]
fn data_sender_gets_backpressure_until_a_recipient_on_another_node_reads_its_messages() {
    let mut pair = Pair::new();
    let mut read = 0;
    for _ in 0..3 {
        pair.send_until_full();
        pair.poll_backpressure();
        assert!(
            pair.backlog.bytes() >= Backlog::FULL,
            "ben has read nothing"
        );
        for sequence in pair.two.data("ben") {
            read += 1;
            assert_eq!(sequence, read);
        }
        pair.poll_backpressure();
        assert_eq!(pair.backlog.bytes(), 0);
    }
    assert_eq!(read, pair.sent, "nothing was lost");
}

#[test]
fn data_sender_is_unblocked_when_the_receiving_node_stops_repeating_its_pause_request() {
    let mut pair = Pair::new();
    pair.send_until_full();
    for _ in 0..10 {
        pair.now += Duration::from_secs(1);
        pair.poll_backpressure();
        assert!(
            pair.backlog.bytes() >= Backlog::FULL,
            "the pause is repeated"
        );
    }
    pair.one.tick(pair.now + Duration::from_secs(4));
    assert_eq!(pair.backlog.bytes(), 0);
}
