//! Estimates the bandwidth to one subscriber, and divides it among the subscriber's video tracks.
//!
//! ```text
//! transport-cc ─► history ─► controller (goog_cc) ─► estimate ─┐
//!                    ▲    └► monitor ─► congestion, overload ──┼─► Budget ─► allocator
//!                  probes      REMB, receiver reports ─────────┘
//! ```
//! Only a probe raises the layers, and only a persistent queue or loss lowers them. A low estimate
//! alone lowers nothing, because key frames and a busy client cause low estimates too.
//! See `docs/media.md`.
//!
//! The reaction depends on what the feedback shows:
//!
//! - Overload, a link that delivers clearly less than it is offered: the layer stops, the queue
//!   drains, and sending continues at 85 % of the delivered rate.
//! - Congestion, a queue of 60 ms or 10 % loss: the layers fall if the estimate is below their
//!   rate.
//! - No feedback, although the client sends other RTCP: video pauses, and probes start.
//! - An outage, with losses or delay that end at once: the layers stay.
//!
//! On a narrow link, video retransmissions get the unused part of the estimate, and at least a
//! quarter of the media rate. Audio is not retransmitted while video is paused, and only once from
//! 15 % loss.
//!
//! A client without transport-cc or RTX gets no probes. It starts at the top layer, which a falling
//! REMB or 20 % reported loss lowers. The estimate is part of the takeover snapshot. Dynacast
//! follows what subscribers ask for, not what fits, so that a layer is ready when a link widens.

pub mod allocator;
mod backoff;
mod controller;
mod history;
mod monitor;
mod probe;
mod reports;

use std::time::{Duration, Instant};

use flotilla_model::rate::{RateLimiter, cost};
use flotilla_model::track::Kind;
use flotilla_model::unit::Bitrate;

use crate::discard::Discard;
use crate::peer::snapshot::BandwidthSnapshot;

use allocator::{Budget, Mode};
use backoff::Backoff;
use controller::Controller;
use history::History;
use monitor::{Load, Monitor};
use probe::Prober;
use reports::Reports;

/// The estimate for an unknown link, in bits per second. The lowest layer is sent in any case.
const START_BPS: u64 = 300_000;
/// A client that has sent no transport-cc feedback this long after the first packet sends none.
const FIRST_FEEDBACK_TIMEOUT: Duration = Duration::from_secs(1);
/// The share of the delivered rate that is used after an overload. The rest drains the queue.
const OVERLOAD_SHARE: f64 = 0.85;
/// The same on a link that carries mostly audio, whose delivery is assumed and not measured.
const AUDIO_OVERLOAD_SHARE: f64 = 0.75;
/// The share of the estimate that higher layers may fill. Layer rates vary by a few percent.
const UPGRADE_SHARE: f64 = 0.95;
/// During congestion, layers fall at once if the estimate is below this share of their rate.
/// Otherwise they fall after `CONGESTION_MAX`.
const DOWNGRADE_SHARE: f64 = 0.8;
const CONGESTION_MAX: Duration = Duration::from_secs(2);
/// Time without congestion before layers rise or a probe starts.
const STEADY_MIN: Duration = Duration::from_secs(1);
/// Time after a change of layers in which its key frame may fill the link's queue.
const KEY_FRAME_GRACE: Duration = Duration::from_millis(2_500);
/// A client that sends other RTCP, but no feedback for this long, gets no video through its link.
const FEEDBACK_TIMEOUT: Duration = Duration::from_secs(1);
/// Time for the feedback to follow, in case the client itself has just ended a stall.
const FEEDBACK_GRACE: Duration = Duration::from_millis(400);
/// How long an overload shows that the link is narrow.
const OVERLOAD_MEMORY: Duration = Duration::from_secs(20);
/// How long a new home relies on the previous home's allocation.
const RESTORED_FOR: Duration = Duration::from_secs(3);
/// Retransmissions get the unused part of the estimate, and at least this share of the media rate.
const REPAIR_SHARE_MIN: f64 = 0.25;
const REPAIR_BURST: Duration = Duration::from_millis(750);

/// A subscriber's bitrates before an allocation, in bits per second.
#[derive(Clone, Copy, Debug, Default)]
pub struct Usage {
    /// All audio.
    pub audio: u64,
    /// Audio, and video at its current layers.
    pub current: u64,
    /// Audio, and video at the layers that the subscriber wants.
    pub wanted: u64,
    /// The video that the previous home sent, at its current layers.
    pub restored: u64,
    /// Whether any video track is paused.
    pub is_any_paused: bool,
    /// A hash of the tracks and their settings.
    pub demands: u64,
}

