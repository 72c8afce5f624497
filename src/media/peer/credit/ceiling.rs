//! Keeps all homes of a region below the SRTP indices at which a standby in another region would continue.
//!
//! No log orders that standby's restore and the takeovers in this region. So it skips twice as far as a
//! local standby, and each checkpoint passes the resulting *ceiling* on to the next home.
//! A connection has one such standby at a time, because no log orders the restores of two backup regions either.
//! See `docs/adr/remote-standby.md`.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use flotilla_model::id::NodeId;
use minicbor::{Decode, Encode};

use super::SendCredit;
use crate::peer::snapshot::{SRTCP_INDEX_SKIP, SRTP_INDEX_SKIP, SentStream};
use crate::peer::srtp::{IndexLimit, SrtpSender};

/// Time without an acknowledgement after which no further checkpoint names a standby.
const ACK_TIMEOUT: Duration = Duration::from_secs(5);

/// The highest indices that no restore by one standby uses.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug)]
pub(crate) struct Ceiling {
    #[n(0)]
    pub(crate) standby: NodeId,
    /// By SSRC.
    #[n(1)]
    limits: BTreeMap<u32, IndexLimit>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Stage {
    /// A local standby may still restore a checkpoint from before this one, which lacks the ceiling.
    Announced(u64),
    /// Checkpoints name the standby as their successor.
    Named,
    /// Only checkpoints before this one may have named it.
    Retired(u64),
}

#[derive(Debug)]
struct Entry {
    ceiling: Ceiling,
    stage: Stage,
    /// When the oldest checkpoint without its acknowledgement was made.
    awaited_since: Option<Instant>,
}

impl Entry {
    fn is_overdue(&self, now: Instant) -> bool {
        self.awaited_since
            .is_some_and(|since| now >= since + ACK_TIMEOUT)
    }
}

/// The ceiling of one connection, and the progress of its standby.
#[derive(Default, Debug)]
pub(crate) struct CeilingTracker {
    entry: Option<Entry>,
    /// The number of the last checkpoint.
    serial: u64,
}

impl CeilingTracker {
    /// Continues with the ceiling of the previous home.
    pub(crate) const fn inherit(ceiling: Ceiling) -> Self {
        Self {
            entry: Some(Entry {
                ceiling,
                stage: Stage::Retired(0),
                awaited_since: None,
            }),
            serial: 0,
        }
    }

    /// Returns the ceiling for a checkpoint or a proxy offer.
    pub(crate) fn export(&self) -> Option<Ceiling> {
        Some(self.entry.as_ref()?.ceiling.clone())
    }

    /// Records a new checkpoint, and completes its `credit`. `standby` is the present standby in the backup region.
    pub(crate) fn record(
        &mut self,
        now: Instant,
        standby: Option<NodeId>,
        credit: &mut SendCredit,
    ) {
        self.serial += 1;
        credit.serial = self.serial;
        if self.entry.is_none() {
            self.entry = standby.map(|standby| Entry {
                ceiling: Ceiling {
                    standby,
                    limits: BTreeMap::new(),
                },
                stage: Stage::Announced(self.serial),
                awaited_since: None,
            });
        }
        let Some(entry) = &mut self.entry else {
            return;
        };
        entry.awaited_since.get_or_insert(now);
        let is_present = standby == Some(entry.ceiling.standby);
        let is_overdue = entry.is_overdue(now);
        match entry.stage {
            Stage::Retired(_) => {}
            _ if is_overdue || !is_present => entry.stage = Stage::Retired(self.serial),
            _ => {
                for (ssrc, limit) in limits_of(credit) {
                    entry.ceiling.limits.entry(ssrc).or_insert(limit);
                }
            }
        }
        if is_present || !is_overdue {
            credit.remote_standby = Some(entry.ceiling.standby);
        }
    }

    /// Whether a checkpoint may name `standby` as its successor.
    pub(crate) fn may_name(&self, standby: NodeId) -> bool {
        self.entry
            .as_ref()
            .is_some_and(|entry| entry.ceiling.standby == standby && entry.stage == Stage::Named)
    }

    /// Records that no node of this region can restore a checkpoint before that of `credit`. Returns whether
    /// the next checkpoint may name the standby for the first time.
    pub(crate) fn handle_grant(&mut self, credit: &SendCredit) -> bool {
        let is_known = |entry: &&mut Entry| matches!(entry.stage, Stage::Announced(serial) if serial <= credit.serial);
        let known = self.entry.as_mut().filter(is_known);
        known.map(|entry| entry.stage = Stage::Named).is_some()
    }

    /// Records that `standby` has replaced its older checkpoints with that of `credit`. Returns whether its ceiling has ended.
    pub(crate) fn handle_ack(&mut self, standby: NodeId, credit: &SendCredit) -> bool {
        let Some(entry) = self
            .entry
            .as_mut()
            .filter(|entry| entry.ceiling.standby == standby)
        else {
            return false;
        };
        entry.awaited_since = None;
        if matches!(entry.stage, Stage::Retired(serial) if serial <= credit.serial) {
            self.entry = None;
            return true;
        }
        // A later checkpoint may have SSRCs that this one lacks.
        if credit.serial == self.serial {
            entry.ceiling.limits.clear();
        }
        entry.ceiling.limits.extend(limits_of(credit));
        false
    }

