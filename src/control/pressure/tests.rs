//! Tests of the pressure figure, and of what it sheds.

use std::collections::HashMap;

use flotilla_model::id::{NodeId, RoomName};

use super::shard::ShardMeter;
use super::shed::{INTERVAL, Shedder, Traffic};
use super::sickness::{Probes, Sickness, Signs};
use super::*;
use crate::liveness::table::HealthFault;

const MS: Duration = Duration::from_millis(1);
const LIMITS: Limits = Limits {
    shard_load_percent: 85,
    sessions: 0,
    tracks: 0,
    bytes_per_second: 100,
};

/// Feeds a meter with steps of a length, a busy time and a wait, in milliseconds. Returns it and its highest pressure.
fn meter(busy_max: u32, steps: impl IntoIterator<Item = (u32, u32, u32)>) -> (ShardMeter, u32) {
    let mut now = Instant::now();
    let mut meter = ShardMeter::new(now, busy_max);
    let mut highest = 0;
    for (length, busy, wait) in steps {
        now += length * MS;
        meter.record(now - busy * MS, now, 1, wait * MS);
        highest = highest.max(meter.percent());
    }
    (meter, highest)
}

#[test]
fn media_thread_has_pressure_when_it_is_busy_or_its_datagrams_wait() {
    for (busy_max, busy, wait, expected) in [
        (85, 0, 0, 0),
        (85, 85, 2, FULL),
        (85, 100, 2, DEGRADED),
        (85, 2, 78, FULL),
        (85, 2, 100, OVERLOADED),
        (85, 2, 900, MAX),
        (0, 100, 900, 0),
    ] {
        let (meter, _) = meter(busy_max, [(100, busy, wait); 30]);
        assert_eq!(meter.percent(), expected, "{busy} %, {wait} ms");
        assert_eq!(meter.age_max().is_some(), expected == MAX);
    }
}

#[test]
fn one_late_sample_holds_back_restores() {
    for (busy_max, wait, expected) in [(85, 150, false), (85, 160, true), (0, 900, false)] {
        let steps = [(200, 1, 1); 10].into_iter().chain([(200, 1, wait)]);
        assert_eq!(meter(busy_max, steps).0.is_late(), expected, "{wait} ms");
    }
}

#[test]
fn stall_raises_no_pressure_and_an_idle_thread_loses_it() {
    let steady = [(100, 1, 1); 30];
    for stall in [(9000, 0, 9000), (9000, 9000, 1), (2250, 0, 250)] {
        let steps = steady
            .into_iter()
            .chain([stall, (1, 1, 9000)])
            .chain(steady);
        assert!(meter(85, steps).1 < 5);
    }
    let (meter, highest) = meter(85, [(100, 100, 900); 30].into_iter().chain([(2000, 0, 0)]));
    assert_eq!((highest, meter.percent()), (MAX, 0));
}

#[test]
fn late_datagrams_go_before_commands_but_never_starve_them() {
    // The wait, the datagrams of each millisecond, and the commands' turns in a second.
    for (wait, datagrams, expected) in [(100, 1, 1000), (200, 1, 3), (200, 256, 500)] {
        let start = Instant::now();
        let mut meter = ShardMeter::new(start, 85);
        let turns = (1..=1000).map(|ms| start + ms * MS).filter(|now| {
            meter.record(*now, *now, datagrams, wait * MS);
            meter.take_command_turn(*now)
        });
        assert_eq!(turns.count(), expected);
    }
}

#[test]
fn resources_fill_a_node_at_their_reserves() {
    let memory = |used: u64, limit: u64| Resources {
        memory: Some((used << 20, limit << 20)),
        ..Resources::default()
    };
    let disk = |free: u64| Resources {
        disk_free: Some(free << 20),
        ..Resources::default()
    };
    for (resources, percent, cause) in [
        (memory(80, 100), FULL, Cause::Memory),
        (memory(99, 100), OVERLOADED, Cause::Memory),
        (memory(7936, 8192), FULL, Cause::Memory),
        (disk(8), FULL, Cause::DiskSpace),
        (disk(56), 10, Cause::DiskSpace),
    ] {
        let now = Instant::now();
        let mut gauge = Gauge::new(now, LIMITS);
        gauge.sample_resources(now, resources);
        assert_eq!(gauge.pressure(0), Pressure::new(percent, cause));
        assert_eq!(gauge.admission(0, 0), gauge.pressure(0));
    }
}

