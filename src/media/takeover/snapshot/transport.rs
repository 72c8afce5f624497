//! The DTLS, SRTP and SCTP state of a connection snapshot. Decoding checks the range of each value.

use minicbor::{Decode, Decoder, Encode, decode};

use crate::peer::dtls::{DtlsSnapshot, Fingerprint};
use crate::peer::sctp::AssociationState;

/// Most SSRCs of each kind that a snapshot names; the transport forgets or refuses more as well.
pub(crate) const STREAMS_MAX: usize = 1024;
/// RTP indices have 48 bits, SRTCP indices 31.
const RTP_INDEX_MAX: u64 = (1 << 48) - 1;
const RTCP_INDEX_MAX: u64 = (1 << 31) - 1;

/// An established transport that can continue on another node. It holds keys: never to be written in
/// the clear. About 200 bytes, and ten for each stream.
#[derive(Clone, PartialEq, Eq, Encode)]
#[cbor(transparent)]
pub struct TransportSnapshot(Fields);

/// The fields of a snapshot, before validation.
#[derive(Clone, PartialEq, Eq, Encode, Decode)]
pub(crate) struct Fields {
    /// The DTLS session.
    #[n(0)]
    pub(crate) dtls: DtlsSnapshot,
    /// SHA-256 of the certificate that the client was shown. It is shown no other, or it would begin
    /// a handshake.
    #[cbor(n(1), with = "minicbor::bytes")]
    pub(crate) shown: [u8; 32],
    /// SSRCs that were sent under. None is used again: that is how no two packets ever get one nonce.
    #[n(2)]
    pub(crate) sent: Vec<u32>,
    /// Highest SRTCP index sent.
    #[n(3)]
    pub(crate) rtcp_sent: u32,
    /// SSRC and highest index received.
    #[n(4)]
    pub(crate) received: Vec<(u32, u64)>,
    /// The same for SRTCP.
    #[n(5)]
    pub(crate) rtcp_received: Vec<(u32, u64)>,
    /// The data channels' association.
    #[n(6)]
    pub(crate) sctp: Option<AssociationState>,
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
            && fields.sctp.as_ref().is_none_or(AssociationState::is_sane)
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
    /// Advances to the DTLS record numbers of the home after `moves` moves. Each home has 2^28 numbers,
    /// so two homes that restore the same snapshot use different nonces.
    pub fn select_record_range(&mut self, moves: u32) {
        self.0.dtls.advance_to(u64::from(moves) << 28);
    }

    /// The certificate that the client was shown.
    #[must_use]
    pub fn shown(&self) -> Fingerprint {
        Fingerprint(self.0.shown)
    }

    /// SSRCs that were sent under, with these keys.
    #[must_use]
    pub fn sent(&self) -> &[u32] {
        &self.0.sent
    }

    /// SSRC and highest index received of each stream.
    #[must_use]
    pub fn received(&self) -> &[(u32, u64)] {
        &self.0.received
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
