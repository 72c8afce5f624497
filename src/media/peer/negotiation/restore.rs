//! Restores a peer connection's SDP media sections after a takeover, from the last offer and
//! answer.
//!
//! The `a=msid` lines show which track the previous home sent in each section. A section stays
//! reserved for that track, and is released if the client does not subscribe again. Published
//! tracks get their mids and SSRCs from the replicated state (`publish.rs`). The SDP is untrusted,
//! but can only affect the client's own connection.
//!
//! Negotiation is suspended until the client's next offer, or until [`Negotiation::restart`] on a
//! subscriber peer connection.

use std::time::{Duration, Instant};

use flotilla_model::id::TrackSid;
use flotilla_model::track::Kind;
use rand::Rng;

use super::{Limits, Negotiation, NegotiationError, Section, Slot, remote};
use crate::id::PeerRole;
use crate::peer::dtls::Fingerprint;
use crate::peer::sdp::{self, Description, Direction, Media, Msid, Parsed, codec, extension};
use crate::peer::snapshot::SentStream;

/// Time allowed for resubscribing after a takeover. Until it elapses, each media section stays
/// reserved for the track that it carried before.
const RESUBSCRIBE_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns the server's certificate fingerprint from an offer/answer pair.
#[must_use]
pub fn server_fingerprint(role: PeerRole, offer: &Parsed, answer: &Parsed) -> Option<Fingerprint> {
    let ours = match role {
        PeerRole::Subscriber => offer,
        PeerRole::Single | PeerRole::Publisher => answer,
    };
    ours.description().ok()?.bundle_transport().fingerprint
}

impl Negotiation {
    /// Restores a negotiation from its last offer and answer. `used` lists SSRCs that must not be
    /// reused.
    ///
    /// # Errors
    /// The descriptions are malformed or do not match each other.
    pub fn restore(
        now: Instant,
        role: PeerRole,
        limits: Limits,
        descriptions: Option<(Parsed, Parsed)>,
        used: &[u32],
        rng: &mut impl Rng,
    ) -> Result<Self, NegotiationError> {
        let mut this = Self::new(now, role, limits, rng);
        this.reserved_ssrcs = used.to_vec();
        this.collect_ssrcs();
        this.awaiting_resume = true;
        // This node does not know how many media sections the previous home asked the client to
        // add. Accept any number up to the limit.
        this.requested_sections_max = limits.sections_max;
        this.negotiate_at = None;
        if let Some((offer, answer)) = descriptions {
            this.restore_sctp_init(&answer);
            match role {
                // A publisher connection needs no restoring: it has no subscriptions, and the
                // client's next offer contains all state.
                PeerRole::Publisher => {}
                PeerRole::Subscriber => this.restore_offered(now, offer, answer, rng)?,
                PeerRole::Single => this.restore_answered(now, offer, answer, rng)?,
            }
            this.version = 1;
            this.resubscribe_deadline = Some(now + RESUBSCRIBE_TIMEOUT);
        }
        Ok(this)
    }

    /// Restores a negotiation without involving the client. `streams` keep their SSRCs and can be
    /// sent immediately.
    ///
    /// # Errors
    /// The descriptions are malformed or do not match each other.
    pub fn restore_with_ssrcs(
        now: Instant,
        role: PeerRole,
        limits: Limits,
        (offer, answer): (Parsed, Parsed),
        (used, streams): (&[u32], &[SentStream]),
        rng: &mut impl Rng,
    ) -> Result<Self, NegotiationError> {
        let from_client = if role == PeerRole::Subscriber {
            &answer
        } else {
            &offer
        };
        let remote = remote(from_client.description()?)?;
        let mut this = if role == PeerRole::Publisher {
            let mut this = Self::restore(now, role, limits, None, used, rng)?;
            this.restore_sctp_init(&answer);
            this.restore_answered(now, offer, answer, rng)?;
            this.version = 1;
            this
        } else {
            Self::restore(now, role, limits, Some((offer, answer)), used, rng)?
        };
        this.remote = Some(remote);
        for stream in streams {
            if let Some(position) = this.position_of(&stream.track)
                && let Slot::Bound(assignment) = &mut this.sections[position].slot
            {
                assignment.ssrc = stream.ssrc;
                assignment.rtx_ssrc = stream.repair_ssrc;
                assignment.is_negotiated = true;
            }
        }

        Ok(this)
    }

