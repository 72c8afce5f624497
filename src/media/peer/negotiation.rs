//! The SDP offer/answer state of one peer connection.
//!
//! The engine sends offers only on the subscriber connection of LiveKit's dual peer connection mode
//! (`offer.rs`). On all other connections, it answers (`answer.rs`).
//!
//! Each subscribed track needs a free media section. If none is free, the engine adds one to its
//! offer, or asks the client to offer more.
//!
//! After an unsubscribe, the section must be negotiated as inactive before it is reused. Clients
//! need that step to remove the old track and detect the next one.

mod answer;
mod choice;
mod offer;
mod pace;
mod publish;
mod restore;

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::time::{Duration, Instant};

use flotilla_model::id::TrackSid;
use flotilla_model::limit::RECEIVED_TRACKS_MAX;
use flotilla_model::media::Quirks;
use flotilla_model::track::Kind;
use indexmap::IndexMap;
use rand::{Rng, RngExt};

use crate::id::PeerRole;
use crate::index::IdSet;
use crate::parameters::{ExtensionIds, ReceiveSection, SendSection};
use crate::peer::dtls::Fingerprint;
use crate::peer::sdp::codec::{self, Accepted, Format};
use crate::peer::sdp::extension::Extension;
use crate::peer::sdp::{Direction, Media, Msid, ParseError, Setup};

pub use answer::Offer;
pub use pace::FEW_TRACKS;
pub use restore::server_fingerprint;

use pace::{OFFER_INTERVAL_MIN, Pace};
use publish::{Publication, Receive};

/// Delay that batches changes into one negotiation. A higher value saves round trips but delays the
/// first frame.
const DEBOUNCE: Duration = Duration::from_millis(10);
/// Timeout for the client to offer the requested media sections in single peer connection mode. The
/// request is then repeated.
const SECTIONS_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for the client's SDP answer on a subscriber peer connection, as in LiveKit.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(15);

/// The local ICE, DTLS and SCTP parameters to write into an SDP offer or answer.
#[derive(Debug)]
pub struct Local<'a> {
    /// ICE user name fragment.
    pub ufrag: &'a str,
    /// ICE password.
    pub pwd: &'a str,
    /// Fingerprint of the cluster's certificate.
    pub fingerprint: Fingerprint,
    /// The node's DTLS role in SDP answers. SDP offers let the client choose the role.
    pub setup: Setup,
    /// The engine's ICE candidates.
    pub candidates: &'a [super::ice::Candidate],
    /// SCTP port.
    pub sctp_port: u16,
    /// Maximum accepted data-channel message size in bytes.
    pub message_bytes_max: u64,
}

/// The transport parameters from the client's SDP.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Remote {
    /// ICE user name fragment.
    pub ufrag: String,
    /// ICE password.
    pub pwd: String,
    /// Fingerprint of the client's certificate.
    pub fingerprint: Fingerprint,
    /// The client's DTLS role.
    pub setup: Setup,
}

/// An offer or answer to send to the client.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LocalDescription {
    /// The SDP text.
    pub sdp: String,
    /// The track sent on each SDP media section, by mid.
    pub mid_to_track: BTreeMap<String, TrackSid>,
}

/// An action or event that `Negotiation::poll_due` returns for the media engine to handle.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Due {
    /// The engine must request a new SDP offer with additional receiving media sections. Occurs
    /// only in single peer connection mode.
    SectionsNeeded {
        /// Number of additional audio sections.
        audio: u32,
        /// Number of additional video sections.
        video: u32,
    },
    /// The engine must send a new SDP offer on the subscriber peer connection
    /// ([`Negotiation::write_offer`]).
    Offer,
    /// Some published tracks had no matching msid, so they were assigned to media sections by kind
    /// (audio or video). The engine must pass the updated sections to the router.
    Bound,
    /// The client did not answer an offer in time.
    Unanswered,
    /// A subscribed track cannot be sent, because the client does not support its codec.
    CodecUnsupported(TrackSid),
}

