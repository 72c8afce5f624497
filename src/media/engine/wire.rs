//! Where the router's packets leave: sealed with the peer's keys right in the transmit queue.

use std::net::SocketAddr;

use super::peer::Peer;
use crate::command::PeerId;
use crate::forward::{RtpSink, Wire};
use crate::index::IdMap;
use crate::path::Path;
use crate::peer::srtp::{RTCP_OVERHEAD_MAX, RTP_OVERHEAD_MAX, SrtpSender};
use crate::prefetch::prefetch;
use crate::transmit::TransmitQueue;

/// The engine's peers as the router sees them.
pub(crate) struct PeerWire<'a> {
    peers: &'a mut IdMap<PeerId, Box<Peer>>,
    transmits: &'a mut TransmitQueue,
}

impl<'a> PeerWire<'a> {
    pub(crate) fn new(
        peers: &'a mut IdMap<PeerId, Box<Peer>>,
        transmits: &'a mut TransmitQueue,
    ) -> Self {
        Self { peers, transmits }
    }

    /// `None` if the peer is not connected.
    #[inline]
    fn sealer(&mut self, peer: PeerId) -> Option<Sealer<'_>> {
        let peer = self.peers.get_mut(&peer)?;
        let to = peer.transport.destination().filter(|_| !peer.quiet)?;
        Some(Sealer {
            to,
            video_types: if to.kind.is_connection() {
                peer.video_types
            } else {
                0
            },
            sender: peer.transport.sender()?,
            transmits: self.transmits,
        })
    }
}

/// What packets to one peer need.
struct Sealer<'a> {
    to: Path,
    /// A bit for each payload type that is marked as video in the queue.
    video_types: u128,
    sender: &'a mut SrtpSender,
    transmits: &'a mut TransmitQueue,
}

impl Sealer<'_> {
    /// Writes a packet into the next place of the queue and seals it there with the peer's keys.
    /// Nothing is sent if `write` gives nothing.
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
        // RTCP looks like a payload type that is never negotiated (RFC 5761 §4).
        if is_queued && self.video_types >> payload_type & 1 == 1 {
            self.transmits.mark_video();
        }
    }
}

impl RtpSink for Option<Sealer<'_>> {
    #[inline]
    fn send(&mut self, write: impl FnOnce(&mut [u8]) -> usize) {
        if let Some(sealer) = self {
            sealer.seal(RTP_OVERHEAD_MAX, write, SrtpSender::protect_rtp);
        }
    }
}

/// Datagrams of one fan-out: enough to make system calls few. Batches that fit into the core's own cache were a
/// sixth slower at 120,000 packets per second.
const BATCH: usize = 512;

impl Wire for PeerWire<'_> {
    fn locate(&self, ids: impl Iterator<Item = PeerId>) {
        let peers = ids.filter_map(|id| self.peers.get(&id));
        peers.for_each(|peer| prefetch(&peer.quiet));
    }

    fn prefetch(&self, id: PeerId) {
        if let Some(peer) = self.peers.get(&id) {
            prefetch(&peer.quiet);
            peer.transport.prefetch();
        }
    }

    fn is_full(&self) -> bool {
        self.transmits.datagrams().len() >= BATCH || self.transmits.is_nearly_full()
    }

    fn send_rtp(&mut self, peer: PeerId, write: impl FnOnce(&mut [u8]) -> usize) {
        self.sealer(peer).send(write);
    }

    #[inline]
    fn sink(&mut self, peer: PeerId) -> impl RtpSink {
        self.sealer(peer)
    }

    fn repeat_rtp(&mut self, peer: PeerId, write: impl FnOnce(&mut [u8]) -> usize) {
        if let Some(mut sealer) = self.sealer(peer) {
            sealer.seal(RTP_OVERHEAD_MAX, write, SrtpSender::repeat_rtp);
        }
    }

    fn send_rtcp(&mut self, peer: PeerId, write: impl FnOnce(&mut [u8]) -> usize) {
        if let Some(mut sealer) = self.sealer(peer) {
            sealer.seal(RTCP_OVERHEAD_MAX, write, SrtpSender::protect_rtcp);
        }
    }

    fn send_relay(&mut self, to: SocketAddr, write: impl FnOnce(&mut [u8]) -> usize) {
        self.transmits.push_with(to.into(), write);
    }
}
