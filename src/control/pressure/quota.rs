//! The pressure of a CPU quota, and how long media threads pause between reads to stay within it.
//!
//! Each pause makes a call cheaper: more datagrams share a wakeup, and a client's packets share a send call.
//! Without it, the kernel throttles the process. That delays media more, and leaves signalling and Raft no time.
//!
//! The pauses are 20, 40 and 60 ms, and the first about halves a call's cost. A pause of 180 ms is
//! used only for a minute after a peer's loss, or after this node's start in a region with calls. A
//! small UDP buffer shortens the pauses, so that no datagram is lost.
//!
//! During a pause, the node restores 40 clients a second for each core of its quota, and none while
//! datagrams wait 160 ms. Resumes join that queue unless another node has spare capacity. A resume
//! waits at most 2 s, or 10 s with the JavaScript SDK. A restore waits at most 10 s, or 1 s after
//! its client's resume.

use std::time::{Duration, Instant};

use super::{CpuLimit, FULL, PAUSING, Rate, SPARE, scale};

/// Period over which the CPU time is averaged. A level lasts at least this long.
const WINDOW: Duration = Duration::from_secs(2);

/// The interval between two restores or resumes on one core. Each takes up to 10 ms, and so less than half of it.
const TURN_INTERVAL: Duration = Duration::from_millis(25);

/// From this use in percent, the kernel throttles the process in most periods.
const USED_UP: u64 = 95;

/// How long a takeover and the moves after it may take. A node can stay lost for much longer.
const TAKEOVER_PERIOD: Duration = Duration::from_secs(60);
/// In that period, the last level lasts down to this use in percent. The arriving calls need the rest.
const RESERVE_NEEDED: u64 = 65;
/// In that period, the last level begins at this use, at which paused rooms would otherwise stay paused.
const RESERVE_FROM: u64 = 90;

/// One length of the pause.
struct Level {
    pause: Duration,
    /// The use of the quota in percent that this level covers. Outside it, a neighbouring level applies.
    uses: std::ops::Range<u64>,
    /// Points of that use, and their pressure.
    pressure: [(u64, u32); 2],
}

/// The pauses are whole audio frames. The last one absorbs a takeover: it starts only in a
/// [`TAKEOVER_PERIOD`], and admits no call.
const LEVELS: [Level; 5] = [
    Level {
        pause: Duration::ZERO,
        uses: 0..95,
        pressure: [(0, 0), (100, 40)],
    },
    Level {
        pause: Duration::from_millis(20),
        uses: 35..85,
        pressure: [(0, 0), (85, SPARE)],
    },
    Level {
        pause: Duration::from_millis(40),
        uses: 55..90,
        pressure: [(0, 0), (96, FULL)],
    },
    Level {
        pause: Duration::from_millis(60),
        uses: 70..u64::MAX,
        // Without a reserve, this node is no place for another node's paused rooms.
        pressure: [(80, 60), (RESERVE_FROM, PAUSING)],
    },
    Level {
        pause: Duration::from_millis(180),
        uses: 75..u64::MAX,
        pressure: [(85, FULL), (95, PAUSING)],
    },
];

/// The index of the last level.
const RESERVE: usize = LEVELS.len() - 1;

/// Measures the use of a process's CPU quota.
#[derive(Default, Debug)]
pub(super) struct Quota {
    cpu_time: Rate,
    /// The index in [`LEVELS`].
    level: usize,
    /// When the measurements will reflect that level.
    settles_at: Option<Instant>,
    /// The use of the quota in percent, and its pressure.
    used: u64,
    percent: u32,
    cores: f64,
    has_lost_node: bool,
    /// The end of the [`TAKEOVER_PERIOD`].
    takes_over_until: Option<Instant>,
}

impl Quota {
    /// Records the process's total CPU time and its quota in cores, if it has one.
    /// While a takeover `is_shedding`, the use hides load, so the pause does not shorten.
    pub(super) fn sample(&mut self, now: Instant, cpu: Option<(Duration, f64)>, is_shedding: bool) {
        let Some((time, cores)) = cpu else {
            *self = Self {
                has_lost_node: self.has_lost_node,
                ..Self::default()
            };
            return;
        };
        self.cores = cores;
        let micros_per_second = self.cpu_time.sample(now, time.as_micros() as u64, WINDOW);
        let used = (micros_per_second as f64 / cores / 1e4) as u64;
        self.used = used;
        if self.settles_at.is_some_and(|at| now < at) {
            return;
        }
        let level = &LEVELS[self.level];
        self.percent = scale(used, &level.pressure);
        let uses = match self.level {
            _ if !self.is_taking_over(now) => level.uses.clone(),
            _ if is_shedding && self.is_at_last_step() => 0..RESERVE_FROM,
            RESERVE => RESERVE_NEEDED..u64::MAX,
            _ => level.uses.start..level.uses.end.min(RESERVE_FROM),
        };
        if used >= uses.end && self.level < RESERVE {
            self.level += 1;
        } else if used < uses.start {
            self.level -= 1;
        } else {
            return;
        }
        self.settles_at = Some(now + WINDOW);
    }

    /// Records whether a node of the region is lost. Near its quota, this node then takes a much longer pause at once.
    pub(super) fn sample_region(&mut self, now: Instant, has_lost_node: bool) {
        if std::mem::replace(&mut self.has_lost_node, has_lost_node) || !has_lost_node {
            return;
        }
        self.expect_rooms(now);
        if self.level > 0 {
            let is_rising = self.used >= LEVELS[self.level].uses.end;
            self.level = (self.level + 2 + usize::from(is_rising)).min(RESERVE);
            self.settles_at = Some(now + WINDOW);
        }
    }

    /// Begins a [`TAKEOVER_PERIOD`].
    pub(super) fn expect_rooms(&mut self, now: Instant) {
        self.takes_over_until = Some(now + TAKEOVER_PERIOD);
    }

    fn is_taking_over(&self, now: Instant) -> bool {
        self.takes_over_until.is_some_and(|until| now < until)
    }

    pub(super) fn cpu_limit(&self, now: Instant) -> CpuLimit {
        match self.level {
            0 => CpuLimit::Below,
            level if level == RESERVE || self.is_taking_over(now) => CpuLimit::Takeover,
            _ => CpuLimit::Reached,
        }
    }

    pub(super) const fn has_lost_node(&self) -> bool {
        self.has_lost_node
    }

    /// Whether only a takeover can lengthen the read pause.
    pub(super) const fn is_at_last_step(&self) -> bool {
        LEVELS[self.level].uses.end == u64::MAX
    }

    /// Whether the kernel throttles the process, although it is [at the last step](Self::is_at_last_step).
    pub(super) const fn is_used_up(&self) -> bool {
        self.is_at_last_step() && self.used >= USED_UP
    }

    pub(super) const fn percent(&self) -> u32 {
        self.percent
    }

    pub(super) fn turn_interval(&self) -> Option<Duration> {
        (self.level > 0).then(|| TURN_INTERVAL.div_f64(self.cores))
    }

    pub(super) const fn read_pause(&self) -> Duration {
        LEVELS[self.level].pause
    }
}
