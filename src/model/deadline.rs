//! An index of all deadlines in the replicated state.
//!
//! [`crate::apply`] updates the index whenever a field such as `close_at`, `activate_by` or `until`
//! changes. Loading a snapshot rebuilds it. The leader proposes `Expire` when its clock passes the
//! earliest deadline.

use crate::catalog::EntryKey;
use crate::holders::RevocationKey;
use crate::id::{DispatchId, EntryId, Identity, RoomName, UnixMillis};
use crate::map::Map;
use crate::region::Subject;

/// Identifies what expires at a deadline.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Due {
    /// The timeout for a joining participant's media transport to connect.
    Participant(RoomName, Identity),
    /// An empty room's timeout.
    Room(RoomName),
    /// Expiry of a token revocation.
    Revocation(RevocationKey),
    /// Expiry of the tombstone of an ended room or session.
    Tombstone(Subject),
    /// The earliest deadline among the jobs of an agent dispatch.
    Dispatch(RoomName, DispatchId),
    /// Expiry of a tombstone in the catalog.
    Entry(EntryKey),
    /// The end of this region's hold on a room.
    Hold(RoomName),
    /// Expiry of the record of an operation.
    Operation(EntryId),
}

/// Deadlines in order of time.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Deadlines(Map<(UnixMillis, Due), ()>);

impl Deadlines {
    /// Replaces the deadline `before` by `after`.
    pub fn change(&mut self, due: Due, before: Option<UnixMillis>, after: Option<UnixMillis>) {
        if before == after {
            return;
        }
        if let Some(before) = before {
            self.0.remove(&(before, due.clone()));
        }
        if let Some(after) = after {
            self.0.insert((after, due), ());
        }
    }

    /// Returns the earliest deadline.
    #[must_use]
    pub fn next(&self) -> Option<UnixMillis> {
        self.0.get_min().map(|((at, _), ())| *at)
    }

    /// Returns the deadlines at or before `now`, earliest first.
    pub fn due(&self, now: UnixMillis) -> impl Iterator<Item = &Due> {
        self.0
            .keys()
            .take_while(move |(at, _)| *at <= now)
            .map(|(_, due)| due)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expired_deadlines_are_returned_in_order() {
        let room = |name: &str| Due::Room(RoomName::from(name));
        let mut deadlines = Deadlines::default();
        assert_eq!(deadlines.next(), None);
        deadlines.change(room("b"), None, Some(UnixMillis(20)));
        deadlines.change(room("a"), None, Some(UnixMillis(30)));
        deadlines.change(room("c"), None, Some(UnixMillis(10)));
        deadlines.change(room("c"), Some(UnixMillis(10)), Some(UnixMillis(40)));
        assert_eq!(deadlines.next(), Some(UnixMillis(20)));
        let due: Vec<_> = deadlines.due(UnixMillis(30)).cloned().collect();
        assert_eq!(due, [room("b"), room("a")]);
        deadlines.change(room("b"), Some(UnixMillis(20)), None);
        assert_eq!(deadlines.next(), Some(UnixMillis(30)));
    }
}
