//! Tests of backpressure on senders that outpace receivers on another node.

use flotilla_media::backlog::Backlog;

use super::*;

/// Anna sends from node 1 to ben on node 2. Ben reads only when the test drains his inbox.
struct Pair {
    now: Instant,
    one: Rooms,
    two: Rooms,
    _anna: InboxReceiver,
    ben: InboxReceiver,
    /// Anna's undelivered bytes. She cannot send while this backlog is full.
    backlog: Backlog,
    sent: u32,
}

impl Pair {
    fn new() -> Self {
        let now = Instant::now();
        let (world, [mut one, mut two, _]) = three_nodes(&[("ben", 2), ("cleo", 3)]);
        let register = |rooms: &mut Rooms, name: &str| {
            let (inbox, receiver) = Inbox::new();
            let sid = ParticipantSid(format!("PA_{name}"));
            rooms.register(&"r".into(), &sid, &name.into(), &inbox);
            rooms.restart(now, WALL, Arc::new(world.state.clone()));
            rooms.take_outgoing();
            receiver
        };
        let anna = register(&mut one, "anna");
        let ben = register(&mut two, "ben");
        Self {
            now,
            one,
            two,
            _anna: anna,
            ben,
            backlog: Backlog::default(),
            sent: 0,
        }
    }

    /// Delivers the outgoing messages of both nodes.
    fn exchange(&mut self) {
        deliver_outgoing(1, &mut self.one, &mut [(2, &mut self.two)], |_| true);
        deliver_outgoing(2, &mut self.two, &mut [(1, &mut self.one)], |_| true);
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
            let message = message("anna", self.sent, &[]);
            self.one.distribute(self.now, &"r".into(), message, pending);
            self.exchange();
        }
    }

    fn poll_backpressure(&mut self) {
        self.two.poll_backpressure(self.now);
        self.one.poll_backpressure(self.now);
        self.exchange();
    }
}

#[tokio::test]
async fn data_sender_gets_backpressure_until_a_recipient_on_another_node_reads_its_messages() {
    let mut pair = Pair::new();
    let mut read = 0;
    for _ in 0..3 {
        pair.send_until_full();
        pair.poll_backpressure();
        assert!(
            pair.backlog.bytes() >= Backlog::FULL,
            "ben has read nothing"
        );
        while let Some(message) = pair.ben.try_receive() {
            if let Message::Data(data, _) = message {
                read += 1;
                assert_eq!(data.sequence, read);
            }
        }
        pair.poll_backpressure();
        assert_eq!(pair.backlog.bytes(), 0);
    }
    assert_eq!(read, pair.sent, "nothing was lost");
}

#[tokio::test]
async fn data_sender_is_unblocked_when_the_receiving_node_stops_repeating_its_pause_request() {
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
    pair.one
        .poll_backpressure(pair.now + Duration::from_secs(4));
    assert_eq!(pair.backlog.bytes(), 0);
}
