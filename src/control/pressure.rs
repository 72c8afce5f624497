//! One figure for how full or sick a node is: its *pressure*, in percent.
//!
//! Each [`Cause`] has its own figure, and the highest is the node's. Thresholds choose the actions:
//!
//! | from | action | module |
//! |---|---|---|
//! | [`FULL`] | New rooms go elsewhere, or are refused. | [`crate::placement`] |
//! | [`OVERLOADED`] | So do joins. Rooms move to nodes below [`SPARE`]. | [`crate::rebalance`] |
//! | [`DEGRADED`] | Video drops to its lowest layer. | [`shed`] |
//! | [`MAX`] | The rooms that have added the load pause. A sick node drains. | [`shed`], [`sickness`] |
//!
//! `node/control/pressure.rs` feeds a [`Gauge`]. See `docs/adr/pressure.md`.
//!
//! Waiting times are medians of two seconds, so a single stall changes nothing. A new participant's
//! expected load counts before its media starts. The file cache counts as free memory. `sessions`,
//! `commits`, `limits` and `disk_space` give at most 70, and `cpu_limit` and `memory` 90.

use std::collections::VecDeque;
use std::fmt;
use std::time::{Duration, Instant};

pub mod backlog;
pub mod shard;
pub mod shed;
pub mod sickness;
#[cfg(test)]
mod tests;

/// Below this pressure, a node takes rooms from overloaded nodes.
pub const SPARE: u32 = 55;
/// From this pressure, a node takes no new room.
pub const FULL: u32 = 70;
/// Below this pressure, paused rooms continue, here or on another node. A thread that pauses rooms reports at least this.
pub const PAUSING: u32 = 80;
/// From this pressure, a node takes no third participant of a room either.
pub const OVERLOADED: u32 = 90;
/// From this pressure, a media thread forwards only the lowest video layers.
pub const DEGRADED: u32 = 95;
/// The pressure at which calls suffer.
pub const MAX: u32 = 100;

/// The lowest CPU limit with which a node can carry calls and take over those of a peer.
pub const CORES_MIN: f64 = 0.5;

/// Number of samples whose median is a waiting time's figure.
const SAMPLES: usize = 10;
/// The sessions' waiting time in milliseconds, and its pressure. A flood of requests must not refuse running rooms' joins.
const SESSION_WAIT: [(u64, u32); 2] = [(0, 0), (250, FULL)];
/// Period over which the CPU use and, as in LiveKit, the byte rate are averaged.
/// A node that has filled its CPU limit stays full as long.
const RATE_WINDOW: Duration = Duration::from_secs(10);
/// Period of the recent CPU use. Joins cost much for a moment, so it counts less than that in [`RATE_WINDOW`].
const CPU_WINDOW: Duration = Duration::from_secs(2);
/// The use of a CPU limit, in percent, from which a node saves CPU time. It does so until the use has halved.
const SAVING_FROM: u32 = 50;
/// Free bytes of a memory limit at which a node is full, unless a fifth of the limit is less.
const MEMORY_RESERVE: u64 = 256 << 20;
/// Free bytes of the disk at which a node is full. The changes of running calls need them.
const DISK_RESERVE: u64 = 8 << 20;
/// Time in which a new session's load shows in the measurements.
const MEASUREMENT_LAG: Duration = Duration::from_secs(3);
/// Sessions that stand for the load of an idle node, when new sessions are projected.
const IDLE_SESSIONS: f64 = 20.0;
/// Upper limit for the factor of that projection. The joins themselves are part of the measured load.
const PROJECTION_MAX: f64 = 1.3;

/// What raises a node's pressure.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
pub enum Cause {
    /// Datagrams wait for a media thread, or it is busy.
    #[default]
    Media,
    /// Signalling waits for a thread.
    Sessions,
    /// The use of the cgroup's CPU quota.
    CpuLimit,
    /// Changes queue for the Raft log.
    Commits,
    /// `limit.num_participants`, `limit.num_tracks` or `limit.bytes_per_sec`.
    Limits,
    /// The use of the cgroup's memory limit.
    Memory,
    /// The disk of the data directory is nearly full.
    DiskSpace,
    /// A write has stalled or failed.
    Disk,
    /// The node applies no committed entries.
    Log,
    /// The links to all peers lose packets.
    PacketLoss,
    /// No client's datagram reaches the UDP port.
    UdpPort,
}

