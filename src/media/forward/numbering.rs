//! Gives each video packet the transport-wide sequence number of its peer connection.

use std::net::SocketAddr;
use std::time::Instant;

use flotilla_model::track::Kind;

use crate::bwe::Estimator;
use crate::forward::peer::Peer;
use crate::forward::rewrite::set_transport_sequence;
use crate::id::PeerId;
use crate::index::IdMap;
use crate::wire::{RtpSink, Wire};

/// A [`Wire`] that numbers RTP packets, and records them in their subscriber's estimator.
pub(super) struct Numbering<'a, W> {
    now: Instant,
    /// `None` for audio, which has no such numbers.
    peers: Option<&'a mut IdMap<PeerId, Peer>>,
    wire: &'a mut W,
}

impl<'a, W> Numbering<'a, W> {
    /// Wraps `wire` for the packets of a track of this kind.
    pub(super) fn new(
        now: Instant,
        kind: Kind,
        peers: &'a mut IdMap<PeerId, Peer>,
        wire: &'a mut W,
    ) -> Self {
        let peers = (kind == Kind::Video).then_some(peers);
        Self { now, peers, wire }
    }
}

/// Numbers the packets for one peer.
pub(super) struct NumberingSink<'a, S> {
    now: Instant,
    /// The extension's id and the peer's estimator.
    estimator: Option<(u8, &'a mut Estimator)>,
    sink: S,
}

impl<'a, S> NumberingSink<'a, S> {
    pub(super) fn new(now: Instant, peer: Option<&'a mut Peer>, sink: S) -> Self {
        let estimator = peer.and_then(|peer| peer.transport_cc.zip(peer.estimator.as_deref_mut()));
        Self {
            now,
            estimator,
            sink,
        }
    }
}

impl<S: RtpSink> RtpSink for NumberingSink<'_, S> {
    #[inline]
    fn send(&mut self, write: impl FnOnce(&mut [u8]) -> usize) {
        self.sink.send(|buffer| {
            let len = write(buffer);
            if let Some((id, estimator)) = &mut self.estimator {
                set_transport_sequence(&mut buffer[..len], *id, || estimator.number(self.now, len));
            }
            len
        });
    }
}

impl<W: Wire> Wire for Numbering<'_, W> {
    fn send_rtp(&mut self, peer: PeerId, write: impl FnOnce(&mut [u8]) -> usize) {
        self.sink(peer).send(write);
    }

    #[inline]
    fn sink(&mut self, peer: PeerId) -> impl RtpSink {
        let state = self.peers.as_mut().and_then(|peers| peers.get_mut(&peer));
        NumberingSink::new(self.now, state, self.wire.sink(peer))
    }

    /// A stream without RTX has no transport-wide sequence numbers.
    fn repeat_rtp(&mut self, peer: PeerId, write: impl FnOnce(&mut [u8]) -> usize) {
        self.wire.repeat_rtp(peer, write);
    }

    fn send_rtcp(&mut self, peer: PeerId, write: impl FnOnce(&mut [u8]) -> usize) {
        self.wire.send_rtcp(peer, write);
    }

    fn prefetch_lookups(&self, peers: impl Iterator<Item = PeerId>) {
        self.wire.prefetch_lookups(peers);
    }

    fn prefetch(&self, peer: PeerId) {
        self.wire.prefetch(peer);
    }

    fn is_full(&self) -> bool {
        self.wire.is_full()
    }

    fn send_relay(&mut self, to: SocketAddr, write: impl FnOnce(&mut [u8]) -> usize) {
        self.wire.send_relay(to, write);
    }
}
