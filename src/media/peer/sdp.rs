//! Stateless parsing and writing of SDP.
//!
//! [`mod@parse`] turns a client's SDP into a [`Description`]. [`codec`] and [`extension`] select
//! the supported parts. [`mod@write`] produces the engine's offers and answers. The offer/answer
//! state is in `peer/negotiation`. Sources: RFC 8866 (SDP), RFC 8829 (JSEP), RFC 8843 (BUNDLE), RFC
//! 8853 (simulcast).

pub mod codec;
pub mod extension;
pub mod parse;
pub mod write;

use std::sync::Arc;

use flotilla_model::limit::RECEIVED_TRACKS_MAX;
use flotilla_model::track::Kind;

use crate::peer::dtls::Fingerprint;

pub use parse::{ParseError, parse};

/// Maximum description length in bytes. A browser writes about 4.5 kB per video section.
pub const BYTES_MAX: usize = 8 << 20;
/// Maximum number of media sections per description. Older SDKs leave a dead one for each ended track.
pub const SECTIONS_MAX: usize = 2048;
/// Maximum number of them that are neither inactive nor rejected.
pub const LIVE_SECTIONS_MAX: usize = RECEIVED_TRACKS_MAX + 320;
/// Maximum line length in bytes. Browsers write up to 150.
pub const LINE_BYTES_MAX: usize = 2048;
/// Maximum lines per media section or session part. Chromium writes about 160 per video section.
pub const SECTION_LINES_MAX: usize = 640;
/// Maximum candidates per section. The engine ignores them, but multihomed clients list many.
pub const CANDIDATES_MAX: usize = 256;

/// A client's SDP text with its parse result. Parsing can take milliseconds, so it runs in the
/// session task instead of the media thread.
#[derive(Clone, Debug)]
pub struct Parsed {
    text: String,
    description: Result<Description, ParseError>,
}

impl Parsed {
    /// Parses a description. Any error is returned when the description is accessed.
    #[must_use]
    pub fn new(text: String) -> Self {
        Self {
            description: parse(&text),
            text,
        }
    }

    /// Returns the original SDP text.
    #[must_use]
    pub fn text(&self) -> &str {
        &self.text
    }

    /// Moves the SDP text out and keeps the parse result.
    #[must_use]
    pub fn take_text(&mut self) -> String {
        std::mem::take(&mut self.text)
    }

    /// Returns the parsed description.
    ///
    /// # Errors
    /// The first parse error in the text.
    pub fn description(&self) -> Result<&Description, ParseError> {
        self.description.as_ref().map_err(Clone::clone)
    }

    /// Converts into the parsed description.
    ///
    /// # Errors
    /// The first parse error in the text.
    pub fn into_description(self) -> Result<Description, ParseError> {
        self.description
    }
}

impl From<String> for Parsed {
    fn from(text: String) -> Self {
        Self::new(text)
    }
}

impl From<&String> for Parsed {
    fn from(text: &String) -> Self {
        Self::new(text.clone())
    }
}

impl From<&str> for Parsed {
    fn from(text: &str) -> Self {
        Self::new(text.to_owned())
    }
}

/// The media type of an `m=` line.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Media {
    /// `m=audio`.
    Audio,
    /// `m=video`.
    Video,
    /// `m=application`, which carries the data channels.
    Application,
    /// An unsupported media type. The answer rejects the section and echoes this name.
    Other(String),
}

impl Media {
    /// Returns the name used in the `m=` line.
    #[must_use]
    pub fn as_str(&self) -> &str {
        match self {
            Self::Audio => "audio",
            Self::Video => "video",
            Self::Application => "application",
            Self::Other(word) => word,
        }
    }

    /// Returns the track kind, or `None` unless this is audio or video.
    #[must_use]
    pub fn kind(&self) -> Option<Kind> {
        match self {
            Self::Audio => Some(Kind::Audio),
            Self::Video => Some(Kind::Video),
            Self::Application | Self::Other(_) => None,
        }
    }
}

impl From<Kind> for Media {
    fn from(kind: Kind) -> Self {
        match kind {
            Kind::Audio => Self::Audio,
            Kind::Video => Self::Video,
        }
    }
}