/// The reason why a client's SDP offer or answer is rejected.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum NegotiationError {
    /// The SDP could not be parsed.
    #[error(transparent)]
    Parse(#[from] ParseError),
    /// The client sent an offer instead of an answer, or the reverse.
    #[error("this peer connection does not accept {0}s")]
    WrongDirection(&'static str),
    /// The SDP answer does not belong to a pending offer.
    #[error("no offer {0} is waiting for an answer")]
    NotOutstanding(u32),
    /// The description has no media section.
    #[error("the description has no media section")]
    Empty,
    /// A media section is not in the BUNDLE group.
    #[error("section {0} is not bundled; all sections must share one transport")]
    NotBundled(String),
    /// A section lacks `a=rtcp-mux`.
    #[error("section {0} does not multiplex RTCP")]
    NotMultiplexed(String),
    /// A required transport attribute is missing.
    #[error("the description has no {0}")]
    Missing(&'static str),
    /// An answer has `a=setup:actpass`.
    #[error("an answer must have setup:active or setup:passive")]
    Role,
    /// The certificate fingerprint differs from the previous description.
    #[error("the certificate fingerprint changed; a new peer connection is needed")]
    Certificate,
    /// The number of media sections is inconsistent with the previous SDP.
    #[error("the description has {found} sections where at least {expected} are needed")]
    SectionCount {
        /// Number of sections previously negotiated.
        expected: usize,
        /// Number of sections in this description.
        found: usize,
    },
    /// The media section at this index changed its position or media kind.
    #[error("section {0} does not match the previous description")]
    SectionChanged(usize),
    /// The SDP has more media sections than allowed.
    #[error("more than {0} media sections")]
    TooManySections(usize),
    /// The SDP has too many media sections that send or receive.
    #[error("more than {0} media sections send or receive")]
    TooManyLiveSections(usize),
}

/// A negotiated media section.
#[derive(Debug)]
struct Section {
    mid: String,
    media: Media,
    protocol: String,
    /// The format to echo in the `m=` line if the section is rejected.
    first_format: String,
    rejected: bool,
    /// The direction from the client's point of view.
    direction: Direction,
    codecs: Vec<Accepted>,
    extensions: Vec<(Extension, u8)>,
    /// Receive state, if the client sends on this section.
    receive: Option<Receive>,
    slot: Slot,
}

/// Whether the engine sends a subscribed track on a media section.
#[derive(Debug)]
enum Slot {
    /// The media section carries no track. `since` is the SDP version that freed it, or 0 if it was
    /// never used.
    Free { since: u64 },
    /// The media section is assigned to a subscribed track.
    Bound(Assignment),
    /// The track was unsubscribed, but no SDP has marked its media section inactive yet.
    Draining,
}

#[derive(Debug)]
struct Assignment {
    track: TrackSid,
    stream: String,
    ssrc: u32,
    rtx_ssrc: u32,
    /// Whether packets may be sent. True once the SDP answer for this track has been written or
    /// received.
    is_negotiated: bool,
}

/// The codecs in which a track is available.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Formats {
    /// `None` until the publisher has named or negotiated it.
    pub primary: Option<Format>,
    /// The codec for subscribers that lack the primary one.
    pub backup: Option<Format>,
}

impl From<Option<Format>> for Formats {
    fn from(primary: Option<Format>) -> Self {
        Self {
            primary,
            backup: None,
        }
    }
}

/// A track that the peer subscribes to.
#[derive(Debug)]
struct Subscription {
    track: TrackSid,
    stream: String,
    kind: Kind,
    /// The track's codecs, once the publisher has named them.
    formats: Formats,
    /// The codec that the client gets: the primary one, or else the backup.
    format: Option<Format>,
    /// Whether the track is stereo audio.
    is_stereo: bool,
    /// Whether the client rejected the track or lacks its codec.
    refused: bool,
}

/// Limits on the media sections, tracks and codecs of one peer connection.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// Maximum number of media sections, dead ones included.
    pub sections_max: usize,
    /// Maximum number of published tracks.
    pub tracks_max: usize,
    /// Maximum number of subscribed tracks.
    pub subscriptions_max: usize,
    /// The formats that may be negotiated.
    pub formats: codec::FormatSet,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            sections_max: crate::peer::sdp::SECTIONS_MAX,
            tracks_max: 250,
            subscriptions_max: RECEIVED_TRACKS_MAX,
            formats: codec::FormatSet::ALL,
        }
    }
}

/// A pending request for the client to offer more media sections, in single peer connection mode.
#[derive(Debug)]
struct SectionRequest {
    audio_total: usize,
    video_total: usize,
    until: Instant,
}

