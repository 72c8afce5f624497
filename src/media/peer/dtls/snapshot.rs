//! A snapshot of an established DTLS session for takeover, about 200 bytes.
//!
//! After a handshake in the client role, rtc-dtls exports the master secret only with its whole state, in rkyv.
//! This module decodes that into an identical struct. The handshake tests fail if the two differ.

use minicbor::{Decode, Encode};
use rkyv::rancor;
use rtc_dtls::extension::extension_use_srtp::SrtpProtectionProfile;
use zeroize::Zeroize;

use super::cipher::{Cipher, SUITES, prf};
use super::{EXPORTER_LABEL, Fingerprint};
use crate::peer::srtp::{self, Profile, SrtpReceiver, SrtpSender};

/// Highest DTLS record sequence number, which has 48 bits (RFC 6347 §4.1).
pub(super) const SEQUENCE_MAX: u64 = (1 << 48) - 1;
/// The size of each home's range of record sequence numbers: 19 days at 10,000 records a second.
pub(super) const RECORDS_PER_HOME: u64 = 1 << 34;
/// The size of each later home's range for Firefox, which fails at record number 90 × 2²⁸. It permits 104 moves.
const RECORDS_PER_HOME_SHORT: u64 = 1 << 26;
/// The DTLS epoch after the handshake. Renegotiation is not supported.
const EPOCH: u16 = 1;

/// The state needed to restore a DTLS session. It holds the master secret, so it must be encrypted
/// before it is stored or sent.
#[derive(Clone, PartialEq, Eq, Encode, Decode)]
pub struct DtlsSnapshot {
    /// IANA identifier of the negotiated cipher suite.
    #[n(0)]
    cipher_suite: u16,
    #[n(1)]
    srtp_profile: u16,
    #[cbor(n(2), with = "minicbor::bytes")]
    server_random: [u8; 32],
    #[cbor(n(3), with = "minicbor::bytes")]
    client_random: [u8; 32],
    #[cbor(n(4), with = "minicbor::bytes")]
    master_secret: [u8; 48],
    /// Sequence number of the next outgoing DTLS record.
    #[n(5)]
    sequence: u64,
    /// SHA-256 fingerprint of the remote WebRTC client's certificate, regardless of its DTLS role.
    #[cbor(n(6), with = "minicbor::bytes")]
    client: [u8; 32],
    /// Whether the node has the DTLS client role.
    #[n(7)]
    is_active: bool,
    /// The first sequence number of the next home's range, once the session has moved.
    #[n(8)]
    range_end: Option<u64>,
}

impl Drop for DtlsSnapshot {
    fn drop(&mut self) {
        self.master_secret.zeroize();
    }
}

impl std::fmt::Debug for DtlsSnapshot {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "DtlsSnapshot(record {})", self.sequence)
    }
}

/// Mirror of the state that rtc-dtls serializes, with the same fields in the same order.
#[derive(rkyv::Archive, rkyv::Deserialize)]
struct LibraryState {
    local_epoch: u16,
    remote_epoch: u16,
    local_random: [u8; 32],
    remote_random: [u8; 32],
    cipher_suite_id: u16,
    master_secret: Vec<u8>,
    sequence_number: u64,
    srtp_protection_profile: u16,
    peer_certificates: Vec<Vec<u8>>,
    identity_hint: Vec<u8>,
    is_client: bool,
}

impl Drop for LibraryState {
    fn drop(&mut self) {
        self.master_secret.zeroize();
    }
}

impl DtlsSnapshot {
    /// Describes the session after a server handshake, whose Finished has used sequence number 0.
    pub(super) fn accepted(
        master_secret: &[u8; 48],
        (client_random, server_random): ([u8; 32], [u8; 32]),
        srtp_profile: Option<u16>,
        client: Fingerprint,
    ) -> Self {
        Self {
            cipher_suite: SUITES[0],
            srtp_profile: srtp_profile.unwrap_or(0),
            server_random,
            client_random,
            master_secret: *master_secret,
            sequence: 1,
            client: client.0,
            is_active: false,
            range_end: None,
        }
    }

