//! Diverts RTCP receiver reports and transport-cc feedback to a second socket, read in batches.
//!
//! Each subscriber sends over 20 reports per second, and a wakeup costs far more than a read. Most
//! NACKs and keyframe requests reach the main socket. If one arrives on the report socket, batching
//! is suspended temporarily.
//!
//! Batching saves 7 to 14 % of the CPU time with 250 subscribers. The kernel timestamps each
//! report, so the wait does not change the measured RTT. Consent checks are not batched, because
//! clients measure their round trip by them. A shard without a lease batches nothing, because each
//! report shows that its client is still served there.
//!
//! `ss -u` lists each media port twice. Reports over TCP or TURN never wait. A node that proxies a
//! path cannot decrypt its reports, so the wait adds to that path's round trip.

use std::io;
use std::time::{Duration, Instant, SystemTime};

use flotilla_media::path::{Path, PathKind};
use flotilla_net::udp::Socket;

/// Maximum interval between reads of RTCP receiver reports.
pub(super) const INTERVAL_MAX: Duration = Duration::from_millis(50);
/// If RTCP receiver reports have not been read for this long, the shard reads them at its next
/// wakeup. With an engine tick every 50 ms, a report waits at most 70 ms. A longer wait would delay
/// the reaction to congestion.
const OVERDUE: Duration = Duration::from_millis(20);
const INTERVAL_MIN: Duration = Duration::from_millis(1);
/// If one read returns this many receiver reports, the read interval is halved. The kernel's
/// default socket buffer holds a few hundred reports.
const BATCH_LARGE: usize = 64;
/// The read interval doubles when a read returns fewer receiver reports than this.
const BATCH_SMALL: usize = 16;
/// How long RTCP batching stays suspended after it delayed a NACK or keyframe request.
const URGENT_PERIOD: Duration = Duration::from_secs(60);
/// Maximum plausible time that an RTCP report spends in the socket buffer. A longer time means that
/// the wall clock was stepped.
const WAIT_MAX: Duration = Duration::from_secs(1);

/// The receiver report socket and its read schedule.
pub(super) struct Reports {
    pub(super) socket: Socket,
    pub(super) schedule: ReadSchedule,
}

impl Reports {
    pub(super) fn new(socket: Socket) -> Self {
        Self {
            socket,
            schedule: ReadSchedule::new(Instant::now()),
        }
    }

    /// Calls `handle` with each queued report and its arrival time. Stops when `handle` returns
    /// false. Returns the number of reports read.
    pub(super) fn read(
        &mut self,
        now: Instant,
        mut handle: impl FnMut(Path, Instant, &mut [u8]) -> bool,
    ) -> io::Result<usize> {
        let kind = PathKind::Udp(self.socket.local());
        let begun = Instant::now();
        let wall = SystemTime::now();
        let count = self.socket.receive_timed(|from, stamp, bytes| {
            let waited = stamp.and_then(|stamp| wall.duration_since(stamp).ok());
            let waited = waited.filter(|waited| *waited < WAIT_MAX);
            let arrived = waited.and_then(|waited| begun.checked_sub(waited));
            handle(Path::new(from, kind), arrived.unwrap_or(now), bytes)
        })?;
        self.schedule.record_read(now, count);
        Ok(count)
    }
}

/// Decides when the shard next reads RTCP receiver reports.
pub(super) struct ReadSchedule {
    read_at: Instant,
    interval: Duration,
    urgent_until: Instant,
}

impl ReadSchedule {
    fn new(now: Instant) -> Self {
        Self {
            read_at: now,
            interval: INTERVAL_MAX,
            urgent_until: now,
        }
    }

    /// Returns whether RTCP batching is suspended, so that each receiver report wakes the shard.
    pub(super) fn is_urgent(&self, now: Instant) -> bool {
        now < self.urgent_until
    }

    /// Returns whether a shard that is already awake should read receiver reports now. The shard
    /// reads up to half an interval before its timer is due, which saves a wakeup.
    pub(super) fn is_due(&self, now: Instant) -> bool {
        let has_timer = self.deadline().is_some();
        now >= self.read_at
            + if has_timer {
                self.interval / 2
            } else {
                OVERDUE
            }
    }

    /// Returns when the shard must wake to read RTCP receiver reports, or `None` if its regular
    /// wakeups suffice.
    pub(super) fn deadline(&self) -> Option<Instant> {
        (self.interval < INTERVAL_MAX).then(|| self.read_at + self.interval)
    }

    fn record_read(&mut self, now: Instant, count: usize) {
        self.read_at = now;
        if count >= BATCH_LARGE {
            self.interval = (self.interval / 2).max(INTERVAL_MIN);
        } else if count < BATCH_SMALL {
            self.interval = (self.interval * 2).min(INTERVAL_MAX);
        }
    }

    /// Stops batching RTCP reads for `URGENT_PERIOD`. Call this when batching has delayed a NACK or
    /// a key frame request.
    pub(super) fn mark_urgent(&mut self, now: Instant) {
        self.urgent_until = now + URGENT_PERIOD;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rtcp_socket_is_read_more_often_when_receiver_reports_arrive_faster() {
        let mut now = Instant::now();
        let mut schedule = ReadSchedule::new(now);
        for per_second in [100, 5_000, 50_000, 100] {
            let mut count = 0;
            for _ in 0..10 {
                let next = schedule.deadline().unwrap_or(now + OVERDUE);
                count = ((next - now) * per_second).as_secs() as usize;
                now = next;
                assert!(schedule.is_due(now));
                schedule.record_read(now, count);
                assert!(!schedule.is_due(now));
            }
            assert!(count < BATCH_LARGE, "{count} at {per_second} a second");
            assert_eq!(schedule.deadline().is_none(), per_second == 100);
        }
    }

    #[test]
    fn incoming_rtcp_is_read_without_delay_for_a_period_after_a_nack_or_key_frame_request() {
        let now = Instant::now();
        let mut schedule = ReadSchedule::new(now);
        assert!(!schedule.is_urgent(now));
        schedule.mark_urgent(now);
        schedule.record_read(now + URGENT_PERIOD / 2, 1);
        assert!(schedule.is_urgent(now + URGENT_PERIOD / 2));
        assert!(!schedule.is_urgent(now + URGENT_PERIOD));
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn queued_receiver_report_keeps_its_arrival_time() {
        let mut port = flotilla_net::udp::SharedPort::bind(([127, 0, 0, 1], 0).into(), &[], 1)
            .expect("a socket");
        let mut reports = Reports::new(port.shards[0].reports.take().expect("a second one"));
        let client = std::net::UdpSocket::bind("127.0.0.1:0").expect("a socket");
        // Retry, because the kernel enables timestamping asynchronously.
        let is_stamped = (0..100).any(|_| {
            let to = port.address;
            let report = [&[0x80, 201, 0, 1][..], &[0; 4 + 20]].concat();
            client.send_to(&report, to).expect("sent");
            std::thread::sleep(INTERVAL_MAX);
            let now = Instant::now();
            let mut waited = Duration::ZERO;
            let read = reports.read(now, |_, arrived, _| {
                waited = now.saturating_duration_since(arrived);
                true
            });
            read.expect("reads") == 1 && waited > INTERVAL_MAX / 2
        });
        assert!(is_stamped);
    }
}
