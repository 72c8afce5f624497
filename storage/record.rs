//! The framing of every stored record: version, type, length and CRC-32C.
//!
//! ```text
//! 0        1      2              6           10
//! version  type   length (LE)    crc (LE)    body …
//! ```
//! The checksum also covers the record's key, so it detects an intact record under the wrong key.
//! Every read verifies the frame and reports a failure as a [`RecordError`].

use std::fmt;

/// Size of the frame header, in bytes.
pub(crate) const HEADER: usize = 10;

/// The version of the frame layout.
pub(crate) const VERSION: u8 = 1;

/// The record type.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum Kind {
    Marker = 1,
    Group = 2,
    Vote = 3,
    Committed = 4,
    Purged = 5,
    /// Complete log entries, each with a length prefix.
    Run = 6,
    /// The first part of one entry that needs several records.
    RunHead = 7,
    /// A subsequent part of an entry that spans several records.
    RunPart = 8,
    /// A pointer to the current Raft snapshot file.
    Snapshot = 9,
    /// The first frame of a Raft snapshot file, with the caller's metadata.
    SnapshotMeta = 10,
    /// A data chunk of a Raft snapshot file.
    SnapshotData = 11,
    /// The last frame of a Raft snapshot file, with the frame count and data length.
    SnapshotEnd = 12,
    /// A batch of writes in the journal.
    Journal = 13,
}

impl Kind {
    fn name(code: u8) -> &'static str {
        match code {
            1 => "marker",
            2 => "group name",
            3 => "vote",
            4 => "committed index",
            5 => "purged index",
            6 => "log run",
            7 => "head of a long entry",
            8 => "part of a long entry",
            9 => "snapshot pointer",
            10 => "snapshot metadata",
            11 => "snapshot data",
            12 => "snapshot end",
            13 => "journal record",
            _ => "unknown",
        }
    }
}

/// The reason why a record failed verification.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum RecordError {
    /// A required record does not exist.
    Missing,
    /// The record is shorter than the frame header.
    Short {
        /// The record's size, in bytes.
        found: usize,
    },
    /// The frame version is unknown to this build.
    Version {
        /// The version byte.
        found: u8,
    },
    /// The record's type is not the one expected for its database key or its position in a file.
    Type {
        /// The expected type code.
        expected: u8,
        /// The stored type code.
        found: u8,
    },
    /// The length field does not match the body's size.
    Length {
        /// The value of the length field, in bytes.
        expected: usize,
        /// The body's actual size, in bytes.
        found: usize,
    },
    /// The checksum does not match.
    Checksum {
        /// The stored checksum.
        expected: u32,
        /// The computed checksum.
        found: u32,
    },
    /// The record's contents cannot be decoded or are inconsistent.
    Contents(String),
}

impl fmt::Display for RecordError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Missing => write!(f, "no valid record was found"),
            Self::Short { found } => {
                write!(f, "it has {found} bytes, but the header needs {HEADER}")
            }
            Self::Version { found } => {
                write!(
                    f,
                    "its version is {found}, this build knows version {VERSION}"
                )
            }
            Self::Type { expected, found } => write!(
                f,
                "its type is {found} ({}), expected {expected} ({})",
                Kind::name(*found),
                Kind::name(*expected)
            ),
            Self::Length { expected, found } => {
                write!(f, "its length should be {expected} bytes, found {found}")
            }
            Self::Checksum { expected, found } => {
                write!(
                    f,
                    "its checksum should be {expected:#010x}, found {found:#010x}"
                )
            }
            Self::Contents(why) => write!(f, "its contents cannot be read: {why}"),
        }
    }
}

/// Begins a record; the caller appends the body and then calls [`finish`].
pub(crate) fn begin(kind: Kind, capacity: usize) -> Vec<u8> {
    let mut record = Vec::with_capacity(HEADER + capacity);
    begin_in(kind, &mut record);
    record
}

/// Writes an incomplete record header into the empty `buffer`. The caller then appends the body.
pub(crate) fn begin_in(kind: Kind, buffer: &mut Vec<u8>) {
    debug_assert!(buffer.is_empty(), "a record begins its buffer");
    buffer.extend_from_slice(&[VERSION, kind as u8, 0, 0, 0, 0, 0, 0, 0, 0]);
}

