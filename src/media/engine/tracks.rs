//! Per-track state for negotiation: kind, codec and subscribers.
//!
//! Commands of different sessions arrive in any order, so a subscription may precede its track.

use std::collections::BTreeMap;

use flotilla_model::id::TrackSid;
use flotilla_model::track::{Kind, Track, TrackCodec};

use crate::command::PeerId;
use crate::peer::negotiation::Formats;
use crate::peer::sdp::codec::Format;

/// The negotiation state of one track.
#[derive(Default)]
pub(super) struct Entry {
    /// Audio or video. `None` until the track is published or relayed here.
    pub(super) kind: Option<Kind>,
    /// The track's codecs.
    pub(super) formats: Formats,
    /// Whether the track is stereo audio.
    pub(super) is_stereo: bool,
    /// The publisher's peer connection, if it is on this shard.
    pub(super) publisher: Option<PeerId>,
    /// The subscribers, each with the stream id for its `a=msid`.
    pub(super) subscribers: Vec<(PeerId, String)>,
}

#[derive(Default)]
pub(super) struct Tracks {
    map: BTreeMap<TrackSid, Entry>,
}

impl Tracks {
    pub(super) fn get(&self, track: &TrackSid) -> Option<&Entry> {
        self.map.get(track)
    }

    /// Registers a published or relayed track.
    pub(super) fn announce(&mut self, track: &Track, publisher: Option<PeerId>) {
        let entry = self.map.entry(track.sid.clone()).or_default();
        entry.kind = Some(track.kind);
        entry.publisher = publisher;
        entry.is_stereo = track.stereo;
        entry.formats = formats(&track.codecs).unwrap_or(entry.formats);
    }

    /// Registers a track before it is published or relayed here.
    pub(super) fn expect(&mut self, track: &Track) {
        if self
            .get(&track.sid)
            .is_none_or(|entry| entry.kind.is_none())
        {
            self.announce(track, None);
        }
    }

    /// Updates a track's codecs. Returns true if they changed.
    pub(super) fn describe(&mut self, track: &TrackSid, codecs: &[TrackCodec]) -> bool {
        match (self.map.get_mut(track), formats(codecs)) {
            (Some(entry), Some(formats)) => {
                std::mem::replace(&mut entry.formats, formats) != formats
            }
            _ => false,
        }
    }

    /// Adds a subscriber to a track, or updates its stream id.
    pub(super) fn subscribe(&mut self, track: &TrackSid, peer: PeerId, stream: String) {
        let entry = self.map.entry(track.clone()).or_default();
        match entry
            .subscribers
            .iter_mut()
            .find(|(subscriber, _)| *subscriber == peer)
        {
            Some((_, known)) => *known = stream,
            None => entry.subscribers.push((peer, stream)),
        }
    }

    /// Removes a subscriber from a track.
    pub(super) fn unsubscribe(&mut self, track: &TrackSid, peer: PeerId) {
        if let Some(entry) = self.map.get_mut(track) {
            entry
                .subscribers
                .retain(|(subscriber, _)| *subscriber != peer);
            if entry.is_idle() {
                self.map.remove(track);
            }
        }
    }

    pub(super) fn remove(&mut self, track: &TrackSid) -> Option<Entry> {
        self.map.remove(track)
    }

    /// Removes a peer's subscriptions and marks its tracks as unpublished.
    pub(super) fn remove_peer(&mut self, peer: PeerId) {
        self.map.retain(|_, entry| {
            entry
                .subscribers
                .retain(|(subscriber, _)| *subscriber != peer);
            if entry.publisher == Some(peer) {
                entry.publisher = None;
                entry.kind = None;
            }
            !entry.is_idle()
        });
    }

    #[cfg(test)]
    pub(super) fn len(&self) -> usize {
        self.map.len()
    }
}

impl Entry {
    fn is_idle(&self) -> bool {
        self.kind.is_none() && self.subscribers.is_empty()
    }
}

/// Returns `None` while the primary codec is unknown.
fn formats(codecs: &[TrackCodec]) -> Option<Formats> {
    let format = |codec: &TrackCodec| Format::from_mime(&codec.mime, &codec.fmtp);
    let backup = codecs
        .get(1)
        .filter(|codec| codec.mime.starts_with("video/"));
    Some(Formats {
        primary: Some(format(codecs.first()?)?),
        backup: backup.and_then(format),
    })
}