/// The media direction, from the point of view of the description's author.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Direction {
    /// The endpoint that wrote the SDP sends and receives media. This is the default.
    #[default]
    SendRecv,
    /// The endpoint that wrote the SDP only sends.
    SendOnly,
    /// The endpoint that wrote the SDP only receives.
    RecvOnly,
    /// The side that wrote the SDP neither sends nor receives.
    Inactive,
}

impl Direction {
    /// Returns the name of the SDP direction attribute.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::SendRecv => "sendrecv",
            Self::SendOnly => "sendonly",
            Self::RecvOnly => "recvonly",
            Self::Inactive => "inactive",
        }
    }

    /// Returns the direction for the given send and receive flags.
    #[must_use]
    pub fn new(send: bool, receive: bool) -> Self {
        match (send, receive) {
            (true, true) => Self::SendRecv,
            (true, false) => Self::SendOnly,
            (false, true) => Self::RecvOnly,
            (false, false) => Self::Inactive,
        }
    }

    /// Returns whether the description's author sends.
    #[must_use]
    pub fn sends(self) -> bool {
        matches!(self, Self::SendRecv | Self::SendOnly)
    }

    /// Returns whether the endpoint that wrote the SDP receives media.
    #[must_use]
    pub fn receives(self) -> bool {
        matches!(self, Self::SendRecv | Self::RecvOnly)
    }
}

/// DTLS role, `a=setup`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Setup {
    /// This side is the DTLS client and sends the ClientHello.
    Active,
    /// Waits for the ClientHello.
    Passive,
    /// Lets the answer choose the role.
    ActPass,
}

impl Setup {
    /// Returns the value of the `a=setup` attribute.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Active => "active",
            Self::Passive => "passive",
            Self::ActPass => "actpass",
        }
    }
}

/// ICE and DTLS attributes. Each may appear at session level or in a media section.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct TransportAttributes {
    /// ICE user name fragment.
    pub ufrag: Option<String>,
    /// ICE password.
    pub pwd: Option<String>,
    /// SHA-256 fingerprint of the DTLS certificate.
    pub fingerprint: Option<Fingerprint>,
    /// The DTLS role from `a=setup`.
    pub setup: Option<Setup>,
}

/// RTCP feedback agreed for one payload type (RFC 4585, RFC 5104).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Feedback {
    /// `nack`: retransmission requests.
    pub nack: bool,
    /// `nack pli`: key frame requests by picture loss indication.
    pub pli: bool,
    /// `ccm fir`: key frame requests by full intra request.
    pub fir: bool,
    /// `goog-remb`: the receiver estimates the bandwidth.
    pub remb: bool,
    /// `transport-cc`: the receiver reports arrival times.
    pub transport_cc: bool,
    /// `a=rtcp-xr:rcvr-rtt`, of the whole section: the receiver measures the RTT (RFC 3611 §5.1).
    pub receiver_rtt: bool,
}

/// One RTP payload type of an SDP media section, with its codec parameters.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Codec {
    /// RTP payload type.
    pub pt: u8,
    /// Encoding name as written, e.g. `VP8`, `rtx`.
    pub name: String,
    /// RTP clock rate in Hz.
    pub clock_rate: u32,
    /// Number of audio channels; 1 by default.
    pub channels: u8,
    /// `a=fmtp` parameters, empty if there are none.
    pub fmtp: String,
    /// The offered RTCP feedback types.
    pub feedback: Feedback,
}

/// An RTP header extension of a section (RFC 8285).
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Extmap {
    /// The extension id used in packets.
    pub id: u8,
    /// The URI that identifies the extension.
    pub uri: String,
}

/// The `a=msid` attribute, which identifies the stream and track that a media section sends.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Msid {
    /// Stream id; `-` for none.
    pub stream: String,
    /// Track id; may be empty.
    pub track: String,
}

