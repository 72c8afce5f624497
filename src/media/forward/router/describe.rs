//! Builds a track's codec description from the `AddTrackRequest`, the SDP and received packets.
//! Each change emits an event, so that a new home can restore the encodings after a takeover.

use std::collections::VecDeque;

use flotilla_model::track::{Kind, Layer as LayerInfo, Quality, TrackCodec};
use flotilla_model::unit::Size;

use crate::codec::Codec;
use crate::command::PeerId;
use crate::event::Event;
use crate::forward::select::LAYERS_MAX;
use crate::forward::track::{Track, quality_of};
use crate::parameters::{ReceiveSection, forwarded_rids};
use crate::receive::demux::Section;

/// Merges the codecs from the publisher's `AddTrackRequest` into the track. Keeps values that the
/// router learned after that request, such as SSRCs.
pub(super) fn merge(track: &mut Track, announced: &[TrackCodec]) {
    if announced.is_empty() {
        return;
    }
    let mut codecs = announced.to_vec();
    for (new, known) in codecs.iter_mut().zip(&track.codecs) {
        for (new, known) in [
            (&mut new.mime, &known.mime),
            (&mut new.fmtp, &known.fmtp),
            (&mut new.mid, &known.mid),
        ] {
            if new.is_empty() {
                new.clone_from(known);
            }
        }
        for layer in &known.layers {
            let same = new
                .layers
                .iter_mut()
                .find(|other| other.quality == layer.quality);
            match same {
                // Another RID now has this quality.
                Some(other)
                    if !other.rid.is_empty() && !layer.rid.is_empty() && other.rid != layer.rid => {
                }
                Some(other) => {
                    if other.rid.is_empty() {
                        other.rid.clone_from(&layer.rid);
                    }
                    if layer.ssrc != 0 {
                        other.ssrc = layer.ssrc;
                    }
                    if layer.repair_ssrc != 0 {
                        other.repair_ssrc = layer.repair_ssrc;
                    }
                }
                None => new.layers.push(layer.clone()),
            }
        }
    }
    track.codecs = codecs;
    track.update_backup();
}

/// Updates the track's codecs from its negotiated SDP media section. Emits `TrackDescribed` if they
/// changed.
pub(super) fn record_section(
    track: &mut Track,
    peer: PeerId,
    section: &ReceiveSection,
    events: &mut VecDeque<Event>,
) {
    if section.is_backup {
        track.add_backup_layers();
    }
    let layers = section_layers(track, section);
    let before = track.codecs.clone();
    let codec = usize::from(section.is_backup);
    while track.codecs.len() <= codec {
        track.codecs.push(TrackCodec {
            mime: String::new(),
            fmtp: String::new(),
            cid: String::new(),
            mid: String::new(),
            layers: vec![],
        });
    }
    if let (Some(known), Some(negotiated)) = (track.codecs.get_mut(codec), section.codecs.first()) {
        // Use the codec from the `AddTrackRequest` if it was negotiated, otherwise the client's
        // preferred codec.
        let chosen = section
            .codecs
            .iter()
            .find(|codec| codec.mime.eq_ignore_ascii_case(&known.mime))
            .unwrap_or(negotiated);
        known.mime = chosen.mime.to_ascii_lowercase();
        known.fmtp.clone_from(&chosen.fmtp);
        known.mid.clone_from(&section.mid);
    }
    for ((rid, layer), declared) in layers.iter().zip(
        section
            .ssrcs
            .iter()
            .map(Some)
            .chain(std::iter::repeat(None)),
    ) {
        let Some(declared_layer) = track.layers.get_mut(*layer) else {
            continue;
        };
        declared_layer.is_declared = true;
        declared_layer.rid.clone_from(rid);
        let info = layer_info(track, *layer);
        if let Some(info) = info {
            info.rid.clone_from(rid);
            if let Some((ssrc, repair)) = declared {
                info.ssrc = *ssrc;
                info.repair_ssrc = repair.unwrap_or(0);
            }
        }
    }
    if track.codecs != before {
        track.update_backup();
        events.push_back(Event::TrackDescribed {
            peer,
            track: track.sid.clone(),
            codecs: track.codecs.clone(),
        });
    }
}

/// Records the codec of a publisher's packet, if the track's description has another one. Some
/// clients name no codec, and send any that the answer lists.
pub(super) fn record_codec(
    track: &mut Track,
    peer: PeerId,
    section: &Section,
    codec: Codec,
    events: &mut VecDeque<Event>,
) {
    if section.codecs.len() == 1 || codec == Codec::Red {
        return;
    }
    let index = section.codecs.iter().position(|one| *one == codec);
    let negotiated = index.map(|index| &section.negotiated.codecs[index]);
    let known = track
        .codecs
        .get_mut(usize::from(section.negotiated.is_backup));
    if let Some((known, negotiated)) = known.zip(negotiated)
        && known.mime != negotiated.mime
        && known.mime != "audio/red"
    {
        known.mime.clone_from(&negotiated.mime);
        track.update_backup();
        events.push_back(Event::CodecReceived {
            peer,
            mid: section.negotiated.mid.clone(),
            codec,
        });
    }
}

