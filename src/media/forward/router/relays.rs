//! Relays tracks between nodes. The downstream node requests simulcast layers, and the upstream
//! node sends only those.
//!
//! Packets that arrive before their track's route is known are dropped. Buffering is unnecessary,
//! because a new route triggers a key frame request.

use std::time::Instant;

use flotilla_model::id::{Epoch, NodeId};
use flotilla_model::track::{CodecRole, Quality, Track as TrackInfo};

use crate::discard::Discard;
use crate::forward::rewrite::SharedPacket;
use crate::forward::router::{Router, describe};
use crate::forward::select::choose;
use crate::forward::track::cache::RelayCatchUp;
use crate::forward::track::{REORDER_RELAY, Track, media_head, quality_of, xor_stored};
use crate::receive::nack::Origin;
use crate::receive::report::SenderClock;
use crate::receive::stream::{Arrival, SequenceNumber, Stream};
use crate::relay::keys;
use crate::relay::message::{
    self, KEY_FRAME_URGENT, LAYERS_PAUSED, LAYERS_UNSUBSCRIBED, LayerRequest, Media, Message,
    Parity, Sequences, Status, TrackRef, write_media, write_pong,
};
use crate::relay::proxy::HEAD_LEN;
use crate::relay::transit;
use crate::rtp::sequence::extend_32;
use crate::stats::TrackSource;
use crate::wire::Wire;

impl Router {
    pub(super) fn receive_relay<W: Wire>(
        &mut self,
        now: Instant,
        bytes: &mut [u8],
        wire: &mut W,
    ) -> Result<(), Discard> {
        if transit::is_transit(bytes) {
            return self.forward_transit(bytes, wire);
        }
        let (tag, _) = keys::head(bytes)?;
        let node = *self.tags.get(&tag).ok_or(Discard::UnknownLink)?;
        let link = self.links.get_mut(&node).ok_or(Discard::UnknownLink)?;
        if link.is_removed {
            return Err(Discard::UnknownLink);
        }
        let plain = link.open(bytes)?;
        match message::parse(plain)? {
            Message::Media(media, payload) => {
                self.receive_relayed(now, node, &media, payload, wire)
            }
            Message::Redundant([(previous, copy), (media, payload)]) => {
                let stream =
                    self.relayed_stream(node, previous.track, previous.layer, previous.generation)?;
                if stream.is_some_and(|stream| stream.is_missing(previous.sequence as u16)) {
                    // The new packet is valid even if the copy is not.
                    let _ = self.receive_relayed(now, node, &previous, copy, wire);
                }
                self.receive_relayed(now, node, &media, payload, wire)
            }
            Message::Parity(parity, bytes) => self.recover(now, node, &parity, bytes, wire),
            Message::LayerRequest(wants) => {
                if let Some(want) = wants.last() {
                    link.protection
                        .handle_report(now, want.fraction_lost, link.measured_rtt());
                }
                for want in wants {
                    self.handle_layer_request(now, node, &want);
                }
                Ok(())
            }
            Message::Nack {
                track,
                layer,
                sequences,
            } => self.repair_relay(now, node, track, usize::from(layer), sequences, wire),
            Message::Status(status) => self.handle_status(now, node, &status),
            Message::Ping(number) => {
                link.send(wire, |buffer| write_pong(buffer, number));
                Ok(())
            }
            Message::Pong(number) => {
                link.pong(now, number);
                Ok(())
            }
            Message::Proxied(proxy_header, datagram) => {
                let start = keys::HEAD_LEN + HEAD_LEN;
                self.proxied = Some((node, proxy_header, start..start + datagram.len()));
                Ok(())
            }
        }
    }

    /// Returns the index in `tracks` of a track relayed from `node`. Fails if the track has another
    /// source or the publisher's epoch is stale.
    fn expected_track(&mut self, node: NodeId, reference: TrackRef) -> Result<usize, Discard> {
        let key = *self
            .by_hash
            .get(&reference.hash)
            .ok_or(Discard::UnknownTrack)?;
        let track = &mut self.tracks[key];
        if reference.epoch < track.reference.epoch {
            return Err(Discard::StaleEpoch);
        }
        if track.source != TrackSource::Relay(node) {
            return Err(Discard::UnknownTrack);
        }
        if reference.epoch > track.reference.epoch {
            // Adopt the publisher's newer epoch. The upstream node has applied a Raft log entry
            // that this node has not applied yet.
            track.restart_relay(reference.epoch);
        }
        Ok(key)
    }

    /// Returns the stream to which redundancy applies, unless it has yet to start or to continue.
    fn relayed_stream(
        &mut self,
        node: NodeId,
        track: TrackRef,
        layer: u8,
        generation: u8,
    ) -> Result<Option<&Stream>, Discard> {
        let key = self.expected_track(node, track)?;
        let layer = self.tracks[key]
            .layers
            .get(usize::from(layer))
            .ok_or(Discard::UnknownStream)?;
        let is_current = layer.remote_generation == Some(generation) && !layer.stream.expects_gap;
        Ok(is_current.then_some(&layer.stream))
    }

