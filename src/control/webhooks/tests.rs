//! Runs the delivery schedule against simulated receivers, on a virtual clock.

use flotilla_model::id::UnixMillis;
use flotilla_model::room::RoomSummary;
use flotilla_model::webhook::Notice;

use super::*;

/// The status that stands for a refused connection.
const DOWN: u16 = 0;

#[derive(Default)]
struct Run {
    delivered: Vec<u64>,
    refused: BTreeSet<u64>,
    posts: Vec<u64>,
    /// The longest time from queueing to delivery, in whole seconds.
    delay_s: u64,
}

impl Run {
    fn is_ordered(&self, rooms: u64) -> bool {
        (0..rooms).all(|room| {
            self.delivered
                .iter()
                .filter(|n| *n % rooms == room)
                .is_sorted()
        })
    }
}

/// Like [`run_timed`], with responses after 1 ms.
fn run(load: (u64, u64, u64), mut status: impl FnMut(u64, u64) -> u16) -> Run {
    run_timed(load, |number, second| (status(number, second), 1))
}

/// Queues event `n` in room `n % rooms` after `n * interval_ms`, and runs for up to two hours.
/// `respond` maps an event and the current second to a status and its delay in milliseconds.
fn run_timed(
    (count, rooms, interval_ms): (u64, u64, u64),
    mut respond: impl FnMut(u64, u64) -> (u16, u64),
) -> Run {
    let start = Instant::now();
    let queued_at = |number| start + Duration::from_millis(number * interval_ms);
    let mut delivery = Delivery::new(512);
    let mut run = Run::default();
    let mut now = start;
    let mut events = Map::new();
    let mut future = (0..count).peekable();
    let mut open = BTreeSet::new();
    while (now - start).as_secs() < 7200 {
        while let Some(number) = future.next_if(|number| queued_at(*number) <= now) {
            let room = RoomSummary {
                name: format!("{}", number % rooms).into(),
                sid: "RM_a".into(),
                details: None,
            };
            events.insert(
                number,
                QueuedEvent::new(UnixMillis(0), &room, &Notice::RoomStarted),
            );
        }
        delivery.handle_queue(now, &events);
        while let Some((number, _)) = delivery.poll(now) {
            let (status, delay_ms) = respond(number, (now - start).as_secs());
            open.insert((now + Duration::from_millis(delay_ms), number, status));
            run.posts.push(number);
        }
        let response_at = open.first().map(|(at, ..)| *at);
        let times = [
            response_at,
            delivery.deadline(),
            future.peek().copied().map(queued_at),
        ];
        let Some(next) = times.into_iter().flatten().min() else {
            assert!(events.is_empty() && delivery.queues.is_empty() && delivery.pending.is_empty());
            break;
        };
        now = next;
        if response_at == Some(now)
            && let Some((_, number, status)) = open.pop_first()
        {
            let outcome = match status {
                DOWN => Outcome::Unreachable,
                _ => Outcome::of_status(status, Duration::ZERO),
            };
            match delivery.handle_outcome(now, number, outcome) {
                Outcome::Delivered => {
                    run.delivered.push(number);
                    run.delay_s = run.delay_s.max((now - queued_at(number)).as_secs());
                }
                Outcome::Refused => _ = run.refused.insert(number),
                _ => continue,
            }
            assert!(events.remove(&number).is_some());
        }
    }
    run
}

#[test]
fn webhooks_are_delivered_in_order_after_a_one_hour_receiver_outage() {
    for status in [DOWN, 404, 429, 500, 503] {
        for (rooms, interval_ms) in [(1, 0), (100, 0), (1, 3001), (100, 3001)] {
            let run = run((1000, rooms, interval_ms), |_, second| {
                if second < 3600 { status } else { 200 }
            });
            let case = format!("{status} {rooms} {interval_ms}: {} posts", run.posts.len());
            assert!(
                run.delivered.len() == 1000 && run.is_ordered(rooms),
                "{case}"
            );
            assert!(run.delay_s <= 3631 && run.posts.len() < 30_000, "{case}");
        }
    }
}

#[test]
fn refused_webhook_delays_its_room_about_as_long_as_with_livekit() {
    for (status, delay_s) in [
        (500, 15),
        (503, 15),
        (429, 15),
        (404, 1),
        (501, 1),
        (400, 0),
    ] {
        for rooms in [1, 300] {
            let run = run(
                (rooms * 4, rooms, 0),
                |n, _| if n < rooms { status } else { 200 },
            );
            assert_eq!(
                (run.delay_s, run.is_ordered(rooms)),
                (delay_s, true),
                "{status}"
            );
            assert_eq!(run.refused, (0..rooms).collect());
        }
    }
}