impl Cause {
    /// All causes, in discriminant order. Pings carry that order, so add new ones at the end.
    pub const ALL: [Self; 11] = [
        Self::Media,
        Self::Sessions,
        Self::CpuLimit,
        Self::Commits,
        Self::Limits,
        Self::Memory,
        Self::DiskSpace,
        Self::Disk,
        Self::Log,
        Self::PacketLoss,
        Self::UdpPort,
    ];

    /// Returns the stable label for metrics and the admin API.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Media => "media",
            Self::Sessions => "sessions",
            Self::CpuLimit => "cpu_limit",
            Self::Commits => "commits",
            Self::Limits => "limits",
            Self::Memory => "memory",
            Self::DiskSpace => "disk_space",
            Self::Disk => "disk",
            Self::Log => "log",
            Self::PacketLoss => "packet_loss",
            Self::UdpPort => "udp_port",
        }
    }

    /// Whether this is a lack of CPU time.
    #[must_use]
    pub const fn is_cpu(self) -> bool {
        matches!(
            self,
            Self::Media | Self::Sessions | Self::CpuLimit | Self::Commits
        )
    }

    /// Whether this is a fault of the node, and not its load.
    #[must_use]
    pub const fn is_fault(self) -> bool {
        matches!(
            self,
            Self::Disk | Self::Log | Self::PacketLoss | Self::UdpPort
        )
    }
}

impl fmt::Display for Cause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Media => "a media thread lacks CPU time",
            Self::Sessions => "its signalling lacks CPU time",
            Self::CpuLimit => "it is near its CPU limit",
            Self::Commits => "its commits wait longer than `limit.commit_delay`",
            Self::Limits => "it has reached a configured limit",
            Self::Memory => "it is near its memory limit",
            Self::DiskSpace => "its disk is nearly full",
            Self::Disk => "its disk has stalled or failed",
            Self::Log => "it applies no changes from the log",
            Self::PacketLoss => "it loses packets on its links to all other nodes",
            Self::UdpPort => "its clients do not reach its UDP port",
        })
    }
}

/// A pressure from 0 to [`MAX`], with its cause.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
pub struct Pressure {
    /// The figure.
    pub percent: u32,
    /// What has the highest figure.
    pub cause: Cause,
}

impl Pressure {
    /// Creates a pressure of at most [`MAX`].
    #[must_use]
    pub fn new(percent: u32, cause: Cause) -> Self {
        let percent = percent.min(MAX);
        Self { percent, cause }
    }

    /// Returns the number of placement's thresholds that the figure has reached. Placement prefers the lowest class.
    /// There are few, so that nodes with slightly different figures still agree.
    #[must_use]
    pub fn class(self) -> usize {
        [SPARE, FULL, PAUSING].partition_point(|level| *level <= self.percent)
    }

    /// Whether the node has a fault now. For a while after one, its pressure is [`FULL`].
    #[must_use]
    pub const fn is_sick(self) -> bool {
        self.cause.is_fault() && self.percent >= MAX
    }

    /// Whether all rooms should leave. Silent clients alone can make the UDP port look blocked, so that moves only them.
    #[must_use]
    pub fn drains_all(self) -> bool {
        self.is_sick() && self.cause != Cause::UdpPort
    }
}

/// A node's configured limits. A limit of 0 is off.
#[derive(Clone, Copy, Default, Debug)]
pub struct Limits {
    /// `limit.shard_load_percent`. With 0, no lack of CPU time counts.
    pub shard_load_percent: u32,
    /// `limit.num_participants`.
    pub sessions: u64,
    /// `limit.num_tracks`.
    pub tracks: u64,
    /// `limit.bytes_per_sec`.
    pub bytes_per_second: u64,
}

/// What the operating system allows the process, and how much of that it uses.
#[derive(Clone, Copy, PartialEq, Default, Debug)]
pub struct Resources {
    /// The cgroups' lowest CPU quota. What other processes use of it shows as waiting time.
    pub cores: Option<f64>,
    /// The used bytes and the limit of the cgroup with the least free memory. Reclaimable memory is not used.
    pub memory: Option<(u64, u64)>,
    /// Free bytes on the disk of the data directory.
    pub disk_free: Option<u64>,
}

/// The measurements that a node takes several times a second.
#[derive(Clone, Copy, Default, Debug)]
pub struct Sample {
    /// The number of sessions, including those that are joining.
    pub sessions: usize,
    /// The highest pressure of a media thread ([`shard::ShardMeter`]).
    pub shard_percent: u32,
    /// How long a task has waited for the sessions' threads.
    pub session_wait: Duration,
    /// See [`backlog::Backlog::percent`].
    pub commits_percent: u32,
    /// See [`sickness::Sickness::update`].
    pub sickness: Option<Pressure>,
    /// The CPU time that the process has used since its start.
    pub cpu_time: Duration,
}

