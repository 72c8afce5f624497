//! Readiness polling and timeouts for a shard's ICE-TCP and TURN connections.
//!
//! One `mio::Poll` watches all their sockets. The shard's event loop watches the file descriptor of
//! that `Poll`. A shard without connections skips the polling.

use std::collections::VecDeque;
use std::io;
use std::os::fd::{AsRawFd as _, RawFd};
use std::sync::Arc;
use std::time::{Duration, Instant};

use flotilla_media::engine::Engine;
use flotilla_media::index::IdMap;
use flotilla_media::path::{ConnectionId, PathKind};
use flotilla_media::transmit::TransmitQueue;
use flotilla_net::udp::Sent;
use mio::unix::SourceFd;
use mio::{Events, Interest, Poll, Token};
use tokio::sync::mpsc;

use super::closed::Closed;
use super::connection::{Connection, Receive};
use super::paths::ShardAddress;
use crate::telemetry::Metrics;

/// Interval for checking the connections' send queues and timeouts.
const TICK: Duration = Duration::from_millis(100);
/// Maximum bytes per read from one connection, for fairness.
const READ_BYTES: usize = 16 * 1024;
/// Maximum number of reads between polls of the UDP socket.
const READS_MAX: usize = 64;

pub(super) struct Connections {
    here: ShardAddress,
    all: IdMap<ConnectionId, Box<Connection>>,
    poll: Poll,
    events: Events,
    /// Connections that may have something to read.
    listed: VecDeque<ConnectionId>,
    /// Datagrams that the TURN port received for this shard's connections.
    datagrams: mpsc::Receiver<(ConnectionId, Vec<u8>)>,
    /// Whether to read the TURN datagram queue before the TCP sockets. The value alternates, so
    /// that neither source starves.
    prefers_datagram: bool,
    buffer: Box<[u8]>,
    tick_at: Option<Instant>,
    metrics: Arc<Metrics>,
}

impl Connections {
    pub(super) fn new(
        here: ShardAddress,
        datagrams: mpsc::Receiver<(ConnectionId, Vec<u8>)>,
        metrics: Arc<Metrics>,
    ) -> io::Result<Self> {
        Ok(Self {
            here,
            all: IdMap::default(),
            poll: Poll::new()?,
            events: Events::with_capacity(4 * READS_MAX),
            listed: VecDeque::new(),
            datagrams,
            prefers_datagram: false,
            buffer: vec![0; READ_BYTES].into(),
            tick_at: None,
            metrics,
        })
    }

    /// Returns a file descriptor that is readable when [`Self::poll`] has events. Returns `None` if
    /// there are no connections, so that the event loop need not watch it.
    pub(super) fn descriptor(&self) -> Option<RawFd> {
        (!self.all.is_empty()).then(|| self.poll.as_raw_fd())
    }

    pub(super) fn add(&mut self, now: Instant, mut connection: Box<Connection>) {
        let id = connection.id;
        let registered = connection.socket().map_or(Ok(()), |socket| {
            let both = Interest::READABLE | Interest::WRITABLE;
            self.poll.registry().register(
                &mut SourceFd(&socket.as_raw_fd()),
                Token(id.0 as usize),
                both,
            )
        });
        connection.is_listed = true;
        self.listed.push_back(id);
        self.all.insert(id, connection);
        self.tick_at.get_or_insert(now + TICK);
        self.close_if_failed(id, registered.map_err(Closed::from));
    }

    /// Closes all connections, whose state may be inconsistent after a panic.
    pub(super) fn close_all(&mut self) {
        self.all.clear();
    }

    fn close_if_failed(&mut self, id: ConnectionId, outcome: Result<(), Closed>) {
        if let Err(reason) = outcome {
            reason.count(&self.metrics);
            self.all.remove(&id);
        }
    }

