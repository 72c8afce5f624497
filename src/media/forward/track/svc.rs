//! Connects a publisher's SVC stream to the track's layers ([`crate::receive::svc`]).
//!
//! A stream counts as SVC once a key frame declares several spatial layers. The SDP does not tell:
//! Safari offers three rids for SVC and uses one, and a screen share may be simulcast.

use std::time::Instant;

use super::{CodecRole, Layer, REORDER_CLIENT, Track};
use crate::codec::Codec;
use crate::forward::select::LAYERS_MAX;
use crate::receive::nack::Origin;
use crate::receive::stream::{Accepted, Arrival, SequenceNumber, Stream};
use crate::receive::svc::{Part, Parts, Splitter};

impl Track {
    /// Returns the stream that receives the packets bound to the layer `index`.
    #[must_use]
    pub fn received_stream(&self, index: usize) -> Option<&Stream> {
        match &self.svc {
            Some(svc) if svc.bound_layer == index => Some(&svc.source),
            _ => self.layers.get(index).map(|layer| &layer.stream),
        }
    }

    /// Like [`Self::received_stream`], for changes.
    pub fn received_stream_mut(&mut self, index: usize) -> Option<&mut Stream> {
        match &mut self.svc {
            Some(svc) if svc.bound_layer == index => Some(&mut svc.source),
            _ => self.layers.get_mut(index).map(|layer| &mut layer.stream),
        }
    }

    /// Returns the streams that arrive from the publisher or the upstream node.
    pub fn received_streams(&self) -> impl Iterator<Item = &Stream> {
        let split = if self.svc.is_some() { LAYERS_MAX } else { 0 };
        let layers = self.layers[split..].iter().map(|layer| &layer.stream);
        self.svc.iter().map(|svc| &svc.source).chain(layers)
    }

    /// Like [`Self::received_streams`], for changes. Each comes with the index of its layer.
    pub fn received_streams_mut(&mut self) -> impl Iterator<Item = (usize, &mut Stream)> {
        let split = if self.svc.is_some() { LAYERS_MAX } else { 0 };
        let layers = self.layers.iter_mut().map(|layer| &mut layer.stream);
        let source = self
            .svc
            .iter_mut()
            .map(|svc| (svc.bound_layer, &mut svc.source));
        source.chain(layers.enumerate().skip(split))
    }

    /// Returns false for a layer that only the SVC stream of another layer feeds.
    #[must_use]
    pub fn receives_on(&self, index: usize) -> bool {
        let mut svc = self.svc.iter();
        svc.all(|svc| index >= LAYERS_MAX || svc.bound_layer == index)
    }

    /// Stops splitting if the publisher sends media of another layer or codec.
    pub fn end_svc_unless(&mut self, index: usize, codec: Codec) {
        let is_other = |svc: &mut Box<Splitter>| {
            index < LAYERS_MAX && (svc.bound_layer != index || svc.source.codec != codec)
        };
        if let Some(svc) = self.svc.take_if(is_other) {
            self.renew_primary_layers();
            let stream = &mut self.layers[svc.bound_layer].stream;
            let generation = stream.generation;
            *stream = svc.source;
            stream.generation = generation;
        }
    }

    /// Splits a packet that the layer `index` received. Returns `None` unless it belongs to the SVC
    /// stream of a local publisher.
    pub fn split(&mut self, index: usize, accepted: &Accepted) -> Option<Parts> {
        if accepted.is_scalable && self.svc.is_none() && self.is_only_stream(index) {
            let source = Stream::new(super::quality_of(index), REORDER_CLIENT);
            let source = std::mem::replace(&mut self.layers[index].stream, source);
            self.layers[index].stream.generation = source.generation;
            self.begin_svc(source, index);
        } else if let Some(stale) = self.svc.take_if(|svc| svc.is_stale()) {
            self.begin_svc(stale.source, stale.bound_layer);
        }
        let svc = self.svc.as_mut().filter(|svc| svc.bound_layer == index)?;
        let announced = self.codecs.first().map_or(&[][..], |codec| &codec.layers);
        let parts = svc.split(accepted.sequence, announced);
        for (index, layer) in self.layers[..LAYERS_MAX].iter_mut().enumerate() {
            layer.stream.clock = svc.source.clock;
            if svc.active() & 1 << index == 0 {
                // The layer stops being live at once, so that its subscribers use this key frame.
                layer.stream.last_arrival = None;
                layer.stream.forget_key_frame();
            }
        }
        Some(parts)
    }

    /// Stores one part of a split packet in its layer. `is_repair` marks a retransmission.
    pub fn receive_part(&mut self, now: Instant, part: Part, is_repair: bool) -> Option<Accepted> {
        let source = &self.svc.as_ref()?.source;
        let (stored, payload) = source.ring.get(part.source)?;
        let arrival = Arrival {
            numbering: SequenceNumber::Extended(part.sequence),
            timestamp: stored.timestamp,
            marker: part.marker,
            codec: stored.codec,
            clock_rate: source.clock_rate,
            extensions: stored.extensions,
            dependencies: source.ring.dependencies(stored),
            origin: if is_repair {
                Origin::Repair
            } else {
                Origin::Original
            },
            arrived: stored.arrived,
        };
        let payload = if part.is_padding { &[] } else { payload };
        let layer = &mut self.layers[part.layer];
        layer.is_declared = true;
        layer.stream.receive(now, &arrival, payload, false).ok()
    }

    /// Returns the SSRC of the SVC stream if a key frame request is due. One key frame serves all
    /// its layers.
    pub fn take_due_svc_request(&mut self, now: Instant) -> Option<u32> {
        let source = &mut self.svc.as_mut()?.source;
        let layers = self.layers[..LAYERS_MAX].iter_mut();
        let live = layers
            .filter(|layer| layer.is_live)
            .map(|layer| &mut layer.stream);
        let ssrc = source.ssrc;
        let due = live
            .chain([source])
            .map(|stream| stream.key_frames.take_due(now));
        due.fold(false, |any, one| any | one).then_some(ssrc)
    }

    fn is_only_stream(&self, index: usize) -> bool {
        let layers = self.layers_of(CodecRole::Primary);
        let is_idle = |other: usize| self.layers[other].stream.last_arrival.is_none();
        self.inbound.is_none()
            && layers.contains(&index)
            && layers.len() == LAYERS_MAX
            && layers.filter(|other| *other != index).all(is_idle)
    }

    fn begin_svc(&mut self, source: Stream, index: usize) {
        self.renew_primary_layers();
        self.svc = Some(Box::new(Splitter::new(source, index)));
    }

    fn renew_primary_layers(&mut self) {
        for (index, layer) in self.layers[..LAYERS_MAX].iter_mut().enumerate() {
            let rid = std::mem::take(&mut layer.rid);
            *layer = Layer {
                rid,
                ..Layer::new(index, REORDER_CLIENT, Some(layer))
            };
        }
    }
}