/// Records a layer's media or RTX SSRC. Emits `TrackDescribed` if it changed.
pub(super) fn record_ssrc(
    track: &mut Track,
    peer: PeerId,
    layer: usize,
    ssrc: u32,
    is_repair: bool,
    events: &mut VecDeque<Event>,
) {
    let Some(info) = layer_info(track, layer) else {
        return;
    };
    let slot = if is_repair {
        &mut info.repair_ssrc
    } else {
        &mut info.ssrc
    };
    if std::mem::replace(slot, ssrc) != ssrc {
        events.push_back(Event::TrackDescribed {
            peer,
            track: track.sid.clone(),
            codecs: track.codecs.clone(),
        });
    }
}

/// Returns a layer's `LayerInfo` in its codec, creating it if missing. Without simulcast, returns
/// the highest entry regardless of its quality.
fn layer_info(track: &mut Track, layer: usize) -> Option<&mut LayerInfo> {
    let rid = track.layers.get(layer)?.rid.clone();
    let kind = track.kind;
    let codec = track.codecs.get_mut(layer / LAYERS_MAX)?;
    let quality = match kind {
        Kind::Audio => Quality::High,
        Kind::Video => quality_of(layer),
    };
    let same = codec.layers.iter().position(|info| {
        if rid.is_empty() {
            info.quality == quality
        } else {
            info.rid == rid || (info.rid.is_empty() && info.quality == quality)
        }
    });
    let index = match (same, codec.layers.len()) {
        (Some(index), _) => index,
        (None, count @ 1..) if rid.is_empty() && (count == 1 || quality == Quality::High) => {
            count - 1
        }
        _ => {
            codec.layers.push(LayerInfo {
                quality,
                size: Size::default(),
                bitrate_bps: 0,
                rid,
                ssrc: 0,
                repair_ssrc: 0,
            });
            codec.layers.sort_by_key(|info| info.quality);
            codec
                .layers
                .iter()
                .position(|info| info.quality == quality)?
        }
    };
    codec.layers.get_mut(index)
}

/// Returns the RID and index of each simulcast layer in an SDP media section, lowest first. The
/// index is derived from the quality in the `AddTrackRequest`, the conventional RID name, or the
/// SDP order.
pub(super) fn section_layers(track: &Track, section: &ReceiveSection) -> Vec<(String, usize)> {
    if track.kind == Kind::Audio {
        return vec![(String::new(), 0)];
    }
    let codec = usize::from(section.is_backup);
    let announced = track
        .codecs
        .get(codec)
        .map_or(&[][..], |codec| &codec.layers);
    let mut layers = video_layers(announced, section);
    for (_, layer) in &mut layers {
        *layer += codec * LAYERS_MAX;
    }
    layers
}

