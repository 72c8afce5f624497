//! The ICE and RTP stream state of a connection snapshot.
//!
//! This state lets a new home keep the client's ICE candidate pair and SSRCs, without an ICE
//! restart.

use std::net::SocketAddr;
use std::time::Duration;

use flotilla_model::cluster::LivenessEpoch;
use flotilla_model::id::{NodeId, TrackSid};
use flotilla_model::media::Settings;
use minicbor::{Decode, Decoder, Encode, decode};

use crate::path::{Local, Path, PathKind};
use crate::peer::credit::ceiling::Ceiling;

/// Maximum number of outgoing RTP streams in a `PathSnapshot`.
pub(crate) const STREAMS_MAX: usize = flotilla_model::limit::RECEIVED_TRACKS_MAX;
/// Maximum number of local ICE ufrag/password pairs that are valid at once, as in
/// [`crate::peer::ice`].
const GENERATIONS_MAX: usize = 3;

/// Number of SRTP packet indices that a new home skips on each restored SSRC, to avoid nonce reuse.
///
/// The previous home may use [at most this many indices](crate::peer::credit) after a
/// checkpoint. Receivers tolerate a jump below 2^15 (RFC 3711 §3.3.1), which leaves room for three
/// consecutive skips. A standby in another region makes two.
pub const SRTP_INDEX_SKIP: u64 = 1 << 13;

/// Number of SRTCP indices that a new home skips, because the previous home may have used them.
pub const SRTCP_INDEX_SKIP: u32 = 1 << 16;

/// How far a new home advances the picture id of VP8 and VP9.
pub(crate) const PICTURE_SKIP: u16 = 1 << 10;
/// How far a new home advances their TL0PICIDX.
pub(crate) const TL0_SKIP: u8 = 1 << 6;

/// A client's network path, its ICE credentials, and the RTP state of each stream sent to it.
#[derive(Clone, PartialEq, Eq, Encode, Decode)]
pub struct PathSnapshot {
    /// Local ICE username fragments and passwords, newest first.
    #[n(0)]
    pub(crate) credentials: Vec<(String, String)>,
    /// The client's ICE username fragment.
    #[n(1)]
    pub(crate) client_ufrag: Option<String>,
    /// The client's address in the nominated ICE candidate pair.
    #[n(2)]
    pub(crate) client: SocketAddr,
    /// The transport and local address that the node uses for this client.
    #[cbor(n(3), with = "local_number")]
    pub(crate) kind: PathKind,
    /// The streams that the client receives.
    #[n(4)]
    pub(crate) streams: Vec<SentStream>,
    // Number 5 is retired.
    /// The only node that may restore this ICE and RTP state from a takeover checkpoint. That node
    /// must still have the given liveness epoch.
    #[n(6)]
    pub successor: Option<(NodeId, LivenessEpoch)>,
    /// The client's ICE password, with which a standby signs its checks.
    #[n(7)]
    pub(crate) client_pwd: Option<String>,
    /// The node of the backup region that may restore this state too, above the ceiling.
    #[n(8)]
    pub remote_successor: Option<(NodeId, LivenessEpoch)>,
    /// The indices that a new home must not exceed, because a node of another region may restore them.
    #[n(9)]
    pub(crate) ceiling: Option<Ceiling>,
}

/// The outbound RTP state of one subscription.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug)]
pub struct SentStream {
    /// The subscribed track.
    #[n(0)]
    pub track: TrackSid,
    /// The media SSRC.
    #[n(1)]
    pub ssrc: u32,
    /// SSRC of retransmissions.
    #[n(2)]
    pub repair_ssrc: u32,
    /// The highest SRTP packet index sent. Before the first packet, it is the initial index minus
    /// one.
    #[n(3)]
    pub index: u64,
    /// The highest SRTP index of the retransmission stream.
    #[n(4)]
    pub repair_index: u64,
    /// The newest RTP timestamp sent.
    #[n(5)]
    pub timestamp: u32,
    /// Milliseconds between the last packet and the checkpoint, or `None` if nothing was sent.
    #[n(6)]
    pub age_ms: Option<u32>,
    /// Last picture id sent.
    #[n(7)]
    pub picture: u16,
    /// Last TL0PICIDX sent.
    #[n(8)]
    pub tl0: u8,
    /// The subscriber's track settings.
    #[n(9)]
    pub settings: Settings,
    /// Last frame number sent in a dependency descriptor.
    #[cbor(n(10), default)]
    pub frame: u16,
    /// Number of restores since the last media packet.
    #[cbor(n(11), default)]
    pub idle_restores: u8,
    /// Number of restores since the last packet of the retransmission stream.
    #[cbor(n(12), default)]
    pub repair_idle_restores: u8,
    /// The allocated simulcast and temporal layer, or `None` while the track is paused.
    #[n(13)]
    pub layer: Option<(u8, u8)>,
}

