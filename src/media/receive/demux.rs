//! Maps a publisher's SSRCs to SDP media sections and simulcast layers.
//!
//! The router keeps one table per publisher and consults it for every packet. SSRCs are declared
//! (`a=ssrc`) or learned from the MID and RID extensions (RFC 8843 §9.2, RFC 8852). Clients omit
//! those extensions after the first RTCP feedback. Learned SSRCs are therefore kept across
//! renegotiation, unless the section's track changes.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use flotilla_model::id::TrackSid;
use flotilla_model::unit::Size;

use crate::codec::Codec;
use crate::codec::size::picture_size;
use crate::discard::Discard;
use crate::index::IdMap;
use crate::parameters::{ExtensionIds, ReceiveSection};
use crate::rtp::extension::ReceiveExtensions;

/// Maximum number of SSRCs per peer. It is far above normal use, and limits the state that a
/// malicious client can create.
pub const STREAMS_MAX: usize = 256;
/// Minimum interval between two reported sizes of one layer. Each report costs a log entry.
const RESIZE_INTERVAL: Duration = Duration::from_secs(1);

/// The media section and layer that an SSRC belongs to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Binding {
    /// Index into [`Demux::sections`].
    pub section: usize,
    /// Index of the simulcast layer within its track.
    pub layer: usize,
    /// Whether the SSRC is the layer's RTX stream.
    pub is_repair: bool,
}

/// A publisher's negotiated SDP media section and the track that it carries.
#[derive(Clone, Debug)]
pub struct Section {
    /// The negotiated parameters.
    pub negotiated: ReceiveSection,
    /// Index of the track in the router's track table.
    pub track: usize,
    /// The RID and index of each layer of the track, lowest quality first. The RID is empty without
    /// simulcast.
    pub layers: Vec<(String, usize)>,
    /// The payload format of each entry of `negotiated.codecs`.
    pub codecs: Vec<Codec>,
}

impl Section {
    /// Associates a negotiated SDP media section with a track and its simulcast layers.
    #[must_use]
    pub fn new(negotiated: ReceiveSection, track: usize, layers: Vec<(String, usize)>) -> Self {
        let codecs = negotiated
            .codecs
            .iter()
            .map(|codec| Codec::from_mime(&codec.mime))
            .collect();
        Self {
            negotiated,
            track,
            layers,
            codecs,
        }
    }

    /// Resolves a media or RTX payload type. Returns the codec, its clock rate and whether RTX was
    /// negotiated.
    #[must_use]
    pub fn codec(&self, payload_type: u8, is_repair: bool) -> Option<(Codec, u32, bool)> {
        let index = self.negotiated.codecs.iter().position(|codec| {
            if is_repair {
                codec.rtx_pt == Some(payload_type)
            } else {
                codec.pt == payload_type
            }
        })?;
        let negotiated = &self.negotiated.codecs[index];
        let has_repair = negotiated.rtx_pt.is_some();
        Some((self.codecs[index], negotiated.clock_rate, has_repair))
    }

    fn layer_of_rid(&self, rid: &[u8]) -> Option<usize> {
        self.layers
            .iter()
            .find(|(known, _)| known.as_bytes() == rid)
            .map(|(_, layer)| *layer)
    }

    /// Returns whether the section carries the track's layer with this index.
    #[must_use]
    pub fn has_layer(&self, layer: usize) -> bool {
        self.layers.iter().any(|(_, known)| *known == layer)
    }

    fn has_media(&self, pt: u8) -> bool {
        self.negotiated.codecs.iter().any(|codec| codec.pt == pt)
    }

    fn has_repair(&self, pt: u8) -> bool {
        self.negotiated
            .codecs
            .iter()
            .any(|codec| codec.rtx_pt == Some(pt))
    }
}

/// The identifying fields of an RTP packet whose SSRC is not mapped to a track and layer yet.
#[derive(Clone, Copy, Debug)]
pub struct UnboundPacket<'a> {
    /// The packet's SSRC.
    pub ssrc: u32,
    /// The RTP payload type.
    pub payload_type: u8,
    /// The mid and rid header extensions.
    pub identity: &'a ReceiveExtensions<'a>,
    /// First two bytes of the payload: the original sequence number if it is a retransmission.
    pub original_sequence: Option<u16>,
}

