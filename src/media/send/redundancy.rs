//! Decides whether a subscriber gets its audio a second time, a little later.
//!
//! RED and Opus FEC recover one packet of each outage, and a retransmission mostly comes too late. A copy
//! at a distance outlasts most outages, for any codec and for encrypted tracks. The router passes in what
//! NACKs and receiver reports say about the link. See `docs/adr/loss-repair.md`.
//!
//! Copies start after two outages within 10 s, or after a report of about 8 % loss from a client
//! without NACKs. They end after 15 s of speech without that loss, or when video overloads the
//! link. They pause if they add 100 ms to the round trip, or raise the reported loss above about 23
//! %. Copies and retransmissions together at most double a client's audio bytes.

use std::time::{Duration, Instant};

/// Time between a packet and its copy. The client's jitter buffer grows to about this length.
pub const DISTANCE: Duration = Duration::from_millis(100);
/// How much audio is copied after the last sign of bursts. Silence and mutes do not count.
const HOLD: Duration = Duration::from_secs(15);
/// The longest pause between two copies that counts in full towards [`HOLD`].
const SPEECH_GAP_MAX: Duration = Duration::from_millis(60);
/// The time between two outages that start the copies. Closer NACKs are for one outage on several tracks.
const OUTAGE_GAP: std::ops::Range<Duration> = Duration::from_millis(50)..Duration::from_secs(10);
/// The mean run of lost packets from which losses are bursts. Random loss of 20 % has 1.25.
const MEAN_RUN_MIN: f32 = 1.5;
/// A lasting rise of the RTT by this much shows that the copies fill a queue.
const QUEUE_MAX: Duration = Duration::from_millis(100);
/// After this much audio, reports no longer extend the copies, which may be the cause of their loss.
const UNCHECKED_MAX: Duration = Duration::from_secs(120);
/// The first and the longest pause after copies have filled the link.
const BACKOFF_MIN: Duration = Duration::from_secs(10);
const BACKOFF_MAX: Duration = Duration::from_secs(160);

/// The losses of one audio stream on the subscriber's link, between two receiver reports.
#[derive(Clone, Copy, Debug)]
pub struct Losses {
    /// Packets that the node has sent.
    pub sent: u32,
    /// Those that the client has received neither at first nor as a copy.
    pub lost: u32,
    /// Those that it has requested by NACK.
    pub nacked: u32,
    /// Whether the stream is RED, of which only every second packet is copied.
    pub has_red: bool,
    /// The RTT that the report shows.
    pub rtt: Option<Duration>,
}

impl Losses {
    /// Whether the loss is above `percent`, by more than chance explains.
    const fn exceed(&self, percent: u32) -> bool {
        self.lost >= self.sent * percent / 100 + 8
    }
}

/// The state of one subscriber's link.
#[derive(Debug, Default)]
pub struct Redundancy {
    /// What remains of [`HOLD`].
    remaining: Duration,
    copied_at: Option<Instant>,
    /// The moving average of a run's length, less one.
    mean_excess: f32,
    outage_at: Option<Instant>,
    /// The last reported loss without copies.
    percent_before: u32,
    /// The last RTT without copies, and the last one.
    rtt_before: Option<Duration>,
    rtt_latest: Option<Duration>,
    /// How much audio has been copied since the last report without copies.
    copied_for: Duration,
    /// The start and the length of the last pause.
    backoff: Option<(Instant, Duration)>,
}

impl Redundancy {
    /// Whether the subscriber gets copies.
    #[must_use]
    pub const fn is_on(&self) -> bool {
        !self.remaining.is_zero()
    }

    /// Handles the first NACK for a run of `packets` consecutive packets, which is at least one.
    pub fn handle_run(&mut self, now: Instant, packets: u8) {
        self.mean_excess += (f32::from(packets.min(8) - 1) - self.mean_excess) / 8.0;
        if packets > 1
            && let Some(before) = self.outage_at.replace(now)
            && OUTAGE_GAP.contains(&now.saturating_duration_since(before))
            && 1.0 + self.mean_excess >= MEAN_RUN_MIN
        {
            self.extend(now);
        }
    }