/// Combines a node's measurements into its pressure.
#[derive(Debug)]
pub struct Gauge {
    limits: Limits,
    percent: [u32; Cause::ALL.len()],
    session_waits: Median,
    /// The number of sessions that the measurements reflect, and when that was updated.
    measured_sessions: (f64, Instant),
    bytes: Rate,
    /// The share of `limit.num_tracks` or `limit.bytes_per_sec`.
    traffic_percent: u32,
    cpu_time: [Rate; 2],
    /// See [`Resources::cores`].
    cores: Option<f64>,
    /// When the node last used so much of that as to be full.
    filled_at: Option<Instant>,
    /// See [`Self::saves_cpu`].
    saves_cpu: bool,
}

impl Gauge {
    /// Creates the gauge of an idle node.
    #[must_use]
    pub fn new(now: Instant, limits: Limits) -> Self {
        Self {
            limits,
            percent: Default::default(),
            session_waits: Median::default(),
            measured_sessions: (0.0, now),
            bytes: Rate::default(),
            traffic_percent: 0,
            cpu_time: Default::default(),
            cores: None,
            filled_at: None,
            saves_cpu: false,
        }
    }

    /// Records the frequent measurements.
    pub fn sample(&mut self, now: Instant, sample: Sample) {
        let (sessions, at) = self.measured_sessions;
        let weight = now
            .saturating_duration_since(at)
            .div_duration_f64(MEASUREMENT_LAG)
            .min(1.0);
        self.measured_sessions = (sessions + weight * (sample.sessions as f64 - sessions), now);
        if self.limits.shard_load_percent > 0 {
            let wait = sample.session_wait.as_millis() as u64;
            self.session_waits.push(scale(wait, &SESSION_WAIT));
            let cpu_time = sample.cpu_time.as_micros() as u64;
            let [lasting, recent] = &mut self.cpu_time;
            let used = [(lasting, RATE_WINDOW), (recent, CPU_WINDOW)].map(|(rate, window)| {
                let used = rate.sample(now, cpu_time, window) as f64 / 1e6;
                self.cores.map_or(0.0, |cores| 100.0 * used / cores) as u32
            });
            self.sample_cpu(now, used);
        }
        let sessions = share(sample.sessions as u64, self.limits.sessions);
        self.set(Cause::Media, sample.shard_percent);
        self.set(Cause::Sessions, self.session_waits.get());
        self.set(Cause::Commits, sample.commits_percent);
        self.set(Cause::Limits, sessions.max(self.traffic_percent));
        for cause in Cause::ALL.into_iter().filter(|cause| cause.is_fault()) {
            let sickness = sample.sickness.filter(|one| one.cause == cause);
            self.set(cause, sickness.map_or(0, |one| one.percent));
        }
    }

    /// Joins are part of the use, so it falls as soon as the node refuses them. Without a hold, the node would
    /// admit some people of each meeting, and refuse the others.
    fn sample_cpu(&mut self, now: Instant, [lasting, recent]: [u32; 2]) {
        let percent = lasting.max(recent.saturating_sub(OVERLOADED - FULL));
        if percent >= FULL {
            self.filled_at = Some(now);
        }
        let is_held = self.filled_at.is_some_and(|at| now < at + RATE_WINDOW);
        self.set(
            Cause::CpuLimit,
            percent.clamp(FULL * u32::from(is_held), OVERLOADED),
        );
        self.saves_cpu = recent >= SAVING_FROM / (1 + u32::from(self.saves_cpu));
    }

    /// Returns whether media threads should read as rarely as `rtc.read_interval` can allow.
    #[must_use]
    pub const fn saves_cpu(&self) -> bool {
        self.saves_cpu
    }

    /// Records what the operating system reports.
    pub fn sample_resources(&mut self, resources: Resources) {
        self.cores = resources.cores;
        let memory = resources.memory.map_or(0, |(used, limit)| {
            let reserve = MEMORY_RESERVE.min(limit / 5);
            scale(
                used,
                &[
                    (0, 0),
                    (limit - reserve, FULL),
                    (limit - reserve / 2, OVERLOADED),
                ],
            )
        });
        let disk = resources.disk_free.map_or(0, |free| {
            let lacking = (8 * DISK_RESERVE).saturating_sub(free);
            scale(lacking, &[(0, 0), (7 * DISK_RESERVE, FULL)])
        });
        self.set(Cause::Memory, memory);
        self.set(Cause::DiskSpace, disk);
    }

