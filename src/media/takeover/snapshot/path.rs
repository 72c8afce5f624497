//! The ICE and stream state of a connection snapshot.
//!
//! With it, a new home sends on the client's existing path and SSRCs, without an ICE restart.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use flotilla_model::cluster::LivenessEpoch;
use flotilla_model::id::{NodeId, TrackSid};
use minicbor::{Decode, Decoder, Encode, decode};

use crate::command::Settings;
use crate::path::{Local, Path, PathKind};

/// Most streams; a client has at most 250 subscriptions.
pub(crate) const STREAMS_MAX: usize = 512;
/// Generations of credentials, as [`crate::peer::ice`] keeps.
const GENERATIONS_MAX: usize = 3;

/// Number of SRTP indices that a new home skips on each restored SSRC.
///
/// [Send credit](crate::takeover::credit) keeps the previous home within this range. A receiver follows
/// a step below 2^15 (RFC 3711 §3.3.1), which allows three consecutive takeovers without a packet.
pub const JUMP: u64 = 1 << 13;

/// Number of SRTCP indices that a new home skips.
pub const RTCP_JUMP: u32 = 1 << 16;

/// A client's path, its ICE credentials, and the position of each stream that it receives.
#[derive(Clone, PartialEq, Eq, Encode, Decode)]
pub struct PathSnapshot {
    /// Our user fragments and passwords, newest first.
    #[n(0)]
    pub(crate) credentials: Vec<(String, String)>,
    /// The client's user fragment.
    #[n(1)]
    pub(crate) client_ufrag: Option<String>,
    /// Where the client is.
    #[n(2)]
    pub(crate) client: SocketAddr,
    /// The node's end of the path.
    #[cbor(n(3), with = "local_number")]
    pub(crate) kind: PathKind,
    /// The streams that the client receives.
    #[n(4)]
    pub(crate) streams: Vec<SentStream>,
    /// The floating IP at the node's end of the path. The shell sets it in checkpoints.
    #[n(5)]
    pub floating_ip: Option<IpAddr>,
    /// The only node that may restore this path from a checkpoint, and only in this liveness epoch.
    #[n(6)]
    pub successor: Option<(NodeId, LivenessEpoch)>,
}

/// One subscription as its client knows it.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug)]
pub struct SentStream {
    /// Track.
    #[n(0)]
    pub track: TrackSid,
    /// SSRC.
    #[n(1)]
    pub ssrc: u32,
    /// SSRC of retransmissions.
    #[n(2)]
    pub repair_ssrc: u32,
    /// Highest SRTP index sent, or the one before the first.
    #[n(3)]
    pub index: u64,
    /// The same of retransmissions.
    #[n(4)]
    pub repair_index: u64,
    /// Newest timestamp sent.
    #[n(5)]
    pub timestamp: u32,
    /// When that was, in milliseconds before the checkpoint; `None`: nothing was sent.
    #[n(6)]
    pub age_ms: Option<u32>,
    /// Last VP8 picture id sent.
    #[n(7)]
    pub picture: u16,
    /// Last TL0PICIDX sent.
    #[n(8)]
    pub tl0: u8,
    /// What is wanted of the track.
    #[n(9)]
    pub settings: Settings,
}

impl PathSnapshot {
    /// The client's path.
    #[must_use]
    pub const fn path(&self) -> Path {
        Path::new(self.client, self.kind)
    }

    /// Number of the node's end of that path; `None` if the path is proxied.
    #[must_use]
    pub const fn local(&self) -> Option<Local> {
        self.kind.local()
    }

    /// Sets the number that the floating IP has on the new home.
    #[must_use]
    pub fn with_local(mut self, local: Local) -> Self {
        self.kind = PathKind::Udp(local);
        self
    }

    /// Advances the streams' clocks by the snapshot's age. Overestimate the age, because receivers
    /// drop media with timestamps that they have already played.
    #[must_use]
    pub fn aged(mut self, by: Duration) -> Self {
        let by = u32::try_from(by.as_millis()).unwrap_or(u32::MAX);
        for stream in &mut self.streams {
            stream.age_ms = stream.age_ms.map(|age| age.saturating_add(by));
        }
        self
    }

    fn is_sane(&self) -> bool {
        let index_max = (1 << 48) - 1 - JUMP;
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
            .debug_struct("Passage")
            .field("kind", &self.kind)
            .field("streams", &self.streams.len())
            .finish_non_exhaustive()
    }
}

/// Decodes an optional path, and checks the range of its values.
pub(super) fn decode_valid<C>(
    decoder: &mut Decoder<'_>,
    _: &mut C,
) -> Result<Option<PathSnapshot>, decode::Error> {
    match decoder.decode::<Option<PathSnapshot>>()? {
        Some(path) if !path.is_sane() => Err(decode::Error::message("invalid path snapshot")),
        path => Ok(path),
    }
}

/// Encodes a [`PathKind`] as its [`Local`] number, which identifies it to other nodes.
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
