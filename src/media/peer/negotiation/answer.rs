//! Answers a client's SDP offers, on a publisher peer connection or in single peer connection mode.

use std::collections::BTreeSet;
use std::time::Instant;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use flotilla_model::media::OfferedSection;
use flotilla_model::track::Kind;
use rand::Rng;

use super::pace::FEW_TRACKS;
use super::publish::Receive;
use super::{
    Due, Local, LocalDescription, Negotiation, NegotiationError, Remote, SECTIONS_TIMEOUT, Section,
    SectionRequest, Slot, offer, remote,
};
use crate::id::PeerRole;
use crate::peer::sdp::codec::Format;
use crate::peer::sdp::extension::Extension;
use crate::peer::sdp::write::{Body, MediaBody, Outgoing, OutgoingSection, Source, write};
use crate::peer::sdp::{
    self, Description, Direction, LIVE_SECTIONS_MAX, Media, Parsed, Setup, codec, extension,
};

/// The transport protocols of media and data sections that an answerer must accept (RFC 8829
/// §5.1.3). All of them mean DTLS-SRTP or SCTP over DTLS.
const MEDIA_PROTOCOLS: [&str; 10] = [
    "UDP/TLS/RTP/SAVPF",
    "UDP/TLS/RTP/SAVP",
    "TCP/TLS/RTP/SAVPF",
    "TCP/TLS/RTP/SAVP",
    "TCP/DTLS/RTP/SAVPF",
    "TCP/DTLS/RTP/SAVP",
    "RTP/SAVPF",
    "RTP/SAVP",
    "RTP/AVPF",
    "RTP/AVP",
];
const DATA_PROTOCOLS: [&str; 3] = ["UDP/DTLS/SCTP", "TCP/DTLS/SCTP", "DTLS/SCTP"];
/// Maximum number of extra media sections in a client's offer. A section is extra if the engine did
/// not request it and no track needs it. Clients start with a few.
const SECTIONS_SPARE: usize = 64;
/// Maximum number of simulcast layers per track.
const LAYERS_MAX: usize = 3;

/// Whether the client sends or receives on an offered section.
fn is_live(section: &sdp::Section) -> bool {
    !section.is_rejected() && section.direction != Direction::Inactive
}

/// A validated offer from the client.
#[derive(Debug)]
pub struct Offer {
    description: Description,
    remote: Remote,
    /// Whether the offer restarts ICE, in which case the answer must carry new credentials.
    pub restarts_ice: bool,
}

impl Offer {
    /// Returns the client's transport parameters.
    pub fn remote(&self) -> &Remote {
        &self.remote
    }

    /// Returns the client's SCTP INIT chunk, if it offers SNAP in valid base64.
    #[must_use]
    pub fn sctp_init(&self) -> Option<Vec<u8>> {
        BASE64_STANDARD.decode(self.description.sctp_init()?).ok()
    }

    /// Returns the audio and video sections that send or receive.
    #[must_use]
    pub fn sections(&self) -> Vec<OfferedSection> {
        let summary = |section: &sdp::Section| {
            let kind = section.media.kind()?;
            if !is_live(section) {
                return None;
            }
            let mut codecs = codec::accept(section, kind);
            codecs.retain(|_| MEDIA_PROTOCOLS.contains(&section.protocol.as_str()));
            let opus = codec::select(&codecs, Format::Opus);
            // FFmpeg always sends stereo, and declares neither that nor a header extension.
            let is_stereo = opus.is_some_and(|opus| {
                let declared = codec::parameter(&opus.fmtp, "sprop-stereo");
                declared.map_or(section.extensions.is_empty(), |value| value == "1")
            });
            Some(OfferedSection {
                kind,
                sends: section.direction.sends(),
                mime_types: codecs.iter().map(|codec| codec.format.mime()).collect(),
                track_id: section
                    .msid
                    .clone()
                    .map_or(String::new(), |msid| msid.track),
                rids: section.rids.clone(),
                is_stereo,
            })
        };
        self.description
            .sections
            .iter()
            .filter_map(summary)
            .collect()
    }