    /// Records the number of tracks, and the total of the bytes received and sent.
    pub fn sample_traffic(&mut self, now: Instant, tracks: u64, bytes: u64) {
        let rate = self.bytes.sample(now, bytes, RATE_WINDOW);
        self.traffic_percent =
            share(tracks, self.limits.tracks).max(share(rate, self.limits.bytes_per_second));
    }

    /// Whether `limit.num_tracks` or `limit.bytes_per_sec` is reached. As in LiveKit, that refuses every join.
    #[must_use]
    pub const fn has_reached_limit(&self) -> bool {
        self.traffic_percent >= FULL
    }

    /// Returns the figure of one cause.
    #[must_use]
    pub fn of(&self, cause: Cause) -> Pressure {
        Pressure::new(self.percent[cause as usize], cause)
    }

    /// Returns the pressure of a node that now has this many `sessions`.
    #[must_use]
    pub fn pressure(&self, sessions: usize) -> Pressure {
        let load = self.admission(sessions, self.of(Cause::Media).percent);
        Cause::ALL
            .into_iter()
            .map(|cause| self.of(cause))
            .filter(|pressure| pressure.percent > 0)
            .fold(load, Ord::max)
    }

    /// Returns the pressure that decides on a join. `shard_percent` is that of the client's media thread.
    ///
    /// Commits and configured limits have their own rules. A node whose network is at fault stays the last resort.
    #[must_use]
    pub fn admission(&self, sessions: usize, shard_percent: u32) -> Pressure {
        let growth = (sessions as f64 + IDLE_SESSIONS) / (self.measured_sessions.0 + IDLE_SESSIONS);
        let project = |measured: Pressure| {
            let projected = f64::from(measured.percent) * growth.min(PROJECTION_MAX);
            let percent = measured.percent.max(FULL.min(projected as u32));
            Pressure::new(percent, measured.cause)
        };
        let growing = [
            Pressure::new(shard_percent, Cause::Media),
            self.of(Cause::Memory),
        ];
        let others =
            [Cause::Sessions, Cause::CpuLimit, Cause::DiskSpace].map(|cause| self.of(cause));
        let faults = [Cause::Disk, Cause::Log].map(|cause| self.of(cause));
        (growing.map(project).into_iter().chain(others))
            .chain(faults.into_iter().filter(|fault| fault.is_sick()))
            .filter(|pressure| pressure.percent > 0)
            .fold(Pressure::default(), Ord::max)
    }

    fn set(&mut self, cause: Cause, percent: u32) {
        self.percent[cause as usize] = percent;
    }
}

/// Interpolates between `points`, which are pairs of a rising measurement and its pressure.
fn scale(value: u64, points: &[(u64, u32)]) -> u32 {
    match points {
        [(from, low), (to, high), ..] if value < *to => {
            low + (value.saturating_sub(*from) * u64::from(high - low) / (to - from).max(1)) as u32
        }
        [(_, last)] => *last,
        [_, further @ ..] => scale(value, further),
        [] => 0,
    }
}

/// Returns the pressure of `value` under a configured `limit`.
fn share(value: u64, limit: u64) -> u32 {
    if limit == 0 {
        0
    } else {
        scale(value, &[(0, 0), (limit, FULL)])
    }
}

/// The last [`SAMPLES`] figures. Their median ignores a single stall, however long it was.
#[derive(Default, Debug)]
struct Median([u32; SAMPLES]);

impl Median {
    fn push(&mut self, value: u32) {
        self.0.rotate_right(1);
        self.0[0] = value;
    }

    fn get(&self) -> u32 {
        let mut sorted = self.0;
        sorted.sort_unstable();
        sorted[(SAMPLES - 1) / 2]
    }

    /// Returns the lowest of the newest `count` figures.
    fn lowest_of_last(&self, count: usize) -> u32 {
        self.0.into_iter().take(count).min().unwrap_or(0)
    }
}

/// The totals of a counter that span a window, oldest first.
#[derive(Default, Debug)]
struct Rate(VecDeque<(Instant, u64)>);

impl Rate {
    /// Records the counter, and returns its growth per second.
    fn sample(&mut self, now: Instant, total: u64, window: Duration) -> u64 {
        // The total falls when its source restarts.
        self.0.retain(|(_, earlier)| *earlier <= total);
        self.0.push_back((now, total));
        while self.0.get(1).is_some_and(|(at, _)| *at + window <= now) {
            self.0.pop_front();
        }
        let (since, before) = self.0[0];
        let millis = now.saturating_duration_since(since).as_millis().max(1);
        (u128::from(total - before) * 1000 / millis) as u64
    }
}
