//! Selects the codec of each published track, and detects codecs that a subscriber lacks.
//!
//! An SDP answer lists one codec per published track, so that the codec cannot change mid-stream.
//! It prefers the codec from `AddTrackRequest`, then the section's previous codec, then the first
//! offered.
//!
//! Some clients stop offering any codec that an answer omits. For these clients, the answer lists
//! the other codecs after the selected one.
//!
//! A subscriber that lacks a track's codec gets its backup codec. If it lacks both, the subscription
//! is reported as [`super::Due::CodecUnsupported`].

use std::time::Instant;

use flotilla_model::id::TrackSid;
use flotilla_model::media::Quirks;
use flotilla_model::track::{self, Encryption, Kind, Track};

use super::{Negotiation, Section, Slot, Subscription};
use crate::codec::Codec;
use crate::id::PeerRole;
use crate::peer::sdp;
use crate::peer::sdp::codec::{self, Accepted, Format};

/// LiveKit's `maxaveragebitrate` for stereo, in bits per second. Clients may send less.
const STEREO_BITRATE_MAX: &str = "510000";

/// The codec settings that a client requested in `AddTrackRequest`.
#[derive(Clone, PartialEq, Eq, Debug)]
struct CodecPreference {
    /// Lower-case MIME type, or empty for no preference.
    mime: String,
    opus: Option<OpusSettings>,
}

/// Opus encoder settings for a publisher.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct OpusSettings {
    is_stereo: bool,
    /// Whether discontinuous transmission is enabled.
    has_dtx: bool,
}

impl CodecPreference {
    fn of(track: &Track, codec: usize) -> Self {
        let codec = track.codecs.get(codec);
        let mime = codec.map_or_else(String::new, |codec| codec.mime.to_ascii_lowercase());
        if track.kind == Kind::Video {
            return Self { mime, opus: None };
        }
        // The node cannot extract Opus from an end-to-end encrypted RED payload, so such tracks do
        // not use RED.
        let may_be_red = !track.disable_red && track.encryption == Encryption::None;
        let asks_for_red = mime.is_empty()
            || mime == Format::Red.mime()
            || codec.is_some_and(|codec| track::is_red(&codec.fmtp));
        let mime = match (asks_for_red, may_be_red) {
            (true, true) => Format::Red.mime().to_owned(),
            (true, false) => Format::Opus.mime().to_owned(),
            (false, _) => mime,
        };
        let opus = OpusSettings {
            is_stereo: track.stereo,
            has_dtx: !track.disable_dtx,
        };
        Self {
            mime,
            opus: Some(opus),
        }
    }
}

impl Negotiation {
    /// Selects one codec for each media section on which the client publishes. Call for every SDP
    /// answer, after binding published tracks to sections.
    pub(super) fn choose_codecs(&mut self) {
        let codec_preferences = self.codec_preferences();
        for (section, preference) in self.sections.iter_mut().zip(codec_preferences) {
            let Some(receive) = &mut section.receive else {
                continue;
            };
            let offers = |mime: &&str| receive.offered.iter().any(|c| c.format.mime() == *mime);
            let first = receive.offered.first().map(|codec| codec.format.mime());
            let asked = preference
                .as_ref()
                .map(|preference| preference.mime.as_str());
            let opus = (first != Some(Format::Red.mime())).then_some(Format::Opus.mime());
            let candidates = [receive.received, asked, receive.agreed, opus];
            let chosen = candidates.into_iter().flatten().find(offers);
            let Some(mime) = chosen.or(first) else {
                continue;
            };
            section.codecs = codec::narrow(&receive.offered, mime);
            receive.agreed = section.codecs.first().map(|codec| codec.format.mime());
            if self.quirks.forgets_codecs {
                let is_other = |codec: &&Accepted| !section.codecs.contains(codec);
                let others: Vec<_> = receive.offered.iter().filter(is_other).cloned().collect();
                section.codecs.extend(others);
            }
            receive.opus = preference.and_then(|preference| preference.opus);
        }
    }

    /// Returns the requested codec settings for each media section. Sections that have no track yet
    /// are paired with pending tracks of the same kind, oldest track first.
    fn codec_preferences(&self) -> Vec<Option<CodecPreference>> {
        let mut unbound = self.unbound();
        let mut preference = |section: &Section| {
            let receive = section.receive.as_ref()?;
            if let Some(binding) = &receive.binding {
                let publication = self.published.get(&binding.track)?;
                return Some(CodecPreference::of(&publication.track, binding.codec));
            }
            let kind = section.media.kind()?;
            let next = unbound.remove(unbound.iter().position(|one| one.kind == kind)?);
            let publication = self.published.get(&next.track)?;
            Some(CodecPreference::of(&publication.track, next.codec))
        };
        self.sections.iter().map(&mut preference).collect()
    }

