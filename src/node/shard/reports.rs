//! Receiver reports wait in a socket of their own, and the shard reads them in batches.
//!
//! Each viewer sends several a second, and waking up for one costs far more than reading it. The kernel
//! sends most requests for repairs to the main socket. One that comes here ends all waiting for a while.

use std::io;
use std::time::{Duration, Instant, SystemTime};

use flotilla_media::path::{Path, PathKind};
use flotilla_net::udp::Socket;

/// The pause between reads while few reports come. A shard that forwards media reads with each of its engine's ticks.
const PAUSE_MAX: Duration = Duration::from_millis(50);
/// After this time any wake-up reads. An engine with tracks ticks every 50 ms, so a report waits for 125 ms at most.
const OVERDUE: Duration = Duration::from_millis(75);
const PAUSE_MIN: Duration = Duration::from_millis(1);
/// Reports in one read that halve the pause. The kernel's default buffer holds some hundreds.
const MANY: usize = 64;
/// Reports in one read below which the pause doubles.
const FEW: usize = 16;
/// For how long no report waits, after something urgent has waited.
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

    /// Hands over a batch, each with its time of arrival, until `handle` has enough (`false`). Returns how many.
    pub(super) fn read(
        &mut self,
        now: Instant,
        mut handle: impl FnMut(Path, Instant, &mut [u8]) -> bool,
    ) -> io::Result<usize> {
        let kind = PathKind::Udp(self.socket.local());
        let (begun, wall) = (Instant::now(), SystemTime::now());
        let count = self.socket.receive_timed(|from, stamp, bytes| {
            let waited = stamp.and_then(|stamp| wall.duration_since(stamp).ok());
            let waited = waited.filter(|waited| *waited < WAIT_MAX);
            let arrived = waited.and_then(|waited| begun.checked_sub(waited));
            handle(Path::new(from, kind), arrived.unwrap_or(now), bytes)
        })?;
        self.pace.note_read(now, count);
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

    /// Whether a shard that is awake reads now. With a timer, that is from half of the pause on, to spare the timer.
    pub(super) fn is_due(&self, now: Instant) -> bool {
        let has_timer = self.deadline().is_some();
        now >= self.read_at + if has_timer { self.pause / 2 } else { OVERDUE }
    }

    /// When the shard has to wake up for a read; `None`: it reads when it next wakes up.
    pub(super) fn deadline(&self) -> Option<Instant> {
        (self.pause < PAUSE_MAX).then(|| self.read_at + self.pause)
    }

    fn note_read(&mut self, now: Instant, count: usize) {
        self.read_at = now;
        if count >= MANY {
            self.pause = (self.pause / 2).max(PAUSE_MIN);
        } else if count < FEW {
            self.pause = (self.pause * 2).min(PAUSE_MAX);
        }
    }

    /// Something has waited that should not have.
    pub(super) fn hasten(&mut self, now: Instant) {
        self.haste_until = now + HASTE;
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
                let next = pace.deadline().unwrap_or(now + OVERDUE);
                count = ((next - now) * per_second).as_secs() as usize;
                now = next;
                assert!(pace.is_due(now));
                pace.note_read(now, count);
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
        assert!(!pace.is_in_haste(now));
        pace.hasten(now);
        pace.note_read(now + HASTE / 2, 1);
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
            let report = [&[0x80, 201, 0, 1][..], &[0; 4 + 20]].concat();
            client.send_to(&report, to).expect("sent");
            std::thread::sleep(PAUSE_MAX);
            let (now, mut waited) = (Instant::now(), Duration::ZERO);
            let read = reports.read(now, |_, arrived, _| {
                waited = now.saturating_duration_since(arrived);
                true
            });
            read.expect("reads") == 1 && waited > PAUSE_MAX / 2
        });
        assert!(is_stamped);
    }
}
