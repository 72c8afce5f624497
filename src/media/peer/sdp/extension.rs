//! The supported RTP header extensions and their negotiation.
//!
//! An extension must not change the media that a publisher sends, because some subscribers lack it.
//! With `urn:3gpp:video-orientation`, for example, a phone would stop rotating its pictures.

use flotilla_model::track::Kind;

use super::Section;

/// A header extension known to the engine.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Extension {
    /// Media section of a packet (RFC 8843 §15).
    Mid,
    /// Simulcast layer of a packet (RFC 8852).
    Rid,
    /// Simulcast layer that a retransmission belongs to (RFC 8852).
    RepairedRid,
    /// Audio level of a packet (RFC 6464).
    AudioLevel,
    /// Absolute send time, for REMB.
    AbsSendTime,
    /// The transport-wide sequence number used for TWCC feedback.
    TransportCc,
    /// Requested playout delay at the receiver.
    PlayoutDelay,
    /// The time at which the media was captured.
    CaptureTime,
    /// The dependency descriptor, which describes the layers of a frame.
    Dependencies,
}

impl Extension {
    /// All supported extensions.
    pub const ALL: [Self; 9] = [
        Self::Mid,
        Self::Rid,
        Self::RepairedRid,
        Self::AudioLevel,
        Self::AbsSendTime,
        Self::TransportCc,
        Self::PlayoutDelay,
        Self::CaptureTime,
        Self::Dependencies,
    ];

    /// Returns the URI used in `a=extmap`.
    #[must_use]
    pub fn uri(self) -> &'static str {
        match self {
            Self::Mid => "urn:ietf:params:rtp-hdrext:sdes:mid",
            Self::Rid => "urn:ietf:params:rtp-hdrext:sdes:rtp-stream-id",
            Self::RepairedRid => "urn:ietf:params:rtp-hdrext:sdes:repaired-rtp-stream-id",
            Self::AudioLevel => "urn:ietf:params:rtp-hdrext:ssrc-audio-level",
            Self::AbsSendTime => "http://www.webrtc.org/experiments/rtp-hdrext/abs-send-time",
            Self::TransportCc => {
                "http://www.ietf.org/id/draft-holmer-rmcat-transport-wide-cc-extensions-01"
            }
            Self::PlayoutDelay => "http://www.webrtc.org/experiments/rtp-hdrext/playout-delay",
            Self::CaptureTime => "http://www.webrtc.org/experiments/rtp-hdrext/abs-capture-time",
            Self::Dependencies => crate::codec::dependencies::URI,
        }
    }

    /// Returns the header extension for an `a=extmap` URI, if supported.
    #[must_use]
    pub fn from_uri(uri: &str) -> Option<Self> {
        Self::ALL
            .into_iter()
            .find(|extension| extension.uri() == uri)
    }

    /// Returns whether the extension applies to this media kind.
    fn applies_to(self, kind: Kind) -> bool {
        match self {
            Self::Mid | Self::AbsSendTime | Self::CaptureTime => true,
            // With transport-cc on audio too, Chromium keeps the queue of a narrow uplink full.
            Self::TransportCc => kind == Kind::Video,
            Self::AudioLevel => kind == Kind::Audio,
            Self::Rid | Self::RepairedRid | Self::PlayoutDelay | Self::Dependencies => {
                kind == Kind::Video
            }
        }
    }

    /// Returns the highest usable id. The other extensions are in each header, which keeps the
    /// one-byte form.
    fn id_max(self) -> u8 {
        match self {
            Self::CaptureTime | Self::Dependencies => u8::MAX,
            _ => 14,
        }
    }
}

/// Returns the supported RTP header extensions of a client's media section.
///
/// Extensions are accepted even if the section's direction does not need them. The direction may
/// change later, and Chromium never offers a rejected extension again.
#[must_use]
pub fn accept(section: &Section, kind: Kind) -> Vec<(Extension, u8)> {
    let mut accepted: Vec<(Extension, u8)> = Vec::new();
    for extmap in section.extensions.iter() {
        if let Some(extension) = Extension::from_uri(&extmap.uri)
            && extension.applies_to(kind)
            && (1..=extension.id_max()).contains(&extmap.id)
            && !accepted
                .iter()
                .any(|(other, id)| *other == extension || *id == extmap.id)
        {
            accepted.push((extension, extmap.id));
        }
    }
    accepted
}

/// Returns the header extensions and ids to offer on a subscriber peer connection. A subscriber
/// without transport-cc needs abs-send-time for REMB.
#[must_use]
pub fn offer(kind: Kind) -> Vec<(Extension, u8)> {
    const OFFERED: [(Extension, u8); 7] = [
        (Extension::AudioLevel, 1),
        (Extension::AbsSendTime, 2),
        (Extension::TransportCc, 3),
        (Extension::Mid, 4),
        (Extension::PlayoutDelay, 5),
        (Extension::CaptureTime, 6),
        (Extension::Dependencies, 7),
    ];
    OFFERED
        .into_iter()
        .filter(|(extension, _)| extension.applies_to(kind))
        .collect()
}