/// An overload that the next allocation must resolve.
#[derive(Clone, Copy)]
struct Overload {
    /// The rate that the link delivers, in bits per second.
    delivered: u64,
    /// The queuing delay, if known.
    queue: Duration,
    may_pause: bool,
}

/// The last change of layers, with the total after it in bits per second.
#[derive(Clone, Copy)]
struct Change {
    at: Instant,
    after: u64,
    has_excused: bool,
}

impl Change {
    fn is_recent(&self, now: Instant) -> bool {
        now < self.at + KEY_FRAME_GRACE
    }
}

/// The bandwidth estimate of one peer connection that receives video.
pub struct Estimator {
    history: History,
    /// Present from the first transport-cc feedback on, or from a takeover of paused video.
    controller: Option<Box<Controller>>,
    /// Whether the client has negotiated transport-cc.
    expects_feedback: bool,
    monitor: Monitor,
    prober: Prober,
    reports: Reports,
    backoff: Backoff,
    /// The rate that the last probe or overload measured. The controller's estimate also grows
    /// without a measurement, so upgrades use the lower of the two.
    measured: u64,
    overload: Option<Overload>,
    overloaded_at: Option<Instant>,
    /// The start and the latest time of the last congestion.
    congestion: Option<(Instant, Instant)>,
    /// The previous home's total, and the time until which it is available.
    restored: Option<(u64, Instant)>,
    change: Option<Change>,
    feedback_at: Instant,
    /// When the client was first heard while its feedback was overdue.
    starved_since: Option<Instant>,
    usage: Usage,
    repairs: RateLimiter,
}

impl Estimator {
    /// Creates the estimator of a new connection, or continues from a previous home's snapshot.
    #[must_use]
    pub fn new(now: Instant, from: Option<BandwidthSnapshot>) -> Self {
        let first = from.map_or(0, |from| from.first_sequence());
        let narrow = from.filter(|from| from.is_narrow);
        Self {
            history: History::new(now, first),
            controller: None,
            expects_feedback: false,
            monitor: Monitor::default(),
            prober: Prober::new(now, from.is_none()),
            reports: Reports::default(),
            backoff: narrow.map_or_else(Backoff::default, |from| {
                Backoff::waiting(now, from.estimate_bps.into())
            }),
            measured: from.map_or(START_BPS, |from| from.estimate_bps.into()),
            overload: None,
            overloaded_at: narrow.map(|_| now),
            congestion: None,
            restored: from.map(|from| (from.allocated_bps.into(), now + RESTORED_FOR)),
            // A takeover begins with a key frame.
            change: from.map(|from| Change {
                at: now,
                after: from.allocated_bps.into(),
                has_excused: false,
            }),
            feedback_at: now,
            starved_since: None,
            usage: Usage::default(),
            repairs: RateLimiter::new(REPAIR_BURST),
        }
    }

    /// Returns the state for a takeover.
    #[must_use]
    pub fn snapshot(&self, now: Instant) -> BandwidthSnapshot {
        let clamp = |bps: u64| u32::try_from(bps).unwrap_or(u32::MAX);
        BandwidthSnapshot {
            sequence: self.history.next() as u16,
            estimate_bps: clamp(self.estimate(now).map_or(u64::MAX, |estimate| estimate.0)),
            allocated_bps: clamp(self.usage.current),
            is_narrow: self.is_narrow(now),
        }
    }

    /// Records whether the client has negotiated transport-cc.
    pub fn expect_feedback(&mut self, is_expected: bool) {
        self.expects_feedback = is_expected;
    }

    /// Returns the transport-wide sequence number for an RTP packet of `len` bytes that leaves now.
    #[inline]
    pub fn number(&mut self, now: Instant, len: usize) -> u16 {
        self.history.record(now, len)
    }

    /// Returns the estimate, or `None` while nothing limits the subscriber.
    #[must_use]
    pub fn estimate(&self, now: Instant) -> Option<Bitrate> {
        let own = self.uses_feedback(now).then(|| self.usable());
        own.into_iter()
            .chain(self.backoff.limit(now))
            .min()
            .map(Bitrate)
    }

