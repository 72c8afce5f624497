//! Encrypts session and connection snapshots with AES-256-GCM before they are stored or sent to
//! other nodes.
//!
//! The layout is: key rotation period number (8 bytes), random nonce (12), ciphertext, tag. The
//! associated data binds a snapshot to its type and its participant.

use std::io::Read as _;

use bytes::Bytes;
use flate2::Compression;
use flate2::bufread::{DeflateDecoder, DeflateEncoder};
use flotilla_media::peer::snapshot::{BYTES_MAX, ConnectionSnapshot, Descriptions, decode, encode};
use flotilla_model::id::ParticipantSid;
use flotilla_signal::session::SessionSnapshot;
use minicbor::{Decode, Encode};

use crate::secret::Secrets;

/// Rotation period of the snapshot encryption key, in milliseconds.
const PERIOD_MS: u64 = 3_600_000;

/// A part of a takeover checkpoint that [`SnapshotCipher`] can encrypt.
pub(super) trait Snapshot: Encode<()> + for<'b> Decode<'b, ()> {
    /// Identifies the snapshot type in the AEAD associated data.
    const KIND: u8;
    /// Whether the encoding is deflated.
    const IS_COMPRESSED: bool = false;
}

impl Snapshot for ConnectionSnapshot {
    const KIND: u8 = 0;
}

impl Snapshot for Descriptions {
    const KIND: u8 = 1;
    const IS_COMPRESSED: bool = true;
}

impl Snapshot for SessionSnapshot {
    const KIND: u8 = 2;
}

/// Encrypts and decrypts takeover snapshots. The key derives from the cluster secret and rotates
/// hourly.
pub(super) struct SnapshotCipher {
    secrets: Secrets,
}

impl SnapshotCipher {
    pub(super) const fn new(secrets: Secrets) -> Self {
        Self { secrets }
    }

    /// Encodes and encrypts a snapshot. `wall_ms` is the Unix time, which selects the key.
    pub(super) fn seal<T: Snapshot>(
        &self,
        sid: &ParticipantSid,
        snapshot: &T,
        wall_ms: u64,
    ) -> Bytes {
        let period = wall_ms / PERIOD_MS;
        let associated = associated_data::<T>(sid);
        let mut plain = encode(snapshot);
        if T::IS_COMPRESSED {
            let encoded = std::mem::take(&mut plain);
            DeflateEncoder::new(&encoded[..], Compression::new(2))
                .read_to_end(&mut plain)
                .expect("reading a slice cannot fail");
        }
        let sealed = (self.secrets).seal(&purpose(period), &associated, plain);
        [&period.to_be_bytes()[..], &sealed].concat().into()
    }

    /// Decrypts and decodes a snapshot. Returns `None` if the bytes are corrupt, or belong to
    /// another type, participant or cluster.
    pub(super) fn open<T: Snapshot>(&self, sid: &ParticipantSid, sealed: &[u8]) -> Option<T> {
        let (period, rest) = sealed.split_first_chunk()?;
        let purpose = purpose(u64::from_be_bytes(*period));
        let mut plain = self
            .secrets
            .open(&purpose, &associated_data::<T>(sid), rest)?;
        if T::IS_COMPRESSED {
            let compressed = std::mem::take(&mut plain);
            DeflateDecoder::new(&compressed[..])
                .take(BYTES_MAX as u64)
                .read_to_end(&mut plain)
                .ok()?;
        }
        decode(&plain).ok()
    }
}

fn purpose(period: u64) -> String {
    format!("sessions {period}")
}

fn associated_data<T: Snapshot>(sid: &ParticipantSid) -> Vec<u8> {
    [&[T::KIND], sid.as_str().as_bytes()].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    const WALL_MS: u64 = 1_700_000_000_000;

    fn cipher() -> SnapshotCipher {
        SnapshotCipher::new("a cluster's secret".into())
    }

    fn seal(wall_ms: u64) -> Bytes {
        cipher().seal(&"PA_a".into(), &SessionSnapshot::default(), wall_ms)
    }

    fn open(sealed: &[u8]) -> Option<SessionSnapshot> {
        cipher().open(&"PA_a".into(), sealed)
    }

    #[test]
    fn snapshot_decryption_fails_with_the_wrong_secret_or_participant_or_snapshot_type() {
        let alice = "PA_a".into();
        let bob = "PA_b".into();
        let sealed = seal(WALL_MS);
        assert_eq!(open(&sealed), Some(SessionSnapshot::default()));
        assert_eq!(cipher().open::<SessionSnapshot>(&bob, &sealed), None);
        let other = SnapshotCipher::new("another secret".into());
        assert_eq!(other.open::<SessionSnapshot>(&alice, &sealed), None);
        assert_eq!(cipher().open::<ConnectionSnapshot>(&alice, &sealed), None);
    }

    #[test]
    fn truncated_or_modified_takeover_snapshot_fails_to_decrypt() {
        let sealed = seal(WALL_MS);
        for at in 0..sealed.len() {
            assert_eq!(open(&sealed[..at]), None);
            let mut modified = sealed.to_vec();
            modified[at] ^= 1;
            assert_eq!(open(&modified), None);
        }
    }

    #[test]
    fn snapshot_encryption_key_rotates_hourly() {
        let first = seal(WALL_MS);
        let next = seal(WALL_MS + PERIOD_MS);
        assert_ne!(next[..8], first[..8]);
        assert_eq!(open(&[&next[..8], &first[8..]].concat()), None);
        assert!(open(&next).is_some());
    }

    #[test]
    fn an_unknown_field_of_a_session_snapshot_is_skipped() {
        let mut newer = encode(&SessionSnapshot::default());
        // Simulate a newer version by appending null for each optional field, then an unknown field.
        newer[0] += 4;
        newer.extend([0xf6, 0xf6, 0xf6, 1]);
        assert_eq!(decode(&newer), Ok(SessionSnapshot::default()));
    }
}