    fn restore_sctp_init(&mut self, answer: &Parsed) {
        if self.role != PeerRole::Subscriber
            && let Ok(answer) = answer.description()
        {
            self.sctp_init = answer.sctp_init().map(str::to_owned);
        }
    }

    /// Suspends negotiation until the client resumes.
    pub fn pause(&mut self) {
        self.awaiting_resume = true;
        self.outstanding = None;
    }

    /// Ends the suspension without an ICE restart. Negotiates only if the client lacks something.
    pub fn unpause(&mut self, now: Instant) {
        self.awaiting_resume = false;
        let unsent = self
            .sections
            .iter()
            .filter_map(|section| match &section.slot {
                Slot::Bound(one) if !one.is_negotiated => Some(one.track.clone()),
                _ => None,
            });
        for track in unsent.collect::<Vec<_>>() {
            self.renew_ssrcs(now, &track);
        }
    }

    /// Keeps the restored media sections reserved for a short time, in which the session subscribes again.
    pub fn expect_subscriptions(&mut self, now: Instant) {
        self.resubscribe_deadline = Some(now + RESUBSCRIBE_TIMEOUT);
    }

    /// Appends the media sections of a previous home's `offer` that its checkpoint lacked, and offers again.
    /// The client cannot answer an offer without them, so this does nothing once it has answered.
    pub fn add_missed_sections(&mut self, now: Instant, offer: Parsed, rng: &mut impl Rng) {
        let Ok(offer) = offer.into_description() else {
            return;
        };
        let known = self.sections.len();
        let is_extension = offer.sections.len() > known
            && self
                .sections
                .iter()
                .zip(&offer.sections)
                .all(|(ours, theirs)| ours.mid == theirs.mid);
        let is_unanswered = self.outstanding.is_some() || self.negotiate_at.is_some();
        if self.role != PeerRole::Subscriber
            || !is_extension
            || !is_unanswered
            || self.check_sections(&offer).is_err()
        {
            return;
        }
        self.collect_ssrcs();
        for (index, ours) in offer.sections.into_iter().enumerate().skip(known) {
            self.restore_offered_section(index, ours, rng);
        }
        self.expect_subscriptions(now);
        self.restart(now);
    }

    fn restore_offered_section(&mut self, index: usize, ours: sdp::Section, rng: &mut impl Rng) {
        let msid = if ours.direction.sends() {
            ours.msid.clone()
        } else {
            None
        };
        self.sections.push(offered_section(ours));
        self.restore_assignment(index, msid, rng);
    }

    /// Returns the subscribed tracks that have an SDP media section, with their msid stream ids.
    pub fn assigned(&self) -> impl Iterator<Item = (&TrackSid, &str)> {
        self.sections
            .iter()
            .filter_map(|section| match &section.slot {
                Slot::Bound(assignment) => Some((&assignment.track, assignment.stream.as_str())),
                Slot::Free { .. } | Slot::Draining => None,
            })
    }

    /// Restores a subscriber peer connection from the previous home's SDP offer. The answer may
    /// lack the last media sections, if the client had not answered that offer yet.
    fn restore_offered(
        &mut self,
        now: Instant,
        offer: Parsed,
        answer: Parsed,
        rng: &mut impl Rng,
    ) -> Result<(), NegotiationError> {
        let offer = offer.into_description()?;
        let answer = answer.into_description()?;
        self.check_sections(&offer)?;
        if answer.sections.len() > offer.sections.len() {
            return Err(NegotiationError::SectionCount {
                expected: answer.sections.len(),
                found: offer.sections.len(),
            });
        }
        check_answer(&offer, &answer)?;
        self.sections.clear();
        for (index, ours) in offer.sections.into_iter().enumerate() {
            let theirs = answer.section(&ours.mid, index);
            self.restore_offered_section(index, ours, rng);
            if let Some(theirs) = theirs {
                self.apply_answered_section(now, index, theirs);
            }
            // Do not send on this media section until its new SSRC is signaled to the client.
            if let Slot::Bound(assignment) = &mut self.sections[index].slot {
                assignment.is_negotiated = false;
            }
        }
        Ok(())
    }

