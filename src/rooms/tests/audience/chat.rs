//! Tests that viewers get every reliable message, whatever the chat budget, and also through a resume.

use flotilla_media::backlog::Backlog;

use super::*;

impl Show {
    /// Sends a message from the client `name` on node 1.
    fn say(
        &mut self,
        name: &str,
        sequence: u32,
        change: impl FnOnce(&mut DataOut),
        backlog: &Backlog,
    ) {
        let mut message = (*message(name, sequence, &[])).clone();
        change(&mut message);
        let pending = Pending {
            receipt: None,
            share: Some(backlog.add(message.payload.len())),
        };
        self.nodes[0].distribute(self.now.instant, &self.room, Arc::new(message), pending);
    }

    /// Polls node 1 for one second, as its timer does.
    fn poll(&mut self) {
        let start = self.now.instant;
        for step in 1..50 {
            let instant = start + step * POLL_INTERVAL;
            self.nodes[0].handle_timeout(Now {
                instant,
                ..self.now
            });
        }
        self.run(1);
    }
}

#[test]
fn chat_above_the_budget_slows_its_sender_and_arrives_whole() {
    let mut show = Show::new();
    // A packet costs one viewer, the host and three nodes.
    show.nodes[0].limit_broadcasts(20 * 5);
    show.join("v", 1);
    show.join("w", 2);
    let backlog = Backlog::default();
    for sequence in 1..=150 {
        // A direct message needs no budget, but must not overtake.
        let to = (sequence % 50 == 0).then(|| "w".into());
        show.say("v1", sequence, |one| one.destinations.extend(to), &backlog);
    }
    assert!(backlog.bytes() > 100 * 256, "the window closes");
    let mut read = Vec::new();
    for second in 1..=8 {
        show.poll();
        read.extend(show.nodes[1].data("w2"));
        assert!(
            read.len() <= 24 + 21 * second,
            "{} after {second} s",
            read.len()
        );
    }
    assert_eq!(read, Vec::from_iter(1..=150));
    assert_eq!(backlog.bytes(), 0);
}

#[test]
fn flood_and_large_message_delay_neither_another_sender_nor_the_stage() {
    let mut show = Show::new();
    show.nodes[0].limit_broadcasts(20 * 6);
    show.join("v", 1);
    show.join("w", 1);
    let backlog = Backlog::default();
    show.say(
        "v1",
        1,
        |one| one.payload = vec![0; 200_000].into(),
        &backlog,
    );
    (2..500).for_each(|sequence| show.say("v1", sequence, |_| {}, &backlog));
    show.say("host", 7, |_| {}, &backlog);
    assert_eq!(show.nodes[0].data("w1"), [7]);
    show.say("w1", 9, |_| {}, &backlog);
    show.poll();
    let read = show.nodes[0].data("v1");
    assert!(
        read.contains(&9) && show.nodes[0].data("w1").iter().all(|one| *one == 9),
        "{read:?}"
    );
}

#[test]
fn flood_of_lossy_packets_displaces_no_reliable_message() {
    let mut show = Show::new();
    show.nodes[0].limit_broadcasts(10_000);
    show.join("v", 1);
    show.join("w", 1);
    let backlog = Backlog::default();
    for sequence in 1..=50 {
        (0..100).for_each(|_| show.say("v1", 0, |one| one.channel = Channel::Lossy, &backlog));
        show.say("v1", sequence, |_| {}, &backlog);
    }
    let (lossy, reliable): (Vec<_>, Vec<_>) = show.nodes[0]
        .data("w1")
        .into_iter()
        .partition(|one| *one == 0);
    assert_eq!(reliable, Vec::from_iter(1..=50));
    assert!((1..500).contains(&lossy.len()), "{}", lossy.len());
}

#[test]
fn message_waits_for_its_senders_introduction_only_once() {
    let mut show = Show::new();
    show.join("v", 1);
    show.join("w", 1);
    let backlog = Backlog::default();
    let introduced = |one: &mut DataOut| one.sender = "info".into();
    (1..=2).for_each(|sequence| show.say("v1", sequence, introduced, &backlog));
    assert_eq!(show.nodes[0].data("w1"), [0; 0]);
    show.nodes[0].announce(show.now.instant, "w1");
    show.say("v1", 3, introduced, &backlog);
    assert_eq!(show.nodes[0].data("w1"), [1, 2, 3]);
}

#[test]
fn resuming_viewer_gets_what_it_has_not_acknowledged_and_little_more() {
    for acknowledged in [0, 10, 20] {
        let mut show = Show::new();
        let viewer = show.join("w", 3);
        let backlog = Backlog::default();
        for sequence in 1..=25 {
            let to = (sequence % 2 == 0).then(|| "w".into());
            show.say(
                "host",
                sequence,
                |one| one.destinations.extend(to),
                &backlog,
            );
            show.run(1);
            show.nodes[2]
                .handle_acknowledged(&node::source("w3"), sequence.min(acknowledged).into());
        }
        show.kill_node_3();
        show.resume(&viewer).expect("resumes");
        show.run(2);
        let read = show.nodes[0].data("w3");
        let first = read[0];
        assert!(
            (acknowledged.saturating_sub(3)..=acknowledged + 1).contains(&first),
            "{acknowledged}: {read:?}"
        );
        assert_eq!(read, Vec::from_iter(first..=25));
    }
}

#[test]
fn waiting_messages_of_a_viewer_leave_before_it_resumes_elsewhere() {
    let mut show = Show::new();
    show.nodes[0].limit_broadcasts(1);
    let sender = show.join("v", 1);
    show.join("w", 1);
    (1..=30).for_each(|sequence| show.say("v1", sequence, |_| {}, &Backlog::default()));
    show.nodes[0].release_viewer(show.now, &show.room, &sender.record.sid, show.now.wall);
    assert_eq!(show.nodes[0].data("w1"), Vec::from_iter(1..=30));
}

#[test]
fn waiting_chat_ends_with_its_senders_removal_but_survives_a_departure_and_a_stop() {
    for (reason, count) in [
        (LeaveReason::ParticipantRemoved, 0),
        (LeaveReason::ClientInitiated, 150),
    ] {
        let mut show = Show::new();
        show.nodes[0].limit_broadcasts(20 * 5);
        show.join("v", 1);
        show.join("w", 2);
        for sequence in 1..=150 {
            show.say("v1", sequence, |_| {}, &Backlog::default());
        }
        show.run(1);
        let before = show.nodes[1].data("w2").len();
        assert!(before < 50);
        show.nodes[0].remove_viewer(show.now, &show.room, &"PA_v1".into(), reason);
        show.nodes[0].flush_all_chat(show.now.instant);
        show.poll();
        assert_eq!(before + show.nodes[1].data("w2").len(), before.max(count));
    }
}

#[test]
fn flood_of_lossy_broadcasts_visits_a_bounded_number_of_clients() {
    let mut show = Show::new();
    show.join("v", 1);
    for _ in 0..120_000 {
        show.say(
            "host",
            0,
            |one| one.channel = Channel::Lossy,
            &Backlog::default(),
        );
    }
    let visits: usize = show.nodes[0].take_fanouts().map(|one| one.to.len()).sum();
    assert!((40_000..=100_001).contains(&visits), "{visits}");
}
