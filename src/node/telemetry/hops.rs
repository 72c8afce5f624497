//! Metrics from the samples of uplinks, relays and downlinks.
//!
//! The `livekit_*` families have the labels and buckets of LiveKit 1.13.6, and count only clients' hops.
//! Their `country` is empty, as on its open server.

use std::collections::HashMap;
use std::time::Duration;

use flotilla_control::stats::{Interval, Symptom};
use flotilla_media::stats::{Hop, HopSample, TrackSample};
use flotilla_model::media::QualityLevel;
use flotilla_model::track::Kind;
use prometheus::local::LocalHistogram;
use prometheus::{CounterVec, Histogram, IntGauge, Opts};

use super::{Counters, Family, Gauges, Histograms, Registrar, kind_label, source_label};
use crate::peers::SessionKey;

const PACKET: &[&str] = &["direction", "transmission", "country"];
const RTCP: &[&str] = &["direction", "country"];
const STREAM: &[&str] = &["direction", "source", "type", "country"];
const PERCENT: &[f64] = &[0.0, 0.1, 0.3, 0.5, 0.7, 1.0, 5.0, 10.0, 40.0, 100.0];
const JITTER_US: &[f64] = &[1e3, 1e4, 3e4, 5e4, 7e4, 1e5, 3e5, 6e5, 1e6];
const RTT_MS: &[f64] = &[50.0, 1e2, 150.0, 2e2, 250.0, 5e2, 750.0, 1e3, 5e3, 1e4];
const LATENCY_NS: &[f64] = &[5e4, 1e5, 2.5e5, 5e5, 1e6, 2e6, 3e6, 5e6, 1e7, 2e7];
const SCORES: &[f64] = &[1.0, 2.0, 2.5, 3.0, 3.25, 3.5, 3.75, 4.0, 4.25, 4.5];

/// The numbers of audio and video subscriptions that one shard last contributed.
pub type Subscriptions = [i64; 2];

/// The metrics of hops.
pub struct HopMetrics {
    packets: Counters,
    bytes: Counters,
    nacks: Counters,
    plis: Counters,
    firs: Counters,
    lost: Counters,
    loss: Histograms,
    reordered: Counters,
    reordering: Histograms,
    jitter: Histograms,
    rtt: Histograms,
    subscribed: Gauges,
    rating: Histogram,
    score: Histogram,
    latency: Histogram,
    latency_mean: IntGauge,
    latency_deviation: IntGauge,
    hop_expected: Counters,
    hop_lost: Counters,
    hop_seconds: Family<CounterVec>,
}

impl HopMetrics {
    pub(super) fn new(make: &Registrar<'_>) -> Result<Self, prometheus::Error> {
        let seconds = Opts::new(
            "flotilla_hop_seconds_total",
            "Time that hops have spent with each symptom, or with none",
        );
        let metrics = Self {
            packets: make.counters("livekit_packet_total", "RTP packets", PACKET)?,
            bytes: make.counters("livekit_packet_bytes", "RTP bytes", PACKET)?,
            nacks: make.counters("livekit_nack_total", "Packets requested again", RTCP)?,
            plis: make.counters("livekit_pli_total", "Picture loss indications", RTCP)?,
            firs: make.counters("livekit_fir_total", "Full intra requests", RTCP)?,
            lost: make.counters(
                "livekit_packet_loss_total",
                "Packets lost, before repair",
                STREAM,
            )?,
            loss: make.bucketed(
                "livekit_packet_loss_percent",
                "Loss of a track in one sample",
                STREAM,
                PERCENT,
            )?,
            reordered: make.counters(
                "livekit_packet_out_of_order_total",
                "Reordered packets",
                STREAM,
            )?,
            reordering: make.bucketed(
                "livekit_packet_out_of_order_percent",
                "Reordering of a track in one sample",
                STREAM,
                PERCENT,
            )?,
            jitter: make.bucketed("livekit_jitter_us", "Jitter of a track", STREAM, JITTER_US)?,
            rtt: make.bucketed("livekit_rtt_ms", "Round trip of a track", STREAM, RTT_MS)?,
            subscribed: make.gauges(
                "livekit_track_subscribed_total",
                "Subscriptions on this node",
                &["kind"],
            )?,
            rating: make.histogram(
                "livekit_quality_rating",
                "Connection quality: 0 is poor, 1 good, 2 excellent and 3 lost",
                &[0.0, 1.0, 2.0],
            )?,
            score: make.histogram("livekit_quality_score", "Mean opinion score", SCORES)?,
            latency: make.histogram(
                "livekit_forward_latency_ns",
                "Time from reading a batch of packets until it is sent",
                LATENCY_NS,
            )?,
            latency_mean: make.gauge(
                "livekit_forward_latency",
                "Recent mean of the forwarding latency in nanoseconds",
            )?,
            latency_deviation: make.gauge(
                "livekit_forward_jitter",
                "Recent standard deviation of the forwarding latency in nanoseconds",
            )?,
            hop_expected: make.counters(
                "flotilla_hop_packets_total",
                "Packets of which it is known whether they crossed a hop",
                &["hop"],
            )?,
            hop_lost: make.counters(
                "flotilla_hop_packets_lost_total",
                "Packets that a hop lost, before repair",
                &["hop"],
            )?,
            hop_seconds: Family(make.register(CounterVec::new(seconds, &["hop", "symptom"])?)?),
        };
        for hop in ["uplink", "relay", "downlink"] {
            metrics.hop_expected.declare(&[hop]);
            metrics.hop_lost.declare(&[hop]);
            for symptom in Symptom::ALL.map(Symptom::name).into_iter().chain(["none"]) {
                metrics.hop_seconds.declare(&[hop, symptom]);
            }
        }
        Ok(metrics)
    }

