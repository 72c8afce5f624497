//! Measures a shard's pressure, sheds load, and reports both to the node.
//!
//! The shard does this itself, because the node's other threads have a lower priority.
//! The decision logic is in [`flotilla_control::pressure`].

use std::collections::{BTreeSet, HashMap};
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use flotilla_control::pressure::PAUSING;
use flotilla_control::pressure::shard::ShardMeter;
use flotilla_control::pressure::shed::{Shedder, Traffic};
use flotilla_control::pressure::sickness::Probes;
use flotilla_media::engine::Engine;
use flotilla_media::path::PathKind;
use flotilla_model::id::RoomName;
use tracing::{info, warn};

use super::Shard;

/// What a shard reports about twice a second.
#[derive(Default, Debug)]
pub struct LoadReport {
    /// The rooms that should move to another node, in order.
    pub rooms_to_move: Vec<RoomName>,
    /// Those of them that are paused.
    pub paused_rooms: Vec<RoomName>,
    /// If no client's datagram has arrived since the last report, the rooms that should have sent one.
    pub silent_rooms: Vec<RoomName>,
    /// In that case, the number of rooms with a client that has no path.
    pub unconnected_rooms: usize,
    /// Total of the UDP datagrams that came from no other node.
    pub client_datagrams: u64,
    /// Total of the datagrams that found a socket's buffer full.
    pub overflows: u32,
    /// The probes of the relay links. Only the first shard sends any.
    pub probes: Vec<Probes>,
}

/// A shard's load, for other threads.
#[derive(Default, Debug)]
pub struct SharedLoad {
    percent: AtomicU32,
    busy_percent: AtomicU32,
    saves_cpu: AtomicBool,
    report: Mutex<LoadReport>,
}

impl SharedLoad {
    /// Returns the shard's pressure.
    pub fn percent(&self) -> u32 {
        self.percent.load(Ordering::Relaxed)
    }

    /// Returns the share of the last two seconds in which the thread did not wait.
    pub fn busy_percent(&self) -> u32 {
        self.busy_percent.load(Ordering::Relaxed)
    }

    /// Sets whether the shard takes its longest pause between reads.
    pub fn set_saves_cpu(&self, saves_cpu: bool) {
        self.saves_cpu.store(saves_cpu, Ordering::Relaxed);
    }

    /// Returns the last report. The shard waits while the guard lives.
    pub fn report(&self) -> MutexGuard<'_, LoadReport> {
        self.report.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The shard's own side of a [`SharedLoad`].
pub(super) struct Load {
    pub(super) meter: ShardMeter,
    shedder: Shedder,
    shared: Arc<SharedLoad>,
    /// The longest wait of a datagram in this iteration of the event loop.
    pub(super) wait: Duration,
    /// UDP datagrams from clients since the last report, and how many of them were too late.
    pub(super) client_datagrams: (u64, u64),
    /// All datagrams that were read or sent since the last report.
    pub(super) datagrams: u64,
}

impl Load {
    pub(super) fn new(now: Instant, busy_max: u32, shared: Arc<SharedLoad>) -> Self {
        Self {
            meter: ShardMeter::new(now, busy_max),
            shedder: Shedder::new(now),
            shared,
            wait: Duration::ZERO,
            client_datagrams: (0, 0),
            datagrams: 0,
        }
    }

    pub(super) fn saves_cpu(&self) -> bool {
        self.shared.saves_cpu.load(Ordering::Relaxed)
    }
}

impl Shard {
    /// Records an iteration of the event loop that has read `datagrams`.
    pub(super) fn record_load(
        &mut self,
        begun: Instant,
        now: Instant,
        datagrams: usize,
        engine: &mut Engine,
    ) {
        self.load.datagrams += datagrams as u64;
        let wait = std::mem::take(&mut self.load.wait);
        let Load {
            meter,
            shedder,
            shared,
            ..
        } = &mut self.load;
        if meter.record(begun, now, datagrams, wait) {
            // The pauses hide the load that they have removed.
            let lowest = if shedder.paused() > 0 { PAUSING } else { 0 };
            shared
                .percent
                .store(meter.percent().max(lowest), Ordering::Relaxed);
            shared
                .busy_percent
                .store(meter.busy_percent(), Ordering::Relaxed);
            if self.load.shedder.is_due(now) {
                let (datagrams, late) = std::mem::take(&mut self.load.client_datagrams);
                self.metrics.datagrams_late.inc_by(late);
                let all = std::mem::take(&mut self.load.datagrams);
                self.shed(now, all.saturating_sub(late), engine);
                self.report_load(datagrams, engine);
            }
        }
    }

    fn shed(&mut self, now: Instant, datagrams: u64, engine: &mut Engine) {
        let Load { meter, shedder, .. } = &mut self.load;
        let mut rooms = HashMap::<_, Traffic>::new();
        for (key, session) in &self.sessions {
            let traffic = rooms.entry(&session.source.room).or_default();
            traffic.sessions += 1;
            for peer in key.peers() {
                traffic.datagrams = traffic.datagrams.saturating_add(engine.take_received(peer));
            }
        }
        let before = shedder.paused();
        let had_lowest_layers = shedder.has_lowest_layers();
        let condition = (meter.percent(), meter.is_failing());
        shedder.update(now, condition, &rooms, datagrams);
        engine.set_lowest_layers(shedder.has_lowest_layers());
        if shedder.has_lowest_layers() != had_lowest_layers {
            info!(
                is_on = !had_lowest_layers,
                "an overloaded media thread forwards only the lowest video layers"
            );
        }
        let paused = shedder.paused();
        if before + paused == 0 {
            return;
        }
        self.metrics.rooms_paused.add(paused as i64 - before as i64);
        if paused > before {
            warn!(
                paused,
                "a media thread is overloaded, and pauses the rooms that have added the load; add nodes or cores"
            );
        }
        for (key, session) in &self.sessions {
            let is_paused = shedder.is_paused(&session.source.room);
            key.peers()
                .into_iter()
                .for_each(|peer| engine.set_paused(peer, is_paused));
        }
    }

    fn report_load(&mut self, datagrams: u64, engine: &Engine) {
        let [mut silent, mut unconnected] = [(); 2].map(|()| BTreeSet::new());
        for (key, session) in self.sessions.iter().take_while(|_| datagrams == 0) {
            let path = key.peers().into_iter().find_map(|peer| engine.path(peer));
            match path.map(|path| path.kind) {
                _ if !session.inbox.has_socket() => false,
                Some(PathKind::Udp(_)) => silent.insert(&session.source.room),
                Some(_) => false,
                None => unconnected.insert(&session.source.room),
            };
        }
        let probes = engine.probes().map(|(node, answered, gaps)| Probes {
            node,
            answered,
            gaps,
        });
        let mut report = LoadReport {
            rooms_to_move: self.load.shedder.rooms_to_move(self.load.meter.percent()),
            paused_rooms: self.load.shedder.rooms_to_move(0),
            silent_rooms: silent.into_iter().cloned().collect(),
            unconnected_rooms: unconnected.len(),
            client_datagrams: self.load.shared.report().client_datagrams + datagrams,
            overflows: 0,
            probes: probes.collect(),
        };
        if !report.probes.is_empty() {
            self.count_kernel_drops();
            report.overflows = self.kernel_drops;
        }
        *self.load.shared.report() = report;
    }
}