    /// Returns whether a published track requests other codec settings than the last SDP answer
    /// chose. This can happen if the track was published after that answer.
    pub(super) fn has_unapplied_preference(&self) -> bool {
        let differs = |(section, preference): (&Section, Option<CodecPreference>)| {
            let Some((receive, preference)) = section.receive.as_ref().zip(preference) else {
                return false;
            };
            let offers = || {
                receive
                    .offered
                    .iter()
                    .any(|c| c.format.mime() == preference.mime)
            };
            receive.binding.is_some()
                && receive.received.is_none()
                && match preference.opus {
                    // For audio, only a change to stereo justifies renegotiation.
                    Some(opus) => opus.is_stereo && receive.opus != preference.opus,
                    None => receive.agreed != Some(preference.mime.as_str()) && offers(),
                }
        };
        self.role == PeerRole::Single
            && self
                .sections
                .iter()
                .zip(self.codec_preferences())
                .any(differs)
    }

    /// Makes `codec` the codec of the media section `mid`, because the client sends it there.
    pub fn learn_codec(&mut self, mid: &str, codec: Codec) {
        let is_received = |one: &Accepted| Codec::from_mime(one.format.mime()) == codec;
        for section in self.sections.iter_mut().filter(|one| one.mid == mid) {
            let found = section.codecs.iter().find(|one| is_received(one));
            if let Some((receive, found)) = section.receive.as_mut().zip(found) {
                receive.received = Some(found.format.mime());
                receive.agreed = receive.received;
                section.codecs.sort_by_key(|one| !is_received(one));
            }
        }
    }

    /// Returns the workarounds that this client needs.
    #[must_use]
    pub const fn quirks(&self) -> Quirks {
        self.quirks
    }

    /// Sets the workarounds that this client needs. They take effect in the next SDP offer or
    /// answer.
    pub fn set_quirks(&mut self, quirks: Quirks) {
        self.quirks = quirks;
        if quirks.no_av1 {
            self.limits.formats = self.limits.formats.without(Format::Av1);
        }
        if quirks.publisher_is_primary && self.role == PeerRole::Subscriber && !self.has_offered() {
            self.sections.clear();
            self.negotiate_at = None;
        }
    }

    /// Restores a section's codecs from the previous home's answer.
    pub(super) fn restore_codecs(&mut self, index: usize, answered: &sdp::Section) {
        let section = &mut self.sections[index];
        let Some(kind) = section.media.kind() else {
            return;
        };
        let Some(receive) = &mut section.receive else {
            let is_agreed = |codec: &Accepted| answered.codecs.iter().any(|c| c.pt == codec.pt);
            section.codecs.retain(is_agreed);
            return;
        };
        let agreed = codec::accept(answered, kind);
        let first = agreed.first().or(receive.offered.first());
        let Some(mime) = first.map(|codec| codec.format.mime()) else {
            return;
        };
        section.codecs = codec::narrow(&receive.offered, mime);
        receive.agreed = Some(mime);
    }

    /// Records a track's codec as unsupported if the client's SDP answer omits it. Some clients
    /// answer with only their first supported codec. That is safe, because offers list the track's
    /// codec first.
    pub(super) fn record_missing_codecs(&mut self) {
        for section in &self.sections {
            let format = self.subscription_on(section).and_then(|sub| sub.format);
            if let Some(format) = format.filter(|format| !section.has_codec(Some(*format)))
                && !self.missing_codecs.contains(&format.mime())
            {
                self.missing_codecs.push(format.mime());
            }
        }
    }

    /// Releases each media section that does not support the codec of its track. Rejects
    /// subscriptions that the client cannot decode. Call this after each SDP from the client and
    /// after each codec change.
    pub(super) fn check_codecs(&mut self, now: Instant) {
        for index in 0..self.subscriptions.len() {
            self.check_codec(now, index);
        }
    }

    /// Like [`Self::check_codecs`], for one track.
    pub(super) fn check_codec_of(&mut self, now: Instant, track: &TrackSid) {
        if let Some(index) = self.subscriptions.get_index_of(track) {
            self.check_codec(now, index);
        }
    }