    /// Handles a transport-cc feedback packet that arrived at `at`. Returns whether the tracks need
    /// a new allocation at once.
    ///
    /// # Errors
    /// [`Discard::Malformed`] or [`Discard::ImpossibleFeedback`].
    pub fn handle_feedback(&mut self, at: Instant, packet: &[u8]) -> Result<bool, Discard> {
        self.feedback_at = at;
        self.starved_since = None;
        let Some(results) = self.history.read(packet)? else {
            return Ok(false);
        };
        let time = self.history.time(at);
        let is_first = self.controller.is_none();
        let start = self.measured;
        let controller = self
            .controller
            .get_or_insert_with(|| Controller::new(time, start));
        controller.handle_feedback(time, &results, self.prober.cluster());
        let media = results
            .iter()
            .filter(|result| !self.prober.contains(result.number));
        match self.monitor.update(media) {
            Load::Clear => {}
            Load::Congested if self.delays_audio(at) => {
                self.note_overload(at, self.usage.current, true)
            }
            Load::Congested => self.note_congestion(at),
            Load::Overloaded { delivered } if self.excuses_key_frame(at, delivered) => {
                self.monitor.clear();
                self.note_congestion(at);
            }
            Load::Overloaded { delivered } => self.note_overload(at, delivered, true),
        }
        Ok(is_first || self.overload.is_some() || self.prober.is_answered(&self.history))
    }

    /// Notes that the client has sent any RTCP. A full queue that counts bytes can drop every video
    /// packet and still pass audio. Such a link causes no feedback at all.
    pub fn handle_rtcp(&mut self, now: Instant) {
        if self.controller.is_some()
            && now >= self.feedback_at + FEEDBACK_TIMEOUT
            && self.history.is_overdue(now, FEEDBACK_TIMEOUT)
        {
            self.starved_since.get_or_insert(now);
        }
    }

    /// Handles a REMB. Returns whether the tracks need a new allocation at once.
    pub fn handle_remb(&mut self, now: Instant, remb: Bitrate) -> bool {
        if self.controller.is_none() {
            self.backoff.raise(remb.0);
            if self
                .reports
                .is_remb_too_low(now, remb.0, self.usage.current)
            {
                self.note_overload(now, remb.0, true);
            }
        }
        self.overload.is_some()
    }

    /// Handles the highest video loss in the receiver reports, in 1/256. Call it once a second.
    pub fn handle_loss(&mut self, now: Instant, fraction_lost: u8) {
        if self.controller.is_none() && self.reports.is_loss_too_high(now, fraction_lost) {
            let delivered = self.usage.current * u64::from(u8::MAX - fraction_lost) / 256;
            self.note_overload(now, delivered, true);
        }
    }

    /// Lowers the layers, because the client's TCP send queue has dropped video.
    pub fn handle_stall(&mut self, now: Instant) {
        self.note_overload(now, self.usage.current * 2 / 5, false);
    }

    /// Returns what the allocator may use now. Call it several times a second, and pass the
    /// resulting total to [`Self::allocated`].
    pub fn budget(&mut self, now: Instant, usage: Usage) -> Budget {
        let before = std::mem::replace(&mut self.usage, usage);
        self.history.update(usage.audio);
        if self
            .starved_since
            .take_if(|since| now >= *since + FEEDBACK_GRACE)
            .is_some()
        {
            self.note_overload(now, usage.audio, true);
        }
        if let Some(overload) = self.overload.take() {
            return self.resolve(now, overload);
        }
        self.update_estimate(now);
        let (mode, bps) = self.decide(now, before);
        Budget {
            mode,
            bps,
            may_pause: mode != Mode::Downgrade && self.is_narrow(now),
        }
    }

    /// Records the total bitrate after an allocation, in bits per second.
    pub fn allocated(&mut self, now: Instant, total: u64) {
        if total > self.usage.current {
            self.backoff
                .record_upgrade(now, self.usage.current, self.usable());
        }
        if std::mem::replace(&mut self.usage.current, total) != total {
            self.change = Some(Change {
                at: now,
                after: total,
                has_excused: false,
            });
        }
    }

    /// Returns when [`Self::needs_padding`] is next due, or `None` while no probe is being sent.
    #[must_use]
    pub fn probe_deadline(&self) -> Option<Instant> {
        self.prober.deadline()
    }

    /// Returns whether the current probe needs another padding packet now.
    pub fn needs_padding(&mut self, now: Instant) -> bool {
        self.prober.needs_padding(now, &self.history)
    }