    pub(super) fn into_description(self) -> Description {
        self.description
    }
}

impl Negotiation {
    /// Validates an offer without changing any state.
    ///
    /// # Errors
    /// The offer is malformed, exceeds a limit or conflicts with the negotiated state.
    pub fn read_offer(&self, sdp: impl Into<Parsed>) -> Result<Offer, NegotiationError> {
        if self.role == PeerRole::Subscriber {
            return Err(NegotiationError::WrongDirection("offer"));
        }
        let description = sdp.into().into_description()?;
        if description.sections.is_empty() {
            return Err(NegotiationError::Empty);
        }
        let needed = self.requested_sections_max.max(self.sections.len()) + self.published.len();
        let sections_max = self.limits.sections_max.min(needed + SECTIONS_SPARE);
        if description.sections.len() > sections_max {
            return Err(NegotiationError::TooManySections(sections_max));
        }
        let live = description.sections.iter().filter(|one| is_live(one));
        if live.count() > LIVE_SECTIONS_MAX {
            return Err(NegotiationError::TooManyLiveSections(LIVE_SECTIONS_MAX));
        }
        if description.sections.len() < self.sections.len() {
            return Err(NegotiationError::SectionCount {
                expected: self.sections.len(),
                found: description.sections.len(),
            });
        }
        let bundle: BTreeSet<_> = description.bundle.iter().collect();
        for section in description
            .sections
            .iter()
            .filter(|section| !section.is_rejected())
        {
            if !bundle.contains(&section.mid) {
                return Err(NegotiationError::NotBundled(section.mid.clone()));
            }
            if section.media.kind().is_some() && !section.rtcp_mux {
                return Err(NegotiationError::NotMultiplexed(section.mid.clone()));
            }
        }
        for (index, old) in self.sections.iter().enumerate() {
            let new = description.section(&old.mid, index);
            // A stopped section may be recycled for any media kind (RFC 8829 §5.2.2).
            if !old.rejected && new.is_none_or(|new| new.media != old.media) {
                return Err(NegotiationError::SectionChanged(index));
            }
        }
        let remote = remote(&description)?;
        let known = self.remote.as_ref();
        if known.is_some_and(|known| known.fingerprint != remote.fingerprint) {
            return Err(NegotiationError::Certificate);
        }
        let restarts_ice = known.is_some_and(|known| known.ufrag != remote.ufrag);
        Ok(Offer {
            description,
            remote,
            restarts_ice,
        })
    }

    /// Sets the node's SCTP INIT chunk for all answers.
    pub fn set_sctp_init(&mut self, chunk: &[u8]) {
        self.sctp_init = Some(BASE64_STANDARD.encode(chunk));
    }

    /// Applies an SDP offer and returns the answer. Assigns free media sections to pending
    /// subscriptions.
    pub fn answer(
        &mut self,
        now: Instant,
        offer: Offer,
        local: &Local<'_>,
        rng: &mut impl Rng,
    ) -> LocalDescription {
        let is_first = self.version == 0 && !self.awaiting_resume;
        self.apply_offer(now, offer.description);
        self.remote = Some(offer.remote);
        self.bind(now);
        self.choose_codecs();
        self.check_codecs(now);
        self.awaiting_resume = false;
        if self.role == PeerRole::Single {
            self.assign(rng);
        }
        if self.quirks.needs_dependency_descriptor {
            self.add_dependency_descriptor();
        }
        if self.quirks.needs_short_descriptions && is_first {
            self.reject_spare_video();
        }
        self.version += 1;
        let written = self.describe(local, local.setup);
        self.commit_slots();
        self.fulfil_request();
        // Schedule another negotiation for subscription changes that this answer did not cover.
        if self.role == PeerRole::Single && (self.pending().next().is_some() || self.is_draining())
        {
            self.schedule_negotiation(now);
        }
        written
    }

