//! Checks that acknowledged revocations hold.
//!
//! After a removal, no node accepts the token, and forwarding of the participant's messages stops
//! within a time limit. After the publish permission is revoked, publishing fails.
//!
//! A node partitioned from the majority keeps its calls and cannot learn of removals. Partitioned
//! time therefore does not count towards the limit.

use std::collections::HashMap;

use super::{CheckResult, seconds};
use crate::history::{Kind, Operation, spans};

/// How long a participant's messages may still be forwarded after the API confirms its removal, in
/// nanoseconds. Time during a partition does not count.
pub(crate) const FORWARDED_MAX: u64 = 2_000_000_000;

/// The last message that a receiver got from a removed participant.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct LastDelivered {
    pub(crate) identity: String,
    /// Send time, in nanoseconds since the run began.
    pub(crate) sent_at: u64,
}

/// Returns the time in `from..to` covered by the partition intervals `cuts`, which may overlap.
fn cut_between(cuts: &[(u64, u64)], from: u64, to: u64) -> u64 {
    let mut sorted = cuts.to_vec();
    sorted.sort_unstable();
    let mut total = 0;
    let mut counted = from;
    for (began, over) in sorted {
        let began = began.max(counted);
        let over = over.min(to);
        if began < over {
            total += over - began;
            counted = over;
        }
    }
    total
}

/// Checks that a removed participant cannot rejoin or send messages. Also checks that a participant
/// cannot publish after losing that permission. `cuts` holds the start and recovery time of each
/// partition.
pub(crate) fn check(
    operations: &[Operation],
    forwarded: &[LastDelivered],
    cuts: &[(u64, u64)],
) -> CheckResult {
    let mut result = CheckResult::new("revocation");
    let spans = spans(operations);
    let mut revoked: HashMap<&str, u64> = HashMap::new();
    let mut forbidden: HashMap<&str, u64> = HashMap::new();
    for span in spans.iter().filter(|span| span.kind() == Kind::Ok) {
        let ended = match &*span.invoke.f {
            "revoke" => &mut revoked,
            "forbid" => &mut forbidden,
            _ => continue,
        };
        let at = ended.entry(&span.invoke.key).or_insert(u64::MAX);
        *at = span.returned().min(*at);
    }
    let mut tries = 0;
    for span in &spans {
        let ended = match &*span.invoke.f {
            "enter" => &revoked,
            "publish" => &forbidden,
            _ => continue,
        };
        let Some(acknowledged) = ended.get(span.invoke.key.as_str()) else {
            continue;
        };
        if span.invoke.time <= *acknowledged {
            continue;
        }
        tries += 1;
        if span.kind() == Kind::Ok {
            result.violated(format!(
                "{} {} was allowed at node {} at {}, {} after the revocation",
                span.invoke.f,
                span.invoke.key,
                span.invoke.node,
                seconds(span.invoke.time),
                seconds(span.invoke.time - acknowledged)
            ));
        }
    }
    for last in forwarded {
        let Some(acknowledged) = revoked.get(last.identity.as_str()) else {
            continue;
        };
        let after = last.sent_at.saturating_sub(*acknowledged);
        let cut = cut_between(cuts, *acknowledged, last.sent_at);
        if after - cut > FORWARDED_MAX {
            result.violated(format!(
                "a message that {} sent {} after its removal was forwarded; partitions cover {} of that time",
                last.identity,
                seconds(after),
                seconds(cut)
            ));
        }
    }
    result.summary = format!(
        "{} removals, {} revoked permissions, {tries} later attempts, {} last messages",
        revoked.len(),
        forbidden.len(),
        forwarded.len()
    );
    result
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::{Action, History};

    fn history(lines: &[(&'static str, Kind)]) -> Vec<Operation> {
        let history = History::new();
        for (f, kind) in lines {
            let action = Action {
                process: (*f).to_owned(),
                f,
                key: "mallory".to_owned(),
                value: String::new(),
                node: 2,
            };
            history.add(&action, *kind, None, None);
        }
        history.operations()
    }

    #[test]
    fn checker_detects_a_successful_join_with_a_revoked_token() {
        let lines = [
            ("revoke", Kind::Invoke),
            ("revoke", Kind::Ok),
            ("enter", Kind::Invoke),
            ("enter", Kind::Ok),
        ];
        assert_eq!(check(&history(&lines), &[], &[]).count, 1);
        let mut refused = lines;
        refused[3].1 = Kind::Fail;
        assert_eq!(check(&history(&refused), &[], &[]).count, 0);
    }

    #[test]
    fn checker_accepts_a_join_that_starts_before_token_revocation_is_confirmed() {
        let race = [
            ("enter", Kind::Invoke),
            ("revoke", Kind::Invoke),
            ("revoke", Kind::Ok),
            ("enter", Kind::Ok),
        ];
        assert_eq!(check(&history(&race), &[], &[]).count, 0);
        let unknown = [
            ("revoke", Kind::Invoke),
            ("revoke", Kind::Info),
            ("enter", Kind::Invoke),
            ("enter", Kind::Ok),
        ];
        assert_eq!(check(&history(&unknown), &[], &[]).count, 0);
    }

    #[test]
    fn detects_a_publish_after_the_permission_is_revoked() {
        let lines = [
            ("forbid", Kind::Invoke),
            ("forbid", Kind::Ok),
            ("publish", Kind::Invoke),
            ("publish", Kind::Ok),
        ];
        assert_eq!(check(&history(&lines), &[], &[]).count, 1);
    }

    #[test]
    fn forwarding_messages_long_after_their_sender_is_removed_is_a_violation() {
        let operations = history(&[("revoke", Kind::Invoke), ("revoke", Kind::Ok)]);
        let forwarded = |after| LastDelivered {
            identity: "mallory".to_owned(),
            sent_at: operations[1].time + after,
        };
        assert_eq!(
            check(&operations, &[forwarded(FORWARDED_MAX)], &[]).count,
            0
        );
        assert_eq!(
            check(&operations, &[forwarded(FORWARDED_MAX + 1)], &[]).count,
            1
        );
    }

    #[test]
    fn checker_tolerates_messages_from_a_removed_participant_for_longer_during_a_partition() {
        let operations = history(&[("revoke", Kind::Invoke), ("revoke", Kind::Ok)]);
        let acknowledged = operations[1].time;
        let forwarded = |after| LastDelivered {
            identity: "mallory".to_owned(),
            sent_at: acknowledged + after,
        };
        let second = 1_000_000_000;
        // The two partitions overlap, and together cover 4 s after the removal.
        let cuts = [
            (acknowledged + second, acknowledged + 4 * second),
            (0, acknowledged + 2 * second),
        ];
        assert_eq!(
            cut_between(&cuts, acknowledged, acknowledged + 10 * second),
            4 * second
        );
        let bound = FORWARDED_MAX + 4 * second;
        assert_eq!(check(&operations, &[forwarded(bound)], &cuts).count, 0);
        assert_eq!(check(&operations, &[forwarded(bound + 1)], &cuts).count, 1);
        // Partitions before the removal or after the message do not extend the deadline to stop
        // forwarding.
        let others = [(0, acknowledged), (acknowledged + 9 * second, u64::MAX)];
        let late = forwarded(FORWARDED_MAX + 1);
        assert_eq!(check(&operations, &[late], &others).count, 1);
    }
}