    /// Returns whether the link has room for a retransmission. Audio lacks it only while the link
    /// is full, because its retransmissions would then cause as many new losses.
    #[must_use]
    pub fn may_repair(&self, now: Instant, kind: Kind) -> bool {
        let is_full =
            self.usage.is_any_paused || self.overloaded_at.is_some_and(|at| now < at + STEADY_MIN);
        match kind {
            Kind::Audio => !is_full,
            Kind::Video => self.repairs.blocked_until(now).is_none(),
        }
    }

    /// Counts a retransmission of `len` bytes against the estimate.
    pub fn record_repair(&mut self, now: Instant, len: usize) {
        // Until a limit has been found, the estimate is only a lower bound.
        let Some(estimate) = self.estimate(now) else {
            return;
        };
        if !self.is_limited(now) {
            return;
        }
        let current = self.usage.current;
        let bps = estimate
            .0
            .saturating_sub(current)
            .max(share(current, REPAIR_SHARE_MIN));
        self.repairs
            .take(now, cost(len, u32::try_from(bps / 8).unwrap_or(u32::MAX)));
    }

    fn uses_feedback(&self, now: Instant) -> bool {
        let first = self.history.first_sent();
        let may_come =
            self.expects_feedback && first.is_none_or(|at| now < at + FIRST_FEEDBACK_TIMEOUT);
        self.controller.is_some() || may_come
    }

    fn usable(&self) -> u64 {
        let target = self
            .controller
            .as_ref()
            .map(|controller| controller.target());
        target.map_or(self.measured, |target| target.min(self.measured))
    }

    /// Returns whether the link has recently been overloaded, or is too narrow for a track.
    fn is_narrow(&self, now: Instant) -> bool {
        self.usage.is_any_paused
            || self
                .overloaded_at
                .is_some_and(|at| now < at + OVERLOAD_MEMORY)
    }

    /// Returns whether the link's capacity is known, from an overload or from a probe.
    #[must_use]
    pub fn is_limited(&self, now: Instant) -> bool {
        self.is_narrow(now) || self.prober.has_found_limit()
    }

    /// Returns whether an overload may be due to the key frame of a recent change of layers. Without
    /// a queue, the delivered rate of a single burst says nothing, so the first overload is excused.
    fn excuses_key_frame(&mut self, now: Instant, delivered: u64) -> bool {
        let Some(change) = self.change.as_mut().filter(|change| change.is_recent(now)) else {
            return false;
        };
        let is_carried = delivered >= share(change.after, OVERLOAD_SHARE);
        is_carried || !self.monitor.has_queue() && !std::mem::replace(&mut change.has_excused, true)
    }

    /// Returns whether a queue has stood for a while on a link that carries mostly audio. Feedback
    /// covers only video, so it shows little of such a link's losses.
    fn delays_audio(&self, now: Instant) -> bool {
        let is_lasting = self
            .congestion
            .is_some_and(|(since, last)| now >= since + STEADY_MIN && now < last + STEADY_MIN / 2);
        is_lasting && self.monitor.has_queue() && self.usage.current < 2 * self.usage.audio
    }

    fn note_congestion(&mut self, now: Instant) {
        let continued = self
            .congestion
            .filter(|(_, last)| now < *last + STEADY_MIN / 2);
        self.congestion = Some((continued.map_or(now, |(since, _)| since), now));
    }

    fn note_overload(&mut self, now: Instant, delivered: u64, may_pause: bool) {
        // Without video, there is nothing to lower.
        if self.usage.current > self.usage.audio {
            self.note_congestion(now);
            self.overload = Some(Overload {
                delivered,
                queue: self.monitor.queue(),
                may_pause,
            });
        }
    }

    /// Starts again below the rate that an overloaded link delivers. The controller alone would
    /// take several seconds to get there.
    fn resolve(&mut self, now: Instant, overload: Overload) -> Budget {
        let delivered = overload.delivered.min(self.usage.current);
        let worked = self
            .backoff
            .record_overload(now, delivered, self.controller.is_some());
        let is_mostly_audio = delivered < 2 * self.usage.audio;
        let used = if is_mostly_audio {
            AUDIO_OVERLOAD_SHARE
        } else {
            OVERLOAD_SHARE
        };
        self.measured = share(delivered, used).max(worked.unwrap_or(0));
        if let Some(controller) = &mut self.controller {
            *controller = Controller::new(self.history.time(now), self.measured);
        }
        // The packets in flight would report the same overload again.
        self.history.forget();
        self.monitor.clear();
        self.congestion = Some((now, now));
        self.reports.ignore_for_a_while(now);
        self.prober.cancel(now);
        self.overloaded_at = Some(now);
        self.restored = None;
        Budget {
            mode: Mode::Overload {
                queue: overload.queue,
            },
            bps: self.measured,
            may_pause: overload.may_pause,
        }
    }