/// The SSRC table of one publisher.
#[derive(Default)]
pub struct Demux {
    sections: Vec<Section>,
    streams: IdMap<u32, Binding>,
    extensions: ExtensionIds,
    /// The last reported picture size by section index and RID, with its time.
    sizes: BTreeMap<(usize, String), (Size, Instant)>,
}

impl Demux {
    /// Replaces the publisher's SDP media sections. Keeps the learned SSRCs of sections whose MID
    /// and track are unchanged.
    pub fn set_sections(&mut self, sections: Vec<Section>) {
        let before = std::mem::replace(&mut self.sections, sections);
        let new_index = |old: usize| {
            let old = &before.get(old)?.negotiated;
            self.sections.iter().position(|section| {
                section.negotiated.mid == old.mid && section.negotiated.track == old.track
            })
        };
        let mut streams: IdMap<u32, Binding> = IdMap::default();
        for (ssrc, binding) in &self.streams {
            if let Some(section) = new_index(binding.section)
                && self.sections[section].has_layer(binding.layer)
            {
                streams.insert(
                    *ssrc,
                    Binding {
                        section,
                        ..*binding
                    },
                );
            }
        }
        for (index, section) in self.sections.iter().enumerate() {
            for ((_, layer), (ssrc, repair)) in section.layers.iter().zip(&section.negotiated.ssrcs)
            {
                for (ssrc, is_repair) in [(Some(*ssrc), false), (*repair, true)] {
                    let binding = Binding {
                        section: index,
                        layer: *layer,
                        is_repair,
                    };
                    if let Some(ssrc) = ssrc
                        && streams.len() < STREAMS_MAX
                    {
                        streams.insert(ssrc, binding);
                    }
                }
            }
        }
        self.streams = streams;
        self.restore_learned();
        self.extensions = self
            .sections
            .iter()
            .fold(ExtensionIds::default(), |ids, section| {
                ids.or(section.negotiated.extensions)
            });
    }

    /// Adds the SSRC-to-layer mappings that the previous home learned from packets. Existing
    /// mappings take precedence.
    fn restore_learned(&mut self) {
        for (index, section) in self.sections.iter().enumerate() {
            for (rid, ssrc, repair) in &section.negotiated.learned {
                let Some(layer) = section.layer_of_rid(rid.as_bytes()) else {
                    continue;
                };
                for (ssrc, is_repair) in [(Some(*ssrc), false), (*repair, true)] {
                    let binding = Binding {
                        section: index,
                        layer,
                        is_repair,
                    };
                    if let Some(ssrc) = ssrc
                        && self.streams.len() < STREAMS_MAX
                        && self.streams.values().all(|known| *known != binding)
                    {
                        self.streams.entry(ssrc).or_insert(binding);
                    }
                }
            }
        }
    }

