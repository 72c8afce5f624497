//! The state that another node needs to restore a peer connection.
//!
//! The engine makes a snapshot for each takeover checkpoint, and when it starts forwarding a
//! client's packets to a new home. The node encrypts the snapshot and sends it to other nodes. The
//! encoding is CBOR with numbered fields. Decoders skip unknown fields, so a new field needs an
//! unused number and an `Option` type.

pub(crate) mod path;
pub(crate) mod transport;

#[cfg(test)]
mod tests;

use flotilla_model::id::{NodeId, TrackSid};
use minicbor::{Decode, Decoder, Encode};

use crate::discard::Discard;
use crate::peer::sdp::Parsed;

pub use path::{PathSnapshot, SRTCP_INDEX_SKIP, SRTP_INDEX_SKIP, SentStream};
pub use transport::{BandwidthSnapshot, TransportSnapshot};

/// The state of one peer connection. It contains keys, so it must be encrypted before it is sent.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug)]
pub struct ConnectionSnapshot {
    /// DTLS, SRTP and SCTP state. This is enough for a takeover with an ICE restart.
    #[n(0)]
    pub transport: TransportSnapshot,
    /// ICE and outgoing RTP stream state. Takeover checkpoints include it only if the client has a
    /// standby candidate.
    #[cbor(n(1), decode_with = "path::decode_valid")]
    pub path: Option<PathSnapshot>,
    /// The last SDP offer and answer. Checkpoints include them only after a change.
    #[n(2)]
    pub descriptions: Option<Descriptions>,
}

/// The newest offer and answer of a connection. A subscriber connection's offer may be unanswered.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug)]
pub struct Descriptions {
    /// The SDP offer.
    #[n(0)]
    pub offer: String,
    /// The SDP answer.
    #[n(1)]
    pub answer: String,
}

/// A complete connection snapshot with parsed SDP, ready for
/// [`Command::RestorePeer`](crate::command::Command::RestorePeer).
#[derive(Clone, Debug)]
pub struct ParsedSnapshot {
    /// DTLS, SRTP and SCTP state.
    pub transport: TransportSnapshot,
    pub(crate) path: PathSnapshot,
    /// The parsed SDP offer and answer.
    pub(crate) descriptions: (Parsed, Parsed),
}

impl ParsedSnapshot {
    /// Drops the ceiling that protects the restore of `home`, because that node is the new home itself.
    pub fn drop_ceiling_of(&mut self, home: NodeId) {
        self.path.ceiling.take_if(|ceiling| ceiling.standby == home);
    }

    /// Drops the outgoing streams whose track is not allowed. Returns the tracks of the others.
    pub fn retain_tracks(&mut self, is_allowed: impl Fn(&TrackSid) -> bool) -> Vec<TrackSid> {
        self.path.streams.retain(|stream| is_allowed(&stream.track));
        self.path
            .streams
            .iter()
            .map(|stream| stream.track.clone())
            .collect()
    }
}

impl ConnectionSnapshot {
    /// Advances all indices by one skip, which belongs to a standby in the home's own region. A standby
    /// in another region calls this before it restores the connection.
    pub fn skip_local_standby(&mut self) {
        self.transport.skip_takeover(SRTCP_INDEX_SKIP);
        for stream in self.path.iter_mut().flat_map(|path| &mut path.streams) {
            stream.index += SRTP_INDEX_SKIP;
            stream.repair_index += SRTP_INDEX_SKIP;
            stream.repair_idle_restores = stream.repair_idle_restores.saturating_add(1);
        }
    }

    /// Parses the SDP offer and answer. This is slow, so do not call it on a media thread. Returns
    /// `None` if the snapshot lacks the ICE state or the SDP.
    #[must_use]
    pub fn parse(self) -> Option<ParsedSnapshot> {
        let Descriptions { offer, answer } = self.descriptions?;
        Some(ParsedSnapshot {
            transport: self.transport,
            path: self.path?,
            descriptions: (offer.into(), answer.into()),
        })
    }
}

/// Encodes a snapshot or one of its parts. The result is not encrypted.
#[must_use]
pub fn encode(snapshot: &impl Encode<()>) -> Vec<u8> {
    minicbor::to_vec(snapshot).expect("writing to a Vec cannot fail")
}

/// Maximum size in bytes that [`decode`] accepts. It fits the largest offer and answer.
pub const BYTES_MAX: usize = 2 * crate::peer::sdp::BYTES_MAX;

/// Decodes the result of [`encode`].
///
/// # Errors
/// [`Discard::TooLarge`] above [`BYTES_MAX`]. [`Discard::Malformed`] for invalid values or trailing bytes.
pub fn decode<T: for<'b> Decode<'b, ()>>(bytes: &[u8]) -> Result<T, Discard> {
    if bytes.len() > BYTES_MAX {
        return Err(Discard::TooLarge);
    }
    let mut decoder = Decoder::new(bytes);
    match decoder.decode() {
        Ok(snapshot) if decoder.position() == bytes.len() => Ok(snapshot),
        _ => Err(Discard::Malformed),
    }
}