    /// Rejects the video sections without a track, so that descriptions fit into TCP's initial window
    /// (RFC 6928). A later track needs a new offer anyway, which then adds its section.
    fn reject_spare_video(&mut self) {
        for section in &mut self.sections {
            section.rejected |= section.only_receives(Kind::Video)
                && matches!(section.slot, Slot::Free { .. })
                && Some(&section.mid) != self.bundle_tag.as_ref();
        }
    }

    /// Adds the dependency descriptor to the sections that carry AV1 to the client, although the
    /// offer lacks it. That is outside RFC 8285.
    fn add_dependency_descriptor(&mut self) {
        // A bundle has one id per extension. Chromium's offers leave only the two-byte ids free.
        const ID: u8 = 200;
        for index in 0..self.sections.len() {
            let subscription = self.subscription_on(&self.sections[index]);
            let is_av1 = subscription.is_some_and(|sub| sub.format == Some(Format::Av1));
            let extensions = &mut self.sections[index].extensions;
            let has_it = (extensions.iter()).any(|(one, _)| *one == Extension::Dependencies);
            if is_av1 && self.allows_mixed && !has_it {
                extensions.push((Extension::Dependencies, ID));
            }
        }
    }

    /// Updates all media sections from the client's SDP offer.
    pub(super) fn apply_offer(&mut self, now: Instant, description: Description) {
        self.allows_mixed = description.allows_mixed;
        self.bundle_tag = description.bundle.first().cloned();
        self.reorder_sections(&description);
        let mut has_data = false;
        for (index, section) in description.sections.into_iter().enumerate() {
            let accepts_data = !has_data;
            has_data |= section.media == Media::Application && !section.is_rejected();
            self.apply_offered_section(now, index, section, accepts_data);
        }
    }

    /// Reorders the sections by mid to match the offer. Drops stopped sections that the offer
    /// omits.
    fn reorder_sections(&mut self, description: &Description) {
        let is_placed = |(index, section): (usize, &Section)| {
            let offered = description.section(&section.mid, index);
            let there = description.sections.get(index);
            offered.is_none_or(|offered| there.is_some_and(|there| there.mid == offered.mid))
        };
        if self.sections.iter().enumerate().all(is_placed) {
            return;
        }
        let mut known = std::mem::take(&mut self.sections);
        for offered in &description.sections {
            let at = known.iter().position(|section| section.mid == offered.mid);
            // Insert a placeholder for a newly offered media section. Its empty mid marks it as not
            // negotiated yet.
            let new = || Section {
                mid: String::new(),
                ..offer::data_section()
            };
            self.sections
                .push(at.map_or_else(new, |at| known.swap_remove(at)));
        }
        self.index_sections();
    }

