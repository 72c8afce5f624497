//! Binds published tracks to media sections and derives their encodings.
//!
//! A publication and its section may arrive in either order. They match if the section's msid
//! equals one of the track's client ids (cids). After a delay, any unbound section of the same kind
//! matches. The negotiated parameters and the SSRCs learned by the router form the track's
//! [`TrackCodec`]s.

use std::time::{Duration, Instant};

use flotilla_model::id::TrackSid;
use flotilla_model::media::Quirks;
use flotilla_model::track::{Kind, Layer, Quality, Track, TrackCodec, is_scalable};
use flotilla_model::unit::Size;

use super::choice::OpusSettings;
use super::{Negotiation, Section};
use crate::parameters::{ExtensionIds, Feedback, ReceiveCodec, ReceiveSection, forwarded_rids};
use crate::peer::sdp::codec::{self, Accepted};
use crate::peer::sdp::extension::Extension;
use crate::peer::sdp::{Msid, SsrcPair};

/// Time that a published track waits for an SDP section with its msid. Afterwards, the track is
/// matched by media kind alone. With a shorter wait, it could take the section of a track that is
/// still being published.
const BIND_BY_KIND_DELAY: Duration = Duration::from_millis(500);

/// A track that the peer publishes.
#[derive(Debug)]
pub(super) struct Publication {
    pub(super) track: Box<Track>,
    since: Instant,
    /// When the client announced that it sends the backup codec, until a section carries that.
    backup_since: Option<Instant>,
    /// The encodings last returned by `take_changed_encodings`.
    described: Vec<TrackCodec>,
    state: BindState,
}

/// One codec of a published track that no media section carries yet.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Unbound {
    since: Instant,
    pub(super) track: TrackSid,
    /// Index into the track's codecs.
    pub(super) codec: usize,
    pub(super) kind: Kind,
}

/// Whether a published track is matched to an SDP media section.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum BindState {
    /// No SDP media section has matched the track yet.
    Pending,
    /// The track was matched to a media section, or replaced by a newer track with the same cid. It
    /// is reported as ended once no media section carries it.
    Bound,
    /// The client ended the track. A media section can carry it again only if the section's msid
    /// matches the track's cid.
    Ended,
}

/// The state of an SDP media section on which the client publishes.
#[derive(Debug)]
pub(super) struct Receive {
    msid: Option<Msid>,
    pub(super) rids: Vec<String>,
    ssrcs: Vec<SsrcPair>,
    since: Instant,
    /// The supported codecs in the client's offer.
    pub(super) offered: Vec<Accepted>,
    /// MIME type of the codec selected in the answer.
    pub(super) agreed: Option<&'static str>,
    /// MIME type of the client's packets, if it sent another codec than the selected one.
    pub(super) received: Option<&'static str>,
    /// The Opus settings in the answer.
    pub(super) opus: Option<OpusSettings>,
    /// The published track that this media section carries, with an index into the track's codecs.
    pub(super) binding: Option<Binding>,
    /// SSRCs learned from packets: rid, media SSRC and RTX SSRC (0 if unknown).
    learned: Vec<(String, u32, u32)>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Binding {
    pub(super) track: TrackSid,
    pub(super) codec: usize,
    /// Whether the track matched the section by client track id (cid) or mid, rather than only by
    /// media kind.
    is_exact: bool,
}

impl Publication {
    fn mark_bound(&mut self, codec: usize) {
        self.state = BindState::Bound;
        self.backup_since.take_if(|_| codec > 0);
    }
}

impl Receive {
    pub(super) fn new(
        now: Instant,
        msid: Option<Msid>,
        rids: Vec<String>,
        ssrcs: Vec<SsrcPair>,
        offered: Vec<Accepted>,
    ) -> Self {
        Self {
            msid,
            rids,
            ssrcs,
            since: now,
            offered,
            agreed: None,
            received: None,
            opus: None,
            binding: None,
            learned: Vec::new(),
        }
    }

    /// Copies state from the previous offer of this media section. Keeps the SSRCs learned from
    /// packets, because clients eventually stop sending the rid header extension.
    pub(super) fn inherit(&mut self, known: &Self) {
        self.since = known.since;
        if self.cid() == known.cid() {
            self.binding.clone_from(&known.binding);
            self.agreed = known.agreed;
            self.received = known.received;
            self.opus = known.opus;
            self.learned = known
                .learned
                .iter()
                .filter(|(rid, ..)| self.has_layer(rid))
                .cloned()
                .collect();
        }
    }

