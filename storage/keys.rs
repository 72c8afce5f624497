//! The database's key space, which all Raft groups share.
//!
//! It holds a marker record, the group names, each group's metadata slots, and each group's log. A
//! log is stored as runs, which are batches of consecutive entries. Keys are big-endian, so a scan
//! returns runs in log order. Corruption errors use the `Display` form of a key.

use std::fmt;

use sled::IVec;

/// A Raft group's id within one database, assigned when the group is first opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct GroupId(pub(crate) u32);

/// The kind of a Raft group's metadata record. Each group has at most one record of each kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Slot {
    /// This node's most recent Raft vote.
    Vote = 1,
    /// The id of the last log entry known to be committed. It may lag behind Raft's commit index.
    Committed = 2,
    /// The last log id that was purged.
    Purged = 3,
    /// The pointer to the current Raft snapshot file.
    Snapshot = 4,
}

/// A database key.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Key {
    /// The marker record, written once when the database is created.
    Marker,
    /// The key of the record that maps a Raft group's name to its [`GroupId`].
    Group(String),
    /// A metadata record of a Raft group.
    Slot(GroupId, Slot),
    /// The key of a run, which is a batch of consecutive log entries. An oversized run is split
    /// into parts with one key each.
    Run {
        /// The Raft group that owns the log.
        group: GroupId,
        /// Log index of the first entry stored under this key.
        first: u64,
        /// Index of this part, starting at 0. Only an oversized log entry has several parts.
        part: u16,
    },
}

const MARKER: u8 = 1;
const GROUP: u8 = 2;
const SLOT: u8 = 3;
const RUN: u8 = 4;

impl Key {
    /// Encodes the key for the database.
    pub(crate) fn encode(&self) -> IVec {
        match self {
            Self::Marker => IVec::from(&[MARKER]),
            Self::Group(name) => {
                let mut bytes = Vec::with_capacity(1 + name.len());
                bytes.push(GROUP);
                bytes.extend_from_slice(name.as_bytes());
                IVec::from(bytes)
            }
            Self::Slot(group, slot) => {
                let mut bytes = [SLOT, 0, 0, 0, 0, *slot as u8];
                bytes[1..5].copy_from_slice(&group.0.to_be_bytes());
                IVec::from(&bytes)
            }
            Self::Run { group, first, part } => {
                let mut bytes = [RUN; 15];
                bytes[1..5].copy_from_slice(&group.0.to_be_bytes());
                bytes[5..13].copy_from_slice(&first.to_be_bytes());
                bytes[13..15].copy_from_slice(&part.to_be_bytes());
                IVec::from(&bytes)
            }
        }
    }

    /// Decodes a key. Returns `None` if it is malformed.
    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let (kind, rest) = bytes.split_first()?;
        match *kind {
            MARKER if rest.is_empty() => Some(Self::Marker),
            GROUP => Some(Self::Group(std::str::from_utf8(rest).ok()?.to_owned())),
            SLOT => {
                let rest: &[u8; 5] = rest.try_into().ok()?;
                let [a, b, c, d, slot] = *rest;
                let slot = match slot {
                    1 => Slot::Vote,
                    2 => Slot::Committed,
                    3 => Slot::Purged,
                    4 => Slot::Snapshot,
                    _ => return None,
                };
                Some(Self::Slot(GroupId(u32::from_be_bytes([a, b, c, d])), slot))
            }
            RUN => {
                let (group, rest) = rest.split_first_chunk()?;
                let (first, rest) = rest.split_first_chunk()?;
                let part: [u8; 2] = rest.try_into().ok()?;
                Some(Self::Run {
                    group: GroupId(u32::from_be_bytes(*group)),
                    first: u64::from_be_bytes(*first),
                    part: u16::from_be_bytes(part),
                })
            }
            _ => None,
        }
    }

    /// Returns the key prefix of all Raft group name records.
    pub(crate) fn groups_prefix() -> [u8; 1] {
        [GROUP]
    }

    /// Returns the key prefix of a Raft group's log entries.
    pub(crate) fn runs_prefix(group: GroupId) -> [u8; 5] {
        let mut bytes = [RUN; 5];
        bytes[1..].copy_from_slice(&group.0.to_be_bytes());
        bytes
    }
}

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Marker => write!(f, "marker record of the database"),
            Self::Group(name) => write!(f, "name record of group `{name}`"),
            Self::Slot(group, slot) => {
                let what = match slot {
                    Slot::Vote => "vote",
                    Slot::Committed => "committed index",
                    Slot::Purged => "purged index",
                    Slot::Snapshot => "snapshot pointer",
                };
                write!(f, "{what} of group number {}", group.0)
            }
            Self::Run {
                group,
                first,
                part: 0,
            } => {
                write!(
                    f,
                    "log entries from index {first} of group number {}",
                    group.0
                )
            }
            Self::Run { group, first, part } => {
                write!(
                    f,
                    "part {part} of log entry {first} of group number {}",
                    group.0
                )
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn database_keys_round_trip_through_their_encoding() {
        let keys = [
            Key::Marker,
            Key::Group("europe".into()),
            Key::Slot(GroupId(7), Slot::Vote),
            Key::Slot(GroupId(7), Slot::Snapshot),
            Key::Run {
                group: GroupId(1),
                first: u64::MAX,
                part: 3,
            },
        ];
        for key in keys {
            assert_eq!(Key::decode(&key.encode()), Some(key));
        }
    }

    #[test]
    fn database_keys_sort_by_raft_group_then_log_index() {
        let run = |group, first, part| {
            Key::Run {
                group: GroupId(group),
                first,
                part,
            }
            .encode()
        };
        assert!(run(1, 255, 0) < run(1, 256, 0));
        assert!(run(1, 256, 0) < run(1, 256, 1));
        assert!(run(1, u64::MAX, 9) < run(2, 0, 0));
    }

    #[test]
    fn malformed_database_keys_fail_to_decode() {
        for bytes in [
            &[][..],
            &[9],
            &[MARKER, 0],
            &[SLOT, 0, 0, 0, 0, 77],
            &[RUN; 14],
            &[RUN; 16],
        ] {
            assert_eq!(Key::decode(bytes), None, "{bytes:?}");
        }
    }
}