/// The gauge of a node with a CPU quota of `cores`, and the CPU time that the node has `used`.
struct LimitedNode {
    gauge: Gauge,
    now: Instant,
    used: Duration,
    cores: f64,
}

impl LimitedNode {
    fn new(cores: f64) -> Self {
        let now = Instant::now();
        Self {
            gauge: Gauge::new(now, LIMITS),
            now,
            used: Duration::ZERO,
            cores,
        }
    }

    /// Uses `percent` of the quota for a second.
    fn run_second(&mut self, percent: u32) {
        self.now += 1000 * MS;
        self.used += (10.0 * self.cores) as u32 * percent * MS;
        let resources = Resources {
            cpu: Some((self.used, self.cores)),
            ..Resources::default()
        };
        self.gauge.sample_resources(self.now, resources);
    }
}

#[test]
fn node_at_its_cpu_quota_reads_in_larger_batches_before_it_is_full() {
    let mut node = LimitedNode::new(0.5);
    for (percent, seconds, pause_ms, pressure) in [
        (90, 3, 0, 36),
        (100, 1, 20, 38),
        (51, 3, 20, 33),
        (90, 2, 40, SPARE),
        (88, 3, 40, 64),
        (100, 4, 60, PAUSING),
        (85, 4, 60, FULL),
        (75, 4, 60, 60),
        (66, 4, 40, 48),
        (20, 7, 0, 8),
    ] {
        for _ in 0..seconds {
            node.run_second(percent);
        }
        let gauge = &node.gauge;
        assert_eq!(
            (gauge.read_pause(), gauge.admission(0, 0).percent),
            (pause_ms * MS, pressure),
            "{percent} %"
        );
    }
}

#[test]
fn late_signalling_pauses_rooms_only_at_the_quota_after_a_loss() {
    for (cores, has_lost_node, expected) in
        [(1.0, true, true), (1.0, false, false), (2.0, true, false)]
    {
        let start = Instant::now();
        let mut gauge = Gauge::new(start, LIMITS);
        for step in 0..10 {
            let elapsed = step * 200 * MS;
            let resources = Resources {
                cpu: Some((elapsed, cores)),
                ..Resources::default()
            };
            gauge.sample_resources(start + elapsed, resources);
            gauge.sample(
                start + elapsed,
                Sample {
                    session_wait: 300 * MS,
                    ..Sample::default()
                },
            );
        }
        gauge.sample_region(start + 2000 * MS, has_lost_node);
        assert_eq!(gauge.shedding(false) == MAX, expected);
        assert_eq!(gauge.turn_interval(), (cores < 2.0).then_some(25 * MS));
    }
}

#[test]
fn loss_takes_the_reserve_at_once_and_pauses_rooms_when_that_is_used_up() {
    let mut node = LimitedNode::new(1.0);
    for (has_lost_node, percent, seconds, pause_ms, shedding) in [
        (false, 100, 2, 20, 40),
        (false, 80, 3, 20, 51),
        (true, 80, 1, 60, 51),
        (true, 88, 2, 60, 76),
        (true, 100, 2, 180, MAX),
        (true, 70, 4, 180, FULL),
        (true, 60, 2, 60, FULL),
        (true, 80, 2, 60, 60),
        (true, 80, 60, 60, 60),
        (true, 100, 4, 60, MAX),
        (false, 100, 3, 60, PAUSING),
        (true, 100, 1, 180, MAX),
        (false, 85, 60, 180, FULL),
        (false, 72, 3, 60, FULL),
    ] {
        for _ in 0..seconds {
            node.run_second(percent);
            node.gauge.sample_region(node.now, has_lost_node);
        }
        let gauge = &node.gauge;
        if has_lost_node && seconds > 1 {
            assert!(gauge.admission(0, 0).percent >= FULL, "{percent} %");
        }
        assert_eq!(
            (gauge.read_pause(), gauge.shedding(false)),
            (pause_ms * MS, shedding),
            "{percent} %"
        );
    }
}