    /// Returns the SSRCs on which the client sends.
    pub(super) fn ssrcs(&self) -> impl Iterator<Item = u32> {
        let declared = self.ssrcs.iter().map(|pair| (pair.ssrc, pair.repair));
        let learned = (self.learned.iter()).map(|(_, media, repair)| (*media, Some(*repair)));
        let all = declared.chain(learned);
        all.flat_map(|(media, repair)| repair.into_iter().chain([media]))
    }

    fn cid(&self) -> Option<&str> {
        self.msid
            .as_ref()
            .map(|msid| msid.track.as_str())
            .filter(|track| !track.is_empty())
    }

    fn has_layer(&self, rid: &str) -> bool {
        if self.rids.is_empty() {
            rid.is_empty()
        } else {
            self.rids.iter().any(|own| own == rid)
        }
    }
}

impl Negotiation {
    /// Adds or updates a publication. Returns `false` if the track limit is reached.
    pub fn publish(&mut self, now: Instant, track: Box<Track>) -> bool {
        if let Some(known) = self.published.get_mut(&track.sid) {
            let backup = |track: &Track| track.codecs.get(1).map(|codec| codec.cid.clone());
            if backup(&track).is_some_and(|cid| !cid.is_empty())
                && backup(&track) != backup(&known.track)
            {
                known.backup_since = Some(now);
            }
            known.track = track;
        } else if self.published.len() < self.limits.tracks_max {
            let publication = Publication {
                track,
                since: now,
                backup_since: None,
                described: Vec::new(),
                state: BindState::Pending,
            };
            self.published
                .insert(publication.track.sid.clone(), publication);
        } else {
            return false;
        }
        self.bind(now);
        if self.has_unapplied_preference() {
            self.schedule_negotiation(now);
        }
        true
    }

    /// Removes a published track. Its SDP media section remains available for another track.
    pub fn unpublish(&mut self, now: Instant, track: &TrackSid) {
        if self.published.remove(track).is_some() {
            for receive in self.sections.iter_mut().filter_map(|s| s.receive.as_mut()) {
                receive.binding.take_if(|binding| binding.track == *track);
            }
            self.bind(now);
        }
    }

    /// Whether the peer publishes this track.
    pub fn publishes(&self, track: &TrackSid) -> bool {
        self.published.contains_key(track)
    }

    /// Matches published tracks to SDP media sections. Returns whether any match changed.
    pub(super) fn bind(&mut self, now: Instant) -> bool {
        let before = self.bindings();
        // After a takeover, the client has not sent a new offer yet. Use the mids that the
        // replicated state records for its tracks.
        if self.awaiting_resume {
            self.bind_by_mid();
        }
        self.bind_by_id();
        if self.awaiting_resume {
            self.restore_ssrcs();
        }
        self.bind_by_kind(now);
        before != self.bindings()
    }

    fn bindings(&self) -> Vec<Option<Binding>> {
        let binding = |section: &Section| section.receive.as_ref()?.binding.clone();
        self.sections.iter().map(binding).collect()
    }

    /// Matches tracks to media sections after a takeover, using the mids stored in the replicated
    /// state. Skips a section if its msid names a different track.
    fn bind_by_mid(&mut self) {
        for index in 0..self.sections.len() {
            let section = &self.sections[index];
            let Some(receive) = section.receive.as_ref().filter(|r| r.binding.is_none()) else {
                continue;
            };
            let cid = receive.cid();
            let names_other = |sid: &TrackSid| {
                let mut others = self.published.values().filter(|p| p.track.sid != *sid);
                others.any(|other| {
                    let codecs = &other.track.codecs;
                    codecs.iter().any(|codec| Some(codec.cid.as_str()) == cid)
                })
            };
            let found = self.published.values().find_map(|publication| {
                let track = &publication.track;
                if Some(track.kind) != section.media.kind() || names_other(&track.sid) {
                    return None;
                }
                let codec = track
                    .codecs
                    .iter()
                    .position(|codec| !codec.mid.is_empty() && codec.mid == section.mid)?;
                Some(Binding {
                    track: track.sid.clone(),
                    codec,
                    is_exact: true,
                })
            });
            let Some(binding) = found else {
                continue;
            };
            if let Some(publication) = self.published.get_mut(&binding.track) {
                publication.state = BindState::Bound;
            }
            if let Some(receive) = &mut self.sections[index].receive {
                receive.binding = Some(binding);
            }
        }
    }

