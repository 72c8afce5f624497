//! The encoding of Raft log entries, Raft snapshots and cross-region messages.
//!
//! A frame is one version byte and one CBOR value (RFC 8949) with numbered fields. A field or variant
//! that is newer than [`VERSION_MIN`] has its version as a CBOR tag:
//!
//! ```text
//! #[cbor(n(9), tag(11))]
//! pub device: Option<String>,
//! ```
//! The version of a frame is the highest tag in it. An absent field changes no byte, so older nodes
//! read the frame. [`encode_proposal`] refuses a frame that some node cannot read.
//! See `docs/adr/log-format.md`.

pub(crate) mod adapter;

use std::convert::Infallible;
use std::io::{self, BufWriter};

use minicbor::encode::write::{Write, Writer};
use minicbor::{Decode, Decoder, Encode};
use sha2::{Digest, Sha256};
use thiserror::Error;

use crate::State;
use crate::command::{LoggedCommand, Rejection, Reply};
use crate::export::Batch;

/// The newest encoding version that this binary can read.
pub const VERSION: u8 = 19;

/// The oldest encoding version that this binary can read. Fields and variants of this version have
/// no CBOR tag.
pub const VERSION_MIN: u8 = 10;

/// Why a Raft log entry, Raft snapshot or cross-region message could not be decoded.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum DecodeError {
    /// The input is empty.
    #[error("no bytes to decode")]
    Empty,
    /// The input's encoding version is below [`VERSION_MIN`].
    #[error(
        "encoding version {found} is no longer supported, this program reads from {VERSION_MIN}: run the program that wrote the data, or start a new cluster"
    )]
    ObsoleteVersion {
        /// Encoding version in the input's first byte.
        found: u8,
    },
    /// The input's encoding version is above [`VERSION`].
    #[error("encoding version {found} is not known, this program reads up to {VERSION}")]
    UnknownVersion {
        /// Encoding version in the input's first byte.
        found: u8,
    },
    /// The input is not a CBOR value of the expected type.
    #[error("malformed bytes in encoding version {version}: {reason}")]
    Malformed {
        /// Encoding version in the input's first byte.
        version: u8,
        /// The CBOR decoder's error.
        reason: String,
    },
    /// The input has extra bytes after the CBOR value.
    #[error("{count} bytes after the value")]
    Trailing {
        /// Number of extra bytes.
        count: usize,
    },
}

/// The command uses a new field or variant, and at least one node is too old to decode it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct UpgradePending {
    /// Encoding version that the command needs.
    pub version: u8,
    /// Newest encoding version that all nodes can read.
    pub active: u8,
}

/// Encodes a command for the Raft log, and checks that every node can decode it. A stale `state` is
/// safe, because the encoding version that all nodes support only increases.
///
/// # Errors
///
/// Fails if some node cannot decode the command.
pub fn encode_proposal(state: &State, entry: &LoggedCommand) -> Result<Vec<u8>, UpgradePending> {
    let frame = encode_entry(entry);
    let version = frame[0];
    if version > VERSION_MIN {
        let active = state.version_for(&entry.command);
        if version > active {
            return Err(UpgradePending { version, active });
        }
    }
    Ok(frame)
}

/// Encodes a command without the version check of [`encode_proposal`].
#[must_use]
pub fn encode_entry(entry: &LoggedCommand) -> Vec<u8> {
    encode(entry)
}

/// Decodes the output of [`encode_entry`].
pub fn decode_entry(frame: &[u8]) -> Result<LoggedCommand, DecodeError> {
    decode(frame, VERSION)
}

/// Encodes the state as a Raft snapshot, without its derived indexes.
#[must_use]
pub fn encode_snapshot(state: &State) -> Vec<u8> {
    append_snapshot(Vec::new(), state)
}

/// Appends the output of [`encode_snapshot`] to `header`. It allocates once, because a growing buffer would
/// need up to three times the state's size.
#[must_use]
pub fn append_snapshot(mut header: Vec<u8>, state: &State) -> Vec<u8> {
    header.reserve_exact(1 + encoded_len(state));
    append(header, state)
}

/// Decodes the output of [`encode_snapshot`] and builds the derived indexes.
pub fn decode_snapshot(frame: &[u8]) -> Result<State, DecodeError> {
    let mut state: State = decode(frame, VERSION)?;
    state.build_indexes();
    Ok(state)
}

/// Encodes a batch of exported records for another region.
#[must_use]
pub fn encode_batch(batch: &Batch) -> Vec<u8> {
    encode(batch)
}

/// Decodes the output of [`encode_batch`].
pub fn decode_batch(frame: &[u8]) -> Result<Batch, DecodeError> {
    decode(frame, VERSION)
}

