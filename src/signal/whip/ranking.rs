//! Ranks the simulcast layers of a WHIP publisher by the picture sizes in their key frames.
//!
//! The names and the order of RIDs promise nothing. A layer is ranked at its first key frame. Later
//! sizes change no rank, because an encoder that adapts resizes its layers one after another.

use flotilla_model::track::{Layer, Quality, Track};
use flotilla_model::unit::Size;

/// All known layers of one track, smallest first, each with whether a key frame has shown its size.
#[derive(Debug, Default)]
pub(crate) struct Ranking(Vec<(Layer, bool)>);

impl Ranking {
    /// Records the size of the layer `rid`, and updates the size and the layers of `track`. Returns
    /// whether the track has changed.
    pub(crate) fn measure(&mut self, track: &mut Track, rid: String, size: Size) -> bool {
        let before = track.clone();
        let Some(codec) = track.codecs.first_mut() else {
            return false;
        };
        // The track has the current SSRCs.
        for layer in &codec.layers {
            match self.0.iter_mut().find(|(one, _)| one.rid == layer.rid) {
                Some((known, _)) => {
                    *known = Layer {
                        size: known.size,
                        ..layer.clone()
                    }
                }
                None => self.0.push((layer.clone(), false)),
            }
        }
        self.insert(rid, size);
        codec.layers = forwarded(&self.0)
            .map(|(quality, (layer, _))| Layer {
                quality,
                ..layer.clone()
            })
            .collect();
        let sizes = codec.layers.iter().map(|layer| layer.size);
        track.size = sizes.max_by_key(area).unwrap_or(size);
        *track != before
    }

    fn insert(&mut self, rid: String, size: Size) {
        let index = self.0.iter().position(|(one, _)| one.rid == rid);
        let index = index.unwrap_or_else(|| {
            let below_largest = self.0.len().saturating_sub(1);
            let layer = Layer {
                quality: Quality::Off,
                size,
                bitrate_bps: 0,
                rid,
                ssrc: 0,
                repair_ssrc: 0,
            };
            self.0.insert(below_largest, (layer, false));
            below_largest
        });
        let (layer, is_measured) = &mut self.0[index];
        layer.size = size;
        if std::mem::replace(is_measured, true) {
            return;
        }
        // The other layers keep the places that the offer suggested.
        let places: Vec<_> = self
            .0
            .iter_mut()
            .filter(|(_, is_measured)| *is_measured)
            .collect();
        let mut sorted: Vec<_> = places.iter().map(|(layer, _)| layer.clone()).collect();
        sorted.sort_by_key(|layer| area(&layer.size));
        for ((place, _), layer) in places.into_iter().zip(sorted) {
            *place = layer;
        }
    }
}

fn area(size: &Size) -> u64 {
    u64::from(size.width) * u64::from(size.height)
}

/// Gives a quality to the smallest, the middle and the largest of `ascending`.
pub(super) fn forwarded<T>(ascending: &[T]) -> impl Iterator<Item = (Quality, &T)> {
    use Quality::{High, Low, Medium};
    let chosen = match ascending.len() {
        0 => vec![],
        1 => vec![(High, 0)],
        2 => vec![(Low, 0), (Medium, 1)],
        count => vec![(Low, 0), (Medium, (count - 1) / 2), (High, count - 1)],
    };
    chosen
        .into_iter()
        .map(|(quality, index)| (quality, &ascending[index]))
}

#[cfg(test)]
mod tests {
    use livekit_protocol as proto;
    use proptest::prelude::*;

    use super::*;

    fn offered(rids: [&str; 4]) -> Track {
        let request = proto::AddTrackRequest {
            r#type: proto::TrackType::Video.into(),
            layers: crate::whip::layers(&rids.map(str::to_owned), ""),
            ..Default::default()
        };
        crate::convert::track_of(&request, "TR_v".into(), &[])
    }

    fn square(width: u32) -> Size {
        Size {
            width,
            height: width,
        }
    }

    proptest! {
        #[test]
        fn sizes_rank_the_layers_whatever_their_names_and_their_order(
            widths in Just([120, 240, 360, 480]).prop_shuffle(),
            rids in Just(["a", "b", "c", "d"]).prop_shuffle(),
        ) {
            let mut track = offered(["a", "b", "c", "d"]);
            let mut ranking = Ranking::default();
            for (rid, width) in rids.into_iter().zip(widths) {
                ranking.measure(&mut track, rid.into(), square(width));
            }
            let layers = track.codecs[0].layers.iter();
            let layers: Vec<_> = layers.map(|one| (one.quality as u8, one.size.width)).collect();
            prop_assert_eq!(layers, [(0, 120), (1, 240), (2, 480)]);
            prop_assert_eq!(track.size, square(480));
        }

        #[test]
        fn layers_of_obs_never_change_their_rank(order in Just([0, 1, 2, 3]).prop_shuffle()) {
            let mut track = offered(["0", "1", "2", "3"]);
            let mut ranking = Ranking::default();
            for step in [120, 10] {
                for rid in order {
                    ranking.measure(&mut track, rid.to_string(), square(step * (4 - rid)));
                    let rids = track.codecs[0].layers.iter().map(|one| one.rid.as_str());
                    prop_assert_eq!(rids.collect::<String>(), "320");
                }
            }
        }
    }
}
