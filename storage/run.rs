//! Reads runs (stored batches of consecutive log entries), and serializes single values.
//!
//! Log reads and the startup scan both use this module, so both verify checksums. `writer.rs`
//! creates the records.

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::fault::{RecordError, StoreError, corruption};
use crate::keys::Key;
use crate::record::{self, Kind, split_entry};

/// A verified batch of consecutive log entries from the database.
pub(crate) struct ReadRun {
    pub(crate) key: Key,
    pub(crate) first: u64,
    pub(crate) parts: u16,
    body: Vec<u8>,
}

impl ReadRun {
    /// Iterates over the encoded entries, without their length prefixes.
    pub(crate) fn entries(&self) -> impl Iterator<Item = Result<&[u8], RecordError>> {
        let mut rest = &self.body[..];
        std::iter::from_fn(move || {
            if rest.is_empty() {
                return None;
            }
            match split_entry(rest) {
                Ok((entry, after)) => {
                    rest = after;
                    Some(Ok(entry))
                }
                Err(problem) => {
                    rest = &[];
                    Some(Err(problem))
                }
            }
        })
    }
}

/// Reads and verifies a stored batch of log entries. `bytes` and `value` are the key and value of
/// its first record. `next` fetches the remaining records of a multi-part entry.
pub(crate) fn read_run(
    bytes: &[u8],
    value: &[u8],
    mut next: impl FnMut() -> Result<Option<(sled::IVec, sled::IVec)>, StoreError>,
) -> Result<ReadRun, StoreError> {
    let invalid_key =
        |key: &Key| corruption(key, RecordError::Contents("not a log entry key".into()));
    let key = Key::decode(bytes).ok_or_else(|| invalid_key(&Key::Marker))?;
    let Key::Run { group, first, part } = key else {
        return Err(invalid_key(&key));
    };
    let corrupt = |problem| corruption(&key, problem);
    if part != 0 {
        return Err(corrupt(RecordError::Contents("its head is missing".into())));
    }
    let (kind, body) = record::verify_any(bytes, value).map_err(corrupt)?;
    if kind == Kind::Run as u8 {
        let body = body.to_vec();
        return Ok(ReadRun {
            key,
            first,
            parts: 1,
            body,
        });
    }
    if kind != Kind::RunHead as u8 {
        return Err(corrupt(RecordError::Type {
            expected: Kind::Run as u8,
            found: kind,
        }));
    }
    let too_short = || RecordError::Contents("the number of parts is missing".into());
    let (parts, piece) = body
        .split_first_chunk::<2>()
        .ok_or_else(too_short)
        .map_err(corrupt)?;
    let parts = u16::from_le_bytes(*parts);
    let mut whole = piece.to_vec();
    for part in 1..parts {
        let expected = Key::Run { group, first, part };
        let corrupt = |problem| corruption(&expected, problem);
        let found = next()?.filter(|(bytes, _)| *bytes == expected.encode());
        let (bytes, value) = found.ok_or_else(|| corrupt(RecordError::Missing))?;
        let body = record::verify(Kind::RunPart, &bytes, &value).map_err(corrupt)?;
        whole.extend_from_slice(body.get(2..).ok_or_else(too_short).map_err(corrupt)?);
    }
    Ok(ReadRun {
        key,
        first,
        parts,
        body: whole,
    })
}

pub(crate) fn decode<T: DeserializeOwned>(key: &Key, bytes: &[u8]) -> Result<T, StoreError> {
    let contents = |why: String| corruption(key, RecordError::Contents(why));
    // postcard displays only the outer variant. Its debug form has the cause too.
    let (value, rest) =
        postcard::take_from_bytes(bytes).map_err(|error| contents(format!("{error:?}")))?;
    if rest.is_empty() {
        return Ok(value);
    }
    Err(contents(format!("{} bytes are left over", rest.len())))
}

/// Appends the encoding of `value` to `bytes`.
pub(crate) fn encode<T: Serialize>(value: &T, bytes: &mut Vec<u8>) -> Result<(), StoreError> {
    postcard::to_extend(value, bytes).map_err(|error| StoreError::Encoding(error.to_string()))
}
