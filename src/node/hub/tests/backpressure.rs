//! Tests of backpressure on senders that outpace receivers on another node.

use flotilla_media::backlog::Backlog;

use super::*;

/// Anna sends from node 1 to ben on node 2. Ben reads only when the test drains his inbox.
struct Pair {
    now: Instant,
    one: Rooms,
    two: Rooms,
    _anna: Outlet,
    ben: Outlet,
    /// Anna's send backlog.
    backlog: Backlog,
    sent: u32,
}

impl Pair {
    fn new() -> Self {
        let now = Instant::now();
        let (world, [mut one, mut two, _]) = three_nodes(&[("ben", 2), ("cleo", 3)]);
        let seat = |rooms: &mut Rooms, name: &str| {
            let (inbox, outlet) = Inbox::new();
            let sid = ParticipantSid(format!("PA_{name}"));
            rooms.register(&"r".into(), &sid, &name.into(), &inbox);
            rooms.restart(now, WALL, Arc::new(world.state.clone()));
            rooms.take_outgoing();
            outlet
        };
        let (anna, ben) = (seat(&mut one, "anna"), seat(&mut two, "ben"));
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
        hand_over(1, &mut self.one, &mut [(2, &mut self.two)], |_| true);
        hand_over(2, &mut self.two, &mut [(1, &mut self.one)], |_| true);
    }

    /// Anna sends until her window is closed.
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

    fn pace(&mut self) {
        self.two.pace(self.now);
        self.one.pace(self.now);
        self.exchange();
    }
}

#[tokio::test]
async fn sender_is_paused_until_remote_receivers_catch_up() {
    let mut pair = Pair::new();
    let mut read = 0;
    for _ in 0..3 {
        pair.send_until_full();
        pair.pace();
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
        pair.pace();
        assert_eq!(pair.backlog.bytes(), 0);
    }
    assert_eq!(read, pair.sent, "nothing was lost");
}

#[tokio::test]
async fn sender_pause_expires_unless_refreshed() {
    let mut pair = Pair::new();
    pair.send_until_full();
    for _ in 0..10 {
        pair.now += Duration::from_secs(1);
        pair.pace();
        assert!(
            pair.backlog.bytes() >= Backlog::FULL,
            "the pause is repeated"
        );
    }
    pair.one.pace(pair.now + Duration::from_secs(4));
    assert_eq!(pair.backlog.bytes(), 0);
}