    /// Recovers a packet from parity, if it is the only one that its group lacks.
    fn recover<W: Wire>(
        &mut self,
        now: Instant,
        node: NodeId,
        parity: &Parity,
        bytes: &[u8],
        wire: &mut W,
    ) -> Result<(), Discard> {
        let Some(stream) =
            self.relayed_stream(node, parity.track, parity.layer, parity.generation)?
        else {
            return Ok(());
        };
        // Parity covers no padding. Here an empty packet is one that arrived during a mute.
        let has = |low: &u32| {
            let stored = stream
                .highest()
                .and_then(|highest| stream.ring.find(extend_32(highest, *low)));
            stored.is_some_and(|stored| !stored.is_padding())
        };
        let mut lacking = parity.group.sequences().filter(|low| !has(low));
        let sequence = match (lacking.next(), lacking.next()) {
            (Some(only), None) if stream.is_missing(only as u16) => only,
            _ => return Ok(()),
        };
        drop(lacking);
        let mut xor = xor_stored(now, parity, stream);
        let (mut media, payload) = message::parse_media(xor.recover(bytes)?)?;
        if (media.track, media.layer, media.generation, media.sequence)
            != (parity.track, parity.layer, parity.generation, sequence)
        {
            return Err(Discard::Malformed);
        }
        media.is_repair = true;
        media.age = parity.age;
        self.receive_relayed(now, node, &media, payload, wire)
    }

    fn receive_relayed<W: Wire>(
        &mut self,
        now: Instant,
        node: NodeId,
        media: &Media<'_>,
        payload: &[u8],
        wire: &mut W,
    ) -> Result<(), Discard> {
        let key = self.expected_track(node, media.track)?;
        let rtt = self
            .links
            .get(&node)
            .map_or_else(Default::default, |link| link.rtt());
        let index = usize::from(media.layer);
        let layer = self.tracks[key]
            .layers
            .get_mut(index)
            .ok_or(Discard::UnknownStream)?;
        if layer.remote_generation != Some(media.generation) {
            if layer.stream.highest().is_some() {
                layer.stream.restart();
            }
            layer.remote_generation = Some(media.generation);
        }
        let number = layer
            .stream
            .highest()
            .map_or(u64::from(media.sequence), |highest| {
                extend_32(highest, media.sequence)
            });
        let arrival = Arrival {
            numbering: SequenceNumber::Extended(number),
            timestamp: media.timestamp,
            marker: media.marker,
            codec: media.codec,
            clock_rate: media.clock_rate,
            extensions: media.extensions,
            dependencies: media.dependencies,
            origin: if media.is_repair {
                Origin::Repair
            } else {
                Origin::Original
            },
            arrived: now.checked_sub(media.age + rtt / 2).unwrap_or(now),
        };
        self.accept(now, key, index, &arrival, payload, wire)
            .map(|_| ())
    }

    /// Applies a downstream node's request for layers and key frames.
    fn handle_layer_request(&mut self, now: Instant, node: NodeId, want: &LayerRequest) {
        let Some(key) = self.by_hash.get(&want.track.hash) else {
            return;
        };
        let track = &mut self.tracks[*key];
        let live = track.live_layers();
        let qualities = want.qualities.map(|quality| match quality {
            0..3 => quality_of(quality.into()),
            _ => Quality::Off,
        });
        let mut layers = want.layers & ((1 << track.layers.len()) - 1);
        for (role, quality) in CodecRole::ALL.into_iter().zip(qualities) {
            let own = track.layers_of(role);
            let is_served = own.clone().any(|index| layers & live & 1 << index != 0);
            if !is_served && want.layers & LAYERS_PAUSED == 0 {
                // The publisher sends none of the requested layers, so add the live layer that best
                // matches the requested quality.
                let candidates = own.clone().map(|i| (quality_of(i), live & 1 << i != 0));
                layers |= choose(candidates, quality).map_or(0, |best| 1 << (own.start + best));
            }
        }
        let Some(outbound) = track
            .outbound
            .iter_mut()
            .find(|outbound| outbound.node == node)
        else {
            return;
        };
        let added = layers & !outbound.layers;
        if added != 0 || outbound.last_request.is_none() {
            outbound.status_at = now;
        }
        outbound.last_request = Some(now);
        outbound.layers = layers;
        outbound.qualities = qualities;
        outbound.has_subscriber = want.layers & LAYERS_UNSUBSCRIBED == 0;
        for (index, layer) in track.layers.iter_mut().enumerate() {
            let is_asked = (want.key_frames | added) & layers & 1 << index != 0;
            if added & 1 << index != 0 {
                outbound.catch_up[index] = RelayCatchUp::begin(now, &layer.stream);
            }
            if outbound.catch_up[index].is_some() {
                track.is_catching_up = true;
            } else if is_asked && layer.stream.codec.has_key_frames() && !track.is_muted {
                layer.stream.key_frames.request();
                if want.key_frames & KEY_FRAME_URGENT != 0 {
                    layer.stream.key_frames.mark_urgent();
                }
            }
        }
        self.timers.request_soon(track);
    }