    /// Counts one hop's sample.
    pub fn observe(&self, hop: Hop, sample: &HopSample, interval: &Interval) {
        let (name, direction) = match hop {
            Hop::Uplink(_) => ("uplink", Some("incoming")),
            Hop::Relay(_) => ("relay", None),
            Hop::Downlink(_) => ("downlink", Some("outgoing")),
        };
        let counts = sample.measured.counts;
        self.hop_expected.add(&[name], counts.expected);
        self.hop_lost.add(&[name], counts.lost);
        let symptom = interval.symptom.map_or("none", Symptom::name);
        self.hop_seconds
            .with_label_values(&[name, symptom])
            .inc_by(f64::from(interval.duration_ms) / 1e3);
        let Some(direction) = direction else {
            return;
        };
        for (transmission, packets, bytes) in [
            ("initial", counts.packets, counts.bytes),
            (
                "retransmit",
                counts.retransmitted,
                counts.retransmitted_bytes,
            ),
        ] {
            self.packets.add(&[direction, transmission, ""], packets);
            self.bytes.add(&[direction, transmission, ""], bytes);
        }
        self.nacks.add(&[direction, ""], counts.nacks);
        self.plis.add(&[direction, ""], counts.plis - counts.firs);
        self.firs.add(&[direction, ""], counts.firs);
        for track in &sample.tracks {
            self.observe_track(direction, track);
        }
    }

    fn observe_track(&self, direction: &'static str, track: &TrackSample) {
        let labels = &[
            direction,
            source_label(track.source),
            kind_label(track.kind),
            "",
        ];
        let counts = track.measured.counts;
        if counts.expected > 0 {
            for (total, percent, count) in [
                (&self.lost, &self.loss, counts.lost),
                (&self.reordered, &self.reordering, counts.reordered),
            ] {
                total.add(labels, count);
                percent.observe(labels, 100.0 * count as f64 / counts.expected as f64);
            }
        }
        if let Some(jitter) = track.measured.jitter {
            self.jitter.observe(labels, jitter.as_secs_f64() * 1e6);
        }
        if let Some(rtt) = track.measured.rtt {
            self.rtt.observe(labels, rtt.as_secs_f64() * 1e3);
        }
    }

    /// Counts the subscriptions and each participant's quality in all `samples` of a shard.
    pub fn observe_shard(&self, previous: &mut Subscriptions, samples: &[(Hop, HopSample)]) {
        let mut current = Subscriptions::default();
        let mut qualities = HashMap::new();
        for (hop, sample) in samples {
            if let (Hop::Uplink(peer) | Hop::Downlink(peer), Some(quality)) = (hop, sample.quality)
            {
                let worst = qualities.entry(SessionKey::of(*peer)).or_insert(quality);
                *worst = quality.min(*worst);
            }
            if let Hop::Downlink(_) = hop {
                for track in sample.tracks.iter().filter(|track| !track.has_ended) {
                    current[track.kind as usize] += 1;
                }
            }
        }
        for kind in [Kind::Audio, Kind::Video] {
            self.subscribed
                .with_label_values(&[kind_label(kind)])
                .add(current[kind as usize] - previous[kind as usize]);
        }
        *previous = current;
        for quality in qualities.into_values() {
            self.score.observe(quality.opinion_score().into());
            self.rating.observe(match quality.level() {
                QualityLevel::Poor => 0.0,
                QualityLevel::Good => 1.0,
                QualityLevel::Excellent => 2.0,
                QualityLevel::Lost => 3.0,
            });
        }
    }

    /// Returns a meter for one media thread.
    #[must_use]
    pub fn forward_latency(&self) -> ForwardLatency {
        ForwardLatency {
            histogram: self.latency.local(),
            squares: 0.0,
            mean: self.latency_mean.clone(),
            deviation: self.latency_deviation.clone(),
        }
    }
}

/// Measures the forwarding latency of one media thread, without atomic operations.
pub struct ForwardLatency {
    histogram: LocalHistogram,
    squares: f64,
    mean: IntGauge,
    deviation: IntGauge,
}

impl ForwardLatency {
    /// Records the time of one batch.
    pub fn record(&mut self, time: Duration) {
        let nanos = time.as_secs_f64() * 1e9;
        self.histogram.observe(nanos);
        self.squares += nanos * nanos;
    }

    /// Updates the metrics. The gauges are moving averages over all threads.
    pub fn export(&mut self) {
        let count = self.histogram.get_sample_count() as f64;
        if count > 0.0 {
            let mean = self.histogram.get_sample_sum() / count;
            let variance = std::mem::take(&mut self.squares) / count - mean * mean;
            for (gauge, value) in [
                (&self.mean, mean),
                (&self.deviation, variance.max(0.0).sqrt()),
            ] {
                gauge.add((value as i64 - gauge.get()) / 2);
            }
            self.histogram.flush();
        }
    }
}
