//! Decides when a node orders the cluster's certificate from an ACME authority (RFC 8555).
//!
//! A node writes each attempt into the catalog before it begins. That keeps other nodes from ordering too, and
//! makes the pauses outlast restarts. Times are milliseconds since 1970. See `docs/adr/acme.md`.

use std::ops::Range;

/// The longest time for one order.
pub const ORDER_MS_MAX: u64 = 180_000;
/// An order that gets no answer at all counts toward no limit, so the pause after it is at most that of this attempt.
pub const UNANSWERED_MAX: u32 = 3;
/// The pause after the first failure. Each further one is four times as long.
const PAUSE_MS_MIN: u64 = 15_000;
/// Let's Encrypt permits five failed validations an hour.
const PAUSE_MS_MAX: u64 = 3_600_000;
/// The longest `Retry-After` that counts: the period of Let's Encrypt's longest limit.
const RETRY_AFTER_MS_MAX: u64 = 7 * 86_400_000;
/// The pause after the first certificate that was issued but cannot be used. It grows like the others.
const WASTED_MS_MIN: u64 = 900_000;
/// Let's Encrypt issues the same names five times at once, and then once in 34 hours.
const WASTED_MS_MAX: u64 = 2 * 86_400_000;
/// The time in which all nodes learn of an attempt.
const TURN_MS: u64 = 5_000;

/// Returns when a certificate is renewed: with a third of its lifetime left.
#[must_use]
pub const fn renewal_at(validity: &Range<u64>) -> u64 {
    validity.end - validity.end.saturating_sub(validity.start) / 3
}

fn grown(first: u64, count: u32) -> u64 {
    first.saturating_mul(4u64.saturating_pow(count.saturating_sub(1)))
}

/// Returns the earliest time for the next order, if `attempts` in a row have failed by `now`.
#[must_use]
pub fn next_order_at(now: u64, attempts: u32, retry_after_ms: Option<u64>) -> u64 {
    let pause = grown(PAUSE_MS_MIN, attempts).min(PAUSE_MS_MAX);
    now + pause.max(retry_after_ms.unwrap_or(0).min(RETRY_AFTER_MS_MAX))
}

/// Returns the pause after an order that has failed although the authority may have issued its certificate.
/// `wasted` counts such orders since the last good certificate.
#[must_use]
pub fn wasted_pause_ms(wasted: u32) -> u64 {
    grown(WASTED_MS_MIN, wasted).min(WASTED_MS_MAX)
}

/// Whether the next order must still wait. A time beyond the longest pause comes from a wrong clock.
#[must_use]
pub const fn is_pausing(now: u64, next_at: u64) -> bool {
    now < next_at && next_at <= now + RETRY_AFTER_MS_MAX + PAUSE_MS_MAX
}

/// Returns how long a node leaves a due order to others. The first region's leader goes first, then the other
/// regions' leaders, and then any node, because the leaders may have another configuration.
#[must_use]
pub const fn turn_ms(region: usize, regions: usize, is_leader: bool) -> u64 {
    TURN_MS * (region + if is_leader { 0 } else { regions + 1 }) as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failures_stay_below_the_limits_of_lets_encrypt() {
        let mut at = 0;
        let starts = Vec::from_iter((1..=99).map(|count| {
            let next = next_order_at(at, count, None);
            std::mem::replace(&mut at, next)
        }));
        assert_eq!(starts[..3], [0, 15_000, 75_000]);
        assert!(
            starts
                .array_windows()
                .all(|six: &[u64; 6]| six[5] - six[0] > 3_600_000)
        );
        assert_eq!(starts[98] - starts[97], PAUSE_MS_MAX);
    }

    #[test]
    fn wasted_certificates_stay_below_the_limit_for_duplicates() {
        let mut at = 0;
        for count in 1..=99 {
            assert!(u64::from(count) <= 5 + at / (34 * 3_600_000), "{count}");
            at = next_order_at(at, count, Some(wasted_pause_ms(count)));
        }
        assert_eq!(
            [1, 2, 99].map(wasted_pause_ms),
            [900_000, 3_600_000, WASTED_MS_MAX]
        );
    }

    #[test]
    fn retry_after_only_lengthens_a_pause() {
        let pauses = [1, 90_000, u64::MAX].map(|after| next_order_at(0, 1, Some(after)));
        assert_eq!(pauses, [15_000, 90_000, RETRY_AFTER_MS_MAX]);
        assert!(
            pauses
                .iter()
                .all(|at| is_pausing(0, *at) && !is_pausing(*at, *at))
        );
        assert!(!is_pausing(0, 2 * RETRY_AFTER_MS_MAX));
    }

    #[test]
    fn a_certificate_is_renewed_after_two_thirds_and_regions_take_turns() {
        assert_eq!(renewal_at(&(10..100)), 70);
        let turns = [(0, true), (1, true), (0, false), (1, false)];
        let turns = turns.map(|(region, is_leader)| turn_ms(region, 2, is_leader));
        assert_eq!(turns, [0, 5_000, 15_000, 20_000]);
    }
}
