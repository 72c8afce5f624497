//! Reads a shard's sockets and connections, and passes their datagrams to the engine.

use std::io;
use std::time::{Duration, Instant, SystemTime};

use flotilla_media::engine::Engine;
use flotilla_media::path::{Path, PathKind};
use flotilla_media::peer::demux::{Class, classify};
use flotilla_net::udp::BATCH_MAX;

use super::Shard;

/// Time budget for TCP and TURN connections between UDP polls. A budget is needed because one read
/// can yield thousands of frames.
const CONNECTIONS_TIME: Duration = Duration::from_millis(1);

impl Shard {
    /// Returns the number of datagrams, apart from receiver reports.
    pub(super) fn receive_datagrams(
        &mut self,
        now: Instant,
        engine: &mut Engine,
    ) -> io::Result<usize> {
        // Read every socket while the lease is expired, because a process stall may have made the
        // poll's readiness results stale.
        let reads_all = self.fenced.is_some();
        if reads_all || self.socket.saw_connections() {
            self.connections.poll();
        }
        // After a change of the steering, these are older than those in the socket.
        let mut taken = self.receive_from_shards(now, engine);
        taken += self.receive_from_connections(now, engine);
        for at in 0..self.extra_sockets.len() {
            if !reads_all && !self.socket.saw_datagram(&self.extra_sockets, at) {
                continue;
            }
            match self.receive_from_socket(now, engine, Some(at)) {
                Ok(count) => taken += count,
                Err(error) => tracing::debug!(%error, "cannot read from an additional socket"),
            }
        }
        self.receive_reports(now, engine, reads_all)?;
        taken += self.receive_from_socket(now, engine, None)?;
        self.handoff.flush();
        if taken < BATCH_MAX {
            self.drained_at = now;
        }
        Ok(taken)
    }

    fn receive_from_connections(&mut self, now: Instant, engine: &mut Engine) -> usize {
        let mut taken = 0;
        let mut begun = None;
        for _ in 0..self.connections.readable() {
            if begun.get_or_insert_with(Instant::now).elapsed() > CONNECTIONS_TIME {
                break;
            }
            self.connections.read_next(now, &mut |from, node, bytes| {
                taken += 1;
                self.media_datagrams += usize::from(classify(bytes) == Class::Rtp);
                self.handling = Some(from);
                if let Some(fenced) = &mut self.fenced {
                    // A stream has no timestamps.
                    fenced.record_packet(self.drained_at, from.remote());
                }
                match node {
                    None => engine.handle_datagram(now, from, bytes),
                    Some(node) => engine.handle_datagram_for(now, node, from, bytes),
                }
            });
            self.handling = None;
            self.send_if_nearly_full(engine);
        }
        self.metrics.datagrams_received.inc_by(taken as u64);
        taken
    }

    fn receive_reports(
        &mut self,
        now: Instant,
        engine: &mut Engine,
        reads_all: bool,
    ) -> io::Result<()> {
        let is_asked = reads_all || self.socket.saw_reports();
        let mut taken = 0;
        while let Some(reports) = &mut self.reports
            && (is_asked || taken > 0 || reports.schedule.is_due(now))
        {
            let mut was_urgent = false;
            let count = reports.read(now, |from, arrived, bytes| {
                self.handling = Some(from);
                if let Some(fenced) = &mut self.fenced {
                    fenced.record_packet(arrived.min(self.drained_at), from.remote());
                }
                self.handoff
                    .route(arrived, engine, from, bytes, |engine, bytes| {
                        was_urgent |= engine.handle_report(now, arrived, from, bytes);
                    });
                !engine.is_backed_up()
            })?;
            if was_urgent {
                reports.schedule.mark_urgent(now);
            }
            taken += count;
            if !self.end_read(engine, count) {
                break;
            }
        }
        Ok(())
    }

    fn receive_from_socket(
        &mut self,
        now: Instant,
        engine: &mut Engine,
        extra_index: Option<usize>,
    ) -> io::Result<usize> {
        let mut taken = 0;
        let wall = SystemTime::now();
        // The monotonic clock bounds the age, because the wall clock can jump.
        let age_max = now - self.drained_at;
        loop {
            let fenced = &mut self.fenced;
            let handling = &mut self.handling;
            let socket = match extra_index {
                None => &mut self.socket,
                Some(at) => &mut self.extra_sockets[at],
            };
            let local = socket.local();
            let count = socket.receive_timed(|from, stamp, bytes| {
                let from = Path::new(from, PathKind::Udp(local));
                *handling = Some(from);
                let age = stamp.map(|stamp| wall.duration_since(stamp).unwrap_or_default());
                let age = age.map(|age| age.min(age_max));
                if let Some(fenced) = fenced {
                    fenced.record_packet(now - age.unwrap_or(age_max), from.remote());
                }
                let load = &mut self.load;
                load.wait = load.wait.max(age.unwrap_or_default());
                let class = classify(bytes);
                self.media_datagrams += usize::from(matches!(class, Class::Rtp | Class::Relay));
                load.client_datagrams.0 += u64::from(class != Class::Relay);
                if class == Class::Rtp && load.meter.age_max().is_some_and(|max| age > Some(max)) {
                    load.client_datagrams.1 += 1;
                    return true;
                }
                self.handoff
                    .route(now, engine, from, bytes, |engine, bytes| {
                        engine.handle_datagram(now, from, bytes)
                    });
                !engine.is_backed_up()
            })?;
            taken += count;
            if !self.end_read(engine, count) {
                return Ok(taken);
            }
        }
    }

    /// Counts a batch of received datagrams. If reading stopped because the send queue was full,
    /// flushes that queue and returns true.
    fn end_read(&mut self, engine: &mut Engine, count: usize) -> bool {
        self.handling = None;
        self.metrics.datagrams_received.inc_by(count as u64);
        let was_cut = engine.is_backed_up();
        if was_cut {
            self.flush(engine);
        }
        was_cut
    }

    pub(super) fn count_kernel_drops(&mut self) {
        let reports = self.reports.as_ref().map(|reports| &reports.socket);
        let sockets = self
            .extra_sockets
            .iter()
            .chain([&self.socket])
            .chain(reports);
        let sum = sockets.fold(0_u32, |sum, socket| sum.wrapping_add(socket.kernel_drops()));
        self.metrics
            .datagrams_unread
            .inc_by(sum.wrapping_sub(self.kernel_drops).into());
        self.kernel_drops = sum;
    }
}
