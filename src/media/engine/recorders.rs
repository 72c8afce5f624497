//! Recorders: subscribers without a connection, whose plain RTP packets the caller collects.

use std::time::Instant;

use bytes::Bytes;
use flotilla_model::id::TrackSid;
use flotilla_model::media::Settings;
use flotilla_model::track::Kind;

use super::{Engine, PeerWire};
use crate::id::PeerId;
use crate::index::IdMap;
use crate::parameters::SendSection;
use crate::rtp::rtcp::Writer;
use crate::transmit::DATAGRAM_LEN_MAX;

/// A recorder's subscription to one track.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RecordedStream {
    /// The track.
    pub track: TrackSid,
    /// Audio or video.
    pub kind: Kind,
    /// The lower-case MIME type of its primary codec.
    pub mime: String,
    /// That codec's RTP clock rate in Hz.
    pub clock_rate: u32,
    /// The SSRC of the packets.
    pub ssrc: u32,
    /// The recorder gets no media from before this time. Its audio starts here, up to two seconds ago.
    pub since: Instant,
}

#[derive(Default)]
pub(crate) struct Recorders {
    streams: IdMap<PeerId, Vec<RecordedStream>>,
    packets: Vec<(PeerId, Bytes)>,
}

impl Recorders {
    /// Keeps a packet if `peer` is a recorder.
    #[cold]
    pub(super) fn send(&mut self, peer: PeerId, write: impl FnOnce(&mut [u8]) -> usize) {
        if self.streams.contains_key(&peer) {
            let mut buffer = [0; DATAGRAM_LEN_MAX];
            if let length @ 1.. = write(&mut buffer) {
                self.packets
                    .push((peer, Bytes::copy_from_slice(&buffer[..length])));
            }
        }
    }
}

impl Engine {
    /// Replaces the subscriptions of a recorder; none removes it. A repeated call restores those that ended with a relay.
    pub fn set_recorder(
        &mut self,
        now: Instant,
        peer: PeerId,
        streams: Vec<RecordedStream>,
        needs_key_frames: bool,
    ) {
        let before = self.recorders.streams.remove(&peer).unwrap_or_default();
        if streams.is_empty() {
            if !before.is_empty() {
                self.router.remove_peer(now, peer);
            }
            return;
        }
        if before != streams {
            for ended in before.iter().filter(|stream| !streams.contains(stream)) {
                self.router.unsubscribe(now, peer, &ended.track);
            }
            self.router
                .set_send(now, peer, streams.iter().map(section).collect());
            self.router.recorder_connected(now, peer);
        }
        for stream in &streams {
            if !self.router.is_subscribed(peer, &stream.track) {
                let settings = Settings {
                    is_hidden: Some(true),
                    not_before: Some(stream.since),
                    ..Settings::default()
                };
                self.router.subscribe(now, peer, &stream.track, settings);
            }
            if needs_key_frames && stream.kind == Kind::Video {
                let mut pli = [0; 12];
                Writer::new(&mut pli).pli(0, stream.ssrc);
                let mut wire =
                    PeerWire::new(&mut self.peers, &mut self.recorders, &mut self.transmits);
                let _ = self.router.handle_rtcp(now, now, peer, &pli, &mut wire);
            }
        }
        self.recorders.streams.insert(peer, streams);
    }

    /// Takes the RTP packets for all recorders. Call it after each round of [`Self::poll_output`].
    pub fn drain_recorded(&mut self) -> impl Iterator<Item = (PeerId, Bytes)> {
        self.recorders.packets.drain(..)
    }
}

fn section(stream: &RecordedStream) -> SendSection {
    SendSection {
        mid: String::new(),
        track: stream.track.clone(),
        kind: stream.kind,
        pt: 96,
        rtx_pt: None,
        ssrc: stream.ssrc,
        rtx_ssrc: 0,
        extensions: Default::default(),
        mime: stream.mime.clone(),
        clock_rate: stream.clock_rate,
        fmtp: String::new(),
        strips_trailer: true,
    }
}