    /// Restores the simulcast layers' SSRCs from the replicated state. A client sends rids only at
    /// the start of a stream, so a new home cannot identify the layers from packets.
    fn restore_ssrcs(&mut self) {
        for receive in self.sections.iter_mut().filter_map(|s| s.receive.as_mut()) {
            let Some(binding) = &receive.binding else {
                continue;
            };
            let publication = self.published.get(&binding.track);
            let codec = publication.and_then(|known| known.track.codecs.get(binding.codec));
            // Without simulcast, the SSRC declared in the SDP takes precedence.
            let is_declared = receive.rids.is_empty() && !receive.ssrcs.is_empty();
            let Some(codec) = codec else {
                continue;
            };
            if is_declared {
                continue;
            }
            for layer in codec.layers.iter().filter(|layer| layer.ssrc != 0) {
                let is_known = receive.learned.iter().any(|(rid, ..)| *rid == layer.rid);
                if !is_known && receive.has_layer(&layer.rid) {
                    let source = (layer.rid.clone(), layer.ssrc, layer.repair_ssrc);
                    receive.learned.push(source);
                }
            }
        }
    }

    fn bind_by_id(&mut self) {
        for index in 0..self.sections.len() {
            let Some(receive) = &self.sections[index].receive else {
                continue;
            };
            let Some(cid) = receive.cid() else {
                continue;
            };
            let kind = self.sections[index].media.kind();
            // If several published tracks have the same client track id (cid), use the newest.
            let found = self
                .published
                .values()
                .filter(|publication| Some(publication.track.kind) == kind)
                .filter_map(|publication| {
                    let codecs = &publication.track.codecs;
                    let codec = codecs.iter().position(|codec| codec.cid == cid)?;
                    Some((publication.since, publication.track.sid.clone(), codec))
                })
                .max();
            let Some((_, track, codec)) = found else {
                continue;
            };
            // This track replaces older pending tracks with the same client track id (cid). Mark
            // those as `Bound` without a media section, so that `take_ended` reports them as ended.
            for older in self.published.values_mut() {
                let is_same = older.track.codecs.iter().any(|codec| codec.cid == cid);
                if is_same && older.state == BindState::Pending && older.track.sid != track {
                    older.state = BindState::Bound;
                }
            }
            let binding = Binding {
                track,
                codec,
                is_exact: true,
            };
            for other in self.sections.iter_mut().filter_map(|s| s.receive.as_mut()) {
                other.binding.take_if(|existing| {
                    existing.track == binding.track
                        && (existing.codec == binding.codec || !existing.is_exact)
                });
            }
            if let Some(publication) = self.published.get_mut(&binding.track) {
                publication.mark_bound(binding.codec);
            }
            if let Some(receive) = &mut self.sections[index].receive {
                receive.binding = Some(binding);
            }
        }
    }

    /// Returns the codecs that wait for a media section, oldest first.
    pub(super) fn unbound(&self) -> Vec<Unbound> {
        let mut unbound = Vec::new();
        for publication in self.published.values() {
            let primary = (publication.state == BindState::Pending).then_some(publication.since);
            for (codec, since) in [primary, publication.backup_since].into_iter().enumerate() {
                unbound.extend(since.map(|since| Unbound {
                    since,
                    track: publication.track.sid.clone(),
                    codec,
                    kind: publication.track.kind,
                }));
            }
        }
        unbound.sort();
        unbound
    }