    /// Returns each known SSRC with its SDP media section and layer, excluding RTX streams.
    pub fn media_streams(&self) -> impl Iterator<Item = (u32, Binding)> + '_ {
        self.streams
            .iter()
            .filter(|(_, binding)| !binding.is_repair)
            .map(|(ssrc, binding)| (*ssrc, *binding))
    }

    /// Updates the track index and layers to which the media sections of track `sid` map. Call this
    /// when either has changed.
    pub fn rebind(
        &mut self,
        sid: &TrackSid,
        track: usize,
        layers: impl Fn(&ReceiveSection) -> Vec<(String, usize)>,
    ) {
        for (index, section) in self.sections.iter_mut().enumerate() {
            if section.negotiated.track != *sid {
                continue;
            }
            section.track = track;
            let before = std::mem::replace(&mut section.layers, layers(&section.negotiated));
            // Each SSRC follows its RID.
            self.streams.retain(|_, binding| {
                match before.iter().find(|(_, layer)| *layer == binding.layer) {
                    Some((rid, _)) if binding.section == index && !rid.is_empty() => {
                        let layer = section.layer_of_rid(rid.as_bytes());
                        binding.layer = layer.unwrap_or(binding.layer);
                        layer.is_some()
                    }
                    _ => true,
                }
            });
        }
    }

    /// Returns the track, the RID and the picture size if the packet declares a new size for a section
    /// that lacks sizes. This includes the RIDs that are not forwarded.
    pub fn measure(
        &mut self,
        now: Instant,
        packet: &UnboundPacket<'_>,
        payload: &[u8],
    ) -> Option<(TrackSid, String, Size)> {
        if !self.sections.iter().any(|one| one.negotiated.lacks_sizes) {
            return None;
        }
        let binding = self.get(packet.ssrc);
        let index = match binding {
            Some(binding) => binding.section,
            None => self.section_of(packet).ok()?,
        };
        let section = &self.sections[index];
        let is_repair = section.has_repair(packet.payload_type);
        let (codec, ..) = section.codec(packet.payload_type, is_repair)?;
        let size = picture_size(codec, payload.get(2 * usize::from(is_repair)..)?)?;
        let rids = &section.negotiated.rids;
        let rid = match binding {
            _ if rids.is_empty() => "",
            Some(binding) => {
                &section
                    .layers
                    .iter()
                    .find(|(_, layer)| *layer == binding.layer)?
                    .0
            }
            None => {
                let named = packet.identity.repaired_rid.or(packet.identity.rid)?;
                rids.iter().find(|rid| rid.as_bytes() == named)?
            }
        };
        let key = (index, rid.to_owned());
        if let Some((known, at)) = self.sizes.get(&key)
            && (*known == size || now < *at + RESIZE_INTERVAL)
        {
            return None;
        }
        self.sizes.insert(key, (size, now));
        Some((section.negotiated.track.clone(), rid.to_owned(), size))
    }

    /// Returns the publisher's media sections.
    #[must_use]
    pub fn sections(&self) -> &[Section] {
        &self.sections
    }

    /// Returns the RTP header extension ids. With BUNDLE, they are the same in all SDP media
    /// sections.
    #[must_use]
    pub fn extensions(&self) -> &ExtensionIds {
        &self.extensions
    }

    /// Returns the SDP media section and layer that an SSRC belongs to, if known.
    #[must_use]
    pub fn get(&self, ssrc: u32) -> Option<Binding> {
        self.streams.get(&ssrc).copied()
    }

    /// Binds a new SSRC to a layer.
    ///
    /// An RTX packet may have no rid. `has_gap_at` then identifies the layer that lost the original
    /// packet.
    ///
    /// # Errors
    /// `UnknownStream`, `UnknownPayloadType`, `Truncated` or `LimitReached`.
    pub fn learn(
        &mut self,
        packet: UnboundPacket<'_>,
        has_gap_at: impl Fn(&Section, usize, u16) -> bool,
    ) -> Result<Binding, Discard> {
        if self.streams.len() >= STREAMS_MAX {
            return Err(Discard::LimitReached);
        }
        let index = self.section_of(&packet)?;
        let section = &self.sections[index];
        let is_repair =
            packet.identity.repaired_rid.is_some() || !section.has_media(packet.payload_type);
        if is_repair && !section.has_repair(packet.payload_type) {
            return Err(Discard::UnknownPayloadType);
        }
        let named = packet.identity.repaired_rid.or(packet.identity.rid);
        let layer = match named {
            Some(rid) if section.layers.iter().any(|(rid, _)| !rid.is_empty()) => {
                section.layer_of_rid(rid).ok_or(Discard::UnknownStream)?
            }
            _ => match section.layers.as_slice() {
                [(_, layer)] => *layer,
                layers if is_repair => {
                    let original = packet.original_sequence.ok_or(Discard::Truncated)?;
                    layers
                        .iter()
                        .map(|(_, layer)| *layer)
                        .find(|layer| has_gap_at(section, *layer, original))
                        .ok_or(Discard::UnknownStream)?
                }
                _ => return Err(Discard::UnknownStream),
            },
        };
        let binding = Binding {
            section: index,
            layer,
            is_repair,
        };
        // Remove the layer's previous SSRC, which the new SSRC replaces.
        self.streams.retain(|_, known| *known != binding);
        self.streams.insert(packet.ssrc, binding);
        Ok(binding)
    }

    fn section_of(&self, packet: &UnboundPacket<'_>) -> Result<usize, Discard> {
        if let Some(mid) = packet.identity.mid {
            return self
                .sections
                .iter()
                .position(|section| section.negotiated.mid.as_bytes() == mid)
                .ok_or(Discard::UnknownStream);
        }
        // Without a MID extension, the payload type must match exactly one SDP media section.
        let mut matching = self.sections.iter().enumerate().filter(|(_, section)| {
            section.has_media(packet.payload_type) || section.has_repair(packet.payload_type)
        });
        match (matching.next(), matching.next()) {
            (Some((index, _)), None) => Ok(index),
            (Some(_), Some(_)) => Err(Discard::UnknownStream),
            (None, _) => Err(Discard::UnknownPayloadType),
        }
    }
}