/// The SDP offer/answer state machine of one peer connection.
#[derive(Debug)]
pub struct Negotiation {
    role: PeerRole,
    limits: Limits,
    session: u64,
    version: u64,
    sections: Vec<Section>,
    /// The index of the section that each track was last assigned to. The assignment may have ended.
    positions: HashMap<TrackSid, usize>,
    published: BTreeMap<TrackSid, Publication>,
    subscriptions: IndexMap<TrackSid, Subscription>,
    remote: Option<Remote>,
    /// The node's `a=sctp-init`. Every answer repeats it, because another value would ask for a new association.
    sctp_init: Option<String>,
    pace: Pace,
    /// The client understands one- and two-byte header extensions in one stream (RFC 8285 §6).
    allows_mixed: bool,
    /// The first mid in the BUNDLE group of the client's offer. After a section was recycled, it may not
    /// be that of the first section.
    bundle_tag: Option<String>,
    /// Highest total number of media sections that the client has been requested to offer.
    requested_sections_max: usize,
    /// When to negotiate the pending changes.
    negotiate_at: Option<Instant>,
    requested: Option<SectionRequest>,
    /// The audio and video sections requested since the client's last offer. A client adds the
    /// sections of each request, so a repeated one must omit these.
    unoffered: [usize; 2],
    next_offer: u32,
    outstanding: Option<offer::Outstanding>,
    /// Deadline for matching published tracks to media sections by msid. After the deadline,
    /// unmatched tracks are matched by kind (audio or video).
    bind_at: Option<Instant>,
    /// Whether negotiation is suspended after a takeover, until the client resumes.
    awaiting_resume: bool,
    /// Deadline for resubscribing after a takeover. At the deadline, each restored media section is
    /// released unless it has a subscription.
    resubscribe_deadline: Option<Instant>,
    /// SSRCs that a previous home used with this connection's SRTP keys.
    reserved_ssrcs: Vec<u32>,
    /// Those and the SSRCs of all sections, while tracks are being assigned.
    used_ssrcs: IdSet<u32>,
    /// The subscribed tracks that get new SSRCs in the next description.
    needs_new_ssrcs: Vec<TrackSid>,
    quirks: Quirks,
    /// MIME types of the codecs that the client does not support, according to its SDP answers.
    missing_codecs: Vec<&'static str>,
    /// Tracks still to be reported as [`Due::CodecUnsupported`].
    unsupported: VecDeque<(Instant, TrackSid)>,
}

impl Negotiation {
    /// Creates the initial state. For a subscriber peer connection, schedules an SDP offer with
    /// only the data channel m-line.
    pub fn new(now: Instant, role: PeerRole, limits: Limits, rng: &mut impl Rng) -> Self {
        let mut negotiation = Self {
            role,
            limits,
            session: rng.random_range(1..=i64::MAX.unsigned_abs()),
            version: 0,
            sections: Vec::new(),
            positions: HashMap::new(),
            published: BTreeMap::new(),
            subscriptions: IndexMap::new(),
            remote: None,
            sctp_init: None,
            pace: Pace::default(),
            allows_mixed: role == PeerRole::Subscriber,
            bundle_tag: None,
            requested_sections_max: 0,
            negotiate_at: None,
            requested: None,
            unoffered: [0; 2],
            next_offer: rng.random_range(1..=256),
            outstanding: None,
            bind_at: None,
            awaiting_resume: false,
            resubscribe_deadline: None,
            reserved_ssrcs: Vec::new(),
            used_ssrcs: IdSet::default(),
            needs_new_ssrcs: Vec::new(),
            quirks: Quirks::default(),
            missing_codecs: Vec::new(),
            unsupported: VecDeque::new(),
        };
        if role == PeerRole::Subscriber {
            negotiation.sections.push(offer::data_section());
            negotiation.negotiate_at = Some(now + DEBOUNCE);
        }
        negotiation
    }

    /// Returns the client's transport parameters, once its SDP has arrived.
    pub fn remote(&self) -> Option<&Remote> {
        self.remote.as_ref()
    }

