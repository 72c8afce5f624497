//! Handles RTCP from peers: sender reports from publishers, and receiver reports, NACK, PLI, FIR,
//! transport-cc and REMB from subscribers.

use std::time::{Duration, Instant};

use flotilla_model::track::Kind;
use flotilla_model::unit::Bitrate;

use crate::bwe::Estimator;
use crate::command::PeerId;
use crate::discard::Discard;
use crate::forward::numbering::Numbering;
use crate::forward::peer::Peer;
use crate::forward::router::Router;
use crate::forward::subscription::Subscription;
use crate::forward::track::Track;
use crate::index::IdMap;
use crate::receive::report::{SenderClock, to_ntp};
use crate::receive::stream::Stream;
use crate::rtp::rtcp::{self, Blocks, NackPairs, Packet, ReportBlock, SenderInfo};
use crate::send::redundancy::DISTANCE;
use crate::stats::TrackSource;
use crate::wire::Wire;

impl Router {
    /// Handles a compound RTCP packet. RTT samples use `arrived`, which excludes time in the socket
    /// buffer.
    pub(super) fn receive_rtcp<W: Wire>(
        &mut self,
        now: Instant,
        arrived: Instant,
        peer: PeerId,
        compound: &[u8],
        wire: &mut W,
    ) -> Result<(), Discard> {
        let state = self.peers.get_mut(&peer).ok_or(Discard::UnknownPeer)?;
        state.quality.is_heard = true;
        if let Some(estimator) = &mut state.estimator {
            estimator.handle_rtcp(now);
        }
        let mut reported = None;
        for packet in rtcp::packets(compound) {
            match packet? {
                Packet::ReferenceTime(time) => {
                    // libwebrtc sends one compound packet for each stream, whose sender report carries the answer.
                    for ReportBlock { ssrc, .. } in reported.take().into_iter().flatten() {
                        if let Some(track) = self.sent_track(peer, ssrc)
                            && let Some(subscription) = track.subscription_mut(peer)
                        {
                            subscription.cold.reports.reference_time = Some((time, arrived));
                        }
                    }
                }
                Packet::Dlrr { to, delay } => self.handle_dlrr(arrived, peer, to, delay),
                Packet::SenderReport { ssrc, info, blocks } => {
                    self.handle_sender_report(now, peer, ssrc, &info);
                    self.handle_report_blocks(arrived, peer, blocks);
                }
                Packet::ReceiverReport { blocks, .. } => {
                    reported = Some(blocks);
                    self.handle_report_blocks(arrived, peer, blocks)
                }
                Packet::Nack { media, pairs } => self.retransmit(now, peer, media, pairs, wire),
                Packet::Pli { media } => self.handle_key_frame_request(now, peer, media, false),
                Packet::Fir(entries) => {
                    for media in entries {
                        self.handle_key_frame_request(now, peer, media, true);
                    }
                }
                Packet::Remb { bitrate_bps, .. } => {
                    let estimator = estimator_of(&mut self.peers, peer);
                    if estimator.is_some_and(|one| one.handle_remb(now, Bitrate(bitrate_bps))) {
                        self.allocate_soon(peer);
                    }
                }
                Packet::Twcc(whole) => {
                    if let Some(estimator) = estimator_of(&mut self.peers, peer)
                        && estimator.handle_feedback(arrived, whole)?
                    {
                        self.allocate_soon(peer);
                    }
                }
                Packet::Bye(ssrcs) => {
                    for ssrc in ssrcs {
                        if let Some((_, stream)) = self.published_stream(peer, ssrc) {
                            stream.last_arrival = None;
                        }
                    }
                }
                Packet::SourceDescription | Packet::Other => (),
            }
        }
        self.start_copies(now, peer);
        Ok(())
    }

    /// Returns the index in `tracks` and the stream that belong to a publisher's SSRC.
    fn published_stream(&mut self, peer_id: PeerId, ssrc: u32) -> Option<(usize, &mut Stream)> {
        let peer = self.peers.get(&peer_id)?;
        let binding = peer.demux.get(ssrc).filter(|binding| !binding.is_repair)?;
        let key = peer.demux.sections().get(binding.section)?.track;
        let track = self.tracks.get_mut(key)?;
        if track.source != TrackSource::Local(peer_id) {
            return None;
        }
        let stream = track.received_stream_mut(binding.layer)?;
        (stream.ssrc == ssrc).then_some((key, stream))
    }

    fn handle_sender_report(&mut self, now: Instant, peer: PeerId, ssrc: u32, info: &SenderInfo) {
        let Some((key, stream)) = self.published_stream(peer, ssrc) else {
            return;
        };
        let before = stream.clock.replace(SenderClock {
            ntp: info.ntp,
            rtp: info.rtp,
            at: now,
        });
        stream.reception.sender_reported(now, info.ntp);
        stream.reception.compare_count(info.packets);
        if before.is_none() {
            self.tracks[key].report_soon(now);
        }
        for outbound in &mut self.tracks[key].outbound {
            outbound.status_at = now;
        }
    }

    fn handle_dlrr(&mut self, arrived: Instant, peer: PeerId, to: rtcp::ReferenceTime, delay: u32) {
        let now = (to_ntp(arrived.saturating_duration_since(self.started_at)) >> 16) as u32;
        // The client's rounding can make a short round trip negative.
        let units = now.wrapping_sub(to.time).saturating_sub(delay);
        if let Some(peer) = self
            .peers
            .get_mut(&peer)
            .filter(|peer| peer.ssrc == to.ssrc)
        {
            peer.reported_rtt = Some(Duration::from_secs(units.into()) / 65_536);
        }
    }