    /// Matches published tracks to media sections by kind (audio or video). This fallback serves
    /// clients whose msid differs from the cid in `AddTrackRequest`.
    fn bind_by_kind(&mut self, now: Instant) {
        self.bind_at = None;
        for Unbound {
            since,
            track,
            codec,
            kind,
        } in self.unbound()
        {
            let section = self.sections.iter_mut().find_map(|section| {
                let is_kind = section.media.kind() == Some(kind) && !section.rejected;
                section
                    .receive
                    .as_mut()
                    .filter(|receive| is_kind && receive.binding.is_none())
            });
            let Some(receive) = section else {
                continue;
            };
            let ready = since.max(receive.since) + BIND_BY_KIND_DELAY;
            if ready <= now || self.quirks.has_no_signalling {
                if let Some(publication) = self.published.get_mut(&track) {
                    publication.mark_bound(codec);
                }
                receive.binding = Some(Binding {
                    track,
                    codec,
                    is_exact: false,
                });
            } else {
                self.bind_at = Some(self.bind_at.map_or(ready, |at| at.min(ready)));
            }
        }
    }

    /// Records the SSRCs that the router learned from a track's packets.
    pub fn learn(&mut self, track: &TrackSid, codecs: &[TrackCodec]) {
        for section in &mut self.sections {
            let Some(receive) = section.receive.as_mut() else {
                continue;
            };
            if receive
                .binding
                .as_ref()
                .is_none_or(|binding| binding.track != *track)
            {
                continue;
            }
            let found = codecs.iter().filter(|codec| codec.mid == section.mid);
            for layer in found.flat_map(|codec| &codec.layers) {
                if layer.ssrc == 0 || !receive.has_layer(&layer.rid) {
                    continue;
                }
                match receive
                    .learned
                    .iter_mut()
                    .find(|(rid, ..)| *rid == layer.rid)
                {
                    Some((_, ssrc, repair)) => {
                        *ssrc = layer.ssrc;
                        if layer.repair_ssrc != 0 {
                            *repair = layer.repair_ssrc;
                        }
                    }
                    None => {
                        receive
                            .learned
                            .push((layer.rid.clone(), layer.ssrc, layer.repair_ssrc))
                    }
                }
            }
        }
    }

    /// Returns the tracks whose encodings changed since the last call.
    pub fn take_changed_encodings(&mut self) -> Vec<(TrackSid, Vec<TrackCodec>)> {
        let sections = &self.sections;
        let mut changed = Vec::new();
        for (sid, publication) in &mut self.published {
            let bound_sections = bound_sections(sections, sid);
            if bound_sections.is_empty() {
                continue;
            }
            let codecs = described_codecs(&publication.track, &bound_sections);
            if codecs != publication.described {
                publication.described.clone_from(&codecs);
                changed.push((sid.clone(), codecs));
            }
        }
        changed
    }