    /// Parses the state that rtc-dtls exports once the node has sent its Finished.
    pub(super) fn read(exported: &[u8], client: Fingerprint) -> Option<Self> {
        let mut aligned = rkyv::util::AlignedVec::<16>::with_capacity(exported.len());
        aligned.extend_from_slice(exported);
        let state = rkyv::from_bytes::<LibraryState, rancor::Error>(&aligned).ok()?;
        aligned.as_mut_slice().zeroize();
        if !state.is_client || state.local_epoch != EPOCH || state.remote_epoch > EPOCH {
            return None;
        }
        Some(Self {
            cipher_suite: state.cipher_suite_id,
            srtp_profile: state.srtp_protection_profile,
            server_random: state.remote_random,
            client_random: state.local_random,
            master_secret: state.master_secret.as_slice().try_into().ok()?,
            sequence: state.sequence_number,
            client: client.0,
            is_active: true,
            range_end: None,
        })
    }

    /// Returns the record cipher of the DTLS client or of the DTLS server.
    pub(super) fn cipher(&self, is_client: bool) -> Option<Box<Cipher>> {
        if !SUITES.contains(&self.cipher_suite) {
            return None;
        }
        let randoms = (self.client_random, self.server_random);
        Cipher::new(&self.master_secret, randoms, is_client)
    }

    /// Derives the SRTP contexts (RFC 5764 §4.2). Returns `None` if SRTP was not negotiated.
    pub(super) fn srtp(&self) -> Option<(SrtpSender, SrtpReceiver)> {
        let profile = match self.srtp_profile.into() {
            SrtpProtectionProfile::Srtp_Aead_Aes_128_Gcm => Profile::Aes128Gcm,
            SrtpProtectionProfile::Srtp_Aes128_Cm_Hmac_Sha1_80 => Profile::Aes128CmSha1_80,
            _ => return None,
        };
        let seed = [self.client_random, self.server_random];
        let material = prf(
            &self.master_secret,
            EXPORTER_LABEL,
            seed.as_flattened(),
            profile.material_len(),
        )?;
        if self.is_active {
            srtp::client_contexts(profile, material.as_ref())
        } else {
            srtp::server_contexts(profile, material.as_ref())
        }
    }

    /// Returns whether the node is the DTLS client.
    pub(in crate::peer) const fn is_active(&self) -> bool {
        self.is_active
    }

    /// Returns the fingerprint of the client's certificate.
    pub(in crate::peer) fn client(&self) -> Fingerprint {
        Fingerprint(self.client)
    }

    /// Returns the sequence number of the next outgoing DTLS record.
    pub(crate) const fn sequence(&self) -> u64 {
        self.sequence
    }

    /// Returns a copy whose next outgoing DTLS record has the sequence number `sequence`.
    pub(super) fn at(&self, sequence: u64) -> Self {
        let mut this = self.clone();
        this.sequence = sequence;
        this
    }

    /// Returns a copy that skips `records` DTLS sequence numbers, which the previous home may have
    /// used.
    pub(super) fn skip(&self, records: u32) -> Self {
        self.at(self.sequence.saturating_add(u64::from(records)))
    }

    /// Advances the sequence number to the range of the participant's home after `moves` moves.
    pub(crate) fn select_range(&mut self, moves: u32, is_short: bool) {
        let len = if is_short {
            RECORDS_PER_HOME_SHORT
        } else {
            RECORDS_PER_HOME
        };
        let end = |moves: u32| {
            u64::from(moves)
                .saturating_mul(len)
                .saturating_add(RECORDS_PER_HOME)
        };
        self.sequence = self.sequence.max(moves.checked_sub(1).map_or(0, end));
        self.range_end = Some(end(moves));
    }

    /// Returns the first sequence number of the next home's range.
    pub(super) fn range_end(&self) -> u64 {
        self.range_end.unwrap_or(RECORDS_PER_HOME).min(SEQUENCE_MAX)
    }
}