    /// Retransmits buffered packets in response to another node's NACK, subject to the
    /// retransmission rate limit.
    fn repair_relay<W: Wire>(
        &mut self,
        now: Instant,
        node: NodeId,
        reference: TrackRef,
        index: usize,
        sequences: Sequences<'_>,
        wire: &mut W,
    ) -> Result<(), Discard> {
        let key = *self
            .by_hash
            .get(&reference.hash)
            .ok_or(Discard::UnknownTrack)?;
        let Track {
            layers,
            outbound,
            reference,
            ..
        } = &mut self.tracks[key];
        let outbound = outbound
            .iter_mut()
            .find(|outbound| outbound.node == node)
            .ok_or(Discard::UnknownTrack)?;
        let link = self.links.get_mut(&node).ok_or(Discard::UnknownLink)?;
        let stream = &layers.get(index).ok_or(Discard::UnknownStream)?.stream;
        let highest = stream.highest().ok_or(Discard::UnknownStream)?;
        let rtt = link.rtt();
        let budget = &mut outbound.retransmissions[index];
        sequences.for_each(|low| {
            let Some((stored, payload)) = stream.ring.get(extend_32(highest, low)) else {
                return;
            };
            if !budget.allow(now, stored.sequence, payload.len(), rtt, stream.bitrate) {
                return;
            }
            let packet = SharedPacket {
                stored,
                payload,
                dependencies: stream.ring.dependencies(stored),
                redundant: None,
                abs_send_time: [0; 3],
            };
            let media = media_head(now, *reference, index, stream, &packet, true);
            link.send(wire, |buffer| write_media(buffer, &media, payload));
        });
        Ok(())
    }

    /// Applies a track status message from the upstream node: mute flag, active layers and the
    /// publisher's RTP-to-NTP mapping.
    fn handle_status(
        &mut self,
        now: Instant,
        node: NodeId,
        status: &Status,
    ) -> Result<(), Discard> {
        let key = self.expected_track(node, status.track)?;
        let rtt = self
            .links
            .get(&node)
            .map_or_else(Default::default, |link| link.rtt());
        let track = &mut self.tracks[key];
        track.set_muted(now, status.is_muted);
        track.may_ignore_pli = status.ignores_pli;
        if let Some(inbound) = &mut track.inbound
            && inbound.live.replace(status.live) != Some(status.live)
        {
            track.is_changed = true;
            self.timers.run_soon();
        }
        if let Some(details) = status.details {
            track.publisher_quality = details.quality;
            for (layer, rates) in track.layers.iter_mut().zip(details.rates) {
                layer.upstream_rates = rates;
            }
        }
        if let Some(clock) = &status.clock
            && let Some(layer) = track.layers.get_mut(usize::from(clock.layer))
        {
            let before = layer.stream.clock.replace(SenderClock {
                ntp: clock.ntp,
                rtp: clock.rtp,
                at: now.checked_sub(clock.age + rtt / 2).unwrap_or(now),
            });
            if before.is_none() {
                track.report_soon(now);
            }
            for outbound in &mut track.outbound {
                outbound.status_at = now;
            }
        }
        Ok(())
    }

    /// Sets `node` as the source of a track, unless `epoch` is stale.
    pub(super) fn expect_relay(
        &mut self,
        now: Instant,
        key: usize,
        info: &TrackInfo,
        node: NodeId,
        epoch: Epoch,
    ) {
        let track = &mut self.tracks[key];
        if epoch.0 < track.reference.epoch {
            return;
        }
        if track.source != TrackSource::Relay(node) {
            self.samples.add_source(now, track, &self.peers, true);
        }
        track.set_source(now, TrackSource::Relay(node), info.kind, REORDER_RELAY);
        if epoch.0 > track.reference.epoch {
            track.restart_relay(epoch.0);
        }
        track.set_flags(now, info);
        describe::merge(track, &info.codecs);
    }

    /// Resets all relays to and from a node that restarted or was removed.
    pub(super) fn restart_relays(&mut self, now: Instant, node: NodeId) {
        for (_, track) in &mut self.tracks {
            for outbound in &mut track.outbound {
                if outbound.node == node {
                    outbound.stop();
                    outbound.status_at = now;
                    track.is_changed = true;
                }
            }
            if track.source == TrackSource::Relay(node) {
                let epoch = track.reference.epoch;
                track.restart_relay(epoch);
                if let Some(inbound) = &mut track.inbound {
                    inbound.request_at = now;
                }
            }
        }
    }
}