/// Fills in the length and checksum of a record started with [`begin`].
///
/// # Panics
///
/// Panics if the body has 4 GiB or more. All callers use much smaller records.
pub(crate) fn finish(record: &mut [u8], key: &[u8]) {
    let length = u32::try_from(record.len() - HEADER).expect("records are cut below 4 GiB");
    record[2..6].copy_from_slice(&length.to_le_bytes());
    let crc = checksum(record, key);
    record[6..10].copy_from_slice(&crc.to_le_bytes());
}

/// Returns `body` framed as a complete record.
pub(crate) fn frame(kind: Kind, key: &[u8], body: &[u8]) -> Vec<u8> {
    let mut record = begin(kind, body.len());
    record.extend_from_slice(body);
    finish(&mut record, key);
    record
}

/// Checks a record and returns its body.
pub(crate) fn verify<'a>(
    kind: Kind,
    key: &[u8],
    record: &'a [u8],
) -> Result<&'a [u8], RecordError> {
    let (found, body) = verify_any(key, record)?;
    if found != kind as u8 {
        return Err(RecordError::Type {
            expected: kind as u8,
            found,
        });
    }
    Ok(body)
}

/// Checks a record of any type and returns its type code and body.
pub(crate) fn verify_any<'a>(key: &[u8], record: &'a [u8]) -> Result<(u8, &'a [u8]), RecordError> {
    let Some((header, body)) = record.split_first_chunk::<HEADER>() else {
        return Err(RecordError::Short {
            found: record.len(),
        });
    };
    let [version, kind, l0, l1, l2, l3, c0, c1, c2, c3] = *header;
    if version != VERSION {
        return Err(RecordError::Version { found: version });
    }
    let expected = u32::from_le_bytes([l0, l1, l2, l3]) as usize;
    if expected != body.len() {
        return Err(RecordError::Length {
            expected,
            found: body.len(),
        });
    }
    let expected = u32::from_le_bytes([c0, c1, c2, c3]);
    let found = checksum(record, key);
    if expected != found {
        return Err(RecordError::Checksum { expected, found });
    }
    Ok((kind, body))
}

/// Returns the body length from a frame header. The value is not verified yet.
pub(crate) fn announced_length(header: &[u8; HEADER]) -> usize {
    u32::from_le_bytes([header[2], header[3], header[4], header[5]]) as usize
}

fn checksum(record: &[u8], key: &[u8]) -> u32 {
    let crc = crc32c::crc32c(key);
    let crc = crc32c::crc32c_append(crc, &record[..6]);
    crc32c::crc32c_append(crc, &record[HEADER..])
}

/// Splits the first length-prefixed entry from `body`. Returns the entry and the remaining bytes.
pub(crate) fn split_entry(body: &[u8]) -> Result<(&[u8], &[u8]), RecordError> {
    let short = || RecordError::Contents("an entry is truncated".into());
    let (length, rest) = body.split_first_chunk::<4>().ok_or_else(short)?;
    rest.split_at_checked(u32::from_le_bytes(*length) as usize)
        .ok_or_else(short)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_record_is_rejected_when_read_with_another_database_key_or_record_type() {
        let record = frame(Kind::Vote, b"here", b"body");
        assert_eq!(verify(Kind::Vote, b"here", &record), Ok(&b"body"[..]));
        assert!(matches!(
            verify(Kind::Vote, b"there", &record),
            Err(RecordError::Checksum { .. })
        ));
        assert_eq!(
            verify(Kind::Purged, b"here", &record),
            Err(RecordError::Type {
                expected: 5,
                found: 3
            })
        );
    }

    #[test]
    fn stored_record_fails_verification_after_any_bit_flip() {
        let record = frame(Kind::Run, b"k", b"some log entries");
        for bit in 0..record.len() * 8 {
            let mut corrupt = record.clone();
            corrupt[bit / 8] ^= 1 << (bit % 8);
            assert!(verify(Kind::Run, b"k", &corrupt).is_err(), "bit {bit}");
        }
    }

    #[test]
    fn stored_record_fails_verification_after_any_truncation() {
        let record = frame(Kind::Run, b"k", b"some log entries");
        for length in 0..record.len() {
            assert!(
                verify(Kind::Run, b"k", &record[..length]).is_err(),
                "length {length}"
            );
        }
    }
}