/// Encodes the result of a command that another region has forwarded.
#[must_use]
pub fn encode_reply(result: &Result<Reply, Rejection>) -> Vec<u8> {
    encode(result)
}

/// Decodes the output of [`encode_reply`].
pub fn decode_reply(frame: &[u8]) -> Result<Result<Reply, Rejection>, DecodeError> {
    decode(frame, VERSION)
}

/// Returns the size of a value's encoding in bytes, without allocating.
#[must_use]
pub fn encoded_len(value: &impl Encode<()>) -> usize {
    write(value, ByteCounter(0)).0
}

/// Returns the first 64 bits of the SHA-256 of a value's encoding.
#[must_use]
pub fn digest(value: &impl Encode<()>) -> u64 {
    struct Hashing<'a>(&'a mut Sha256);
    impl io::Write for Hashing<'_> {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.update(bytes);
            Ok(bytes.len())
        }
        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    let mut hasher = Sha256::new();
    // Buffer the encoder's small writes, because SHA-256 is faster on whole blocks. Dropping the
    // buffer flushes it.
    let buffer = BufWriter::with_capacity(1024, Hashing(&mut hasher));
    drop(write(value, Writer::new(buffer)));
    u64::from_be_bytes(
        *hasher
            .finalize()
            .first_chunk()
            .expect("SHA-256 has 32 bytes"),
    )
}

/// Returns the hash by which replicas compare their states. It takes as long as encoding a
/// snapshot, but uses constant memory.
#[must_use]
pub fn state_hash(state: &State) -> u64 {
    digest(state)
}

fn encode(value: &impl Encode<()>) -> Vec<u8> {
    // Most commands fit without a reallocation.
    append(Vec::with_capacity(128), value)
}

fn append(mut bytes: Vec<u8>, value: &impl Encode<()>) -> Vec<u8> {
    let start = bytes.len();
    bytes.push(VERSION_MIN);
    bytes = write(value, bytes);
    bytes[start] = required_version(&bytes[start + 1..]);
    bytes
}

fn write<W: Write<Error: std::fmt::Debug>>(value: &impl Encode<()>, mut writer: W) -> W {
    minicbor::encode(value, &mut writer).expect("writing to memory cannot fail");
    writer
}

/// Returns the encoding version needed to read `cbor`. That is its highest CBOR tag, and at least
/// [`VERSION_MIN`].
///
/// Pass only this module's own output: the scan reads CBOR item heads (RFC 8949 §3) without
/// validating them.
fn required_version(mut cbor: &[u8]) -> u8 {
    const BYTES: u8 = 2;
    const TEXT: u8 = 3;
    const TAG: u8 = 6;
    let mut version = VERSION_MIN;
    while let [head, rest @ ..] = cbor {
        let argument;
        (argument, cbor) = match head & 0x1f {
            info @ 24..=27 => {
                let (bytes, rest) = rest.split_at(1 << (info - 24));
                (
                    bytes
                        .iter()
                        .fold(0, |sum, byte| (sum << 8) | u64::from(*byte)),
                    rest,
                )
            }
            info => (u64::from(info), rest),
        };
        match head >> 5 {
            BYTES | TEXT => cbor = &cbor[argument as usize..],
            TAG => version = version.max(u8::try_from(argument).unwrap_or(u8::MAX)),
            _ => {}
        }
    }
    version
}

/// Decodes a version byte and a CBOR value, refusing versions above `version_max`. Time and memory
/// are linear in the input size: no stored type is recursive, and no declared length is
/// preallocated.
fn decode<'a, T: Decode<'a, ()>>(frame: &'a [u8], version_max: u8) -> Result<T, DecodeError> {
    let (&version, cbor) = frame.split_first().ok_or(DecodeError::Empty)?;
    if version < VERSION_MIN {
        return Err(DecodeError::ObsoleteVersion { found: version });
    }
    if version > version_max {
        return Err(DecodeError::UnknownVersion { found: version });
    }
    let mut decoder = Decoder::new(cbor);
    let value = decoder.decode().map_err(|error| DecodeError::Malformed {
        version,
        reason: error.to_string(),
    })?;
    match cbor.len() - decoder.position() {
        0 => Ok(value),
        count => Err(DecodeError::Trailing { count }),
    }
}

struct ByteCounter(usize);

impl Write for ByteCounter {
    type Error = Infallible;

    fn write_all(&mut self, bytes: &[u8]) -> Result<(), Infallible> {
        self.0 += bytes.len();
        Ok(())
    }
}

#[cfg(test)]
mod tests;