#[test]
fn delays_of_many_refused_webhooks_do_not_add_up() {
    for interval_ms in [0, 100, 4000, 100_000] {
        for period in [2, 10] {
            let run = run((60, 1, interval_ms), |n, _| {
                if (n + 1) % period == 0 { 200 } else { 500 }
            });
            assert!(
                run.delay_s <= 16 && run.is_ordered(1),
                "{interval_ms} {}",
                run.delay_s
            );
            assert_eq!(run.delivered.len() as u64, 60 / period);
            assert_eq!(run.delivered.len() + run.refused.len(), 60);
        }
    }
}

#[test]
fn webhook_that_succeeds_within_livekits_retries_keeps_its_order() {
    let run = run(
        (6, 2, 0),
        |n, second| if n == 0 && second < 15 { 500 } else { 200 },
    );
    assert_eq!(run.delivered, [1, 3, 5, 0, 2, 4]);
}

#[test]
fn last_webhook_of_a_room_is_refused_after_five_posts_if_other_rooms_succeed() {
    let run = run((100, 100, 500), |n, _| if n == 0 { 500 } else { 200 });
    assert_eq!((run.refused, run.posts.len()), ([0].into(), 99 + 5));
}

#[test]
fn webhooks_behind_refused_ones_arrive_in_order_after_an_outage() {
    let run = run(
        (20, 1, 0),
        |n, second| if n < 3 || second < 300 { 500 } else { 200 },
    );
    assert_eq!(run.delivered, Vec::from_iter(3..20));
    assert_eq!(run.refused, [0, 1, 2].into());
}

#[test]
fn receiver_that_fails_after_handling_each_webhook_gets_all_within_15_seconds() {
    let mut handled = BTreeSet::new();
    run((50, 2, 0), |number, second| {
        handled.extend((second <= 15).then_some(number));
        500
    });
    assert_eq!(handled.len(), 50);
}

#[test]
fn rate_limit_after_an_outage_loses_no_webhook() {
    for rooms in [1, 50] {
        let mut posts = BTreeMap::<u64, u32>::new();
        let run = run((500, rooms, 0), |_, second| {
            let count = posts.entry(second).or_default();
            *count += 1;
            if second >= 300 && *count <= 5 {
                200
            } else {
                429
            }
        });
        assert_eq!(run.delivered.len(), 500);
    }
}

#[test]
fn slow_receiver_gets_each_webhook_once_and_in_order() {
    for delay_ms in [12_000, 45_000] {
        let run = run_timed((300, 100, 0), |_, _| (200, delay_ms));
        assert!(run.posts.len() == 300 && run.is_ordered(100));
        assert!(run.delay_s <= 3 * delay_ms / 1000 + 2);
    }
}

#[test]
fn webhook_without_a_response_blocks_its_room_for_30_seconds() {
    let run = run_timed(
        (150, 50, 0),
        |n, _| if n < 50 { (504, 120_000) } else { (200, 1) },
    );
    assert_eq!(
        (run.delay_s, run.delivered.len(), run.refused.len()),
        (30, 100, 50)
    );
}

#[test]
fn every_webhook_is_delivered_or_refused_once_after_random_responses() {
    for seed in 0..200_u64 {
        let mut state = seed;
        let run = run_timed((40, 1 + seed % 3, seed * 50), |_, second| {
            state = flotilla_model::encoding::digest(&state);
            let status = [DOWN, 200, 400, 404, 500, 500, 500][(state % 7) as usize];
            let delay_ms = [1, 1, 1, 5000, 70_000][(state % 5) as usize];
            (if second < 1000 { status } else { 200 }, delay_ms)
        });
        assert_eq!(run.delivered.len() + run.refused.len(), 40, "seed {seed}");
    }
}

#[test]
fn concurrency_grows_while_the_receiver_keeps_up_and_falls_when_it_does_not() {
    for (later, expected) in [
        ((200, 200), 2_000..3_000),
        ((200, 1_500), 32..80),
        ((503, 200), 32..100),
    ] {
        let mut posts = [0; 6];
        let run = run_timed((15_000, 1_000, 0), |_, second| {
            let Some(count) = posts.get_mut(second as usize) else {
                return (200, 200);
            };
            *count += 1;
            if second < 2 { (200, 200) } else { later }
        });
        assert!(
            posts[0] < 600 && posts[1] > 2_000 && expected.contains(&posts[5]),
            "{posts:?}"
        );
        assert!(run.delivered.len() == 15_000 && run.is_ordered(1_000));
    }
}