    /// Subscribes the peer to a track, or updates the subscription. An already assigned media
    /// section keeps its msid stream id. Returns `false` if the track limit is reached.
    pub fn subscribe(
        &mut self,
        now: Instant,
        track: &TrackSid,
        stream: &str,
        kind: Kind,
        formats: impl Into<Formats>,
    ) -> bool {
        let formats = formats.into();
        if let Some(sub) = self.subscriptions.get_mut(track) {
            stream.clone_into(&mut sub.stream);
            // Offer a rejected track again only if its codec changed.
            sub.refused &= !sub.set_formats(formats);
            // Overwrite the media kind, because after a takeover it was inferred from the restored
            // SDP and may be wrong.
            sub.kind = kind;
        } else if self.subscriptions.len() < self.limits.subscriptions_max {
            self.subscriptions.insert(
                track.clone(),
                Subscription {
                    track: track.clone(),
                    stream: stream.to_owned(),
                    kind,
                    formats,
                    format: formats.primary,
                    is_stereo: false,
                    refused: false,
                },
            );
        } else {
            return false;
        }
        let position = self.position_of(track);
        if let Some(section) = position.map(|position| &mut self.sections[position])
            && section.media.kind() != Some(kind)
        {
            section.slot = Slot::Draining;
        }
        if self.quirks.has_no_signalling && !self.is_assigned(track) {
            self.replace_ended_track(track, kind);
        }
        self.check_codec_of(now, track);
        if !self.subscriptions[track].refused && !self.is_assigned(track) {
            self.schedule_negotiation(now);
        }
        true
    }

    /// Gives `track` the section and the SSRCs of an unsubscribed track, without a negotiation.
    fn replace_ended_track(&mut self, track: &TrackSid, kind: Kind) {
        for (position, section) in self.sections.iter_mut().enumerate() {
            if section.media.kind() == Some(kind)
                && let Slot::Bound(assignment) = &mut section.slot
                && !self.subscriptions.contains_key(&assignment.track)
            {
                self.positions.remove(&assignment.track);
                self.positions.insert(track.clone(), position);
                assignment.track = track.clone();
                return;
            }
        }
    }

    /// Sets whether a subscribed track is stereo. Takes effect in the next description.
    pub fn set_stereo(&mut self, track: &TrackSid, is_stereo: bool) {
        if let Some(sub) = self.subscriptions.get_mut(track) {
            sub.is_stereo = is_stereo;
        }
    }

    /// Sets a subscribed track's codecs and returns whether they changed. Usually needs no
    /// renegotiation, because sections list all codecs that the client supports.
    pub fn set_formats(&mut self, now: Instant, track: &TrackSid, formats: Formats) -> bool {
        let Some(sub) = self.subscriptions.get_mut(track) else {
            return false;
        };
        if !sub.set_formats(formats) {
            return false;
        }
        if std::mem::take(&mut sub.refused) {
            self.schedule_negotiation(now);
        }
        self.check_codec_of(now, track);
        true
    }

    /// Removes a subscription and schedules a negotiation that frees its media section.
    pub fn unsubscribe(&mut self, now: Instant, track: &TrackSid) {
        self.subscriptions.shift_remove(track);
        // The section keeps its SSRCs for the next track, because this client cannot negotiate.
        if self.quirks.has_no_signalling {
            return;
        }
        if let Some(position) = self.position_of(track) {
            self.sections[position].slot = Slot::Draining;
            self.schedule_negotiation(now);
        }
    }

    /// Schedules a negotiation that gives a subscribed track new SSRCs.
    pub fn renew_ssrcs(&mut self, now: Instant, track: &TrackSid) {
        if !self.needs_new_ssrcs.contains(track) {
            self.needs_new_ssrcs.push(track.clone());
        }
        // The track is silent until then.
        let at = self.negotiate_at.unwrap_or(now + DEBOUNCE);
        self.negotiate_at = Some(at.min(now + OFFER_INTERVAL_MIN));
    }

    /// Returns the index and the MID of the media section that has the transport.
    pub fn transport_section(&self) -> Option<(u32, String)> {
        let (index, section) = (0..)
            .zip(&self.sections)
            .filter(|(_, section)| !section.rejected)
            .min_by_key(|(_, section)| Some(&section.mid) != self.bundle_tag.as_ref())?;
        Some((index, section.mid.clone()))
    }