    /// Updates one media section from the client's SDP offer.
    fn apply_offered_section(
        &mut self,
        now: Instant,
        index: usize,
        offered: sdp::Section,
        accepts_data: bool,
    ) {
        let kind = offered.media.kind();
        let is_supported = match kind {
            Some(_) => MEDIA_PROTOCOLS.contains(&offered.protocol.as_str()),
            None => {
                accepts_data
                    && offered.media == Media::Application
                    && DATA_PROTOCOLS.contains(&offered.protocol.as_str())
            }
        };
        let mut codecs = kind
            .map(|kind| codec::accept(&offered, kind))
            .unwrap_or_default();
        // SDKs offer spare receiving sections of both kinds. One without an enabled codec stays
        // inactive, because rejecting the first section would change the BUNDLE transport.
        let mut enabled = codecs.clone();
        self.limits.formats.restrict(&mut enabled);
        if offered.direction.sends() || !enabled.is_empty() {
            codecs = enabled;
        }
        if offered.direction.sends() {
            codecs.retain(|codec| self.quirks.may_publish(codec.format.mime()));
        }
        let extensions = kind
            .map(|kind| extension::accept(&offered, kind))
            .unwrap_or_default();
        let rejected =
            offered.is_rejected() || !is_supported || (kind.is_some() && codecs.is_empty());
        let mut section = Section {
            mid: offered.mid,
            media: offered.media,
            protocol: offered.protocol,
            first_format: offered
                .formats
                .first()
                .cloned()
                .unwrap_or_else(|| "0".to_owned()),
            rejected,
            direction: offered.direction,
            codecs,
            extensions,
            receive: None,
            slot: Slot::Free { since: 0 },
        };
        let old = self
            .sections
            .get_mut(index)
            .filter(|old| old.mid == section.mid);
        if !rejected && kind.is_some() && offered.direction.sends() {
            let mut rids = offered.rids;
            // OBS refuses to stream unless the answer lists all its layers.
            if !self.quirks.has_no_signalling {
                rids.truncate(LAYERS_MAX);
            }
            let codecs = section.codecs.clone();
            let mut receive = Receive::new(now, offered.msid, rids, offered.ssrcs, codecs);
            if let Some(known) = old.as_ref().and_then(|old| old.receive.as_ref()) {
                receive.inherit(known);
            }
            section.receive = Some(receive);
        }
        if self.quirks.no_red {
            section.remove_red();
        }
        if let Some(old) = old
            && !rejected
        {
            let was = std::mem::replace(&mut old.slot, Slot::Free { since: 0 });
            section.slot = match was {
                // The client no longer receives on this section. Free it, so that the track moves
                // to another section.
                Slot::Bound(_) if !section.direction.receives() || section.receive.is_some() => {
                    Slot::Free {
                        since: self.version,
                    }
                }
                was => was,
            };
        }
        match self.sections.get_mut(index) {
            Some(old) => *old = section,
            None => self.sections.push(section),
        }
    }

    /// Writes the local SDP offer or answer for the current media sections.
    pub(super) fn describe(&self, local: &Local<'_>, setup: Setup) -> LocalDescription {
        let sections = self
            .sections
            .iter()
            .map(|section| self.describe_section(section, local));
        let (_, bundle_tag) = self.transport_section().unwrap_or_default();
        let sdp = write(&Outgoing {
            bundle_tag: &bundle_tag,
            session: self.session,
            version: self.version,
            ufrag: local.ufrag,
            pwd: local.pwd,
            fingerprint: local.fingerprint,
            setup,
            allows_mixed: self.allows_mixed,
            candidates: local.candidates,
            sections: sections.collect(),
        });
        LocalDescription {
            sdp,
            mid_to_track: self.mid_to_track(),
        }
    }

    fn describe_section(&self, section: &Section, local: &Local<'_>) -> OutgoingSection {
        let body = if section.rejected {
            Body::Rejected {
                media: section.media.clone(),
                protocol: section.protocol.clone(),
                format: section.first_format.clone(),
            }
        } else if section.media == Media::Application {
            Body::Data {
                port: local.sctp_port,
                message_bytes_max: local.message_bytes_max,
                init: self.sctp_init.clone(),
            }
        } else {
            Body::Media(Box::new(self.media_body(section)))
        };
        OutgoingSection {
            mid: section.mid.clone(),
            body,
        }
    }

    /// Builds the SDP content of an audio or video section.
    fn media_body(&self, section: &Section) -> MediaBody {
        let assignment = match &section.slot {
            Slot::Bound(assignment) => Some(assignment),
            Slot::Free { .. } | Slot::Draining => None,
        };
        let sent = assignment.and_then(|a| self.subscriptions.get(&a.track));
        let source = assignment.map(|assignment| Source {
            msid: assignment.msid(),
            ssrc: assignment.ssrc,
            repair: section
                .codecs
                .iter()
                .any(|codec| codec.rtx_pt.is_some())
                .then_some(assignment.rtx_ssrc),
            cname: assignment.cname(),
        });
        MediaBody {
            media: section.media.clone(),
            protocol: section.protocol.clone(),
            direction: Direction::new(source.is_some(), section.receive.is_some()),
            codecs: section.written_codecs(sent),
            extensions: section.extensions.clone(),
            rids: section
                .receive
                .as_ref()
                .map(|r| r.rids.clone())
                .unwrap_or_default(),
            source,
        }
    }