    /// Lowers the limits of `sender` to the ceiling.
    pub(crate) fn apply(&self, sender: &mut SrtpSender) {
        for (ssrc, limit) in self.entry.iter().flat_map(|entry| &entry.ceiling.limits) {
            sender.lower_limit(*ssrc, *limit);
        }
    }

    /// Whether fewer than `packets` are left below the ceiling of a standby that has stopped answering.
    pub(crate) fn is_near(&self, now: Instant, stream: &SentStream, packets: u64) -> bool {
        let Some(entry) = self.entry.as_ref().filter(|entry| entry.is_overdue(now)) else {
            return false;
        };
        let is_near = |ssrc, index| {
            let limit = entry.ceiling.limits.get(&ssrc);
            limit.is_some_and(|limit| index + packets > limit.rtp)
        };
        is_near(stream.ssrc, stream.index) || is_near(stream.repair_ssrc, stream.repair_index)
    }
}

/// Returns the ceiling that the checkpoint of `credit` sets: one skip above its send credit.
fn limits_of(credit: &SendCredit) -> impl Iterator<Item = (u32, IndexLimit)> {
    credit.limits.iter().map(|(ssrc, limit)| {
        let limit = IndexLimit {
            rtp: limit.rtp + SRTP_INDEX_SKIP,
            rtcp: limit.rtcp.saturating_add(SRTCP_INDEX_SKIP),
        };
        (*ssrc, limit)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const FAR: NodeId = NodeId(7);

    fn checkpoint(
        tracker: &mut CeilingTracker,
        now: Instant,
        standby: Option<NodeId>,
        ssrc: u32,
        index: u64,
    ) -> SendCredit {
        let mut credit = SendCredit {
            limits: vec![(
                ssrc,
                IndexLimit {
                    rtp: index + SRTP_INDEX_SKIP,
                    rtcp: 0,
                },
            )],
            ..SendCredit::default()
        };
        tracker.record(now, standby, &mut credit);
        credit
    }

    /// Returns each SSRC with the index of the checkpoint that sets its ceiling.
    fn indices(tracker: &CeilingTracker) -> Vec<(u32, u64)> {
        let limits = tracker.entry.iter().flat_map(|entry| &entry.ceiling.limits);
        limits
            .map(|(ssrc, limit)| (*ssrc, limit.rtp - 2 * SRTP_INDEX_SKIP))
            .collect()
    }

    #[test]
    fn standby_is_named_only_after_local_standbys_know_its_ceiling() {
        let now = crate::test_epoch();
        let tracker = &mut CeilingTracker::default();
        let without = checkpoint(tracker, now, None, 1, 0);
        let with = checkpoint(tracker, now, Some(FAR), 1, 10);
        assert!(!tracker.handle_grant(&without) && !tracker.may_name(FAR));
        assert!(tracker.handle_grant(&with) && tracker.may_name(FAR));
    }

    #[test]
    fn ceiling_rises_only_with_an_acknowledgement_and_keeps_later_ssrcs() {
        let now = crate::test_epoch();
        let tracker = &mut CeilingTracker::default();
        checkpoint(tracker, now, Some(FAR), 1, 10);
        let second = checkpoint(tracker, now, Some(FAR), 1, 20);
        let third = checkpoint(tracker, now, Some(FAR), 2, 5);
        assert_eq!(indices(tracker), [(1, 10), (2, 5)]);
        tracker.handle_ack(FAR, &second);
        assert_eq!(indices(tracker), [(1, 20), (2, 5)]);
        tracker.handle_ack(FAR, &third);
        assert_eq!(indices(tracker), [(2, 5)]);
    }

    #[test]
    fn silent_standby_keeps_its_ceiling_and_learns_of_no_new_ssrc() {
        let now = crate::test_epoch();
        let tracker = &mut CeilingTracker::default();
        let named = checkpoint(tracker, now, Some(FAR), 1, 10);
        tracker.handle_grant(&named);
        let unnamed = checkpoint(tracker, now + ACK_TIMEOUT, Some(FAR), 2, 0);
        assert!(!tracker.may_name(FAR) && unnamed.remote_standby == Some(FAR));
        let replaced = checkpoint(tracker, now + ACK_TIMEOUT, None, 2, 0);
        assert!(replaced.remote_standby.is_none());
        assert!(!tracker.handle_ack(FAR, &named));
        assert_eq!(indices(tracker), [(1, 10)]);
        assert!(tracker.handle_ack(FAR, &unnamed) && tracker.export().is_none());
    }

    #[test]
    fn next_standby_is_named_only_after_the_former_one_has_dropped_its_checkpoint() {
        let now = crate::test_epoch();
        let next = NodeId(8);
        let tracker = &mut CeilingTracker::default();
        let named = checkpoint(tracker, now, Some(FAR), 1, 10);
        tracker.handle_grant(&named);
        let retired = checkpoint(tracker, now, Some(next), 1, 20);
        tracker.handle_grant(&retired);
        tracker.handle_ack(next, &retired);
        assert!(!tracker.may_name(FAR) && !tracker.may_name(next));
        assert!(tracker.handle_ack(FAR, &retired));
        let announced = checkpoint(tracker, now, Some(next), 1, 30);
        assert!(tracker.handle_grant(&announced) && tracker.may_name(next));
    }
}
