//! Checks that each reliable message reaches every connected receiver once and in order, unless
//! sending it failed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::{CheckResult, seconds};

/// Period before a power loss in which sent messages may be lost, in nanoseconds. Nodes buffer
/// messages only in memory.
const LOSS_WINDOW_BEFORE: u64 = 5_000_000_000;
/// Period after recovery from a power loss in which sent messages may be lost, in nanoseconds. It
/// gives every client time to resume or rejoin.
const LOSS_WINDOW_AFTER: u64 = 5_000_000_000;

/// The messages that one receiver got from one sender session, in arrival order.
#[derive(Clone, Default, Debug)]
pub(crate) struct Received {
    /// Label that names the sender and the receiver.
    pub(crate) stream: String,
    pub(crate) numbers: Vec<u64>,
    /// Inclusive range of message numbers sent while the receiver was connected. `None` if either
    /// side rejoined, which permits losses.
    pub(crate) expected: Option<(u64, u64)>,
    /// Send time of each message, in nanoseconds since the run began. Index 0 is message number 1.
    pub(crate) sent: Arc<[u64]>,
}

impl Received {
    /// Returns the send time of a message.
    fn sent(&self, number: u64) -> u64 {
        let at = usize::try_from(number).ok().and_then(|n| n.checked_sub(1));
        at.and_then(|at| self.sent.get(at)).copied().unwrap_or(0)
    }
}

/// Delivery counts of reliable messages.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug, serde::Serialize)]
pub(crate) struct Counts {
    pub(crate) received: usize,
    pub(crate) lost: usize,
    pub(crate) duplicates: usize,
    pub(crate) reordered: usize,
}

/// Counts one stream's deliveries. `lost` lists its missing message numbers.
fn count(received: &Received, lost: &[u64]) -> Counts {
    let mut counts = Counts {
        received: received.numbers.len(),
        lost: lost.len(),
        ..Counts::default()
    };
    let mut seen: BTreeMap<u64, usize> = BTreeMap::new();
    let mut highest = None;
    for number in &received.numbers {
        let times = seen.entry(*number).or_insert(0);
        *times += 1;
        if *times > 1 {
            counts.duplicates += 1;
        } else if highest.is_some_and(|highest| *number < highest) {
            counts.reordered += 1;
        }
        highest = highest.max(Some(*number));
    }
    counts
}

/// Returns true if an expected message did not arrive.
pub(crate) fn has_losses(received: &Received) -> bool {
    !missing(received).is_empty()
}

/// Returns the numbers of expected messages that did not arrive.
fn missing(received: &Received) -> Vec<u64> {
    let seen: BTreeSet<u64> = received.numbers.iter().copied().collect();
    let expected = received.expected.into_iter();
    let expected = expected.flat_map(|(from, to)| from..=to);
    expected.filter(|number| !seen.contains(number)).collect()
}

/// Checks all message streams.
///
/// `power` holds the start and recovery time of each power loss. Messages may be lost around these
/// intervals. `unread` lists the streams that never resumed, and each of them is a violation.
pub(crate) fn check(all: &[Received], power: &[(u64, u64)], unread: &[String]) -> CheckResult {
    let may_be_lost = |at: u64| {
        let within = |(from, to): &(u64, u64)| {
            (from.saturating_sub(LOSS_WINDOW_BEFORE)..to + LOSS_WINDOW_AFTER).contains(&at)
        };
        power.iter().any(within)
    };
    let mut result = CheckResult::new("reliable data");
    let mut total = Counts::default();
    let mut worst = (0, String::new());
    for description in unread {
        result.violated(format!("a stream is silent: {description}"));
    }
    for received in all {
        let mut lost = missing(received);
        let counts = count(received, &lost);
        if counts.lost > worst.0 {
            let first = lost.first().copied().unwrap_or(0);
            let of = format!(
                ", most of {} from {first} on, sent at {}",
                received.stream,
                seconds(received.sent(first))
            );
            worst = (counts.lost, of);
        }
        total.received += counts.received;
        total.lost += counts.lost;
        if counts.duplicates > 0 {
            result.violated(format!(
                "{}: {} messages were duplicated",
                received.stream, counts.duplicates
            ));
        }
        if counts.reordered > 0 {
            result.violated(format!(
                "{}: {} messages were reordered",
                received.stream, counts.reordered
            ));
        }
        lost.retain(|number| !may_be_lost(received.sent(*number)));
        if let Some((from, to)) = received.expected
            && let Some(first) = lost.first()
        {
            let numbers: Vec<String> = lost.iter().take(10).map(u64::to_string).collect();
            result.violated(format!(
                "{}: {} of the messages {from} to {to} were lost, starting with {}, sent at {}",
                received.stream,
                lost.len(),
                numbers.join(", "),
                seconds(received.sent(*first))
            ));
        }
    }
    result.summary = format!(
        "{} messages on {} streams, {} lost{}",
        total.received,
        all.len(),
        total.lost,
        worst.1
    );
    result
}

#[cfg(test)]
mod tests {
    use super::*;

    fn received(numbers: &[u64]) -> Received {
        Received {
            stream: "a to b".to_owned(),
            numbers: numbers.to_vec(),
            expected: Some((1, 4)),
            sent: (0..5).map(|second| second * 1_000_000_000).collect(),
        }
    }

    #[test]
    fn checker_accepts_messages_delivered_once_and_in_order() {
        assert_eq!(check(&[received(&[1, 2, 3, 4, 5])], &[], &[]).count, 0);
    }

    #[test]
    fn checker_detects_message_delivery_that_never_resumes() {
        let description = "10 of 20 messages".to_owned();
        assert_eq!(
            check(&[received(&[1, 2, 3, 4])], &[], &[description]).count,
            1
        );
    }

    fn counted(received: &Received) -> Counts {
        count(received, &missing(received))
    }

    #[test]
    fn detects_duplicate_reordered_and_lost_messages() {
        let duplicate = counted(&received(&[1, 2, 2, 3, 4]));
        assert_eq!(
            (duplicate.duplicates, duplicate.reordered, duplicate.lost),
            (1, 0, 0)
        );
        let reordered = counted(&received(&[1, 3, 2, 4]));
        assert_eq!(
            (reordered.duplicates, reordered.reordered, reordered.lost),
            (0, 1, 0)
        );
        let lost = counted(&received(&[1, 2, 4]));
        assert_eq!((lost.duplicates, lost.reordered, lost.lost), (0, 0, 1));
        for numbers in [&[1, 2, 2, 3, 4][..], &[1, 3, 2, 4], &[1, 2, 4]] {
            assert_eq!(check(&[received(numbers)], &[], &[]).count, 1);
        }
    }

    #[test]
    fn checker_tolerates_a_lost_data_message_only_if_sent_within_5_seconds_of_a_power_outage() {
        let second = 1_000_000_000;
        let after = |at: u64| {
            let mut stream = received(&[1, 2, 4]);
            stream.sent = stream.sent.iter().map(|sent| sent + at).collect();
            check(&[stream], &[(20 * second, 30 * second)], &[])
        };
        // The lost message (number 3) is sent at `at` + 2 seconds.
        for (at, violations) in [(12, 1), (13, 0), (32, 0), (33, 1)] {
            let result = after(at * second);
            assert_eq!(result.count, violations, "from {at} s on");
            assert!(result.summary.contains("1 lost"));
        }
    }
}
