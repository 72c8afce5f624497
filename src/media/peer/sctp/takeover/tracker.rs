//! Tracks the state of an SCTP association, so that a new home can restore it
//! (`takeover::restore`).
//!
//! rtc-sctp does not export this state, so the tracker derives it from the packets of both
//! directions. It records the TSNs and SSNs that the client sees. The result is part of the
//! transport's snapshot.

use std::collections::VecDeque;

use minicbor::{Decode, Encode};

use super::log::ReceiveLog;
use crate::peer::sctp::CUSTOM_MAX;
use crate::peer::sctp::wire::{
    self, COOKIE_ACK, COOKIE_ECHO, Chunk, Data, FORWARD_TSN, INIT, INIT_ACK, RE_CONFIG,
    RESET_OUTGOING, SACK, is_before, is_before_16,
};

/// Maximum number of streams whose SSNs are tracked. A client normally has three.
const STREAMS_MAX: usize = 2 * CUSTOM_MAX;
/// A new home resends the FORWARD TSN chunks that previous homes left unacknowledged, up to this
/// many. The chunks have up to 20 bytes each and must fit into one packet.
pub(crate) const PENDING_SKIPS_MAX: u16 = 8;
/// Maximum number of concurrent handshakes tracked.
const HANDSHAKES_MAX: usize = 4;
/// Offset of the parameters in INIT and INIT ACK chunks.
const INIT_FIXED: usize = 20;
/// INIT parameter types that announce FORWARD TSN support (RFC 5061 §4.2.7, RFC 3758 §3.1).
const SUPPORTED_EXTENSIONS: u16 = 0x8008;
const FORWARD_TSN_SUPPORTED: u16 = 0xc000;

/// The state needed to restore an established association on another node.
#[derive(Clone, PartialEq, Eq, Encode, Decode, Debug)]
#[cfg_attr(test, derive(Default))]
pub(crate) struct AssociationState {
    /// Verification tag of packets from the client.
    #[n(0)]
    pub(crate) our_tag: u32,
    /// Verification tag of packets to the client.
    #[n(1)]
    pub(crate) client_tag: u32,
    /// Whether the client supports FORWARD TSN.
    #[n(2)]
    pub(crate) supports_forward_tsn: bool,
    /// The client's numbers of outbound and inbound streams.
    #[n(3)]
    pub(crate) client_streams: (u16, u16),
    /// The client's initial receive window in bytes.
    #[n(4)]
    pub(crate) window: u32,
    /// Highest TSN sent to the client.
    #[n(5)]
    pub(crate) sent: u32,
    /// Highest cumulative TSN ack sent to the client.
    #[n(6)]
    pub(crate) acknowledged: u32,
    /// Sequence number of this node's next RE-CONFIG request.
    #[n(7)]
    pub(crate) next_request: u32,
    /// Stream id and next SSN of each outgoing stream.
    #[n(8)]
    pub(crate) streams: Vec<(u16, u16)>,
    /// Each takeover sends the client a FORWARD TSN. This counts how many in a row are
    /// unacknowledged.
    #[cbor(n(9), default, skip_if = "is_zero")]
    pub(crate) pending_skips: u16,
    /// Stream ids of the open channels with application-defined labels, which `SyncState` omits.
    #[n(10)]
    pub(crate) custom: Option<Vec<u16>>,
    /// The stream id of each of LiveKit's channels that has opened, by discriminant.
    #[n(11)]
    pub(crate) channels: Option<[Option<u16>; 3]>,
    /// The home's own log. Only a proxy offer has it.
    #[n(12)]
    pub(crate) log: Option<Box<ReceiveLog>>,
}

const fn is_zero(count: &u16) -> bool {
    *count == 0
}

impl AssociationState {
    /// Returns whether a decoded state has nonzero tags and respects the stream limit.
    pub(crate) const fn is_valid(&self) -> bool {
        self.our_tag != 0 && self.client_tag != 0 && self.streams.len() <= STREAMS_MAX
    }

    /// Returns whether a new home can restore the SCTP association. Otherwise the new home must
    /// restart it.
    pub(crate) fn is_restorable(&self) -> bool {
        self.supports_forward_tsn && self.pending_skips <= PENDING_SKIPS_MAX
    }

    /// Returns the next SSN of an outgoing stream.
    pub(crate) fn next_ssn(&self, stream: u16) -> u16 {
        let mut streams = self.streams.iter();
        streams
            .find(|(id, _)| *id == stream)
            .map_or(0, |(_, next)| *next)
    }