    /// Collects the readable sockets and flushes the sockets that became writable.
    pub(super) fn poll(&mut self) {
        // Ignore an interrupted poll: its events stay pending and wake the event loop again.
        let _ = self.poll.poll(&mut self.events, Some(Duration::ZERO));
        for event in &self.events {
            let id = ConnectionId(event.token().0 as u32);
            let Some(connection) = self.all.get_mut(&id) else {
                continue;
            };
            let has_room = event.is_writable() && connection.outbox.is_blocked();
            // After a failed write, schedule a read. The read reports why the connection closed.
            let has_failed = has_room && connection.flush().is_err() || event.is_error();
            connection.is_ending |= event.is_read_closed() || has_failed;
            if (event.is_readable() || connection.is_ending) && !connection.is_listed {
                connection.is_listed = true;
                self.listed.push_back(id);
            }
        }
    }

    /// Returns how many times to call [`Self::read_next`] in this iteration.
    pub(super) fn readable(&self) -> usize {
        if self.all.is_empty() {
            return 0;
        }
        (self.listed.len() + self.datagrams.len()).min(READS_MAX)
    }

    pub(super) fn read_next(&mut self, now: Instant, receive: &mut Receive<'_>) {
        self.prefers_datagram = !self.prefers_datagram || self.listed.is_empty();
        if self.prefers_datagram
            && let Ok((id, mut datagram)) = self.datagrams.try_recv()
        {
            if let Some(connection) = self.all.get_mut(&id) {
                let outcome = connection.handle(now, self.here, &mut datagram, receive);
                self.close_if_failed(id, outcome);
            }
        } else if let Some(id) = self.listed.pop_front()
            && let Some(connection) = self.all.get_mut(&id)
        {
            let has_more = connection.fill(&mut self.buffer);
            connection.is_listed = has_more == Ok(true);
            self.listed.extend(connection.is_listed.then_some(id));
            let outcome = connection.handle_unread(now, self.here, receive);
            self.close_if_failed(id, has_more.and(outcome));
        }
    }

    /// Like [`flotilla_net::udp::Socket::send_while`]. Consecutive datagrams for one TCP connection
    /// are sent in one write.
    pub(super) fn send_while(
        &mut self,
        now: Instant,
        queue: &TransmitQueue,
        may: &dyn Fn() -> bool,
    ) -> Sent {
        let mut report = Sent::default();
        if self.all.is_empty() {
            return report;
        }
        for run in queue
            .datagrams()
            .chunk_by(|one, next| one.to.kind == next.to.kind)
        {
            let (PathKind::Tcp(id) | PathKind::Turn { connection: id, .. }) = run[0].to.kind else {
                continue;
            };
            let Some(connection) = self.all.get_mut(&id) else {
                report.dropped += run.len();
                continue;
            };
            if !may() {
                report.dropped += run.len();
                continue;
            }
            let per_write = connection.socket().map_or(1, |_| run.len());
            let outcome = run.chunks(per_write).try_for_each(|datagrams| {
                for one in datagrams {
                    connection.push(now, one.to, queue.bytes(one), one.is_video);
                }
                if connection.outbox.is_blocked() {
                    return Ok(());
                }
                report.calls += 1;
                connection.flush()
            });
            report.sent += run.len();
            self.close_if_failed(id, outcome);
        }
        report
    }

    pub(super) fn deadline(&self, now: Instant) -> Option<Instant> {
        (self.readable() > 0).then_some(now).or(self.tick_at)
    }

    /// Drops stale packets, reports congestion to the engine, and closes expired connections.
    pub(super) fn handle_timeout(&mut self, now: Instant, engine: &mut Engine) {
        if self.tick_at.is_none_or(|at| now < at) {
            return;
        }
        self.all.retain(|_, connection| {
            let losses = connection.outbox.take_losses(now);
            for (kind, count) in [("video", losses.video), ("other", losses.other)] {
                if count > 0 {
                    self.metrics
                        .congestion_drops
                        .with_label_values(&[kind])
                        .inc_by(count as u64);
                }
            }
            if losses.is_congested {
                for path in connection.paths() {
                    engine.handle_congestion(now, path);
                }
            }
            connection
                .check_time(now, engine)
                .inspect_err(|reason| reason.count(&self.metrics))
                .is_ok()
        });
        self.tick_at = (!self.all.is_empty()).then(|| now + TICK);
    }
}