#[cfg(test)]
mod tests {
    use flotilla_model::track::Kind;

    use super::*;
    use crate::parameters::{Feedback, ReceiveCodec};

    fn section(mid: &str, track: &str, rids: &[&str], ssrcs: &[(u32, Option<u32>)]) -> Section {
        let layers = if rids.is_empty() {
            vec![(String::new(), 0)]
        } else {
            rids.iter()
                .enumerate()
                .map(|(layer, rid)| ((*rid).to_owned(), layer))
                .collect()
        };
        let negotiated = ReceiveSection {
            is_backup: false,
            lacks_sizes: false,
            mid: mid.to_owned(),
            track: track.into(),
            kind: Kind::Video,
            codecs: vec![ReceiveCodec {
                pt: 96,
                rtx_pt: Some(97),
                mime: "video/vp8".to_owned(),
                clock_rate: 90_000,
                ..ReceiveCodec::default()
            }],
            extensions: ExtensionIds {
                mid: Some(4),
                ..ExtensionIds::default()
            },
            rids: rids.iter().map(|rid| (*rid).to_owned()).collect(),
            ssrcs: ssrcs.to_vec(),
            learned: vec![],
            feedback: Feedback::default(),
        };
        Section::new(negotiated, 0, layers)
    }

    fn named<'a>(
        mid: &'a [u8],
        rid: Option<&'a [u8]>,
        repaired: Option<&'a [u8]>,
    ) -> ReceiveExtensions<'a> {
        ReceiveExtensions {
            dependencies: &[],
            mid: Some(mid),
            rid,
            repaired_rid: repaired,
            twcc: None,
        }
    }

    fn learn(
        demux: &mut Demux,
        ssrc: u32,
        payload_type: u8,
        identity: &ReceiveExtensions<'_>,
    ) -> Result<(usize, usize, bool), Discard> {
        demux
            .learn(
                UnboundPacket {
                    ssrc,
                    payload_type,
                    identity,
                    original_sequence: Some(7),
                },
                |_, layer, sequence| layer == 2 && sequence == 7,
            )
            .map(|binding| (binding.section, binding.layer, binding.is_repair))
    }

    #[test]
    fn learned_simulcast_ssrcs_survive_renegotiation() {
        let mut demux = Demux::default();
        let rids = ["q", "h", "f"];
        demux.set_sections(vec![section("1", "TR_a", &rids, &[])]);
        let one = b"1".as_slice();
        assert_eq!(
            learn(&mut demux, 10, 96, &named(one, Some(b"h"), None)),
            Ok((0, 1, false))
        );
        assert_eq!(
            learn(&mut demux, 11, 97, &named(one, None, Some(b"h"))),
            Ok((0, 1, true))
        );
        demux.set_sections(vec![
            section("0", "TR_b", &[], &[(99, None)]),
            section("1", "TR_a", &rids, &[]),
        ]);
        let kept = demux.get(10).expect("kept");
        assert_eq!((kept.section, kept.layer, kept.is_repair), (1, 1, false));
        assert!(demux.get(11).is_some_and(|binding| binding.is_repair));
        assert!(demux.get(99).is_some());
        demux.set_sections(vec![section("1", "TR_c", &rids, &[])]);
        assert_eq!(demux.get(10), None);
    }

    #[test]
    fn rtx_stream_without_rid_is_assigned_to_the_layer_that_lost_the_packet() {
        let mut demux = Demux::default();
        demux.set_sections(vec![section("1", "TR_a", &["q", "h", "f"], &[])]);
        assert_eq!(
            learn(&mut demux, 20, 97, &named(b"1", None, None)),
            Ok((0, 2, true))
        );
        assert_eq!(
            learn(&mut demux, 21, 96, &named(b"1", None, None)),
            Err(Discard::UnknownStream)
        );
        assert_eq!(
            learn(&mut demux, 21, 96, &named(b"1", Some(b"x"), None)),
            Err(Discard::UnknownStream)
        );
        assert_eq!(
            learn(&mut demux, 21, 96, &named(b"2", Some(b"q"), None)),
            Err(Discard::UnknownStream)
        );
    }

    #[test]
    fn payload_type_selects_the_sdp_media_section_only_if_unambiguous() {
        let mut demux = Demux::default();
        let none = ReceiveExtensions::default();
        demux.set_sections(vec![section("1", "TR_a", &[], &[])]);
        assert_eq!(learn(&mut demux, 30, 96, &none), Ok((0, 0, false)));
        assert_eq!(learn(&mut demux, 31, 97, &none), Ok((0, 0, true)));
        assert_eq!(
            learn(&mut demux, 32, 50, &none),
            Err(Discard::UnknownPayloadType)
        );
        demux.set_sections(vec![
            section("1", "TR_a", &[], &[]),
            section("2", "TR_b", &[], &[]),
        ]);
        assert_eq!(
            learn(&mut demux, 33, 96, &none),
            Err(Discard::UnknownStream)
        );
    }

    #[test]
    fn ssrc_learned_from_packets_replaces_the_ssrc_declared_in_sdp() {
        let mut demux = Demux::default();
        demux.set_sections(vec![section("1", "TR_a", &[], &[(40, Some(41))])]);
        assert!(demux.get(40).is_some_and(|binding| !binding.is_repair));
        assert!(demux.get(41).is_some_and(|binding| binding.is_repair));
        assert_eq!(
            learn(&mut demux, 42, 96, &named(b"1", None, None)),
            Ok((0, 0, false))
        );
        assert_eq!(demux.get(40), None);
    }

    #[test]
    fn ssrcs_from_the_previous_home_are_recognized_without_mid_or_rid() {
        let mut demux = Demux::default();
        let mut restored = section("1", "TR_a", &["q", "h", "f"], &[]);
        restored.negotiated.learned = vec![
            ("f".to_owned(), 50, Some(51)),
            ("q".to_owned(), 52, None),
            ("x".to_owned(), 53, None),
        ];
        demux.set_sections(vec![restored.clone()]);
        let of = |demux: &Demux, ssrc| demux.get(ssrc).map(|b| (b.layer, b.is_repair));
        assert_eq!(of(&demux, 50), Some((2, false)));
        assert_eq!(of(&demux, 51), Some((2, true)));
        assert_eq!(of(&demux, 52), Some((0, false)));
        assert_eq!(of(&demux, 53), None);
        assert_eq!(demux.media_streams().count(), 2);
        // Check that an SSRC learned from packets replaces the SSRC from the previous home, even
        // after renegotiation.
        let one = b"1".as_slice();
        let learned = learn(&mut demux, 60, 96, &named(one, Some(b"f"), None));
        assert_eq!(learned, Ok((0, 2, false)));
        demux.set_sections(vec![restored]);
        assert_eq!(of(&demux, 50), None);
        assert_eq!(of(&demux, 60), Some((2, false)));
    }

    #[test]
    fn number_of_ssrcs_per_peer_is_limited() {
        let mut demux = Demux::default();
        let ssrcs: Vec<(u32, Option<u32>)> = (0..300).map(|ssrc| (ssrc, None)).collect();
        let mut wide = section("1", "TR_a", &[], &ssrcs);
        wide.layers = vec![(String::new(), 0); 300];
        demux.set_sections(vec![wide]);
        assert_eq!(
            learn(&mut demux, 1_000, 96, &named(b"1", None, None)),
            Err(Discard::LimitReached)
        );
    }
}