/// A parsed SDP media section: an `m=` line and its attributes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Section {
    /// The media type of the `m=` line.
    pub media: Media,
    /// Port of the `m=` line; 0 means refused or stopped (unless bundle-only).
    pub port: u16,
    /// Whether `a=bundle-only` is present.
    pub bundle_only: bool,
    /// Transport protocol of the `m=` line.
    pub protocol: String,
    /// Formats of the `m=` line, in order of preference.
    pub formats: Arc<[String]>,
    /// The media section's identifier, from `a=mid`.
    pub mid: String,
    /// The media direction, from the point of view of the SDP's author.
    pub direction: Direction,
    /// `a=msid`, the first if there are several.
    pub msid: Option<Msid>,
    /// Payload types with an `a=rtpmap`, in the order of the `m=` line.
    pub codecs: Arc<[Codec]>,
    /// The RTP header extensions from `a=extmap`.
    pub extensions: Arc<[Extmap]>,
    /// The RIDs of the simulcast streams in the `send` direction, in `a=simulcast` order.
    pub rids: Vec<String>,
    /// The declared media SSRCs in order, each with its RTX SSRC.
    pub ssrcs: Vec<SsrcPair>,
    /// Whether `a=rtcp-mux` is present.
    pub rtcp_mux: bool,
    /// The ICE and DTLS attributes of this media section.
    pub transport: Arc<TransportAttributes>,
    /// The data channels' SCTP port, from `a=sctp-port`.
    pub sctp_port: Option<u16>,
    /// The SCTP INIT chunk in base64, from `a=sctp-init` (draft-hancke-tsvwg-snap).
    pub sctp_init: Option<String>,
    /// The `a=max-message-size` value in bytes. 0 means unlimited.
    pub max_message_size: Option<u64>,
}

/// A media SSRC and its RTX SSRC.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SsrcPair {
    /// The media SSRC.
    pub ssrc: u32,
    /// The RTX SSRC, from `a=ssrc-group:FID`.
    pub repair: Option<u32>,
}

impl Section {
    /// Returns whether the section is rejected or stopped.
    #[must_use]
    pub fn is_rejected(&self) -> bool {
        self.port == 0 && !self.bundle_only
    }
}

/// A parsed session description.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Description {
    /// Mids of the BUNDLE group. All sections use the transport of the first.
    pub bundle: Vec<String>,
    /// Whether `a=ice-lite` is present.
    pub ice_lite: bool,
    /// `a=extmap-allow-mixed` at session level: one- and two-byte header extensions may come in one
    /// stream (RFC 8285 §6).
    pub allows_mixed: bool,
    /// Transport attributes at session level.
    pub transport: TransportAttributes,
    /// Media sections, in order.
    pub sections: Vec<Section>,
}

impl Description {
    /// Returns the media section with this mid (RFC 8843 §7). Checks the index `hint` first.
    #[must_use]
    pub fn section(&self, mid: &str, hint: usize) -> Option<&Section> {
        let is_named = |section: &&Section| section.mid == mid;
        let hinted = self.sections.get(hint).filter(is_named);
        hinted.or_else(|| self.sections.iter().find(is_named))
    }

    /// Returns `a=sctp-init` of the section that has the data channels.
    #[must_use]
    pub fn sctp_init(&self) -> Option<&str> {
        let has_data = |one: &&Section| one.media == Media::Application && !one.is_rejected();
        self.sections.iter().find(has_data)?.sctp_init.as_deref()
    }

    /// Returns the transport attributes of the BUNDLE-tagged section, with session-level fallbacks.
    #[must_use]
    pub fn bundle_transport(&self) -> TransportAttributes {
        let tagged = self
            .bundle
            .first()
            .and_then(|tag| self.section(tag, 0))
            .or_else(|| self.sections.iter().find(|section| !section.is_rejected()));
        let own = tagged
            .map(|section| TransportAttributes::clone(&section.transport))
            .unwrap_or_default();
        TransportAttributes {
            ufrag: own.ufrag.or_else(|| self.transport.ufrag.clone()),
            pwd: own.pwd.or_else(|| self.transport.pwd.clone()),
            fingerprint: own.fingerprint.or(self.transport.fingerprint),
            setup: own.setup.or(self.transport.setup),
        }
    }
}

#[cfg(test)]
pub(crate) mod tests;