    /// Runs the controller's timer, takes the result of a probe, and starts the next probe.
    fn update_estimate(&mut self, now: Instant) {
        // A new home that starts with paused video sends nothing that causes feedback, so it must probe first.
        if self.controller.is_none()
            && self.expects_feedback
            && self.usage.is_any_paused
            && self.history.first_sent().is_none()
        {
            self.controller = Some(Controller::new(self.history.time(now), self.measured));
        }
        let Some(controller) = &mut self.controller else {
            return;
        };
        controller.process(self.history.time(now), &self.history);
        let target = controller.target();
        if self.prober.conclude(now, &self.history, target) {
            self.measured = target;
        }
        let Usage {
            current, wanted, ..
        } = self.usage;
        if current >= wanted {
            self.prober.forget_limit();
        }
        if current < wanted && share(self.usable(), UPGRADE_SHARE) < wanted && self.is_steady(now) {
            let known = self.usable().max(current);
            let is_limited = self.is_limited(now);
            let has_started =
                self.prober
                    .start_if_due(now, &mut self.history, known, wanted, is_limited);
            // A controller with a history delays or ignores a probe's result. That history matters
            // only on a link with loss.
            if has_started && !self.monitor.has_loss() {
                self.controller = Some(Controller::new(self.history.time(now), self.usable()));
            }
        }
    }

    fn is_steady(&self, now: Instant) -> bool {
        // On a narrow link, a probe or a rise would add to the queue of the takeover's key frames.
        let is_settling =
            self.is_narrow(now) && self.restored.is_some_and(|(_, until)| now < until);
        !is_settling
            && self
                .congestion
                .is_none_or(|(_, last)| now >= last + STEADY_MIN)
    }

    fn decide(&mut self, now: Instant, before: Usage) -> (Mode, u64) {
        let has_new_demands = before.demands != self.usage.demands;
        let current = self.usage.current;
        if let (Some(controller), Some((since, last))) = (&self.controller, self.congestion)
            && now < last + STEADY_MIN / 2
            && !self.change.is_some_and(|change| change.is_recent(now))
        {
            let is_lasting = last >= since + CONGESTION_MAX;
            let bound = if is_lasting {
                current
            } else {
                share(current, DOWNGRADE_SHARE)
            };
            if controller.target() < bound {
                return (Mode::Downgrade, controller.target());
            }
        }
        self.backoff.lift_if_outdated(self.usable());
        let estimate = self.estimate(now);
        let bps = estimate.map_or(u64::MAX, |estimate| share(estimate.0, UPGRADE_SHARE));
        let restored = self.restored.filter(|(_, until)| now < *until);
        match restored {
            // The layers' rates here are assumed, or include a key frame. They can exceed the former total.
            Some((total, _)) if has_new_demands => {
                let kept = self.usage.audio + self.usage.restored;
                (Mode::Share, bps.max(total + total / 16).max(kept))
            }
            // The link has carried the former total, whatever the estimate says.
            _ if has_new_demands && self.is_limited(now) => (Mode::Share, bps.max(before.current)),
            // Each switch costs a key frame, so wait for the end of a series of probes.
            _ if !self.is_steady(now) || self.prober.is_rising() => (Mode::Upgrade, 0),
            _ => (Mode::Upgrade, bps),
        }
    }
}

fn share(bps: u64, share: f64) -> u64 {
    (bps as f64 * share) as u64
}

/// Passes feedback packets to an estimator that is sending, for the fuzz target `transport_cc`. Each
/// packet follows one byte of length and one of pause in milliseconds.
#[cfg(feature = "fuzzing")]
pub fn check_feedback(mut now: Instant, mut input: &[u8]) {
    let mut estimator = Estimator::new(now, None);
    let usage = Usage {
        current: 500_000,
        wanted: 2_000_000,
        ..Usage::default()
    };
    while let [len, pause, rest @ ..] = input {
        let (packet, rest) = rest.split_at(rest.len().min(usize::from(*len)));
        input = rest;
        for _ in 0..10 {
            estimator.number(now, 1_000);
            now += Duration::from_micros(100) * u32::from(*pause);
        }
        while estimator.needs_padding(now) {
            estimator.number(now, 300);
        }
        let _ = estimator.handle_feedback(now, packet);
        estimator.budget(now, usage);
    }
}
