//! The interface through which the router and its relay links send packets.

use std::net::SocketAddr;

use crate::id::PeerId;

/// The router's packet output, implemented by the engine and by test recorders.
///
/// Each send method takes a closure that writes a plaintext packet and returns its length; 0 sends
/// nothing. The buffer has at least [`crate::transmit::DATAGRAM_LEN_MAX`] bytes minus the SRTP
/// trailer. The implementation protects the packet in place.
///
/// Sequence numbers of one SSRC may step back by up to 2^15 − 1, because recovered packets are sent
/// late. Only [`Wire::repeat_rtp`] reuses a sequence number, and with identical bytes. One SRTP
/// index therefore never protects two different packets.
pub trait Wire {
    /// Sends an RTP packet to a peer, if the peer is connected.
    fn send_rtp(&mut self, peer: PeerId, write: impl FnOnce(&mut [u8]) -> usize);

    /// Returns a sink that sends several RTP packets to one peer with a single lookup.
    fn sink(&mut self, peer: PeerId) -> impl RtpSink
    where
        Self: Sized,
    {
        (self, peer)
    }

    /// Retransmits an identical RTP packet to a subscriber without RTX. The SRTP context must
    /// accept the repeated index.
    fn repeat_rtp(&mut self, peer: PeerId, write: impl FnOnce(&mut [u8]) -> usize) {
        self.send_rtp(peer, write);
    }

    /// Sends an RTCP packet to a peer, if the peer is connected.
    fn send_rtcp(&mut self, peer: PeerId, write: impl FnOnce(&mut [u8]) -> usize);

    /// Prefetches the table entries of peers that will soon be sent packets. Batching the lookups
    /// overlaps their CPU cache misses.
    fn prefetch_lookups(&self, _peers: impl Iterator<Item = PeerId>) {}

    /// Prefetches a peer's state into the CPU cache before packets are sent to it.
    fn prefetch(&self, _peer: PeerId) {}

    /// Returns whether the transmit queue lacks space for another frame, which pauses fan-out.
    fn is_full(&self) -> bool {
        false
    }

    /// Sends a relay packet to another node. `write` must produce the packet already encrypted.
    fn send_relay(&mut self, to: SocketAddr, write: impl FnOnce(&mut [u8]) -> usize);
}

/// Sends RTP packets to one peer.
pub trait RtpSink {
    /// Sends the packet that `write` produces, like [`Wire::send_rtp`].
    fn send(&mut self, write: impl FnOnce(&mut [u8]) -> usize);
}

impl<W: Wire> RtpSink for (&mut W, PeerId) {
    fn send(&mut self, write: impl FnOnce(&mut [u8]) -> usize) {
        self.0.send_rtp(self.1, write);
    }
}