    /// Returns the published tracks that have ended since the last call, because no SDP media
    /// section carries them.
    pub fn take_ended(&mut self) -> Vec<TrackSid> {
        let sections = &self.sections;
        let ended = |publication: &Publication| {
            publication.state == BindState::Bound
                && bound_sections(sections, &publication.track.sid).is_empty()
        };
        let ended: Vec<TrackSid> = self
            .published
            .iter()
            .filter(|(_, publication)| ended(publication))
            .map(|(sid, _)| sid.clone())
            .collect();
        for sid in &ended {
            if let Some(publication) = self.published.get_mut(sid) {
                publication.state = BindState::Ended;
                publication.described.clear();
            }
        }
        ended
    }
}

/// The negotiated parameters of an SDP media section that carries a published track.
struct BoundSection {
    /// Index into the track's codecs.
    codec: usize,
    mid: String,
    mime: String,
    fmtp: String,
    cid: String,
    rids: Vec<String>,
    /// Rid, media SSRC and RTX SSRC (0 if unknown) of each layer.
    sources: Vec<(String, u32, u32)>,
}

fn bound_sections(sections: &[Section], track: &TrackSid) -> Vec<BoundSection> {
    sections
        .iter()
        .filter_map(|section| bound_section(section, track))
        .collect()
}

fn bound_section(section: &Section, track: &TrackSid) -> Option<BoundSection> {
    let receive = section.receive.as_ref()?;
    if section.rejected {
        return None;
    }
    let binding = receive
        .binding
        .as_ref()
        .filter(|binding| binding.track == *track)?;
    let (mime, fmtp) = codec::recorded(&section.codecs)?;
    let mut sources = receive.learned.clone();
    if receive.rids.is_empty() && sources.is_empty() {
        let declared = receive
            .ssrcs
            .iter()
            .map(|pair| (String::new(), pair.ssrc, pair.repair.unwrap_or_default()));
        sources.extend(declared);
    }
    Some(BoundSection {
        codec: binding.codec,
        mid: section.mid.clone(),
        mime: mime.to_owned(),
        fmtp,
        cid: receive.cid().unwrap_or_default().to_owned(),
        rids: receive.rids.clone(),
        sources,
    })
}

/// Merges a track's encodings from `AddTrackRequest` with the parameters negotiated in SDP.
fn described_codecs(track: &Track, bound_sections: &[BoundSection]) -> Vec<TrackCodec> {
    let mut codecs = track.codecs.clone();
    for bound_section in bound_sections {
        while codecs.len() <= bound_section.codec {
            codecs.push(TrackCodec {
                mime: String::new(),
                fmtp: String::new(),
                cid: bound_section.cid.clone(),
                mid: String::new(),
                layers: Vec::new(),
            });
        }
        let codec = &mut codecs[bound_section.codec];
        codec.mime.clone_from(&bound_section.mime);
        codec.fmtp.clone_from(&bound_section.fmtp);
        codec.mid.clone_from(&bound_section.mid);
        codec.layers = match track.kind {
            Kind::Audio => layers(&bound_section.sources, std::iter::once((Quality::High, ""))),
            // The spatial layers of an SVC stream share its SSRC.
            Kind::Video
                if bound_section.rids.is_empty()
                    && is_scalable(&codec.mime)
                    && codec.layers.len() > 1 =>
            {
                let announced = codec.layers.iter().map(|layer| (layer.quality, ""));
                sized(
                    layers(&bound_section.sources, announced),
                    track,
                    &codec.layers,
                )
            }
            Kind::Video if bound_section.rids.is_empty() => {
                let announced = codec.layers.iter().map(|layer| layer.quality);
                let quality = announced.max().unwrap_or(Quality::High);
                let found = layers(&bound_section.sources, std::iter::once((quality, "")));
                sized(found, track, &codec.layers)
            }
            Kind::Video => {
                let rids = qualities(&bound_section.rids, &codec.layers);
                let found = layers(&bound_section.sources, rids.into_iter());
                sized(found, track, &codec.layers)
            }
        };
    }
    codecs
}

fn layers<'a>(
    sources: &[(String, u32, u32)],
    rids: impl Iterator<Item = (Quality, &'a str)>,
) -> Vec<Layer> {
    rids.map(|(quality, rid)| {
        let source = sources.iter().find(|(name, ..)| name == rid);
        Layer {
            quality,
            size: Size::default(),
            bitrate_bps: 0,
            rid: rid.to_owned(),
            ssrc: source.map_or(0, |(_, ssrc, _)| *ssrc),
            repair_ssrc: source.map_or(0, |(_, _, repair)| *repair),
        }
    })
    .collect()
}

/// Maps rids to qualities, lowest first. Uses the layers from `AddTrackRequest`, then LiveKit's
/// rids (`q`, `h`, `f`). If any rid is unknown, assumes that the SDP lists the rids in ascending
/// quality.
fn qualities<'a>(rids: &'a [String], announced: &[Layer]) -> Vec<(Quality, &'a str)> {
    const ASCENDING: [Quality; 3] = [Quality::Low, Quality::Medium, Quality::High];
    let by_name = |rid: &str| match rid {
        "q" => Some(Quality::Low),
        "h" => Some(Quality::Medium),
        "f" => Some(Quality::High),
        _ => None,
    };
    let by_announcement = |rid: &str| {
        announced
            .iter()
            .find(|layer| layer.rid == rid)
            .map(|layer| layer.quality)
    };
    let rids: Vec<_> = forwarded_rids(rids, announced).collect();
    let known = |rid: &String| by_announcement(rid).or_else(|| by_name(rid));
    let mut found: Vec<(Quality, &str)> = if rids.iter().all(|rid| known(rid).is_some()) {
        rids.iter()
            .filter_map(|rid| Some((known(rid)?, rid.as_str())))
            .collect()
    } else {
        // A lone layer gets the quality `High`. Multiple layers get ascending qualities, starting
        // at `Low`.
        let skip = ASCENDING.len().saturating_sub(rids.len());
        let ascending = ASCENDING
            .into_iter()
            .skip(if rids.len() == 1 { skip } else { 0 });
        rids.iter()
            .zip(ascending)
            .map(|(rid, quality)| (quality, rid.as_str()))
            .collect()
    };
    found.sort();
    found
}

