//! Reasons for discarding a packet.
//!
//! The transport, the router and the relay return these instead of logging or panicking. The caller
//! counts them in [`DiscardCounts`] for the metrics.

/// Reason for a discarded packet.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[repr(u8)]
pub enum Discard {
    /// The packet is shorter than its headers declare.
    Truncated,
    /// The packet violates its protocol's format.
    Malformed,
    /// The first byte matches no supported protocol.
    UnknownProtocol,
    /// No peer connection matches the packet's source address or ICE username fragment.
    UnknownPeer,
    /// STUN without a valid username, integrity or fingerprint.
    StunRefused,
    /// A DTLS record that does not match the session or its fingerprint.
    DtlsRefused,
    /// The peer has no SRTP keys yet, or has disconnected.
    NotConnected,
    /// SRTP or relay authentication failed.
    Unauthenticated,
    /// The packet is a replay, or older than the replay window.
    Replayed,
    /// The RTP stream matches no negotiated media section.
    UnknownStream,
    /// Payload type that was not negotiated.
    UnknownPayloadType,
    /// The RTP packet is a duplicate of a packet already received.
    Duplicate,
    /// The packet is older than its stream's receive window, or an SDP answer belongs to a replaced offer.
    TooOld,
    /// The packet exceeds a size limit, such as the slot size of the packet ring buffer.
    TooLarge,
    /// The relay packet's key matches no inter-node link, for example because it predates a node
    /// restart.
    UnknownLink,
    /// The relay packet belongs to a track that this node does not expect from the sending node.
    UnknownTrack,
    /// Relay packet whose publisher epoch is lower than the highest epoch seen for the track.
    StaleEpoch,
    /// A fixed limit (streams per peer, layers per track) is reached.
    LimitReached,
    /// An empty retransmission, sent as a bandwidth probe.
    Probe,
    /// Transport-cc feedback about packets that were never sent, or with impossible arrival times.
    ImpossibleFeedback,
    /// RTP of a room that an overloaded shard has paused.
    Paused,
}

impl Discard {
    /// All reasons, in discriminant order.
    pub const ALL: [Self; 21] = [
        Self::Truncated,
        Self::Malformed,
        Self::UnknownProtocol,
        Self::UnknownPeer,
        Self::StunRefused,
        Self::DtlsRefused,
        Self::NotConnected,
        Self::Unauthenticated,
        Self::Replayed,
        Self::UnknownStream,
        Self::UnknownPayloadType,
        Self::Duplicate,
        Self::TooOld,
        Self::TooLarge,
        Self::UnknownLink,
        Self::UnknownTrack,
        Self::StaleEpoch,
        Self::LimitReached,
        Self::Probe,
        Self::ImpossibleFeedback,
        Self::Paused,
    ];

    /// Returns the reason's stable metric label.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Truncated => "truncated",
            Self::Malformed => "malformed",
            Self::UnknownProtocol => "unknown_protocol",
            Self::UnknownPeer => "unknown_peer",
            Self::StunRefused => "stun_refused",
            Self::DtlsRefused => "dtls_refused",
            Self::NotConnected => "not_connected",
            Self::Unauthenticated => "unauthenticated",
            Self::Replayed => "replayed",
            Self::UnknownStream => "unknown_stream",
            Self::UnknownPayloadType => "unknown_payload_type",
            Self::Duplicate => "duplicate",
            Self::TooOld => "too_old",
            Self::TooLarge => "too_large",
            Self::UnknownLink => "unknown_link",
            Self::UnknownTrack => "unknown_track",
            Self::StaleEpoch => "stale_epoch",
            Self::LimitReached => "limit_reached",
            Self::Probe => "probe",
            Self::ImpossibleFeedback => "impossible_feedback",
            Self::Paused => "paused",
        }
    }
}

/// The number of discarded packets for each discard reason.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DiscardCounts {
    counts: [u64; Discard::ALL.len()],
}

impl DiscardCounts {
    /// Increments the counter for `reason`.
    pub fn add(&mut self, reason: Discard) {
        self.counts[reason as usize] += 1;
    }

    /// Returns the number of packets discarded for `reason`.
    #[must_use]
    pub fn get(&self, reason: Discard) -> u64 {
        self.counts[reason as usize]
    }

    /// Returns the total number of discarded packets.
    #[must_use]
    pub fn total(&self) -> u64 {
        self.counts.iter().sum()
    }

    /// Iterates over all discard reasons with their packet counts.
    pub fn iter(&self) -> impl Iterator<Item = (Discard, u64)> + '_ {
        Discard::ALL
            .iter()
            .map(|reason| (*reason, self.get(*reason)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_discard_reason_has_its_own_counter_and_name() {
        let mut counts = DiscardCounts::default();
        let mut names = std::collections::BTreeSet::new();
        for (index, reason) in Discard::ALL.into_iter().enumerate() {
            assert_eq!(reason as usize, index);
            assert!(names.insert(reason.name()));
            counts.add(reason);
            assert_eq!(counts.get(reason), 1);
        }
        assert_eq!(counts.total(), Discard::ALL.len() as u64);
    }
}