fn video_layers(announced: &[LayerInfo], section: &ReceiveSection) -> Vec<(String, usize)> {
    if section.rids.is_empty() {
        // Without RIDs, treat a single stream as the highest layer, and several SSRCs in the SDP as
        // simulcast layers.
        let count = section.ssrcs.len().clamp(1, LAYERS_MAX);
        let first = if count == 1 { LAYERS_MAX - 1 } else { 0 };
        return (first..first + count)
            .map(|layer| (String::new(), layer))
            .collect();
    }
    let layer_index = |index: usize, rid: &str| {
        let by_announcement = announced
            .iter()
            .find(|info| info.rid == rid)
            .map(|info| info.quality as usize);
        let by_name = match rid {
            "q" => Some(0),
            "h" => Some(1),
            "f" => Some(2),
            _ => None,
        };
        by_announcement
            .or(by_name)
            .filter(|layer| *layer < LAYERS_MAX)
            .unwrap_or(index)
    };
    let mut layers: Vec<(String, usize)> = vec![];
    for (index, rid) in forwarded_rids(&section.rids, announced).enumerate() {
        let mut layer = layer_index(index, rid);
        while layers.iter().any(|(_, taken)| *taken == layer) {
            layer = (layer + 1) % LAYERS_MAX;
        }
        layers.push((rid.clone(), layer));
    }
    layers.sort_by_key(|(_, layer)| *layer);
    layers
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::parameters::{ExtensionIds, Feedback, ReceiveCodec};

    fn section(rids: &[&str], ssrcs: &[(u32, Option<u32>)]) -> ReceiveSection {
        ReceiveSection {
            is_backup: false,
            lacks_sizes: false,
            mid: "3".to_owned(),
            track: "TR_a".into(),
            kind: Kind::Video,
            codecs: ["video/vp8", "video/h264"]
                .iter()
                .enumerate()
                .map(|(index, mime)| ReceiveCodec {
                    pt: 96 + index as u8,
                    mime: (*mime).to_owned(),
                    clock_rate: 90_000,
                    ..ReceiveCodec::default()
                })
                .collect(),
            extensions: ExtensionIds::default(),
            rids: rids.iter().map(|rid| (*rid).to_owned()).collect(),
            ssrcs: ssrcs.to_vec(),
            learned: vec![],
            feedback: Feedback::default(),
        }
    }

    fn announced(mime: &str, layers: &[(Quality, &str)]) -> TrackCodec {
        TrackCodec {
            mime: mime.to_owned(),
            fmtp: String::new(),
            cid: "cid".to_owned(),
            mid: String::new(),
            layers: layers
                .iter()
                .map(|(quality, rid)| LayerInfo {
                    quality: *quality,
                    size: Size::default(),
                    bitrate_bps: 1,
                    rid: (*rid).to_owned(),
                    ssrc: 0,
                    repair_ssrc: 0,
                })
                .collect(),
        }
    }

    fn indices(track: &Track, section: &ReceiveSection) -> Vec<usize> {
        section_layers(track, section)
            .iter()
            .map(|(_, layer)| *layer)
            .collect()
    }

    #[test]
    fn each_rid_is_mapped_to_its_simulcast_layer() {
        let mut track = Track::new("TR_a".into(), Kind::Video);
        assert_eq!(indices(&track, &section(&[], &[])), [2]);
        assert_eq!(
            indices(&track, &section(&[], &[(1, None), (2, None)])),
            [0, 1]
        );
        assert_eq!(indices(&track, &section(&["q", "h", "f"], &[])), [0, 1, 2]);
        assert_eq!(
            section_layers(&track, &section(&["h", "q"], &[])),
            [("q".to_owned(), 0), ("h".to_owned(), 1)]
        );
        assert_eq!(indices(&track, &section(&["1", "2"], &[])), [0, 1]);
        track.codecs = vec![announced("", &[(Quality::Low, "2"), (Quality::High, "1")])];
        assert_eq!(
            section_layers(&track, &section(&["1", "2"], &[])),
            [("2".to_owned(), 0), ("1".to_owned(), 2)]
        );
    }

    #[test]
    fn track_update_is_emitted_only_when_its_sdp_section_or_ssrcs_change() {
        let mut track = Track::new("TR_a".into(), Kind::Video);
        let mut events = VecDeque::new();
        merge(
            &mut track,
            &[announced(
                "video/h264",
                &[(Quality::Low, ""), (Quality::High, "")],
            )],
        );
        let peer = PeerId(1);
        let negotiated = section(&["q", "f"], &[]);
        record_section(&mut track, peer, &negotiated, &mut events);
        record_section(&mut track, peer, &negotiated, &mut events);
        assert_eq!(events.len(), 1);
        record_ssrc(&mut track, peer, 2, 77, false, &mut events);
        record_ssrc(&mut track, peer, 2, 77, false, &mut events);
        record_ssrc(&mut track, peer, 2, 78, true, &mut events);
        assert_eq!(events.len(), 3);
        let codec = &track.codecs[0];
        assert_eq!(
            (codec.mime.as_str(), codec.mid.as_str()),
            ("video/h264", "3")
        );
        assert_eq!(codec.layers.len(), 2);
        assert_eq!(codec.layers[1].rid, "f");
        assert_eq!(
            (codec.layers[1].ssrc, codec.layers[1].repair_ssrc),
            (77, 78)
        );
        assert_eq!(codec.layers[1].bitrate_bps, 1);
        // Check that merging a codec list without SSRCs keeps the SSRCs learned from packets.
        merge(
            &mut track,
            &[announced("", &[(Quality::Low, ""), (Quality::High, "")])],
        );
        assert_eq!(track.codecs[0].layers[1].ssrc, 77);
        assert_eq!(track.codecs[0].mime, "video/h264");
    }

    #[test]
    fn audio_track_described_by_both_add_track_request_and_sdp_has_exactly_one_layer() {
        let mut track = Track::new("TR_a".into(), Kind::Audio);
        let mut events = VecDeque::new();
        merge(
            &mut track,
            &[announced("audio/opus", &[(Quality::Low, "")])],
        );
        let mut audio = section(&[], &[(5, None)]);
        audio.kind = Kind::Audio;
        record_section(&mut track, PeerId(1), &audio, &mut events);
        assert_eq!(track.codecs[0].layers.len(), 1);
        assert_eq!(track.codecs[0].layers[0].ssrc, 5);
    }
}