    /// Returns the next action for the engine. Call until it returns `None`, both at `deadline()`
    /// and after calling any other method.
    pub fn poll_due(&mut self, now: Instant) -> Option<Due> {
        self.release_unsubscribed(now);
        if let Some((_, track)) = self.unsupported.pop_front() {
            return Some(Due::CodecUnsupported(track));
        }
        if self.bind_at.is_some_and(|at| at <= now) {
            self.bind_at = None;
            if self.bind(now) {
                return Some(Due::Bound);
            }
        }
        if self
            .outstanding
            .as_ref()
            .is_some_and(|offer| offer.until <= now)
        {
            self.outstanding = None;
            return Some(Due::Unanswered);
        }
        if self
            .requested
            .as_ref()
            .is_some_and(|requested| requested.until <= now)
        {
            self.requested = None;
            self.negotiate_at = Some(now);
        }
        if self.awaiting_resume || self.negotiate_at.is_none_or(|at| at > now) {
            return None;
        }
        match self.role {
            PeerRole::Publisher => {
                self.negotiate_at = None;
                None
            }
            // Changes stay pending until the outstanding offer is answered.
            PeerRole::Subscriber => self.outstanding.is_none().then_some(Due::Offer),
            PeerRole::Single => self.sections_needed(now),
        }
    }

    /// When to call [`Self::poll_due`] next.
    pub fn deadline(&self) -> Option<Instant> {
        [
            self.next_negotiation(),
            self.unsupported.front().map(|(since, _)| *since),
            self.bind_at,
            self.resubscribe_deadline,
            self.outstanding.as_ref().map(|offer| offer.until),
            self.requested.as_ref().map(|requested| requested.until),
        ]
        .into_iter()
        .flatten()
        .min()
    }

    fn next_negotiation(&self) -> Option<Instant> {
        match self.role {
            _ if self.awaiting_resume => None,
            // Wait until the outstanding offer is answered or times out.
            PeerRole::Subscriber if self.outstanding.is_some() => None,
            // Do not request media sections before the client's first offer, or while another
            // request is pending.
            PeerRole::Single if self.requested.is_some() || self.sections.is_empty() => None,
            _ => self.negotiate_at,
        }
    }

    /// Returns the number of subscribed tracks, if many are due to be negotiated and may wait for other
    /// connections. A client's first tracks, an ICE restart and new SSRCs do not wait.
    #[must_use]
    pub fn large_change(&self, now: Instant) -> Option<usize> {
        let tracks = self.subscriptions.len();
        let is_urgent =
            self.pace.is_urgent || self.positions.is_empty() || !self.needs_new_ssrcs.is_empty();
        let is_due = self.next_negotiation().is_some_and(|at| at <= now);
        (tracks > FEW_TRACKS && is_due && !is_urgent).then_some(tracks)
    }

    /// Postpones the change that is due until [`Self::release`].
    pub fn defer(&mut self, now: Instant) {
        self.negotiate_at = None;
        self.pace.deferred_at.get_or_insert(now);
    }

    /// Makes a deferred change due again, unless a description has included it since.
    pub fn release(&mut self, now: Instant) {
        if self.pace.deferred_at.is_some() {
            self.negotiate_at = Some(now);
        }
    }

    /// Returns the SDP media sections on which the client sends its published tracks.
    pub fn receive_sections(&self) -> Vec<ReceiveSection> {
        self.sections
            .iter()
            .filter_map(|section| publish::receive_section(section, self.quirks))
            .collect()
    }

    /// Returns the negotiated sections of subscribed tracks whose codec is known.
    pub fn send_sections(&self) -> Vec<SendSection> {
        self.sections
            .iter()
            .filter_map(|section| self.send_section(section))
            .collect()
    }

    /// Returns the one of [`Self::send_sections`] that carries `track`.
    pub fn send_section_of(&self, track: &TrackSid) -> Option<SendSection> {
        self.send_section(&self.sections[self.position_of(track)?])
    }