    /// Updates the media sections after an SDP answer. Sections with a track start sending.
    /// Sections whose track was unsubscribed become free.
    fn commit_slots(&mut self) {
        for section in &mut self.sections {
            match &mut section.slot {
                Slot::Bound(assignment) => assignment.is_negotiated = true,
                Slot::Draining => {
                    section.slot = Slot::Free {
                        since: self.version,
                    }
                }
                Slot::Free { .. } => {}
            }
        }
    }

    /// Clears the pending request for more media sections if the client has now offered enough.
    fn fulfil_request(&mut self) {
        self.unoffered = [0; 2];
        let audio = self.count_receiving_sections(Kind::Audio);
        let video = self.count_receiving_sections(Kind::Video);
        if self
            .requested
            .as_ref()
            .is_some_and(|request| audio >= request.audio_total && video >= request.video_total)
        {
            self.requested = None;
        }
    }

    /// Counts the sections on which the client receives this media kind.
    fn count_receiving_sections(&self, kind: Kind) -> usize {
        self.sections
            .iter()
            .filter(|section| section.only_receives(kind))
            .count()
    }

    /// Returns a request for the client to offer more media sections, in single peer connection
    /// mode. Returns `None` if a request is already pending or no new offer is needed.
    pub(super) fn sections_needed(&mut self, now: Instant) -> Option<Due> {
        if self.sections.is_empty() || self.requested.is_some() {
            return None;
        }
        self.negotiate_at = None;
        let mut missing = [0_usize; 2];
        let mut free = self.free_sections();
        let mut has_claimed = false;
        let mut is_pending = false;
        for sub in self.pending().filter(|sub| self.can_play(sub)) {
            is_pending = true;
            let fits = |(_, position): &(u64, usize)| self.sections[*position].can_carry(sub);
            match free.iter().position(fits).and_then(|at| free.remove(at)) {
                Some(_) => has_claimed = true,
                None => missing[usize::from(sub.kind == Kind::Video)] += 1,
            }
        }
        let is_outdated = self.has_unapplied_preference() || !self.needs_new_ssrcs.is_empty();
        if !is_pending && !self.is_draining() && !is_outdated {
            return None;
        }
        let live = self
            .sections
            .iter()
            .filter(|one| !one.rejected && one.direction != Direction::Inactive);
        let room = self.limits.sections_max.saturating_sub(self.sections.len());
        let room = room.min(LIVE_SECTIONS_MAX.saturating_sub(live.count()));
        let audio = missing[0].min(room);
        let video = missing[1].min(room - audio);
        if audio + video == 0
            && missing[0] + missing[1] > 0
            && !has_claimed
            && !self.is_draining()
            && !is_outdated
        {
            // The section limit is reached, so another offer would not help.
            return None;
        }
        if self.subscriptions.len() > FEW_TRACKS {
            self.pace.record(now, self.subscriptions.len());
        }
        self.requested = Some(SectionRequest {
            audio_total: self.count_receiving_sections(Kind::Audio) + audio,
            video_total: self.count_receiving_sections(Kind::Video) + video,
            until: now + SECTIONS_TIMEOUT,
        });
        let audio = audio.saturating_sub(self.unoffered[0]);
        let video = video.saturating_sub(self.unoffered[1]);
        self.unoffered = [self.unoffered[0] + audio, self.unoffered[1] + video];
        // An offer that crossed a request makes a slow client add its sections twice.
        self.requested_sections_max =
            self.requested_sections_max.max(self.sections.len()) + audio + video;
        let count = |n: usize| u32::try_from(n).unwrap_or(u32::MAX);
        Some(Due::SectionsNeeded {
            audio: count(audio),
            video: count(video),
        })
    }
}