    /// Handles a receiver report. It shows no runs, so it decides only where NACKs are missing: native
    /// SDKs send none for audio, and browsers none after a long round trip.
    pub fn handle_report(&mut self, now: Instant, losses: Losses) {
        let percent = losses.lost * 100 / losses.sent.max(1);
        let lacks_nacks = losses.nacked * 2 < losses.lost;
        let lasting_rtt = std::mem::replace(&mut self.rtt_latest, losses.rtt).min(losses.rtt);
        let has_queue = self
            .rtt_before
            .is_some_and(|before| lasting_rtt > Some(before + QUEUE_MAX));
        if !self.is_on() {
            self.rtt_before = losses.rtt;
            self.copied_for = Duration::ZERO;
            self.percent_before = percent;
            if lacks_nacks && losses.exceed(5) {
                self.extend(now);
            }
        } else if has_queue || losses.exceed(self.percent_before.max(20)) {
            // Copies lower the reported loss, unless the link has no room for them.
            let recent = self.backoff.filter(|(at, _)| now < *at + 2 * BACKOFF_MAX);
            let pause = recent.map_or(BACKOFF_MIN, |(_, pause)| (pause * 2).min(BACKOFF_MAX));
            self.backoff = Some((now, pause));
            self.stop();
        } else if lacks_nacks
            && self.copied_for < UNCHECKED_MAX
            && percent >= if losses.has_red { 4 } else { 1 }
        {
            // About this much of a loss of 8 % remains.
            self.extend(now);
        }
    }

    /// Records that a copy was sent.
    pub fn record_copy(&mut self, now: Instant) {
        let gap = now.saturating_duration_since(self.copied_at.replace(now).unwrap_or(now));
        self.copied_for += gap.min(SPEECH_GAP_MAX);
        self.remaining = self.remaining.saturating_sub(gap.min(SPEECH_GAP_MAX));
    }

    /// Ends the copies until the next sign of bursts.
    pub const fn stop(&mut self) {
        self.remaining = Duration::ZERO;
    }

    fn extend(&mut self, now: Instant) {
        if self.backoff.is_none_or(|(at, pause)| now >= at + pause) {
            self.remaining = HOLD;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Passes one report per five seconds, each with this loss in percent. Returns the state after each.
    fn states(nacks: bool, percents: &[u32]) -> String {
        with_rtts(nacks, percents.iter().map(|percent| (*percent, 100)))
    }

    fn with_rtts(nacks: bool, reports: impl IntoIterator<Item = (u32, u64)>) -> String {
        let mut now = crate::test_epoch();
        let mut link = Redundancy::default();
        let step = |(percent, rtt_ms): (u32, u64)| {
            for _ in 0..250 {
                now += Duration::from_millis(20);
                link.record_copy(now);
            }
            let lost = percent * 5 / 2;
            link.handle_report(
                now,
                Losses {
                    sent: 250,
                    lost,
                    nacked: lost * u32::from(nacks),
                    has_red: false,
                    rtt: Some(Duration::from_millis(rtt_ms)),
                },
            );
            if link.is_on() { '#' } else { '.' }
        };
        reports.into_iter().map(step).collect()
    }

    #[test]
    fn copies_do_not_sustain_themselves_on_a_narrow_link() {
        assert_eq!(
            with_rtts(false, [(10, 100), (6, 300), (6, 100), (6, 300), (6, 300)]),
            "####."
        );
        let policer = [10].into_iter().chain([6; 30]).collect::<Vec<_>>();
        assert!(states(false, &policer).ends_with('.'));
    }

    #[test]
    fn reports_decide_for_a_client_without_nacks() {
        assert_eq!(states(false, &[0, 7, 10, 2, 2, 2, 0, 0, 0]), "..######.");
        assert_eq!(states(true, &[0, 7, 10, 20]), "....");
    }

    #[test]
    fn copies_that_raise_the_loss_pause_for_ever_longer() {
        assert_eq!(
            states(false, &[10, 30, 10, 10, 30, 10, 10, 10, 10]),
            "#..#....#"
        );
        assert_eq!(states(false, &[40, 30, 30]), "###");
    }
}
