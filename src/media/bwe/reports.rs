//! Detects overload from REMB and receiver reports, for a client without transport-cc.

use std::time::{Duration, Instant};

/// Reported loss that counts as overload, in 1/256: 20 %.
const LOSS_HIGH: u8 = 51;
/// Time after an overload in which reports still describe the former layers.
const STALE_FOR: Duration = Duration::from_millis(2_500);
/// A low REMB that has not risen for this long is a limit, even if it has not fallen.
const FLAT_FOR: Duration = Duration::from_secs(3);

#[derive(Default)]
pub(super) struct Reports {
    /// The last REMB, and when it was last rising or high enough.
    remb: Option<(u64, Instant)>,
    ignored_until: Option<Instant>,
}

impl Reports {
    pub(super) fn ignore_for_a_while(&mut self, now: Instant) {
        self.ignored_until = Some(now + STALE_FOR);
    }

    fn is_fresh(&self, now: Instant) -> bool {
        self.ignored_until.is_none_or(|until| now >= until)
    }

    /// Returns whether a REMB shows that the link cannot carry `sent` bits per second. A rising
    /// REMB does not, because it follows the send rate with a delay.
    pub(super) fn is_remb_too_low(&mut self, now: Instant, remb: u64, sent: u64) -> bool {
        let (last, since) = self.remb.unwrap_or((remb, now));
        let is_low = remb < sent / 5 * 4;
        let since = if is_low && remb <= last { since } else { now };
        self.remb = Some((remb, since));
        is_low && (remb < last / 10 * 9 || now >= since + FLAT_FOR) && self.is_fresh(now)
    }

    pub(super) fn is_loss_too_high(&self, now: Instant, fraction_lost: u8) -> bool {
        fraction_lost >= LOSS_HIGH && self.is_fresh(now)
    }
}
