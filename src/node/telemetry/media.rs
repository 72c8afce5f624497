//! Metrics of the media engines, summed over shards.
//!
//! Each shard adds only the increase since its last report, so the counters do not drop when an
//! engine restarts.

use flotilla_media::discard::DiscardCounts;
use flotilla_media::engine::EngineStats;
use prometheus::{IntCounter, IntGauge};

use super::{Counters, Registrar};

/// A metric's name, help text and accessor.
type Definition<T> = (&'static str, &'static str, fn(&EngineStats) -> T);

const GAUGES: &[Definition<usize>] = &[
    ("flotilla_media_peers", "Peer connections", |stats| {
        stats.peers
    }),
    (
        "flotilla_media_peers_connected",
        "Peer connections with an established transport",
        |stats| stats.peers_connected,
    ),
    (
        "flotilla_media_proxied_paths",
        "Client paths that this node proxies for a new home",
        |stats| stats.paths_proxied,
    ),
    (
        "flotilla_media_standby_paths",
        "Connections of other nodes whose clients have reached this node as their standby",
        |stats| stats.standby_paths,
    ),
    (
        "flotilla_media_tracks",
        "Local and relayed tracks",
        |stats| stats.router.tracks.len(),
    ),
    (
        "flotilla_media_subscriptions",
        "Subscriptions of local peers",
        |stats| stats.router.subscriptions.len(),
    ),
    ("flotilla_media_relays", "Outbound track relays", |stats| {
        stats.router.relays.len()
    }),
    (
        "flotilla_media_links_up",
        "Relay links that are up",
        |stats| stats.router.links.iter().filter(|link| link.is_up).count(),
    ),
];

const COUNTERS: &[Definition<u64>] = &[
    (
        "flotilla_media_data_refused_total",
        "Data messages refused by a closed channel or a size limit",
        |stats| stats.data_refused,
    ),
    (
        "flotilla_media_reliable_data_skipped_total",
        "Reliable data messages skipped for slow clients",
        |stats| stats.data.reliable_skipped,
    ),
    (
        "flotilla_media_lossy_data_dropped_total",
        "Lossy data messages dropped for slow clients",
        |stats| stats.data.lossy_dropped,
    ),
    (
        "flotilla_media_data_acks_delayed_total",
        "SCTP acknowledgements delayed as backpressure",
        |stats| stats.data.acks_delayed,
    ),
    (
        "flotilla_media_events_dropped_total",
        "Engine events dropped at a full queue",
        |stats| stats.events_dropped,
    ),
    (
        "flotilla_media_transmits_dropped_total",
        "Outbound datagrams dropped at a full queue",
        |stats| stats.transmits_dropped,
    ),
    (
        "flotilla_media_received_packets_total",
        "RTP packets received",
        |stats| stats.router.traffic.received_packets,
    ),
    (
        "flotilla_media_received_bytes_total",
        "RTP payload bytes received",
        |stats| stats.router.traffic.received_bytes,
    ),
    (
        "flotilla_media_received_packets_lost_total",
        "Inbound RTP packets never recovered",
        |stats| stats.router.traffic.received_packets_lost,
    ),
    (
        "flotilla_media_sent_packets_total",
        "RTP packets sent to subscribers",
        |stats| stats.router.traffic.sent_packets,
    ),
    (
        "flotilla_media_sent_bytes_total",
        "RTP bytes sent to subscribers",
        |stats| stats.router.traffic.sent_bytes,
    ),
    (
        "flotilla_media_sent_retransmissions_total",
        "RTP packets retransmitted to subscribers",
        |stats| stats.router.traffic.sent_retransmissions,
    ),
    (
        "flotilla_media_relayed_redundant_packets_total",
        "Parity packets and repeated audio packets sent on lossy relay links",
        |stats| stats.router.traffic.relayed_redundant_packets,
    ),
    (
        "flotilla_media_sent_audio_copies_total",
        "Audio packets sent a second time to subscribers with bursty loss",
        |stats| stats.router.traffic.sent_audio_copies,
    ),
    (
        "flotilla_media_relayed_packets_total",
        "RTP packets relayed to other nodes",
        |stats| stats.router.traffic.relayed_packets,
    ),
    (
        "flotilla_media_relayed_bytes_total",
        "RTP payload bytes relayed to other nodes",
        |stats| stats.router.traffic.relayed_bytes,
    ),
    (
        "flotilla_media_transit_packets_total",
        "Relay packets forwarded between two other nodes",
        |stats| stats.router.transit_packets,
    ),
];

/// The `flotilla_media_*` metrics.
pub struct MediaMetrics {
    gauges: Vec<IntGauge>,
    counters: Vec<IntCounter>,
    discards: Counters,
}

/// The values that one engine last contributed to [`MediaMetrics`].
#[derive(Default)]
pub struct Exported {
    gauges: [usize; GAUGES.len()],
    counters: [u64; COUNTERS.len()],
    discards: [DiscardCounts; 2],
}

impl MediaMetrics {
    pub(super) fn new(make: &Registrar<'_>) -> Result<Self, prometheus::Error> {
        let gauges = GAUGES.iter().map(|(name, help, _)| make.gauge(name, help));
        let counters = COUNTERS
            .iter()
            .map(|(name, help, _)| make.counter(name, help));
        Ok(Self {
            gauges: gauges.collect::<Result<_, _>>()?,
            counters: counters.collect::<Result<_, _>>()?,
            discards: make.counters(
                "flotilla_media_discards_total",
                "Discarded datagrams and packets",
                &["reason"],
            )?,
        })
    }

    /// Updates the metrics by the change from `previous` to `current`, then stores the new values
    /// in `previous`.
    ///
    /// For a stopped media engine, pass empty statistics. The gauges then drop that engine's
    /// values, and the counters stay unchanged.
    pub fn observe(&self, previous: &mut Exported, current: &EngineStats) {
        for (index, (.., read)) in GAUGES.iter().enumerate() {
            let before = std::mem::replace(&mut previous.gauges[index], read(current));
            self.gauges[index].add(read(current) as i64 - before as i64);
        }
        for (index, (.., read)) in COUNTERS.iter().enumerate() {
            let before = std::mem::replace(&mut previous.counters[index], read(current));
            self.counters[index].inc_by(read(current).saturating_sub(before));
        }
        let discards = [&current.discards, &current.router.discards];
        for (previous, current) in previous.discards.iter_mut().zip(discards) {
            for ((reason, before), (_, after)) in previous.iter().zip(current.iter()) {
                let counter = self.discards.with_label_values(&[reason.name()]);
                counter.inc_by(after.saturating_sub(before));
            }
            previous.clone_from(current);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn engine_restart_resets_gauges_and_keeps_counters() {
        let metrics =
            MediaMetrics::new(&Registrar(&prometheus::Registry::new())).expect("unique names");
        let mut previous = Exported::default();
        for (peers, data_refused, total) in [(2, 5, 5), (1, 7, 7), (0, 0, 7), (3, 9, 16)] {
            metrics.observe(
                &mut previous,
                &EngineStats {
                    peers,
                    data_refused,
                    ..EngineStats::default()
                },
            );
            assert_eq!(metrics.gauges[0].get(), peers as i64);
            assert_eq!(metrics.counters[0].get(), total);
        }
    }
}