    fn send_section(&self, section: &Section) -> Option<SendSection> {
        let Slot::Bound(assignment) = &section.slot else {
            return None;
        };
        if !assignment.is_negotiated {
            return None;
        }
        let sub = self.subscriptions.get(&assignment.track)?;
        let codec = codec::select(&section.codecs, sub.format?)?;
        let extensions = publish::extension_ids(&section.extensions);
        let has_transport_cc = codec.feedback.transport_cc && codec.rtx_pt.is_some();
        Some(SendSection {
            mid: section.mid.clone(),
            track: assignment.track.clone(),
            kind: sub.kind,
            pt: codec.pt,
            rtx_pt: codec.rtx_pt,
            strips_trailer: self.quirks.no_packet_trailer && sub.kind == Kind::Video,
            ssrc: assignment.ssrc,
            rtx_ssrc: assignment.rtx_ssrc,
            extensions: ExtensionIds {
                twcc: if has_transport_cc {
                    extensions.twcc
                } else {
                    None
                },
                ..extensions
            },
            clock_rate: codec.clock_rate,
            mime: codec.format.mime().to_owned(),
            fmtp: codec.plain_fmtp(),
        })
    }

    /// Schedules a debounced negotiation, unless one is already scheduled.
    fn schedule_negotiation(&mut self, now: Instant) {
        let at = self.pace.earliest(now + DEBOUNCE);
        self.negotiate_at.get_or_insert(at);
    }

    /// Returns the subscriptions that still need an SDP media section.
    fn pending(&self) -> impl Iterator<Item = &Subscription> {
        let all = self.subscriptions.values();
        all.filter(|sub| !sub.refused && !self.is_assigned(&sub.track))
    }

    fn position_of(&self, track: &TrackSid) -> Option<usize> {
        let position = *self.positions.get(track)?;
        let slot = &self.sections.get(position)?.slot;
        matches!(slot, Slot::Bound(assignment) if assignment.track == *track).then_some(position)
    }

    /// Rebuilds [`Self::positions`], without the ended assignments.
    fn index_sections(&mut self) {
        self.positions.clear();
        for (position, section) in self.sections.iter().enumerate() {
            if let Slot::Bound(assignment) = &section.slot {
                self.positions.insert(assignment.track.clone(), position);
            }
        }
    }

    /// Assigns the section at `position` to a track, with new SSRCs.
    fn bind_section(
        &mut self,
        position: usize,
        track: TrackSid,
        stream: String,
        rng: &mut impl Rng,
    ) {
        self.positions.insert(track.clone(), position);
        self.sections[position].slot = Slot::Bound(Assignment {
            track,
            stream,
            ssrc: self.fresh_ssrc(rng),
            rtx_ssrc: self.fresh_ssrc(rng),
            is_negotiated: false,
        });
    }

    fn is_assigned(&self, track: &TrackSid) -> bool {
        self.position_of(track).is_some()
    }

    fn is_draining(&self) -> bool {
        self.sections
            .iter()
            .any(|section| matches!(section.slot, Slot::Draining))
    }

    /// Assigns free media sections to pending subscriptions. Unused sections come first, then those
    /// that have been free the longest. This order gives the client time to remove a section's
    /// previous track.
    fn assign(&mut self, rng: &mut impl Rng) {
        self.collect_ssrcs();
        if self.positions.len() > 2 * self.sections.len() {
            self.index_sections();
        }
        for track in std::mem::take(&mut self.needs_new_ssrcs) {
            if let Some(position) = self.position_of(&track)
                && let Slot::Bound(assignment) = &self.sections[position].slot
            {
                self.bind_section(position, track, assignment.stream.clone(), rng);
            }
        }
        let mut free = self.free_sections();
        if free.is_empty() {
            return;
        }
        for track in Vec::from_iter(self.pending().map(|sub| sub.track.clone())) {
            let sub = &self.subscriptions[&track];
            let fitting = free.iter().position(|(since, position)| {
                !self.avoids_reuse(*since, sub) && self.sections[*position].can_carry(sub)
            });
            if let Some((_, position)) = fitting.and_then(|at| free.remove(at)) {
                self.bind_section(position, track, sub.stream.clone(), rng);
            }
        }
    }

    /// Returns the `since` and the index of each section that is free for media, in that order.
    fn free_sections(&self) -> VecDeque<(u64, usize)> {
        let all = self.sections.iter().enumerate();
        let mut free = Vec::from_iter(all.filter_map(|(position, section)| match section.slot {
            Slot::Free { since } if section.only_receives(section.media.kind()?) => {
                Some((since, position))
            }
            _ => None,
        }));
        free.sort_unstable();
        free.into()
    }