    /// Returns the track that is sent to a peer under an SSRC.
    fn sent_track(&mut self, peer: PeerId, ssrc: u32) -> Option<&mut Track> {
        let hash = self.peers.get(&peer)?.sent.get(&ssrc)?;
        self.tracks.get_mut(*self.by_hash.get(hash)?)
    }

    fn handle_report_blocks(&mut self, arrived: Instant, peer: PeerId, blocks: Blocks<'_>) {
        for block in blocks {
            let has_copies = self.config.has_audio_copies;
            let track = self.sent_track(peer, block.ssrc);
            let is_audio = track
                .as_ref()
                .is_some_and(|track| track.kind == Kind::Audio);
            let Some(subscription) = track.and_then(|track| track.subscription_mut(peer)) else {
                continue;
            };
            // Ignore report blocks about the RTX stream.
            if subscription.ssrc() == Some(block.ssrc) {
                subscription.cold.reports.received(arrived, &block);
                subscription.drop_mid();
                if let Some(losses) = subscription.record_report(block)
                    && has_copies
                    && is_audio
                    && let Some(state) = self.peers.get_mut(&peer)
                {
                    state.redundancy.handle_report(arrived, losses);
                }
            }
        }
    }

    fn handle_key_frame_request(&mut self, now: Instant, peer: PeerId, media: u32, is_fir: bool) {
        let Some(track) = self.sent_track(peer, media) else {
            return;
        };
        let Ok(index) = track.find_subscription(peer) else {
            return;
        };
        let subscription = &mut track.subscriptions[index];
        subscription.cold.counts.plis += 1;
        subscription.cold.counts.firs += u64::from(is_fir);
        let layer = usize::from(subscription.layer());
        if let Some(layer) = track.layers.get_mut(layer)
            && !track.is_muted
        {
            if subscription.repeat_key_frame(now, &layer.stream) {
                track.is_catching_up = true;
            } else {
                layer.stream.key_frames.request();
            }
            track.unsettle(peer);
            self.timers.run_soon();
        }
    }

    fn retransmit<W: Wire>(
        &mut self,
        now: Instant,
        peer: PeerId,
        media: u32,
        pairs: NackPairs<'_>,
        wire: &mut W,
    ) {
        let started_at = self.started_at;
        let hash = self
            .peers
            .get(&peer)
            .and_then(|state| state.sent.get(&media));
        let key = hash.and_then(|hash| self.by_hash.get(hash));
        let Some(track) = key.and_then(|key| self.tracks.get_mut(*key)) else {
            return;
        };
        let kind = track.kind;
        let Ok(index) = track.find_subscription(peer) else {
            return;
        };
        let layers = &track.layers;
        let subscription: &mut Subscription = &mut track.subscriptions[index];
        if subscription.ssrc() != Some(media) {
            return;
        }
        // The last number and the length of the current run of lost audio packets.
        let mut run: Option<(u64, u8)> = None;
        let mut sequences = pairs.sequences().peekable();
        while let Some(sequence) = sequences.next() {
            subscription.cold.counts.nacks += 1;
            let stream = |layer: usize| Some(&layers.get(layer)?.stream);
            let (Some(sent), Some(state)) = (
                subscription.find_sent(sequence, started_at, stream),
                self.peers.get_mut(&peer),
            ) else {
                continue;
            };
            let is_new_loss = subscription.record_nack(&sent);
            if kind == Kind::Audio {
                if self.config.has_audio_copies && is_new_loss {
                    if let Some((_, packets)) = run.take_if(|(last, _)| *last + 1 != sent.number) {
                        state.redundancy.handle_run(now, packets);
                    }
                    run = Some((
                        sent.number,
                        run.map_or(1, |(_, packets)| packets.saturating_add(1)),
                    ));
                }
                // Omit a late retransmission if the client has the audio from a copy or a RED block.
                let next = sequence.wrapping_add(1);
                let is_redundant = state.redundancy.is_on()
                    || subscription.has_red()
                        && sequences.peek() != Some(&next)
                        && subscription
                            .find_sent(next, started_at, stream)
                            .is_some_and(|next| next.packet.redundant.is_some());
                if is_redundant && now >= sent.packet.stored.forwarded_at() + DISTANCE {
                    continue;
                }
            }
            if state
                .estimator
                .as_ref()
                .is_some_and(|one| !one.may_repair(now, kind))
            {
                continue;
            }
            let wire = &mut Numbering::new(now, kind, &mut self.peers, wire);
            let sent = subscription.retransmit(now, &sent, started_at, wire);
            if kind == Kind::Video
                && let Some(len) = sent
                && let Some(estimator) = estimator_of(&mut self.peers, peer)
            {
                estimator.record_repair(now, len);
            }
        }
        if let Some(((_, packets), state)) = run.zip(self.peers.get_mut(&peer)) {
            state.redundancy.handle_run(now, packets);
        }
    }
}

fn estimator_of(peers: &mut IdMap<PeerId, Peer>, peer: PeerId) -> Option<&mut Estimator> {
    peers.get_mut(&peer)?.estimator.as_deref_mut()
}
