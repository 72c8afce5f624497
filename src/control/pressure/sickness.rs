//! Decides whether this node is sick: it answers pings, but cannot serve calls well.
//!
//! No client can cause a sign that moves another's room. Packet loss is measured between nodes, and a single
//! datagram from any client proves that the UDP port works.

use std::collections::VecDeque;
use std::ops::Range;
use std::time::{Duration, Instant};

use flotilla_model::id::NodeId;

use super::{Cause, FULL, MAX, Pressure};
use crate::liveness::table::HealthFault;

/// The shortest and the longest time after a sign for which a node avoids new rooms. A repeat doubles it.
const HOLD: (Duration, Duration) = (Duration::from_secs(60), Duration::from_secs(16 * 60));
/// Time without a sign after which the next one is no repeat.
const FORGET_AFTER: Duration = Duration::from_secs(30 * 60);
/// Period over which the loss of probes is measured.
const LOSS_WINDOW: Duration = Duration::from_secs(6);
/// Probes per link that a decision needs.
const PROBES_MIN: u64 = 40;
/// Gaps per 100 probes that count as loss. A probe and its answer can both be lost, so this is 4 % each way.
const GAPS_PERCENT: u64 = 8;
/// Time for which all links must have lost probes together. Otherwise, one peer after another may have had the fault.
const OVERLAP_MIN: Duration = Duration::from_secs(1);
/// Time without any client's datagram that counts as a sign. An idle libwebrtc connection sends a check every 2.5 s.
const SILENCE: Duration = Duration::from_secs(3);
/// Updates that this silence must span, so that a stall of the process is no sign.
const SILENT_UPDATES: u32 = 10;
/// Rooms that must be silent together.
const SILENT_ROOMS: usize = 3;

/// The totals of the probes on the relay link to one peer.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Probes {
    /// The peer.
    pub node: NodeId,
    /// Probes that it has answered.
    pub answered: u64,
    /// Runs of probes without an answer. An outage is a single run.
    pub gaps: u64,
}

/// What a node observes of itself.
#[derive(Clone, Default, Debug)]
pub struct Signs {
    /// The state of its disk and log.
    pub fault: HealthFault,
    /// Its links to the serving peers in its region.
    pub probes: Vec<Probes>,
    /// Total of the datagrams that found the socket's buffer full. Those are lost to load, and not to the network.
    pub overflows: u32,
    /// Total of the UDP datagrams that came from no other node.
    pub client_datagrams: u64,
    /// Rooms with a client that has a signal connection and a UDP path, on threads that have heard no client lately.
    pub silent_rooms: usize,
    /// The same for clients without a path.
    pub unconnected_rooms: usize,
}

/// Remembers a node's signs of sickness.
#[derive(Debug)]
pub struct Sickness {
    /// The probes and overflows that span [`LOSS_WINDOW`], oldest first.
    history: VecDeque<(Instant, Vec<Probes>, u32)>,
    client_datagrams: u64,
    /// Since when clients should have been heard, and the updates since.
    silence: Option<(Instant, u32)>,
    /// The cause and the time of the last sign.
    last: Option<(Cause, Instant)>,
    hold: Duration,
}

impl Default for Sickness {
    fn default() -> Self {
        Self {
            history: VecDeque::new(),
            client_datagrams: 0,
            silence: None,
            last: None,
            hold: HOLD.0,
        }
    }
}

impl Sickness {
    /// Returns [`MAX`] while there is a sign, and [`FULL`] for a time afterwards. Call it about five times a second.
    pub fn update(&mut self, now: Instant, signs: Signs) -> Option<Pressure> {
        let is_silent = self.is_silent(now, &signs);
        let has_loss = self.has_loss(now, signs.probes, signs.overflows);
        let cause = match signs.fault {
            HealthFault::Disk => Cause::Disk,
            HealthFault::Log => Cause::Log,
            HealthFault::None if has_loss => Cause::PacketLoss,
            HealthFault::None if is_silent => Cause::UdpPort,
            HealthFault::None => {
                self.last.take_if(|(_, at)| *at + FORGET_AFTER <= now);
                let (cause, at) = self.last?;
                return (now < at + self.hold).then(|| Pressure::new(FULL, cause));
            }
        };
        self.hold = match self.last.replace((cause, now)) {
            Some((_, at)) if now < at + self.hold => self.hold,
            Some(_) => HOLD.1.min(2 * self.hold),
            None => HOLD.0,
        };
        Some(Pressure::new(MAX, cause))
    }

    fn is_silent(&mut self, now: Instant, signs: &Signs) -> bool {
        if std::mem::replace(&mut self.client_datagrams, signs.client_datagrams)
            != signs.client_datagrams
        {
            self.last.take_if(|(cause, _)| *cause == Cause::UdpPort);
            self.silence = None;
        }
        // After the rooms have moved, only new clients can show that the fault remains.
        let is_suspect = self.last.is_some_and(|(cause, _)| cause == Cause::UdpPort);
        if signs.silent_rooms < SILENT_ROOMS
            && !(is_suspect && signs.silent_rooms + signs.unconnected_rooms > 0)
        {
            self.silence = None;
            return false;
        }
        let (since, updates) = self.silence.get_or_insert((now, 0));
        *updates += 1;
        now >= *since + SILENCE && *updates >= SILENT_UPDATES
    }

    /// With one peer, either node may be at fault.
    fn has_loss(&mut self, now: Instant, probes: Vec<Probes>, overflows: u32) -> bool {
        self.history
            .retain(|(at, _, known)| now < *at + LOSS_WINDOW && *known == overflows);
        self.history.push_back((now, probes.clone(), overflows));
        let periods: Option<Vec<_>> = probes.iter().map(|link| self.loss_period(link)).collect();
        let Some(periods) = periods.filter(|periods| periods.len() > 1) else {
            return false;
        };
        let start = periods.iter().map(|period| period.start).max();
        start.is_some_and(|start| {
            periods
                .iter()
                .all(|period| start + OVERLAP_MIN <= period.end)
        })
    }

    /// Returns the time from a link's first gap in the history to its last, if it has lost enough probes.
    fn loss_period(&self, link: &Probes) -> Option<Range<Instant>> {
        let samples = || {
            self.history.iter().filter_map(|(at, links, _)| {
                Some((*at, links.iter().find(|one| one.node == link.node)?))
            })
        };
        let (_, before) = samples().next()?;
        let gaps = link.gaps.saturating_sub(before.gaps);
        let all = link.answered.saturating_sub(before.answered) + gaps;
        if all < PROBES_MIN || 100 * gaps < GAPS_PERCENT * all {
            return None;
        }
        let time_of = |total| Some(samples().find(|(_, one)| one.gaps >= total)?.0);
        Some(time_of(before.gaps + 1)?..time_of(link.gaps)?)
    }
}