    /// Returns whether to add a media section instead of reusing a free one. Pion clients need a new
    /// section, because they never restart a stopped receiver. So does a track that shares its stream id.
    fn avoids_reuse(&self, since: u64, sub: &Subscription) -> bool {
        let needs_new = self.quirks.forgets_codecs || sub.shares_stream();
        since > 0
            && needs_new
            && self.role == PeerRole::Subscriber
            && self.sections.len() < self.limits.sections_max
    }

    /// Keeps the client's SSRCs from [`Self::fresh_ssrc`] (RFC 3550 §8.1), and forgets those of ended assignments.
    fn collect_ssrcs(&mut self) {
        self.used_ssrcs.clear();
        self.used_ssrcs.extend(&self.reserved_ssrcs);
        for section in &self.sections {
            if let Slot::Bound(assignment) = &section.slot {
                self.used_ssrcs
                    .extend([assignment.ssrc, assignment.rtx_ssrc]);
            }
            self.used_ssrcs
                .extend(section.receive.iter().flat_map(Receive::ssrcs));
        }
    }

    /// Returns a random SSRC that is not among [`Self::used_ssrcs`], and adds it.
    fn fresh_ssrc(&mut self, rng: &mut impl Rng) -> u32 {
        loop {
            let ssrc = rng.random_range(1..u32::MAX);
            if self.used_ssrcs.insert(ssrc) {
                return ssrc;
            }
        }
    }

    fn mid_to_track(&self) -> BTreeMap<String, TrackSid> {
        let bound = |section: &Section| match &section.slot {
            Slot::Bound(assignment) => Some((section.mid.clone(), assignment.track.clone())),
            Slot::Free { .. } | Slot::Draining => None,
        };
        self.sections.iter().filter_map(bound).collect()
    }
}

impl Subscription {
    /// Takes the track's codecs, if they are known. Returns whether they changed.
    fn set_formats(&mut self, formats: Formats) -> bool {
        let is_changed = formats.primary.is_some() && formats != self.formats;
        if is_changed {
            self.formats = formats;
            self.format = formats.primary;
        }
        is_changed
    }

    /// Returns whether the stream id lacks the track's sid (`sync_streams`). The client then takes
    /// the sid from its receiver's track id, which a reused section does not change.
    fn shares_stream(&self) -> bool {
        let name = self.stream.split_once('|').map(|(_, name)| name);
        name.is_some_and(|name| !name.starts_with("TR_"))
    }
}

impl Section {
    /// Returns whether this section can send the subscribed track.
    fn can_carry(&self, sub: &Subscription) -> bool {
        self.only_receives(sub.kind) && self.has_codec(sub.format)
    }

    /// Returns whether the client uses this section only to receive media of this kind.
    fn only_receives(&self, kind: Kind) -> bool {
        !self.rejected
            && self.media.kind() == Some(kind)
            && self.direction.receives()
            && self.receive.is_none()
    }

    /// Returns whether this media section lists the codec `format`. `None` matches any codec.
    fn has_codec(&self, format: Option<Format>) -> bool {
        match format {
            Some(format) => codec::select(&self.codecs, format).is_some(),
            None => !self.codecs.is_empty(),
        }
    }
}

impl Assignment {
    fn msid(&self) -> Msid {
        Msid {
            stream: self.stream.clone(),
            track: self.track.as_str().to_owned(),
        }
    }

    /// Returns the CNAME, which is the participant part of the stream id.
    fn cname(&self) -> String {
        self.stream.split('|').next().unwrap_or_default().to_owned()
    }
}

/// Extracts the required transport parameters from a client's description.
fn remote(description: &crate::peer::sdp::Description) -> Result<Remote, NegotiationError> {
    let transport = description.bundle_transport();
    Ok(Remote {
        ufrag: transport
            .ufrag
            .ok_or(NegotiationError::Missing("ice-ufrag"))?,
        pwd: transport.pwd.ok_or(NegotiationError::Missing("ice-pwd"))?,
        fingerprint: transport
            .fingerprint
            .ok_or(NegotiationError::Missing("sha-256 fingerprint"))?,
        setup: transport.setup.ok_or(NegotiationError::Missing("setup"))?,
    })
}

#[cfg(test)]
mod tests;
