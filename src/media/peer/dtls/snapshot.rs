//! A snapshot of an established DTLS session for takeover, about 200 bytes.
//!
//! rtc-dtls exports its state with rkyv. That state includes the client's whole certificate, and
//! its sequence number cannot be set. This module therefore decodes the state into an identical
//! struct and keeps only the needed fields. A test checks that both structs match.

use minicbor::{Decode, Encode};
use rkyv::rancor;
use rtc_dtls::cipher_suite::CipherSuite;
use zeroize::Zeroize;

use super::passive::CIPHER_SUITE;
use super::{Certificate, Fingerprint, record};

/// Highest DTLS record sequence number, which has 48 bits (RFC 6347 §4.1).
const SEQUENCE_MAX: u64 = (1 << 48) - 1;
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
#[derive(rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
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
            cipher_suite: CIPHER_SUITE,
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
        if state.local_epoch != EPOCH || state.remote_epoch > EPOCH {
            return None;
        }
        let (server_random, client_random) = if state.is_client {
            (state.remote_random, state.local_random)
        } else {
            (state.local_random, state.remote_random)
        };
        Some(Self {
            cipher_suite: state.cipher_suite_id,
            srtp_profile: state.srtp_protection_profile,
            server_random,
            client_random,
            master_secret: state.master_secret.as_slice().try_into().ok()?,
            sequence: state.sequence_number,
            client: client.0,
            is_active: state.is_client,
            range_end: None,
        })
    }

    /// Encodes the state for rtc-dtls to import. Returns `None` if record numbers are exhausted.
    pub(super) fn write(&self) -> Option<rkyv::util::AlignedVec<16>> {
        if self.sequence >= SEQUENCE_MAX {
            return None;
        }
        let (local_random, remote_random) = if self.is_active() {
            (self.client_random, self.server_random)
        } else {
            (self.server_random, self.client_random)
        };
        let state = LibraryState {
            local_epoch: EPOCH,
            remote_epoch: EPOCH,
            local_random,
            remote_random,
            cipher_suite_id: self.cipher_suite,
            master_secret: self.master_secret.to_vec(),
            sequence_number: self.sequence,
            srtp_protection_profile: self.srtp_profile,
            peer_certificates: Vec::new(),
            identity_hint: Vec::new(),
            is_client: self.is_active(),
        };
        let mut bytes = rkyv::util::AlignedVec::new();
        rkyv::api::high::to_bytes_in::<_, rancor::Error>(&state, &mut bytes).ok()?;
        Some(bytes)
    }

    /// Returns the record cipher of the DTLS client or of the DTLS server.
    pub(super) fn cipher(
        &self,
        certificate: &Certificate,
        is_client: bool,
    ) -> Option<Box<dyn CipherSuite>> {
        let randoms = (&self.client_random[..], &self.server_random[..]);
        record::cipher(
            certificate,
            self.cipher_suite,
            &self.master_secret,
            randoms,
            is_client,
        )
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
        self.range_end.unwrap_or(RECORDS_PER_HOME)
    }
}

/// Returns the highest encrypted record number in an outgoing datagram, plus one.
pub(super) fn sequence_after(datagram: &[u8]) -> Option<u64> {
    const HEADER_LEN: usize = 13;
    let mut rest = datagram;
    let mut after = None;
    while let Some((header, body)) = rest.split_first_chunk::<HEADER_LEN>() {
        let &[_, _, _, e0, e1, s0, s1, s2, s3, s4, s5, l0, l1] = header;
        if u16::from_be_bytes([e0, e1]) == EPOCH {
            let sequence = u64::from_be_bytes([0, 0, s0, s1, s2, s3, s4, s5]);
            after = after.max(Some(sequence + 1));
        }
        let len = usize::from(u16::from_be_bytes([l0, l1]));
        rest = body.get(len..).unwrap_or_default();
    }
    after
}
