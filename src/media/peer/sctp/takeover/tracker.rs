//! Where the association with the client stands, read off the packets on the wire, so that another
//! node can go on with it (`takeover::restore`). The library keeps its own state to itself.
//!
//! Sits between the library and DTLS and sees every packet, both ways, as the client does: what a
//! translator changes it has changed already. Owned by `Sctp`; carried by the transport's snapshot.

use std::collections::VecDeque;

use minicbor::{Decode, Encode};

use crate::peer::sctp::wire::{
    self, COOKIE_ECHO, Chunk, Data, FORWARD_TSN, INIT, INIT_ACK, RE_CONFIG, RESET_OUTGOING, SACK,
    is_before, is_before_16,
};

/// Streams whose sequence numbers are kept: a client has three channels.
const STREAMS_MAX: usize = 16;
/// Most skips of earlier nodes that a node repeats. They share one packet, with up to 20 bytes each.
pub(crate) const PENDING_SKIPS_MAX: u16 = 8;
/// Handshakes that may be under way at once.
const HANDSHAKES_MAX: usize = 4;
/// Where INIT and INIT ACK have their parameters.
const INIT_FIXED: usize = 20;
/// A parameter that lists chunk types (RFC 5061 §4.2.7), and the one of RFC 3758 §3.1.
const SUPPORTED_EXTENSIONS: u16 = 0x8008;
const FORWARD_TSN_SUPPORTED: u16 = 0xc000;

/// An established association.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug)]
pub(crate) struct AssociationState {
    /// Tag of the packets that the client sends.
    #[n(0)]
    pub(crate) our_tag: u32,
    /// Tag of those that it receives.
    #[n(1)]
    pub(crate) client_tag: u32,
    /// The client understands FORWARD TSN.
    #[n(2)]
    pub(crate) skips: bool,
    /// Streams that the client may send on, and that it takes.
    #[n(3)]
    pub(crate) client_streams: (u16, u16),
    /// Bytes that it takes ahead.
    #[n(4)]
    pub(crate) window: u32,
    /// Highest TSN sent to it.
    #[n(5)]
    pub(crate) sent: u32,
    /// Highest TSN up to which it was told that everything arrived.
    #[n(6)]
    pub(crate) acknowledged: u32,
    /// Number of our next RE-CONFIG request.
    #[n(7)]
    pub(crate) next_request: u32,
    /// Next sequence number of each of our streams.
    #[n(8)]
    pub(crate) streams: Vec<(u16, u16)>,
    /// Number of consecutive homes that sent a skip which the client has not acknowledged.
    #[cbor(n(9), default, skip_if = "is_zero")]
    pub(crate) pending_skips: u16,
}

const fn is_zero(count: &u16) -> bool {
    *count == 0
}

impl AssociationState {
    /// Whether it can be what this node wrote.
    pub(crate) const fn is_sane(&self) -> bool {
        self.our_tag != 0 && self.client_tag != 0 && self.streams.len() <= STREAMS_MAX
    }

    /// Whether another node can continue the association. If not, that node restarts it.
    pub(crate) fn is_restorable(&self) -> bool {
        self.skips && self.pending_skips <= PENDING_SKIPS_MAX
    }

    /// Next sequence number of a stream of ours.
    pub(crate) fn next_ssn(&self, stream: u16) -> u16 {
        let mut streams = self.streams.iter();
        streams
            .find(|(id, _)| *id == stream)
            .map_or(0, |(_, next)| *next)
    }

    /// Notes that numbers before these are used up.
    pub(crate) fn skip_ssn(&mut self, stream: u16, next: u16) {
        if let Some((_, known)) = self.streams.iter_mut().find(|(id, _)| *id == stream) {
            if is_before_16(*known, next) {
                *known = next;
            }
        } else if self.streams.len() < STREAMS_MAX {
            self.streams.push((stream, next));
        }
    }
}

/// What a client said of itself in a handshake, and we to it.
struct Handshake {
    client_tag: u32,
    client_first: u32,
    skips: bool,
    client_streams: (u16, u16),
    window: u32,
    ours: Option<Offer>,
}

/// Our tag and first TSN.
#[derive(Clone, Copy)]
struct Offer {
    tag: u32,
    first: u32,
}

/// Reads packets.
#[derive(Default)]
pub(crate) struct AssociationTracker {
    /// Our INIT that was not answered yet.
    offer: Option<Offer>,
    /// The oldest goes first.
    handshakes: VecDeque<Handshake>,
    state: Option<AssociationState>,
}

impl AssociationTracker {
    pub(crate) const fn state(&self) -> Option<&AssociationState> {
        self.state.as_ref()
    }

    /// Goes on from another node's ledger.
    pub(crate) fn resume(&mut self, state: AssociationState) {
        self.state = Some(state);
    }