/// Copies resolutions and bitrates from the layers in `AddTrackRequest`. The default resolution is
/// the track's, halved for each layer below the highest.
fn sized(mut layers: Vec<Layer>, track: &Track, announced: &[Layer]) -> Vec<Layer> {
    let count = layers.len();
    for (index, layer) in layers.iter_mut().enumerate() {
        if let Some(known) = announced
            .iter()
            .find(|known| known.quality == layer.quality)
        {
            layer.size = known.size;
            layer.bitrate_bps = known.bitrate_bps;
        }
        if layer.size == Size::default() {
            let steps = count - 1 - index;
            layer.size = Size {
                width: track.size.width >> steps,
                height: track.size.height >> steps,
            };
        }
    }
    layers
}

/// Returns the parameters that the RTP router needs to receive on a media section, or `None` if it
/// carries no published track.
pub(super) fn receive_section(section: &Section, quirks: Quirks) -> Option<ReceiveSection> {
    let receive = section.receive.as_ref()?;
    if section.rejected {
        return None;
    }
    let binding = receive.binding.as_ref()?;
    let kind = section.media.kind()?;
    // Only video has a backup codec.
    if binding.codec > usize::from(kind == Kind::Video) {
        return None;
    }
    // Encoders such as OBS offer PLI and ignore it. Unlike WebRTC stacks, they lack transport-cc.
    let has_twcc = extension_ids(&section.extensions).twcc.is_some();
    let assumed = Feedback {
        may_ignore_pli: quirks.has_no_signalling && !has_twcc,
        ..Feedback::default()
    };
    let feedback = section.codecs.iter().fold(assumed, |sum, codec| Feedback {
        nack: sum.nack || codec.feedback.nack,
        pli: sum.pli || codec.feedback.pli || codec.feedback.fir,
        twcc: sum.twcc || codec.feedback.transport_cc,
        remb: sum.remb || codec.feedback.remb,
        ..sum
    });
    let codecs = section.codecs.iter().map(|codec| ReceiveCodec {
        pt: codec.pt,
        rtx_pt: codec.rtx_pt,
        mime: codec.format.mime().to_owned(),
        clock_rate: codec.clock_rate,
        channels: if kind == Kind::Audio {
            codec.channels
        } else {
            0
        },
        fmtp: codec.plain_fmtp(),
    });
    Some(ReceiveSection {
        mid: section.mid.clone(),
        track: binding.track.clone(),
        kind,
        is_backup: binding.codec > 0,
        lacks_sizes: quirks.has_no_signalling && kind == Kind::Video,
        codecs: codecs.collect(),
        extensions: extension_ids(&section.extensions),
        rids: receive.rids.clone(),
        ssrcs: if receive.rids.is_empty() {
            receive
                .ssrcs
                .iter()
                .map(|pair| (pair.ssrc, pair.repair))
                .collect()
        } else {
            Vec::new()
        },
        learned: receive
            .learned
            .iter()
            .map(|(rid, ssrc, repair)| (rid.clone(), *ssrc, (*repair != 0).then_some(*repair)))
            .collect(),
        feedback,
    })
}

/// Converts negotiated header extensions to the router's id table.
pub(super) fn extension_ids(extensions: &[(Extension, u8)]) -> ExtensionIds {
    let mut ids = ExtensionIds::default();
    for (extension, id) in extensions {
        let field = match extension {
            Extension::Mid => &mut ids.mid,
            Extension::Rid => &mut ids.rid,
            Extension::RepairedRid => &mut ids.repaired_rid,
            Extension::AudioLevel => &mut ids.audio_level,
            Extension::AbsSendTime => &mut ids.abs_send_time,
            Extension::TransportCc => &mut ids.twcc,
            Extension::PlayoutDelay => &mut ids.playout_delay,
            Extension::CaptureTime => &mut ids.capture_time,
            Extension::Dependencies => &mut ids.dependencies,
        };
        *field = Some(*id);
    }
    ids
}