    /// Advances the stream's next SSN to at least `next`.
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

/// The parameters that both sides announced in INIT and INIT ACK.
struct Handshake {
    client_tag: u32,
    client_first: u32,
    supports_forward_tsn: bool,
    client_streams: (u16, u16),
    window: u32,
    ours: Option<LocalInit>,
}

/// Our verification tag and initial TSN.
#[derive(Clone, Copy)]
struct LocalInit {
    tag: u32,
    first: u32,
}

/// Builds an [`AssociationState`] by observing SCTP packets.
#[derive(Default)]
pub(crate) struct AssociationTracker {
    /// Parameters of the last INIT that we sent.
    local_init: Option<LocalInit>,
    /// Recent handshakes, oldest first.
    handshakes: VecDeque<Handshake>,
    state: Option<AssociationState>,
}

impl AssociationTracker {
    pub(crate) const fn state(&self) -> Option<&AssociationState> {
        self.state.as_ref()
    }

    /// Records the stream ids of the open channels with application-defined labels.
    pub(crate) fn set_custom(&mut self, ids: &[u16]) {
        if let Some(state) = &mut self.state {
            state.custom = (!ids.is_empty()).then(|| ids.to_vec());
        }
    }

    /// Records the stream ids of the open channels.
    pub(crate) fn set_channels(&mut self, ids: [Option<u16>; 3]) {
        if let Some(state) = &mut self.state {
            state.channels = Some(ids);
        }
    }

    /// Returns the client's initial TSN in the handshake in which this node chose `tag`.
    pub(crate) fn first_tsn(&self, tag: u32) -> Option<u32> {
        self.with_our_tag(tag).map(|known| known.client_first)
    }

    fn with_our_tag(&self, tag: u32) -> Option<&Handshake> {
        let mut handshakes = self.handshakes.iter();
        handshakes.find(|one| one.ours.is_some_and(|ours| ours.tag == tag))
    }

    /// Like [`Self::establish`], with this node's verification tag.
    fn establish_ours(&mut self, tag: Option<u32>) {
        if let Some(known) = tag.and_then(|tag| self.with_our_tag(tag)) {
            self.establish(known.client_tag);
        }
    }

    /// Continues tracking from a restored state.
    pub(crate) fn resume(&mut self, state: AssociationState) {
        self.state = Some(state);
    }

    /// Records that the client acknowledged this node's FORWARD TSN, and thus all earlier ones.
    pub(crate) fn clear_pending_skips(&mut self) {
        if let Some(state) = &mut self.state {
            state.pending_skips = 0;
        }
    }

    /// Observes a packet from the client.
    pub(crate) fn note_received(&mut self, packet: &[u8]) {
        // INIT and INIT ACK are never bundled with other chunks.
        let Some(chunk) = wire::chunks(packet).next() else {
            return;
        };
        let ours = match chunk.kind {
            INIT => None,
            INIT_ACK => {
                let ours = self.local_init.filter(|o| wire::tag(packet) == Some(o.tag));
                if ours.is_none() {
                    return;
                }
                ours
            }
            // The node may send nothing for a long time after a handshake that it has begun.
            COOKIE_ACK => return self.establish_ours(wire::tag(packet)),
            _ => return,
        };
        self.add_handshake(&chunk, ours);
    }

    /// Starts tracking an association whose INIT chunks were exchanged in SDP.
    pub(crate) fn note_exchanged(&mut self, theirs: &Chunk<'_>, ours: &Chunk<'_>) {
        let ours = LocalInit::of(ours);
        self.add_handshake(theirs, ours);
        self.establish_ours(ours.map(|ours| ours.tag));
    }

    fn add_handshake(&mut self, theirs: &Chunk<'_>, ours: Option<LocalInit>) {
        let Some(mut handshake) = Handshake::of(theirs) else {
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

    /// Observes a packet to the client.
    pub(crate) fn note_sent(&mut self, packet: &[u8]) {
        let Some(tag) = wire::tag(packet) else {
            return;
        };
        for chunk in wire::chunks(packet) {
            match chunk.kind {
                INIT => self.local_init = LocalInit::of(&chunk),
                INIT_ACK => {
                    let mut handshakes = self.handshakes.iter_mut();
                    if let Some(known) = handshakes.find(|h| h.client_tag == tag) {
                        known.ours = LocalInit::of(&chunk);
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

    /// Marks the association as established. `tag` is the client's verification tag, which
    /// identifies the handshake that completed.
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
            supports_forward_tsn: handshake.supports_forward_tsn,
            client_streams: handshake.client_streams,
            window: handshake.window,
            sent: ours.first.wrapping_sub(1),
            acknowledged: handshake.client_first.wrapping_sub(1),
            next_request: ours.first,
            streams: Vec::with_capacity(4),
            custom: None,
            channels: None,
            log: None,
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
                    if let Some(request) = request
                        && kind == RESET_OUTGOING
                    {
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
        let supports_forward_tsn =
            wire::parameters(chunk.bytes, INIT_FIXED).any(|(kind, at, len)| match kind {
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
            supports_forward_tsn,
            ours: None,
        })
    }
}

impl LocalInit {
    fn of(chunk: &Chunk<'_>) -> Option<Self> {
        Some(Self {
            tag: chunk.u32(4)?,
            first: chunk.u32(16)?,
        })
    }
}