#[test]
fn read_pause_stays_while_paused_rooms_hide_the_load_of_a_takeover() {
    let mut node = LimitedNode::new(1.0);
    for (has_lost_node, shard_percent, percent, seconds, pause_ms) in [
        (false, 0, 100, 8, 60),
        (false, PAUSING, 60, 6, 40),
        (true, PAUSING, 50, 59, 180),
        (true, PAUSING, 50, 8, 20),
    ] {
        node.gauge.sample_region(node.now, has_lost_node);
        let sample = Sample {
            shard_percent,
            ..Sample::default()
        };
        node.gauge.sample(node.now, sample);
        for _ in 0..seconds {
            node.run_second(percent);
        }
        let gauge = &node.gauge;
        assert_eq!(gauge.read_pause(), pause_ms * MS, "after {seconds} s");
    }
}

#[test]
fn node_that_starts_among_calls_has_the_reserve_for_a_minute() {
    for (expects_rooms, idle_seconds, pause_ms, limit) in [
        (false, 0, 60, CpuLimit::Reached),
        (true, 0, 180, CpuLimit::Takeover),
        (true, 60, 60, CpuLimit::Reached),
    ] {
        let mut node = LimitedNode::new(1.0);
        if expects_rooms {
            node.gauge.expect_rooms(node.now);
        }
        (0..idle_seconds).for_each(|_| node.run_second(10));
        assert_eq!(node.gauge.cpu_limit(node.now), CpuLimit::Below);
        (0..12).for_each(|_| node.run_second(100));
        assert_eq!(node.gauge.read_pause(), pause_ms * MS);
        assert_eq!(node.gauge.cpu_limit(node.now), limit);
    }
}

#[test]
fn rooms_move_from_a_thread_that_needs_the_longest_read_pause() {
    assert_eq!(shard::moving_percent(54, 60 * MS), 54);
    assert_eq!(shard::moving_percent(54, 180 * MS), OVERLOADED);
    assert_eq!(shard::moving_percent(MAX, 180 * MS), MAX);
}

#[test]
fn recent_joins_count_before_their_load_is_measured() {
    let start = Instant::now();
    let mut gauge = Gauge::new(start, LIMITS);
    gauge.sample(
        start + MEASUREMENT_LAG,
        Sample {
            sessions: 180,
            ..Sample::default()
        },
    );
    let admission = |sessions, percent| gauge.admission(sessions, percent).percent;
    assert_eq!(
        [admission(180, 60), admission(200, 60), admission(999, 60)],
        [60, 66, FULL]
    );
    assert_eq!([admission(999, 40), admission(0, 60)], [52, 60]);
}

#[test]
fn byte_limit_applies_to_the_average_of_ten_seconds() {
    let start = Instant::now();
    let mut gauge = Gauge::new(start, LIMITS);
    for (second, bytes, is_reached) in [
        (0, 0, false),
        (5, 499, false),
        (10, 1000, true),
        (15, 1400, false),
        (20, 7, false),
    ] {
        gauge.sample_traffic(start + Duration::from_secs(second), 9, bytes);
        assert_eq!(gauge.has_reached_limit(), is_reached, "{second}");
    }
}

/// A media thread with rooms of two sessions, named by their index.
struct Thread {
    now: Instant,
    shedder: Shedder,
}

impl Thread {
    /// Returns a thread that has carried four calls for a minute.
    fn with_running_calls() -> Self {
        let now = Instant::now();
        let mut thread = Self {
            now,
            shedder: Shedder::new(now),
        };
        thread.run(120, 50, &[50; 4], 0);
        thread
    }

    /// Runs `updates` at a pressure, with these datagrams of each room and of no room. Returns the paused rooms.
    fn run(&mut self, updates: u32, percent: u32, rooms: &[u32], foreign: u32) -> Vec<usize> {
        let names: Vec<_> = (0..rooms.len())
            .map(|index| RoomName(index.to_string()))
            .collect();
        let traffic = rooms.iter().map(|&datagrams| Traffic {
            datagrams,
            sessions: 2,
        });
        let traffic: HashMap<_, _> = names.iter().zip(traffic).collect();
        let all = 2 * rooms.iter().sum::<u32>() + foreign;
        for _ in 0..updates {
            self.now += INTERVAL;
            self.shedder.update(
                self.now,
                (percent, percent >= MAX),
                &traffic,
                (all.into(), 0),
            );
        }
        (0..rooms.len())
            .filter(|index| self.shedder.is_paused(&names[*index]))
            .collect()
    }
}

