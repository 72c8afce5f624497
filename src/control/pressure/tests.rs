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
        gauge.sample_resources(resources);
        assert_eq!(gauge.pressure(0), Pressure::new(percent, cause));
        assert_eq!(gauge.admission(0, 0), gauge.pressure(0));
    }
}

#[test]
fn node_is_full_at_70_percent_of_its_cpu_limit() {
    // The limit, the milliseconds of CPU time in each second, and `limit.shard_load_percent`.
    for (cores, used, shard_load_percent, expected) in [
        (Some(0.5), 300, 85, 60),
        (Some(0.5), 350, 85, FULL),
        (Some(0.5), 500, 85, OVERLOADED),
        (Some(4.0), 1000, 85, 25),
        (Some(0.5), 500, 0, 0),
        (None, 2000, 85, 0),
    ] {
        let start = Instant::now();
        let limits = Limits {
            shard_load_percent,
            ..LIMITS
        };
        let mut gauge = Gauge::new(start, limits);
        gauge.sample_resources(Resources {
            cores,
            ..Resources::default()
        });
        for second in 0..5 {
            let sample = Sample {
                cpu_time: second * used * MS,
                ..Sample::default()
            };
            gauge.sample(start + second * 1000 * MS, sample);
        }
        assert_eq!(gauge.admission(0, 0).percent, expected, "{used} ms");
    }
}

#[test]
fn node_saves_cpu_time_before_it_is_full_and_stays_full_for_ten_seconds() {
    let start = Instant::now();
    let mut gauge = Gauge::new(start, LIMITS);
    for (second, used, percent, saves) in [
        (0, [49, 49], 49, false),
        (1, [30, 89], 69, true),
        (2, [30, 90], FULL, true),
        (11, [25, 25], FULL, true),
        (12, [24, 24], 24, false),
    ] {
        gauge.sample_cpu(start + second * 1000 * MS, used);
        assert_eq!(gauge.admission(0, 0).percent, percent, "second {second}");
        assert_eq!(gauge.saves_cpu(), saves, "second {second}");
    }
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
            .map(|index| RoomName::from(index.to_string()))
            .collect();
        let traffic = rooms.iter().map(|&datagrams| Traffic {
            datagrams,
            sessions: 2,
        });
        let traffic: HashMap<_, _> = names.iter().zip(traffic).collect();
        let all = 2 * rooms.iter().sum::<u32>() + foreign;
        for _ in 0..updates {
            self.now += INTERVAL;
            self.shedder
                .update(self.now, (percent, percent >= MAX), &traffic, all.into());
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
fn room_with_most_of_the_load_stays() {
    for (rooms, expected) in [(&[9000][..], vec![]), (&[9000, 50], vec!["1"])] {
        let mut thread = Thread::with_running_calls();
        thread.run(1, OVERLOADED, rooms, 0);
        let expected = Vec::from_iter(expected.into_iter().map(RoomName::from));
        assert_eq!(thread.shedder.rooms_to_move(OVERLOADED), expected);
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
