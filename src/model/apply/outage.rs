//! Keeps the records of deletions and removals until every region has had the time to import them.
//!
//! A region that was cut off still has what the others have ended since. Without these records it would bring
//! deleted rooms and trunks back, and keep removed participants. None of them expires while a region is
//! unreachable, nor in the [`TOMBSTONE_MS`] after its return.

use std::sync::Arc;

use super::State;
use crate::catalog::Entry;
use crate::deadline::Due;
use crate::holders::RoomHash;
use crate::id::UnixMillis;
use crate::limit::{OUTAGE_TOMBSTONE_MS, TOMBSTONE_MS};
use crate::permission::Revocation;
use crate::region::{Regions, Subject, Tombstone};

impl State {
    /// Renews an expired record if an unreachable region may lack it. Returns whether it has.
    pub(super) fn keep_for_unreachable_region(&mut self, at: UnixMillis, due: &Due) -> bool {
        has_outage(&self.regions)
            && self.all_read(19)
            && self.renew(&self.regions.clone(), due, at, OUTAGE_TOMBSTONE_MS)
    }

    /// Renews the records that expire soon, if the last unreachable region has returned since `before`.
    pub(super) fn keep_for_returned_region(&mut self, at: UnixMillis, before: &Self) {
        if has_outage(&before.regions) && !has_outage(&self.regions) && self.all_read(19) {
            for due in self.deadlines.clone().due(at.after(TOMBSTONE_MS)) {
                self.renew(&before.regions, due, at, TOMBSTONE_MS);
            }
        }
    }

    /// Keeps a record for `lifetime_ms` or longer, if an unreachable one of `regions` needs it.
    fn renew(&mut self, regions: &Regions, due: &Due, at: UnixMillis, lifetime_ms: u64) -> bool {
        let until = at.after(lifetime_ms);
        match due {
            Due::Revocation(key) => self.revoke(*key, Revocation::until(until)),
            Due::Tombstone(subject) => {
                let known = self.regions.tombstones.get(&subject.clone().into_key());
                let Some(&known) = known.filter(|one| is_needed(regions, subject, one)) else {
                    return false;
                };
                self.end_tombstone(subject);
                self.put_tombstone(subject, Tombstone { until, ..known });
            }
            // A deleted entry expires by its age, and wins a conflict whatever that is.
            Due::Entry(key) => {
                let Some(known) = self.entry(key) else {
                    return false;
                };
                self.store_entry(Arc::new(Entry {
                    written_at: at,
                    ..Entry::clone(known)
                }));
            }
            _ => return false,
        }
        true
    }
}

fn has_outage(regions: &Regions) -> bool {
    regions
        .others()
        .any(|(name, _)| regions.is_unreachable(name))
}

/// A region notices by itself that a client has left, or that a room is empty.
pub(super) fn is_needed(regions: &Regions, subject: &Subject, tombstone: &Tombstone) -> bool {
    match subject {
        Subject::Room(_) => true,
        Subject::EmptyRoom(_) => false,
        Subject::Session { room, .. } => {
            let replicas = regions.replicas(RoomHash::of(room));
            tombstone.reason.is_removal() && replicas.iter().any(|one| regions.is_unreachable(one))
        }
    }
}