impl SentStream {
    /// Whether a new home must negotiate new SSRCs. The skips of an idle stream add up, until the
    /// client takes its next packet for an old one.
    pub(crate) const fn needs_new_ssrcs(&self) -> bool {
        self.idle_restores >= 1 || self.repair_idle_restores >= 3
    }

    /// Whether a new home that has only `before` can still continue the stream, with ample send
    /// credit left. Its frame counters must start above the present ones.
    pub(crate) fn is_close_to(&self, before: &Self) -> bool {
        const PACKETS_MAX: u64 = SRTP_INDEX_SKIP / 8;
        self.ssrc == before.ssrc
            && self.settings == before.settings
            && self.layer == before.layer
            && self.needs_new_ssrcs() == before.needs_new_ssrcs()
            && self.age_ms.is_some() == before.age_ms.is_some()
            && self.index.wrapping_sub(before.index) < PACKETS_MAX
            && self.repair_index.wrapping_sub(before.repair_index) < PACKETS_MAX
            && self.picture.wrapping_sub(before.picture) < PICTURE_SKIP / 2
            && self.tl0.wrapping_sub(before.tl0) < TL0_SKIP / 2
    }
}

impl PathSnapshot {
    /// Returns the client's nominated ICE candidate pair.
    #[must_use]
    pub const fn path(&self) -> Path {
        Path::new(self.client, self.kind)
    }

    /// Returns the index of the local address that the client sends to, or `None` if its packets
    /// arrive through another node.
    #[must_use]
    pub const fn local(&self) -> Option<Local> {
        self.kind.local()
    }

    /// Adds the snapshot's age `by` to each stream's idle time.
    ///
    /// Callers should overestimate the age. If it is too low, RTP timestamps resume in the past and
    /// receivers drop the media.
    #[must_use]
    pub fn aged(mut self, by: Duration) -> Self {
        let by = u32::try_from(by.as_millis()).unwrap_or(u32::MAX);
        for stream in &mut self.streams {
            stream.age_ms = stream.age_ms.map(|age| age.saturating_add(by));
        }
        self
    }

    fn is_valid(&self) -> bool {
        let index_max = (1 << 48) - 1 - 2 * SRTP_INDEX_SKIP;
        let in_range = |index: u64| index <= index_max;
        (1..=GENERATIONS_MAX).contains(&self.credentials.len())
            && self.streams.len() <= STREAMS_MAX
            && self.streams.iter().all(|stream| {
                in_range(stream.index) && in_range(stream.repair_index) && stream.ssrc != 0
            })
    }
}

impl std::fmt::Debug for PathSnapshot {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter
            .debug_struct("PathSnapshot")
            .field("kind", &self.kind)
            .field("streams", &self.streams.len())
            .finish_non_exhaustive()
    }
}

/// Decodes an optional `PathSnapshot`, and rejects out-of-range values.
pub(super) fn decode_valid<C>(
    decoder: &mut Decoder<'_>,
    _: &mut C,
) -> Result<Option<PathSnapshot>, decode::Error> {
    match decoder.decode::<Option<PathSnapshot>>()? {
        Some(path) if !path.is_valid() => Err(decode::Error::message("invalid path snapshot")),
        path => Ok(path),
    }
}

/// Encodes a [`PathKind`] as the index of its local address ([`Local`]).
mod local_number {
    use minicbor::encode::{Error, Write};
    use minicbor::{Decoder, Encoder};

    use crate::path::PathKind;

    pub(super) fn encode<C, W: Write>(
        kind: &PathKind,
        encoder: &mut Encoder<W>,
        _: &mut C,
    ) -> Result<(), Error<W::Error>> {
        encoder.u16(kind.local().unwrap_or_default())?.ok()
    }

    pub(super) fn decode<C>(
        decoder: &mut Decoder<'_>,
        _: &mut C,
    ) -> Result<PathKind, minicbor::decode::Error> {
        decoder.u16().map(PathKind::Udp)
    }
}
