//! Impairments of directed links, and how overlapping ones combine.

use std::collections::BTreeMap;

use super::Host;

/// The faults applied to one direction of a link.
#[derive(Clone, Copy, PartialEq, Default, Debug)]
pub(crate) struct Impairment {
    /// Whether all packets are dropped.
    pub(crate) cut: bool,
    /// Delay added to each packet, in nanoseconds.
    pub(crate) delay_ns: u64,
    /// Maximum random deviation from the delay, in nanoseconds.
    pub(crate) jitter_ns: u64,
    /// Probability that a packet is lost, from 0 to 1.
    pub(crate) loss: f64,
    /// Probability that a packet is duplicated.
    pub(crate) duplicate: f64,
    /// Probability that one bit of a packet is flipped.
    pub(crate) corrupt: f64,
    /// Probability that a packet overtakes the queued ones.
    pub(crate) reorder: f64,
    /// Rate limit in bits per second, or 0 for none.
    pub(crate) rate_bps: u64,
    /// Size of the rate limiter's queue. Excess packets are dropped.
    pub(crate) queue_bytes: u64,
}

/// Default queue size of a rate limit. As on a home router, delay grows before packets are dropped.
const QUEUE_BYTES: u64 = 64 * 1024;

impl Impairment {
    /// Drops all packets.
    pub(crate) const CUT: Self = Self {
        cut: true,
        delay_ns: 0,
        jitter_ns: 0,
        loss: 0.0,
        duplicate: 0.0,
        corrupt: 0.0,
        reorder: 0.0,
        rate_bps: 0,
        queue_bytes: 0,
    };

    /// Combines two impairments. Delays add up, and the worse probability or rate applies.
    fn and(self, other: Self) -> Self {
        let rate_bps = match (self.rate_bps, other.rate_bps) {
            (0, rate) | (rate, 0) => rate,
            (one, other) => one.min(other),
        };
        Self {
            cut: self.cut || other.cut,
            delay_ns: self.delay_ns + other.delay_ns,
            jitter_ns: self.jitter_ns + other.jitter_ns,
            loss: self.loss.max(other.loss),
            duplicate: self.duplicate.max(other.duplicate),
            corrupt: self.corrupt.max(other.corrupt),
            reorder: self.reorder.max(other.reorder),
            rate_bps,
            queue_bytes: match self.queue_bytes.max(other.queue_bytes) {
                0 if rate_bps > 0 => QUEUE_BYTES,
                bytes => bytes,
            },
        }
    }
}

/// Directed links, as (source, destination).
pub(crate) type Pairs = Vec<(Host, Host)>;

/// Returns the links in both directions between each host in `some` and each host in `others`.
pub(crate) fn between(some: &[Host], others: &[Host]) -> Pairs {
    let pairs = some
        .iter()
        .flat_map(|one| others.iter().map(move |other| (*one, *other)));
    pairs
        .filter(|(one, other)| one != other)
        .flat_map(|(one, other)| [(one, other), (other, one)])
        .collect()
}

/// The active impairments, each with its links.
#[derive(Clone, Default, Debug)]
pub(crate) struct Effects {
    next: u64,
    effects: BTreeMap<u64, (Pairs, Impairment)>,
}

impl Effects {
    /// Adds an impairment and returns its ID.
    pub(crate) fn add(&mut self, pairs: Pairs, impairment: Impairment) -> u64 {
        self.next += 1;
        self.effects.insert(self.next, (pairs, impairment));
        self.next
    }

    /// Removes an impairment by ID.
    pub(crate) fn remove(&mut self, number: u64) {
        self.effects.remove(&number);
    }

    /// Returns true if no impairment is active.
    pub(crate) fn is_empty(&self) -> bool {
        self.effects.is_empty()
    }

    /// Returns the combined impairment of each link.
    pub(crate) fn links(&self) -> BTreeMap<(Host, Host), Impairment> {
        let mut links: BTreeMap<(Host, Host), Impairment> = BTreeMap::new();
        for (pairs, impairment) in self.effects.values() {
            for pair in pairs {
                let link = links.entry(*pair).or_default();
                *link = link.and(*impairment);
            }
        }
        links
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overlapping_impairments_combine_and_are_removed_independently() {
        let a = Host(1);
        let b = Host(2);
        let c = Host(3);
        let mut effects = Effects::default();
        let delay = Impairment {
            delay_ns: 50,
            loss: 0.1,
            ..Impairment::default()
        };
        let cut = effects.add(between(&[a], &[b, c]), Impairment::CUT);
        let slow = effects.add(vec![(a, b)], delay);
        effects.add(vec![(a, b)], delay);
        let links = effects.links();
        assert_eq!(links.len(), 4);
        assert!(links[&(a, b)].cut && links[&(a, b)].delay_ns == 100);
        assert!(links[&(c, a)].cut && !links.contains_key(&(b, c)));
        effects.remove(cut);
        effects.remove(slow);
        let links = effects.links();
        assert_eq!(links[&(a, b)], delay);
        assert_eq!(links.len(), 1);
    }

    #[test]
    fn combining_two_rate_limits_keeps_the_lower_rate() {
        let rate = Impairment {
            rate_bps: 1000,
            ..Impairment::default()
        };
        let faster = Impairment {
            rate_bps: 2000,
            ..Impairment::default()
        };
        let both = rate.and(faster);
        assert_eq!((both.rate_bps, both.queue_bytes), (1000, QUEUE_BYTES));
        assert_eq!(
            Impairment::default().and(Impairment::default()),
            Impairment::default()
        );
    }
}