    /// Restores a connection where the client is the SDP offerer. Applies the client's last offer
    /// again.
    fn restore_answered(
        &mut self,
        now: Instant,
        offer: Parsed,
        answer: Parsed,
        rng: &mut impl Rng,
    ) -> Result<(), NegotiationError> {
        let offer = self.read_offer(offer)?.into_description();
        let answer = answer.into_description()?;
        self.check_sections(&offer)?;
        if answer.sections.len() != offer.sections.len() {
            return Err(NegotiationError::SectionCount {
                expected: offer.sections.len(),
                found: answer.sections.len(),
            });
        }
        check_answer(&offer, &answer)?;
        self.apply_offer(now, offer);
        self.collect_ssrcs();
        for index in 0..self.sections.len() {
            let ours = answer.section(&self.sections[index].mid, index);
            if let Some(ours) = ours {
                self.restore_codecs(index, ours);
            }
            let msid = ours.filter(|ours| ours.direction.sends());
            self.restore_assignment(index, msid.and_then(|ours| ours.msid.clone()), rng);
        }
        Ok(())
    }

    fn check_sections(&self, description: &Description) -> Result<(), NegotiationError> {
        let sections = &description.sections;
        if sections.is_empty() {
            return Err(NegotiationError::Empty);
        }
        if sections.len() > self.limits.sections_max {
            return Err(NegotiationError::TooManySections(self.limits.sections_max));
        }
        Ok(())
    }

    /// Restores the track that the previous home sent on a media section. The track gets new SSRCs.
    fn restore_assignment(&mut self, index: usize, msid: Option<Msid>, rng: &mut impl Rng) {
        let Some(msid) = msid.filter(|msid| !msid.track.is_empty()) else {
            return;
        };
        let track = TrackSid::from(msid.track.as_str());
        let section = &self.sections[index];
        let fits = section
            .media
            .kind()
            .is_some_and(|kind| section.only_receives(kind));
        if fits && !self.is_assigned(&track) {
            self.bind_section(index, track, msid.stream, rng);
        }
    }

    /// Returns the kind (audio or video) of the media section that carried `track` before the
    /// takeover. This allows subscribing before the track's metadata arrives.
    #[must_use]
    pub fn restored_kind(&self, track: &TrackSid) -> Option<Kind> {
        self.resubscribe_deadline?;
        self.sections[self.position_of(track)?].media.kind()
    }

    /// After a takeover, frees the media sections of tracks that were not resubscribed by
    /// `resubscribe_deadline`.
    pub(super) fn release_unsubscribed(&mut self, now: Instant) {
        if self.resubscribe_deadline.is_none_or(|at| now < at) {
            return;
        }
        self.resubscribe_deadline = None;
        let subscriptions = &self.subscriptions;
        let mut is_released = false;
        for section in &mut self.sections {
            if let Slot::Bound(assignment) = &section.slot
                && !subscriptions.contains_key(&assignment.track)
            {
                section.slot = Slot::Draining;
                is_released = true;
            }
        }
        if is_released {
            self.schedule_negotiation(now);
        }
    }
}

/// Checks that each answered section matches an offered section in mid and media type.
fn check_answer(offer: &Description, answer: &Description) -> Result<(), NegotiationError> {
    for (index, answered) in answer.sections.iter().enumerate() {
        let offered = offer.section(&answered.mid, index);
        // An offer that was never answered may have recycled a stopped section.
        if !answered.is_rejected() && offered.is_none_or(|offered| offered.media != answered.media)
        {
            return Err(NegotiationError::SectionChanged(index));
        }
    }
    Ok(())
}

/// Builds the negotiation state of a media section from the previous home's SDP offer.
fn offered_section(ours: sdp::Section) -> Section {
    let kind = ours.media.kind();
    let codecs = kind
        .map(|kind| codec::accept(&ours, kind))
        .unwrap_or_default();
    let extensions = kind
        .map(|kind| extension::accept(&ours, kind))
        .unwrap_or_default();
    let is_usable = match kind {
        Some(_) => !codecs.is_empty(),
        None => ours.media == Media::Application,
    };
    Section {
        rejected: ours.is_rejected() || !is_usable,
        mid: ours.mid,
        direction: if kind.is_some() {
            Direction::RecvOnly
        } else {
            Direction::SendRecv
        },
        media: ours.media,
        protocol: ours.protocol,
        first_format: ours
            .formats
            .first()
            .cloned()
            .unwrap_or_else(|| "0".to_owned()),
        codecs,
        extensions,
        receive: None,
        // Mark the section as previously used, because it may have carried a track before the
        // takeover. `since: 0` means never used.
        slot: Slot::Free { since: 1 },
    }
}