    /// Checks the subscription at `index`.
    fn check_codec(&mut self, now: Instant, index: usize) {
        let position = self.position_of(&self.subscriptions[index].track);
        let unfit = |sections: &[Section], sub: &Subscription| {
            position.filter(|position| !sections[*position].has_codec(sub.format))
        };
        let sub = &self.subscriptions[index];
        if sub.formats.backup.is_some()
            && (!self.can_play(sub) || unfit(&self.sections, sub).is_some())
        {
            self.subscriptions[index].format = sub.formats.backup;
        }
        if let Some(position) = unfit(&self.sections, &self.subscriptions[index]) {
            self.sections[position].slot = Slot::Draining;
            self.schedule_negotiation(now);
        }
        let sub = &self.subscriptions[index];
        if !sub.refused && !self.can_play(sub) {
            self.reject_unsupported(now, &sub.track.clone());
        }
    }

    /// Marks a subscription as rejected and queues one `CodecUnsupported` event.
    pub(super) fn reject_unsupported(&mut self, now: Instant, track: &TrackSid) {
        if let Some(sub) = self.subscriptions.get_mut(track) {
            sub.refused = true;
            self.unsupported.push_back((now, track.clone()));
        }
    }

    /// Returns false if the track's codec is disabled, or if the client is known to lack it.
    pub(super) fn can_play(&self, sub: &Subscription) -> bool {
        if !self.limits.formats.can_send(sub.kind, sub.format) {
            return false;
        }
        if self.role == PeerRole::Subscriber {
            let mime = sub.format.map(Format::mime);
            return mime.is_none_or(|mime| !self.missing_codecs.contains(&mime));
        }
        // Look for the codec in the client's offered media sections, which list every codec that it
        // can receive.
        let mut sections = self
            .sections
            .iter()
            .filter(|section| section.only_receives(sub.kind))
            .peekable();
        sections.peek().is_none() || sections.any(|section| section.has_codec(sub.format))
    }

    /// Returns the subscription that is sent on a section, if any.
    pub(super) fn subscription_on(&self, section: &Section) -> Option<&Subscription> {
        let Slot::Bound(assignment) = &section.slot else {
            return None;
        };
        self.subscriptions.get(&assignment.track)
    }
}

impl Section {
    /// Removes RED from the codecs, unless the client publishes on this section.
    pub(super) fn remove_red(&mut self) {
        if self.receive.is_none() {
            self.codecs.retain(|codec| codec.format != Format::Red);
        }
    }

    /// Returns the codecs to list in the SDP, with the sent track's codec first.
    pub(super) fn written_codecs(&self, sent: Option<&Subscription>) -> Vec<Accepted> {
        let mut codecs = self.codecs.clone();
        let opus = self.receive.as_ref().and_then(|receive| receive.opus);
        for codec in &mut codecs {
            if self.media.kind() == Some(Kind::Audio) {
                codec.feedback.transport_cc = false;
            }
            if codec.format == Format::Opus {
                codec.fmtp = match (&self.receive, opus) {
                    (None, _) => {
                        let is_stereo = sent.is_some_and(|sub| sub.is_stereo);
                        let stereo = is_stereo.then_some("1");
                        codec::with_parameters(&codec.fmtp, &[("sprop-stereo", stereo)])
                    }
                    (Some(_), Some(opus)) => opus.parameters(&codec.fmtp),
                    (Some(_), None) => continue,
                };
            }
        }
        if self.receive.is_none()
            && let Some(format) = sent.and_then(|sub| sub.format)
        {
            let first = codec::select(&self.codecs, format).map(|codec| codec.pt);
            codecs.sort_by_key(|codec| Some(codec.pt) != first);
        }
        codecs
    }
}

impl OpusSettings {
    /// Applies these settings to the client's `offered` Opus parameters (RFC 7587 §6.1). An offered
    /// `sprop-stereo=1` also enables stereo. An offered `stereo=1` only describes playback.
    fn parameters(self, offered: &str) -> String {
        let is_stereo = self.is_stereo || codec::parameter(offered, "sprop-stereo") == Some("1");
        let mut changes = vec![
            ("sprop-stereo", None),
            ("stereo", is_stereo.then_some("1")),
            ("usedtx", self.has_dtx.then_some("1")),
        ];
        if is_stereo {
            changes.push(("maxaveragebitrate", Some(STEREO_BITRATE_MAX)));
        }
        codec::with_parameters(offered, &changes)
    }
}