#[test]
fn only_rooms_that_have_added_the_load_pause() {
    for (rooms, foreign, expected) in [
        (&[50, 50, 50, 50, 50, 50][..], 0, &[4, 5][..]),
        // A running room floods, or an unknown sender or a relay does, while a new call begins.
        (&[50, 9000, 50, 50, 50], 0, &[1]),
        (&[50, 50, 50, 50, 50], 9000, &[]),
        (&[50, 50, 50, 60], 0, &[]),
        (&[50, 50, 50, 50, 5], 0, &[]),
    ] {
        assert_eq!(
            Thread::with_running_calls().run(20, MAX, rooms, foreign),
            expected,
            "{rooms:?}"
        );
    }
}

#[test]
fn room_with_most_of_the_load_moves_only_without_any_flood() {
    for (rooms, foreign, expected) in [
        (&[50][..], 0, vec!["0"]),
        (&[50], 9000, vec![]),
        (&[9000], 0, vec![]),
        (&[9000, 50], 0, vec!["1"]),
    ] {
        let mut thread = Thread::with_running_calls();
        thread.run(1, OVERLOADED, rooms, foreign);
        let expected = Vec::from_iter(expected.into_iter().map(RoomName::from));
        assert_eq!(thread.shedder.rooms_to_move(OVERLOADED), expected);
    }
}

#[test]
fn room_with_many_listeners_is_no_light_load_even_if_nothing_is_sent() {
    let now = Instant::now();
    let room = RoomName::from("lecture");
    for (sessions, moves) in [(2, true), (150, false)] {
        let mut shedder = Shedder::new(now);
        let datagrams = 150;
        let traffic = HashMap::from([(
            &room,
            Traffic {
                datagrams,
                sessions,
            },
        )]);
        shedder.update(
            now + INTERVAL,
            (OVERLOADED, false),
            &traffic,
            (datagrams.into(), 0),
        );
        assert_eq!(!shedder.rooms_to_move(OVERLOADED).is_empty(), moves);
    }
}

#[test]
fn any_work_counts_as_load_until_the_pressure_no_longer_shows_it() {
    let mut now = Instant::now();
    let mut gauge = Gauge::new(now, LIMITS);
    let mut cpu_time = Duration::ZERO;
    // Each step has its seconds, and the milliseconds of CPU time in each.
    for (seconds, used, expected) in [
        (5, 10, false),
        (1, 150, true),
        (10, 10, true),
        (2, 10, false),
    ] {
        for _ in 0..seconds {
            now += 1000 * MS;
            cpu_time += used * MS;
            gauge.sample(
                now,
                Sample {
                    cpu_time,
                    ..Sample::default()
                },
            );
        }
        assert_eq!(gauge.has_load(now), expected, "{seconds} s at {used} ms");
    }
}

#[test]
fn video_layers_go_before_rooms_and_both_return() {
    let mut thread = Thread::with_running_calls();
    let rooms = [50, 50, 50, 50, 40, 60];
    let mut run = |updates, percent| {
        let paused = thread.run(updates, percent, &rooms, 0);
        (
            thread.shedder.has_lowest_layers(),
            paused,
            thread.shedder.rooms_to_move(percent).len(),
        )
    };
    assert_eq!(run(4, OVERLOADED), (false, vec![], 6));
    assert_eq!(run(4, DEGRADED), (true, vec![], 6));
    assert_eq!(run(1, MAX), (true, vec![5], 6));
    assert_eq!(run(60, 85), (true, vec![5], 1));
    assert_eq!(run(1, 60), (true, vec![], 0));
    assert_eq!(run(20, 60), (false, vec![], 0));
}

