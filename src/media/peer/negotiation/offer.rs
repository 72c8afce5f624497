//! Creates SDP offers and applies the client's answers, on the subscriber connection of dual peer
//! connection mode.

use std::time::Instant;

use flotilla_model::track::Kind;
use rand::Rng;

use super::{
    ANSWER_TIMEOUT, DEBOUNCE, Local, LocalDescription, Negotiation, NegotiationError, Section,
    Slot, remote,
};
use crate::id::PeerRole;
use crate::index::IdSet;
use crate::peer::sdp::{self, Direction, Media, Parsed, Setup, codec, extension};

/// An offer that the client has not answered.
#[derive(Debug)]
pub(super) struct Outstanding {
    id: u32,
    pub(super) until: Instant,
}

/// Creates the SDP section for data channels, which comes first in the engine's offers.
pub(super) fn data_section() -> Section {
    Section {
        mid: "0".to_owned(),
        media: Media::Application,
        protocol: "UDP/DTLS/SCTP".to_owned(),
        first_format: "webrtc-datachannel".to_owned(),
        rejected: false,
        direction: Direction::SendRecv,
        codecs: Vec::new(),
        extensions: Vec::new(),
        receive: None,
        slot: Slot::Free { since: 0 },
    }
}

fn media_section(mid: String, kind: Kind) -> Section {
    Section {
        mid,
        media: kind.into(),
        protocol: "UDP/TLS/RTP/SAVPF".to_owned(),
        first_format: "0".to_owned(),
        rejected: false,
        direction: Direction::RecvOnly,
        codecs: codec::offer(kind),
        extensions: extension::offer(kind),
        receive: None,
        slot: Slot::Free { since: 0 },
    }
}

impl Negotiation {
    /// Writes the offer for [`super::Due::Offer`]. Returns its id and its description.
    pub fn write_offer(
        &mut self,
        now: Instant,
        local: &Local<'_>,
        rng: &mut impl Rng,
    ) -> (u32, LocalDescription) {
        self.assign(rng);
        self.add_sections();
        self.assign(rng);
        self.version += 1;
        self.negotiate_at = None;
        // Delay the next offer only if this offer contains media. Otherwise the initial data-only
        // offer would delay the first tracks.
        if self.sections.iter().any(|s| s.media.kind().is_some()) {
            self.pace.record(now, self.subscriptions.len());
        }
        let id = self.next_offer;
        // Skip 0, which clients treat as an absent id.
        self.next_offer = self.next_offer.checked_add(1).unwrap_or(1);
        self.outstanding = Some(Outstanding {
            id,
            until: now + ANSWER_TIMEOUT,
        });
        (id, self.describe(local, Setup::ActPass))
    }

    /// Adds an SDP media section for each subscription that lacks one, up to `sections_max`.
    fn add_sections(&mut self) {
        let kinds: Vec<Kind> = self.pending().map(|sub| sub.kind).collect();
        if kinds.is_empty() {
            return;
        }
        // A previous home or its client may have chosen any mid.
        let sections = self.sections.iter();
        let taken: IdSet<usize> = sections.filter_map(|one| one.mid.parse().ok()).collect();
        let mids = (self.sections.len()..).filter(|mid| !taken.contains(mid));
        for (kind, mid) in kinds.into_iter().zip(mids) {
            if self.sections.len() < self.limits.sections_max {
                let mid = mid.to_string();
                let mut section = media_section(mid, kind);
                self.limits.formats.restrict(&mut section.codecs);
                if self.quirks.no_red {
                    section.remove_red();
                }
                self.sections.push(section);
            }
        }
    }

    /// Applies the client's answer. An `id` of 0 matches any outstanding offer.
    ///
    /// # Errors
    /// The answer is malformed or does not match the offer, which then stays outstanding.
    pub fn handle_answer(
        &mut self,
        now: Instant,
        id: u32,
        sdp: impl Into<Parsed>,
    ) -> Result<(), NegotiationError> {
        if self.role != PeerRole::Subscriber {
            return Err(NegotiationError::WrongDirection("answer"));
        }
        match &self.outstanding {
            Some(offer) if id == offer.id || id == 0 => {}
            _ => return Err(NegotiationError::NotOutstanding(id)),
        }
        let description = sdp.into().into_description()?;
        if description.sections.len() != self.sections.len() {
            return Err(NegotiationError::SectionCount {
                expected: self.sections.len(),
                found: description.sections.len(),
            });
        }
        for (index, ours) in self.sections.iter().enumerate() {
            let theirs = description.section(&ours.mid, index);
            if theirs.is_none_or(|theirs| theirs.media != ours.media) {
                return Err(NegotiationError::SectionChanged(index));
            }
        }
        let remote = remote(&description)?;
        if remote.setup == Setup::ActPass {
            return Err(NegotiationError::Role);
        }
        let known = self.remote.as_ref();
        if known.is_some_and(|known| known.fingerprint != remote.fingerprint) {
            return Err(NegotiationError::Certificate);
        }
        self.remote = Some(remote);
        self.outstanding = None;
        for index in 0..self.sections.len() {
            let section = &self.sections[index];
            if let Some(theirs) = description.section(&section.mid, index) {
                self.apply_answered_section(now, index, theirs);
            }
        }
        self.record_missing_codecs();
        self.check_codecs(now);
        if self.pending().next().is_some() {
            self.schedule_negotiation(now);
        }
        Ok(())
    }

    pub(super) fn apply_answered_section(
        &mut self,
        now: Instant,
        index: usize,
        theirs: &sdp::Section,
    ) {
        let section = &mut self.sections[index];
        let Some(kind) = section.media.kind() else {
            section.rejected = section.rejected || theirs.is_rejected();
            return;
        };
        let agreed = codec::accept(theirs, kind);
        if !agreed.is_empty() {
            section.codecs = agreed;
            let extensions = extension::accept(theirs, kind);
            section
                .extensions
                .retain(|extension| extensions.contains(extension));
        }
        section.rejected = section.rejected || theirs.is_rejected();
        let receives = !section.rejected && theirs.direction.receives();
        match &mut section.slot {
            Slot::Bound(assignment) if receives => assignment.is_negotiated = true,
            Slot::Bound(assignment) => {
                let track = assignment.track.clone();
                section.slot = Slot::Free {
                    since: self.version,
                };
                if section.rejected {
                    // The client supports none of the offered codecs.
                    self.reject_unsupported(now, &track);
                } else if let Some(sub) = self.subscriptions.get_mut(&track) {
                    sub.refused = true;
                }
            }
            Slot::Draining => {
                // Free the section only if the answer deactivates it. If the client unsubscribed
                // after the offer was sent, the section stays active until the next offer.
                if theirs.direction == Direction::Inactive || section.rejected {
                    section.slot = Slot::Free {
                        since: self.version,
                    };
                }
            }
            Slot::Free { .. } => {}
        }
    }

    /// Returns whether an offer has been sent.
    pub fn has_offered(&self) -> bool {
        self.outstanding.is_some() || self.remote.is_some()
    }

    /// Discards any outstanding offer and schedules a new one, for an ICE restart after a resume.
    pub fn restart(&mut self, now: Instant) {
        if self.role == PeerRole::Subscriber {
            self.outstanding = None;
            self.awaiting_resume = false;
            self.pace.is_urgent = true;
            // An offer needs at least one section.
            if !self.sections.is_empty() {
                self.negotiate_at = Some(now + DEBOUNCE);
            }
        }
    }
}
