//! The DTLS, SRTP and SCTP state of a connection snapshot. Decoding checks the range of each value.

use flotilla_model::id::ParticipantSid;
use minicbor::{Decode, Decoder, Encode, decode};

use crate::peer::dtls::{DtlsSnapshot, Fingerprint};
use crate::peer::sctp::{AssociationState, SentMessage};

/// Maximum number of SSRCs in each list of a snapshot. The transport tracks no more than this.
pub(crate) const STREAMS_MAX: usize = 4096;
/// Highest valid packet indices: 48 bits for SRTP and 31 bits for SRTCP.
const RTP_INDEX_MAX: u64 = (1 << 48) - 1;
const RTCP_INDEX_MAX: u64 = (1 << 31) - 1;

/// The state of an established transport: about 200 bytes, plus ten per stream. It contains keys,
/// so it must never be stored or sent unencrypted.
#[derive(Clone, PartialEq, Eq, Encode)]
#[cbor(transparent)]
pub struct TransportSnapshot(Fields);

/// The fields of a snapshot, before validation.
#[derive(Clone, PartialEq, Eq, Encode, Decode)]
pub(crate) struct Fields {
    /// The DTLS session's secrets and record sequence number.
    #[n(0)]
    pub(crate) dtls: DtlsSnapshot,
    /// SHA-256 fingerprint of the certificate presented to the client. A different one would
    /// trigger a new handshake.
    #[cbor(n(1), with = "minicbor::bytes")]
    pub(crate) local_fingerprint: [u8; 32],
    /// SSRCs already used for sending. They are never allocated again, which prevents nonce reuse.
    #[n(2)]
    pub(crate) sent: Vec<u32>,
    /// Highest SRTCP index sent.
    #[n(3)]
    pub(crate) rtcp_sent: u32,
    /// The highest SRTP packet index received on each SSRC.
    #[n(4)]
    pub(crate) received: Vec<(u32, u64)>,
    /// SSRC and highest SRTCP index received.
    #[n(5)]
    pub(crate) rtcp_received: Vec<(u32, u64)>,
    /// The state of the data channels' SCTP association, if established.
    #[n(6)]
    pub(crate) sctp: Option<AssociationState>,
    /// The bandwidth estimate, if the client has received video.
    #[n(7)]
    pub(crate) bandwidth: Option<BandwidthSnapshot>,
    /// See [`TransportSnapshot::delivered`].
    #[n(8)]
    pub(crate) delivered: Option<Vec<(ParticipantSid, u32)>>,
    /// What an earlier home has sent, if the client has not said yet whether it arrived. A client often resumes on a
    /// third node before its standby knows that.
    #[n(9)]
    pub(crate) in_doubt: Option<Vec<SentMessage>>,
}

/// The state of a subscriber's bandwidth estimator.
#[derive(Clone, Copy, PartialEq, Eq, Encode, Decode, Debug)]
pub struct BandwidthSnapshot {
    /// The next transport-wide sequence number.
    #[n(0)]
    pub sequence: u16,
    /// The estimate, in bits per second. `u32::MAX` if nothing limits the subscriber.
    #[n(1)]
    pub estimate_bps: u32,
    /// The rate of audio and of the allocated layers, in bits per second.
    #[n(2)]
    pub allocated_bps: u32,
    /// Whether the link has recently been too narrow.
    #[n(3)]
    pub is_narrow: bool,
}

impl BandwidthSnapshot {
    /// Sequence numbers that a new home skips, because the previous home may have used them.
    const SEQUENCE_SKIP: u16 = 8_192;

    /// Returns the first transport-wide sequence number of a new home.
    #[must_use]
    pub const fn first_sequence(&self) -> u16 {
        self.sequence.wrapping_add(Self::SEQUENCE_SKIP)
    }

    /// Returns whether a new home needs `newer` in place of this snapshot.
    #[must_use]
    pub fn is_outdated_by(&self, newer: &Self) -> bool {
        let differs = |old: u32, new: u32| old.abs_diff(new) > old / 5;
        newer.sequence.wrapping_sub(self.sequence) > Self::SEQUENCE_SKIP / 2
            || self.is_narrow != newer.is_narrow
            || differs(self.estimate_bps, newer.estimate_bps)
            || differs(self.allocated_bps, newer.allocated_bps)
    }
}

impl<'b, C> Decode<'b, C> for TransportSnapshot {
    fn decode(decoder: &mut Decoder<'b>, context: &mut C) -> Result<Self, decode::Error> {
        let fields = Fields::decode(decoder, context)?;
        let lens = [
            fields.sent.len(),
            fields.received.len(),
            fields.rtcp_received.len(),
        ];
        let sane = lens.iter().all(|len| *len <= STREAMS_MAX)
            && u64::from(fields.rtcp_sent) <= RTCP_INDEX_MAX
            && fields.sctp.as_ref().is_none_or(AssociationState::is_valid)
            && fields
                .received
                .iter()
                .all(|(_, index)| *index <= RTP_INDEX_MAX)
            && fields
                .rtcp_received
                .iter()
                .all(|(_, index)| *index <= RTCP_INDEX_MAX);
        if sane {
            Ok(Self(fields))
        } else {
            Err(decode::Error::message("invalid transport snapshot"))
        }
    }
}

impl TransportSnapshot {
    /// Advances the DTLS record sequence number to the range reserved for the new home. `moves`
    /// counts the participant's changes of home. No home leaves its range, so two homes that
    /// restore the same snapshot use different nonces.
    ///
    /// `is_short` keeps the numbers low enough for Firefox. It must be equal on all homes.
    pub fn select_record_range(&mut self, moves: u32, is_short: bool) {
        self.0.dtls.select_range(moves, is_short);
    }

    /// Returns the fingerprint of the certificate presented to the client.
    #[must_use]
    pub fn local_fingerprint(&self) -> Fingerprint {
        Fingerprint(self.0.local_fingerprint)
    }

    /// Returns the SSRCs already used for sending with these keys.
    #[must_use]
    pub fn sent(&self) -> &[u32] {
        &self.0.sent
    }

    /// Returns each incoming SSRC with its highest received SRTP packet index.
    #[must_use]
    pub fn received(&self) -> &[(u32, u64)] {
        &self.0.received
    }

    /// Returns each recent sender's highest `DataPacket.sequence` that the client has acknowledged.
    #[must_use]
    pub fn delivered(&self) -> &[(ParticipantSid, u32)] {
        self.0.delivered.as_deref().unwrap_or_default()
    }

    /// Skips `indices` of SRTCP, and the SCTP numbers of one takeover.
    pub(super) fn skip_takeover(&mut self, indices: u32) {
        self.0.rtcp_sent = self.0.rtcp_sent.saturating_add(indices);
        if let Some(association) = &mut self.0.sctp {
            association.skip_takeover();
        }
    }

    pub(crate) const fn with_bandwidth(mut self, bandwidth: Option<BandwidthSnapshot>) -> Self {
        self.0.bandwidth = bandwidth;
        self
    }

    pub(crate) const fn new(fields: Fields) -> Self {
        Self(fields)
    }

    pub(crate) const fn fields(&self) -> &Fields {
        &self.0
    }
}

impl std::fmt::Debug for TransportSnapshot {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter
            .debug_struct("TransportSnapshot")
            .field("dtls", &self.0.dtls)
            .field("sent", &self.0.sent.len())
            .field("received", &self.0.received.len())
            .finish_non_exhaustive()
    }
}