    /// The client has acknowledged this node's skip, and with it all earlier ones.
    pub(crate) fn clear_pending_skips(&mut self) {
        if let Some(state) = &mut self.state {
            state.pending_skips = 0;
        }
    }

    /// Reads a packet of the client.
    pub(crate) fn note_received(&mut self, packet: &[u8]) {
        // Both come alone.
        let Some(chunk) = wire::chunks(packet).next() else {
            return;
        };
        let ours = match chunk.kind {
            INIT => None,
            INIT_ACK => {
                let ours = self.offer.filter(|o| wire::tag(packet) == Some(o.tag));
                if ours.is_none() {
                    return;
                }
                ours
            }
            _ => return,
        };
        let Some(mut handshake) = Handshake::of(&chunk) else {
            return;
        };
        handshake.ours = ours;
        let tag = handshake.client_tag;
        self.handshakes.retain(|other| other.client_tag != tag);
        if self.handshakes.len() == HANDSHAKES_MAX {
            self.handshakes.pop_front();
        }
        self.handshakes.push_back(handshake);
    }

    /// Reads a packet to the client.
    pub(crate) fn note_sent(&mut self, packet: &[u8]) {
        let Some(tag) = wire::tag(packet) else {
            return;
        };
        for chunk in wire::chunks(packet) {
            match chunk.kind {
                INIT => self.offer = Offer::of(&chunk),
                INIT_ACK => {
                    let mut handshakes = self.handshakes.iter_mut();
                    if let Some(known) = handshakes.find(|h| h.client_tag == tag) {
                        known.ours = Offer::of(&chunk);
                    }
                }
                COOKIE_ECHO => {}
                _ => {
                    self.establish(tag);
                    if let Some(state) = &mut self.state
                        && state.client_tag == tag
                    {
                        state.note_sent(&chunk);
                    }
                }
            }
        }
    }

    /// Something other than a handshake goes to this tag: that is the association now.
    fn establish(&mut self, tag: u32) {
        if self.state.as_ref().is_some_and(|s| s.client_tag == tag) {
            return;
        }
        let known = self.handshakes.iter().find(|h| h.client_tag == tag);
        let Some((handshake, ours)) = known.and_then(|known| Some((known, known.ours?))) else {
            return;
        };
        self.state = Some(AssociationState {
            our_tag: ours.tag,
            client_tag: tag,
            skips: handshake.skips,
            client_streams: handshake.client_streams,
            window: handshake.window,
            sent: ours.first.wrapping_sub(1),
            acknowledged: handshake.client_first.wrapping_sub(1),
            next_request: ours.first,
            streams: Vec::with_capacity(STREAMS_MAX),
            pending_skips: 0,
        });
    }
}

impl AssociationState {
    fn note_sent(&mut self, chunk: &Chunk<'_>) {
        match chunk.kind {
            wire::DATA => {
                let Some(data) = Data::of(chunk) else {
                    return;
                };
                if is_before(self.sent, data.tsn) {
                    self.sent = data.tsn;
                }
                if data.is_ordered() {
                    self.skip_ssn(data.stream, data.ssn.wrapping_add(1));
                }
            }
            SACK => {
                if let Some(cumulative) = chunk.u32(4)
                    && is_before(self.acknowledged, cumulative)
                {
                    self.acknowledged = cumulative;
                }
            }
            RE_CONFIG => {
                for (kind, at, len) in wire::parameters(chunk.bytes, wire::CHUNK_HEADER_LEN) {
                    let request = chunk.u32(at + 4);
                    if let Some(request) = request.filter(|_| kind == RESET_OUTGOING) {
                        self.next_request = request.wrapping_add(1);
                        let ids = (at + 16..at + len).step_by(2);
                        let ids = ids.filter_map(|at| chunk.u16(at));
                        ids.for_each(|id| self.streams.retain(|(known, _)| *known != id));
                    }
                }
            }
            _ => {}
        }
    }
}

impl Handshake {
    fn of(chunk: &Chunk<'_>) -> Option<Self> {
        let skips = wire::parameters(chunk.bytes, INIT_FIXED).any(|(kind, at, len)| match kind {
            FORWARD_TSN_SUPPORTED => true,
            SUPPORTED_EXTENSIONS => {
                let listed = chunk.bytes.get(at + 4..at + len);
                listed.is_some_and(|listed| listed.contains(&FORWARD_TSN))
            }
            _ => false,
        });
        Some(Self {
            client_tag: chunk.u32(4)?,
            window: chunk.u32(8)?,
            client_streams: (chunk.u16(12)?, chunk.u16(14)?),
            client_first: chunk.u32(16)?,
            skips,
            ours: None,
        })
    }
}

impl Offer {
    fn of(chunk: &Chunk<'_>) -> Option<Self> {
        Some(Self {
            tag: chunk.u32(4)?,
            first: chunk.u32(16)?,
        })
    }
}
