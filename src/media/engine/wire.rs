//! The router's output. Packets are written into the transmit queue and SRTP-protected in place.

use std::net::SocketAddr;

use super::peer::Peer;
use super::recorders::Recorders;
use crate::command::PeerId;
use crate::index::IdMap;
use crate::path::Path;
use crate::peer::srtp::{RTCP_OVERHEAD_MAX, RTP_OVERHEAD_MAX, SrtpSender};
use crate::prefetch::prefetch;
use crate::transmit::TransmitQueue;
use crate::wire::{RtpSink, Wire};

/// Maximum length of a compound RTCP packet. With all headers, it fits the minimum MTU of IPv6.
const RTCP_LEN_MAX: usize = 1_200;

/// Implements the router's [`Wire`] over the engine's peers and transmit queue.
pub(crate) struct PeerWire<'a> {
    peers: &'a mut IdMap<PeerId, Box<Peer>>,
    recorders: &'a mut Recorders,
    transmits: &'a mut TransmitQueue,
}

impl<'a> PeerWire<'a> {
    pub(crate) fn new(
        peers: &'a mut IdMap<PeerId, Box<Peer>>,
        recorders: &'a mut Recorders,
        transmits: &'a mut TransmitQueue,
    ) -> Self {
        Self {
            peers,
            recorders,
            transmits,
        }
    }

    fn srtp_writer(&mut self, peer: PeerId) -> Option<SrtpWriter<'_>> {
        SrtpWriter::new(self.peers.get_mut(&peer)?, self.transmits)
    }
}

/// Where a subscriber's RTP packets go.
enum Sink<'a> {
    Connection(Option<SrtpWriter<'a>>),
    Recorder(PeerId, &'a mut Recorders),
}

impl<'a> SrtpWriter<'a> {
    /// Returns `None` if the peer is disconnected or suspended.
    #[inline]
    fn new(peer: &'a mut Peer, transmits: &'a mut TransmitQueue) -> Option<Self> {
        let to = peer.transport.destination()?;
        if peer.suspended || peer.withheld == Some(flotilla_model::media::Withheld::AllPackets) {
            return None;
        }
        Some(SrtpWriter {
            to,
            video_types: if to.kind.is_connection() {
                peer.video_types
            } else {
                0
            },
            sender: peer.transport.sender()?,
            transmits,
        })
    }
}

/// Protects and queues packets for one peer.
struct SrtpWriter<'a> {
    to: Path,
    /// Bitmask of the payload types that carry video. Their packets are flagged as video in the
    /// transmit queue.
    video_types: u128,
    sender: &'a mut SrtpSender,
    transmits: &'a mut TransmitQueue,
}

impl SrtpWriter<'_> {
    /// Writes a packet into the next queue slot and protects it in place. Sends nothing if `write`
    /// returns 0.
    #[inline]
    fn seal(
        &mut self,
        overhead: usize,
        write: impl FnOnce(&mut [u8]) -> usize,
        protect: impl FnOnce(&mut SrtpSender, &mut [u8], usize) -> Option<usize>,
    ) {
        let mut payload_type = 0;
        let is_queued = self.transmits.push_with(self.to, |buffer| {
            let room = buffer.len() - overhead;
            match write(&mut buffer[..room]) {
                0 => 0,
                len => {
                    payload_type = buffer[1] & 0x7f;
                    protect(self.sender, buffer, len).unwrap_or(0)
                }
            }
        });
        // For RTCP, `payload_type` is derived from the RTCP packet type. No codec uses those values
        // (RFC 5761 §4), so RTCP is never marked as video.
        if is_queued && self.video_types >> payload_type & 1 == 1 {
            self.transmits.mark_video();
        }
    }
}

impl RtpSink for Sink<'_> {
    #[inline]
    fn send(&mut self, write: impl FnOnce(&mut [u8]) -> usize) {
        match self {
            Self::Connection(Some(writer)) => {
                writer.seal(RTP_OVERHEAD_MAX, write, SrtpSender::protect_rtp)
            }
            Self::Connection(None) => {}
            Self::Recorder(peer, recorders) => recorders.send(*peer, write),
        }
    }
}

/// Number of datagrams that fan-out queues before they are sent, to amortize system calls. Smaller
/// batches fit the per-core CPU cache, but were about 17% slower at 120,000 packets per second.
const FAN_OUT_BATCH: usize = 512;

impl Wire for PeerWire<'_> {
    fn prefetch_lookups(&self, ids: impl Iterator<Item = PeerId>) {
        let peers = ids.filter_map(|id| self.peers.get(&id));
        peers.for_each(|peer| prefetch(&peer.suspended));
    }

    fn prefetch(&self, id: PeerId) {
        if let Some(peer) = self.peers.get(&id) {
            prefetch(&peer.suspended);
            peer.transport.prefetch();
        }
    }

    fn is_full(&self) -> bool {
        self.transmits.datagrams().len() >= FAN_OUT_BATCH || self.transmits.is_nearly_full()
    }

    fn send_rtp(&mut self, peer: PeerId, write: impl FnOnce(&mut [u8]) -> usize) {
        self.sink(peer).send(write);
    }

    #[inline]
    fn sink(&mut self, peer: PeerId) -> impl RtpSink {
        match self.peers.get_mut(&peer) {
            Some(peer) => Sink::Connection(SrtpWriter::new(peer, self.transmits)),
            None => Sink::Recorder(peer, self.recorders),
        }
    }

    fn repeat_rtp(&mut self, peer: PeerId, write: impl FnOnce(&mut [u8]) -> usize) {
        if let Some(mut srtp_writer) = self.srtp_writer(peer) {
            srtp_writer.seal(RTP_OVERHEAD_MAX, write, SrtpSender::repeat_rtp);
        }
    }

    fn send_rtcp(&mut self, peer: PeerId, write: impl FnOnce(&mut [u8]) -> usize) {
        if let Some(mut srtp_writer) = self.srtp_writer(peer) {
            let write = |buffer: &mut [u8]| write(&mut buffer[..RTCP_LEN_MAX]);
            srtp_writer.seal(RTCP_OVERHEAD_MAX, write, SrtpSender::protect_rtcp);
        }
    }

    fn send_relay(&mut self, to: SocketAddr, write: impl FnOnce(&mut [u8]) -> usize) {
        self.transmits.push_with(to.into(), write);
    }
}