/// Updates a node's sickness for `seconds`. Returns its last pressure.
fn observe(
    sickness: &mut Sickness,
    now: &mut Instant,
    seconds: u64,
    signs: impl Fn(u64) -> Signs,
) -> Option<(u32, Cause)> {
    let updates = (0..5 * seconds).map(|step| {
        *now += 200 * MS;
        sickness.update(*now, signs(step))
    });
    updates.fold(None, |_, last| last.map(|one| (one.percent, one.cause)))
}

#[test]
fn node_is_sick_only_if_all_its_links_lose_packets_without_an_overflow() {
    // The gaps of each link in 100 probes.
    for (gaps, overflows, is_sick) in [
        (&[20, 20][..], 0, true),
        (&[20, 3], 0, false),
        (&[20], 0, false),
        (&[20, 20], 1, false),
    ] {
        let signs = |step: u64| Signs {
            probes: (2..)
                .zip(gaps)
                .map(|(id, gaps)| Probes {
                    node: NodeId(id),
                    answered: 4 * step,
                    gaps: 4 * step * gaps / 100,
                })
                .collect(),
            overflows: overflows * step as u32,
            ..Signs::default()
        };
        let last = observe(&mut Sickness::default(), &mut Instant::now(), 10, signs);
        assert_eq!(
            last,
            is_sick.then_some((MAX, Cause::PacketLoss)),
            "{gaps:?}"
        );
    }
}

#[test]
fn loss_at_one_peer_after_another_makes_no_node_sick() {
    // Each link loses every fourth probe: one until step 50, and the other from `second_from` on.
    for (second_from, is_sick) in [(50, false), (48, false), (35, true)] {
        let link = |id, step: u64, lossy_steps| Probes {
            node: NodeId(id),
            answered: 3 * step,
            gaps: lossy_steps,
        };
        let signs = |step: u64| Signs {
            probes: vec![
                link(2, step, step.min(50)),
                link(3, step, step.saturating_sub(second_from)),
            ],
            ..Signs::default()
        };
        let last = observe(&mut Sickness::default(), &mut Instant::now(), 20, signs);
        assert_eq!(last.is_some(), is_sick, "{second_from}");
    }
}

#[test]
fn one_client_that_is_heard_outweighs_any_number_of_silent_ones() {
    let mut sickness = Sickness::default();
    let mut now = Instant::now();
    let mut run = |seconds, silent_rooms, unconnected_rooms, is_heard: bool| {
        observe(&mut sickness, &mut now, seconds, |step| Signs {
            client_datagrams: u64::from(is_heard) * (1 + step / 12),
            silent_rooms,
            unconnected_rooms,
            ..Signs::default()
        })
    };
    assert_eq!(run(60, 1000, 1000, true), None);
    assert_eq!(run(60, 2, 1000, false), None);
    assert_eq!(run(4, 3, 0, false), Some((MAX, Cause::UdpPort)));
    assert_eq!(run(59, 0, 0, false), Some((FULL, Cause::UdpPort)));
    assert_eq!(run(2, 0, 0, false), None);
    assert_eq!(run(4, 0, 1, false), Some((MAX, Cause::UdpPort)));
    assert_eq!(
        run(119, 0, 0, false),
        Some((FULL, Cause::UdpPort)),
        "twice as long"
    );
    assert_eq!(run(1, 0, 0, true), None);
}

#[test]
fn disk_fault_refuses_joins_only_while_it_lasts() {
    let now = Instant::now();
    let mut sickness = Sickness::default();
    let mut gauge = Gauge::new(now, LIMITS);
    assert_eq!(
        gauge.pressure(0),
        Pressure::default(),
        "an idle node has no fault"
    );
    for (fault, reported, admission) in
        [(HealthFault::Disk, MAX, MAX), (HealthFault::None, FULL, 0)]
    {
        let sickness = sickness.update(
            now,
            Signs {
                fault,
                ..Signs::default()
            },
        );
        gauge.sample(
            now,
            Sample {
                sickness,
                ..Sample::default()
            },
        );
        assert_eq!(gauge.pressure(0), Pressure::new(reported, Cause::Disk));
        assert_eq!(gauge.admission(0, 0).percent, admission);
    }
}
