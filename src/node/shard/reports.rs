//! Receiver reports wait in a socket of their own, and the shard reads them in batches.
//!
//! Each viewer sends several a second, and waking up for one costs far more than reading it. Requests
//! for repairs come without a report (RFC 5506), so they arrive at the main socket and do not wait.

use std::io;
use std::time::{Duration, Instant, SystemTime};

use flotilla_media::path::{Path, PathKind};

use crate::udp::Socket;

/// Longest pause between two reads. An engine with tracks wakes up as often for its own timers.
const PAUSE_MAX: Duration = Duration::from_millis(50);
const PAUSE_MIN: Duration = Duration::from_millis(1);
/// Reports in one read that halve the pause. The kernel's default buffer holds some hundreds.
const MANY: usize = 64;
/// Reports in one read below which the pause doubles.
const FEW: usize = 16;
/// For how long no report waits, after a client has put a request for a repair behind one.
const HASTE: Duration = Duration::from_secs(60);
/// A report that seems to have waited longer was stamped before the wall clock was set.
const WAIT_MAX: Duration = Duration::from_secs(1);

/// The socket, and when it is read.
pub(super) struct Reports {
    pub(super) socket: Socket,
    pub(super) pace: Pace,
}

impl Reports {
    /// `None` where the system cannot sort datagrams: reports then arrive at the main socket.
    pub(super) fn open(main: &Socket) -> Option<Self> {
        let socket = main.divert_reports().inspect_err(|error| {
            tracing::info!(%error, "receiver reports have no socket of their own");
        });
        Some(Self {
            socket: socket.ok()?,
            pace: Pace::new(Instant::now()),
        })
    }

    /// Hands over a batch, each with its time of arrival, and returns how many. `handle` says whether the
    /// report also asked for a repair.
    pub(super) fn read(
        &mut self,
        now: Instant,
        mut handle: impl FnMut(Path, Instant, &mut [u8]) -> bool,
    ) -> io::Result<usize> {
        let kind = PathKind::Udp(self.socket.local());
        let (begun, wall) = (Instant::now(), SystemTime::now());
        let mut was_urgent = false;
        let count = self.socket.receive_timed(|from, stamp, bytes| {
            let waited = stamp.and_then(|stamp| wall.duration_since(stamp).ok());
            let waited = waited.filter(|waited| *waited < WAIT_MAX);
            let arrived = waited.and_then(|waited| begun.checked_sub(waited));
            was_urgent |= handle(Path::new(from, kind), arrived.unwrap_or(now), bytes);
            true
        })?;
        self.pace.note_read(now, count, was_urgent);
        Ok(count)
    }
}

/// When reports are read.
pub(super) struct Pace {
    read_at: Instant,
    pause: Duration,
    haste_until: Instant,
}

impl Pace {
    fn new(now: Instant) -> Self {
        Self {
            read_at: now,
            pause: PAUSE_MAX,
            haste_until: now,
        }
    }

    /// Whether each report is to wake the shard.
    pub(super) fn is_in_haste(&self, now: Instant) -> bool {
        now < self.haste_until
    }

    /// Whether a shard that is awake reads now. From half of the pause on, or it would often wait for two.
    pub(super) fn is_due(&self, now: Instant) -> bool {
        now >= self.read_at + self.pause / 2
    }

    /// When the shard has to wake up for a read; `None`: the engine's timers are often enough.
    pub(super) fn deadline(&self) -> Option<Instant> {
        (self.pause < PAUSE_MAX).then(|| self.read_at + self.pause)
    }

    fn note_read(&mut self, now: Instant, count: usize, was_urgent: bool) {
        self.read_at = now;
        if count >= MANY {
            self.pause = (self.pause / 2).max(PAUSE_MIN);
        } else if count < FEW {
            self.pause = (self.pause * 2).min(PAUSE_MAX);
        }
        if was_urgent {
            self.haste_until = now + HASTE;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batches_stay_small_at_any_rate_and_a_calm_socket_sets_no_timer() {
        let mut now = Instant::now();
        let mut pace = Pace::new(now);
        for per_second in [100, 5_000, 50_000, 100] {
            let mut count = 0;
            for _ in 0..10 {
                let next = pace.deadline().unwrap_or(now + PAUSE_MAX);
                count = ((next - now) * per_second).as_secs() as usize;
                now = next;
                assert!(pace.is_due(now));
                pace.note_read(now, count, false);
                assert!(!pace.is_due(now));
            }
            assert!(count < MANY, "{count} at {per_second} a second");
            assert_eq!(pace.deadline().is_none(), per_second == 100);
        }
    }

    #[test]
    fn a_request_behind_a_report_ends_the_waiting_for_a_while() {
        let now = Instant::now();
        let mut pace = Pace::new(now);
        pace.note_read(now, 1, false);
        assert!(!pace.is_in_haste(now));
        pace.note_read(now, 1, true);
        pace.note_read(now + HASTE / 2, 1, false);
        assert!(pace.is_in_haste(now + HASTE / 2));
        assert!(!pace.is_in_haste(now + HASTE));
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn a_report_that_has_waited_keeps_its_time_of_arrival() {
        let (main, _) = Socket::bind(([127, 0, 0, 1], 0).into()).expect("a socket");
        let mut reports = Reports::open(&main).expect("a second one");
        let client = std::net::UdpSocket::bind("127.0.0.1:0").expect("a socket");
        // The kernel begins to stamp a moment after the first socket has asked for it.
        let is_stamped = (0..100).any(|_| {
            let to = main.local_address().expect("bound");
            client.send_to(&[0x81, 201, 0, 7], to).expect("sent");
            std::thread::sleep(PAUSE_MAX);
            let (now, mut waited) = (Instant::now(), Duration::ZERO);
            let read = reports.read(now, |_, arrived, _| {
                waited = now.saturating_duration_since(arrived);
                true
            });
            read.expect("reads") == 1 && waited > PAUSE_MAX / 2
        });
        assert!(is_stamped && reports.pace.is_in_haste(Instant::now()));
    }
}
