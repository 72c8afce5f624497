//! The definitions of all metrics. [`logs`] has the logging.
//!
//! Metrics use LiveKit's names where the meaning matches, so that its Grafana dashboards work.
//! Other names start with `flotilla_`. No metric has a room or participant label.

use std::sync::Arc;

use flotilla_model::id::NodeId;
use flotilla_model::track::{Kind, Source};
use flotilla_net::tcp::PortMetrics;
use prometheus::core::{MetricVec, MetricVecBuilder};
use prometheus::{
    Encoder as _, Histogram, HistogramOpts, HistogramVec, IntCounter, IntCounterVec, IntGauge,
    IntGaugeVec, Opts, Registry, TextEncoder,
};

pub mod audience;
pub mod hops;
pub mod logs;
pub mod media;
pub mod projects;
#[cfg(test)]
mod reference;
mod regions;
pub mod services;
pub mod sessions;

/// A labelled metric family. Label values must be `'static`, so that client input cannot create
/// unbounded cardinality.
#[derive(Clone)]
pub struct Family<V>(V);

/// A family of labelled counters.
pub type Counters = Family<IntCounterVec>;
/// A family of labelled gauges.
pub type Gauges = Family<IntGaugeVec>;
/// A family of labelled histograms.
pub type Histograms = Family<HistogramVec>;

impl<B: MetricVecBuilder> Family<MetricVec<B>> {
    /// Returns the metric with these label values, creating it on first use.
    #[must_use]
    pub fn with_label_values(&self, values: &[&'static str]) -> B::M {
        self.0.with_label_values(values)
    }

    /// Exports a metric as 0, because `rate` misses the first increase of a new series.
    fn declare(&self, values: &[&'static str]) {
        drop(self.with_label_values(values));
    }
}

impl Counters {
    /// Increases the counter with these label values.
    pub fn add(&self, values: &[&'static str], count: u64) {
        self.with_label_values(values).inc_by(count);
    }
}

impl Histograms {
    /// Adds a value to the histogram with these label values.
    pub fn observe(&self, values: &[&'static str], value: f64) {
        self.with_label_values(values).observe(value);
    }
}

/// Returns the name of a `livekit.TrackType`.
#[must_use]
pub const fn kind_label(kind: Kind) -> &'static str {
    match kind {
        Kind::Audio => "AUDIO",
        Kind::Video => "VIDEO",
    }
}

fn source_label(source: Source) -> &'static str {
    flotilla_signal::proto::TrackSource::try_from(source as i32)
        .unwrap_or_default()
        .as_str_name()
}

/// Returns `value` if it is in `list`.
fn known_label(value: &str, list: &[&'static str]) -> Option<&'static str> {
    list.iter().copied().find(|known| *known == value)
}

/// Returns the metric label for a client's LiveKit protocol version.
#[must_use]
pub fn protocol_label(protocol: impl std::fmt::Display) -> &'static str {
    const PROTOCOLS: [&str; 32] = [
        "0", "1", "2", "3", "4", "5", "6", "7", "8", "9", "10", "11", "12", "13", "14", "15", "16",
        "17", "18", "19", "20", "21", "22", "23", "24", "25", "26", "27", "28", "29", "30", "31",
    ];
    known_label(&protocol.to_string(), &PROTOCOLS).unwrap_or("other")
}

/// Returns the metric label for an HTTP response status.
#[must_use]
pub fn status_label(status: u16) -> &'static str {
    const STATUSES: [&str; 20] = [
        "101", "200", "204", "400", "401", "403", "404", "405", "406", "408", "409", "412", "413",
        "415", "422", "426", "429", "500", "501", "503",
    ];
    known_label(&status.to_string(), &STATUSES).unwrap_or("other")
}

/// Declares [`Metrics`]. Each row has a field, the [`Registrar`]'s method, and that method's arguments.
macro_rules! metrics {
    (
        parts { $(#[$doc:meta] $part:ident: $of:ty,)* }
        rows { $($vis:vis $field:ident: $kind:ty = $make:ident($name:literal, $help:literal $(, $more:expr)*);)* }
    ) => {
        /// Every metric of the process.
        pub struct Metrics {
            registry: Registry,
            $(#[$doc] pub $part: $of,)*
            $(#[doc = $help] $vis $field: $kind,)*
        }

        impl Metrics {
            fn register(registry: Registry) -> Result<Self, prometheus::Error> {
                let make = Registrar(&registry);
                Ok(Self {
                    $($part: <$of>::new(&make)?,)*
                    $($field: make.$make($name, $help $(, $more)*)?,)*
                    registry,
                })
            }
        }
    };
}

metrics! {
    parts {
        /// Metrics about joins, signalling and tracks.
        sessions: sessions::SessionMetrics,
        /// Metrics about uplinks, relays and downlinks.
        hops: hops::HopMetrics,
        /// Webhook and agent metrics.
        services: services::ServiceMetrics,
        /// Metrics by project.
        projects: projects::ProjectMetrics,
        /// Metrics about viewers.
        audience: audience::AudienceMetrics,
        /// Gauges and counters of the media engines.
        media: media::MediaMetrics,
    }
    rows {
        pub rooms: IntGauge = gauge("livekit_room_total", "Rooms with participants on this node");
        pub participants: IntGauge = gauge("livekit_participant_total", "Participants on this node");
        pub tracks_published: Gauges = gauges("livekit_track_published_total", "Tracks published on this node", &["kind"]);
        pub room_duration: Histogram = histogram(
            "livekit_room_duration_seconds",
            "Duration of rooms",
            &[5.0, 10.0, 60.0, 3e2, 6e2, 1.8e3, 3.6e3, 7.2e3, 1.8e4, 3.6e4]
        );
        pub fsync: prometheus::Gauge = fraction("flotilla_fsync_seconds", "Mean time of the recent writes to the disk");
        pub relay_links_down: IntGauge =
            gauge("flotilla_relay_links_down", "Serving nodes of this region that do not answer relay packets");
        pub nodes: Gauges = gauges("flotilla_nodes", "Nodes of this region", &["state"]);
        node_packets: Gauges = gauges("livekit_node_packet_total", "Datagrams that the media ports have sent or dropped", &["type"]);
        turn_connections: Gauges = gauges("livekit_connection_total", "TURN allocations", &["kind"]);
        pub twirp_requests: Counters =
            counters("livekit_node_twirp_request_status", "Server API requests", &["service", "method", "status", "code"]);
        pub twirp_latency: Histograms = bucketed(
            "livekit_node_twirp_request_latency_ms",
            "Time that server API requests took",
            &["service", "method", "status"], &[5.0, 10.0, 25.0, 50.0, 1e2, 250.0, 5e2, 1e3, 2.5e3, 5e3, 1e4, 3e4, 6e4]
        );
        pub signal_refused: Counters =
            counters("flotilla_signal_messages_refused_total", "Invalid signal messages that closed their connection", &["reason"]);
        pub connections: Gauges = gauges("flotilla_connections", "TCP connections that are open", &["port"]);
        pub connections_refused: Counters =
            counters("flotilla_connections_refused_total", "TCP connections refused at a connection limit", &["port", "limit"]);
        pub connections_closed: Counters = counters(
            "flotilla_connections_closed_total",
            "TCP connections closed because their client sent or read nothing, or too much",
            &["reason"]
        );
        pub paths: Gauges = gauges("flotilla_paths", "Peer connections that are up, by the kind of their path", &["kind"]);
        pub turn_allocations: IntGauge = gauge("flotilla_turn_allocations", "TURN allocations");
        pub turn_refused: Counters = counters("flotilla_turn_refused_total", "TURN messages that were refused", &["reason"]);
        pub congestion_drops: Counters =
            counters("flotilla_congestion_dropped_packets_total", "Packets dropped for TCP clients that read too slowly", &["kind"]);
        pub accept_errors: IntCounter =
            counter("flotilla_accept_errors_total", "Failed TCP accept calls, for example at the file descriptor limit");
        pub requests_refused: Counters = counters(
            "flotilla_requests_refused_total",
            "HTTP requests whose body was too large, too slow, or over the memory budget",
            &["reason"]
        );
        pub upgrades_refused: Counters = counters("flotilla_upgrades_refused_total", "Signal connections refused", &["status"]);
        pub connections_forwarded: IntCounter =
            counter("flotilla_connections_forwarded_total", "Client connections passed to the node that serves their room");
        pub shard_load: IntGauge = gauge("flotilla_shard_load_percent", "Share of the time in which the busiest media thread works");
        pub pressure: IntGauge = gauge("flotilla_pressure_percent", "How full or sick this node is; it takes no new room from 70");
        pub pressure_by_cause: Gauges =
            gauges("flotilla_pressure_by_cause_percent", "The pressure that each cause alone would give", &["cause"]);
        pub rooms_paused: IntGauge = gauge("flotilla_rooms_paused", "Rooms whose media an overloaded media thread discards");
        pub rooms_moved: IntCounter =
            counter("flotilla_rooms_moved_total", "Rooms that this node asked to move, because it was overloaded or sick");
        pub datagrams_late: IntCounter =
            counter("flotilla_datagrams_late_total", "RTP packets that an overloaded media thread discarded for their age");
        pub slow_sockets: IntCounter = counter("flotilla_slow_sockets_total", "Signal connections closed because the client did not read");
        pub acknowledged_alone: IntCounter = counter(
            "flotilla_data_acknowledged_alone_total",
            "Acknowledgements of client data without a copy, because every other node of the region was down"
        );
        pub session_overruns: IntCounter = counter("flotilla_session_overruns_total", "Sessions ended by an inbox overflow");
        pub reliable_skipped: IntCounter = counter(
            "flotilla_reliable_data_skipped_total",
            "Reliable deliveries that an overloaded media thread refused, so that their clients joined again"
        );
        pub lossy_dropped: IntCounter =
            counter("flotilla_lossy_data_dropped_total", "Lossy deliveries that an overloaded media thread dropped");
        pub session_panics: IntCounter = counter("flotilla_session_panics_total", "Sessions ended by a panic");
        pub shard_panics: IntCounter = counter("flotilla_shard_panics_total", "Media engines ended by a panic");
        pub shard_events_dropped: IntCounter = counter("flotilla_shard_events_dropped_total", "Shard events dropped at a full queue");
        pub datagrams_received: IntCounter = counter("flotilla_datagrams_received_total", "Datagrams received on media ports");
        pub datagrams_sent: IntCounter = counter("flotilla_datagrams_sent_total", "Datagrams sent from media ports");
        pub datagrams_unsent: IntCounter = counter("flotilla_datagrams_unsent_total", "Datagrams that the kernel refused");
        pub datagrams_unread: IntCounter =
            counter("flotilla_datagrams_unread_total", "Received datagrams that a full socket buffer or shard queue dropped");
        pub datagrams_handed_off: IntCounter =
            counter("flotilla_datagrams_handed_off_total", "Datagrams that the kernel did not steer to their shard");
        pub datagrams_fenced: IntCounter =
            counter("flotilla_datagrams_fenced_total", "Datagrams dropped because the node's lease had expired");
        pub send_calls: IntCounter = counter("flotilla_datagram_send_calls_total", "System calls used for sending datagrams");
        pub mesh_received: IntCounter = counter("flotilla_mesh_frames_received_total", "Frames received from other nodes");
        pub mesh_dropped: IntCounter =
            counter("flotilla_mesh_frames_dropped_total", "Frames to or from other nodes dropped because a queue was full");
        pub mesh_malformed: IntCounter = counter("flotilla_mesh_frames_malformed_total", "Malformed frames from other nodes");
        pub feed_lags: IntCounter = counter("flotilla_feed_lags_total", "Gaps in the change feed that forced sessions to resynchronize");
        pub group: Gauges = gauges("flotilla_group_state", "This node's view of its Raft group", &["stat"]);
        pub session_discards: Counters = counters(
            "flotilla_session_discards_total",
            "Requests and data messages that sessions dropped, replaced or delayed",
            &["reason"]
        );
        pub writes_limited: Counters =
            counters("flotilla_writes_limited_total", "Log writes delayed (session) or refused (api, node) by a rate limit", &["source"]);
        pub region_idle: IntGauge = gauge("flotilla_region_idle", "1 while this region has no participants");
        pub lease_held: IntGauge = gauge("flotilla_lease_held", "1 while this node may serve, 0 while it is fenced");
        pub lease_expirations: IntCounter =
            counter("flotilla_lease_expirations_total", "Times this node fenced itself because its lease expired");
        pub history_bytes: IntGauge = gauge("flotilla_history_bytes", "Bytes of the rows in this node's file of the history");
        pub history_failing: IntGauge = gauge("flotilla_history_failing", "1 while this node cannot write, copy or erase its history");
        pub history_rows_refused: IntCounter =
            counter("flotilla_history_rows_refused_total", "Rows that the history has lost because its queue was full");
        pub history_sessions_evicted: IntCounter =
            counter("flotilla_history_sessions_evicted_total", "Sessions that this node has deleted, or whose audio it has, at `history.max_disk_mb`");
        pub agent_uploads: Counters =
            counters("flotilla_agent_uploads_total", "Requests of agents with spans, logs, metrics or a recording: stored, refused or unavailable", &["result"]);
        pub certificate_expiry: IntGauge =
            gauge("flotilla_acme_certificate_expiry_timestamp_seconds", "When the certificate of `tls.acme` expires; 0 without one");
        pub certificate_failures: Gauges =
            gauges("flotilla_acme_failed_orders", "Orders of that certificate that have failed in a row, under the cause of the last one", &["cause"]);
        pub backup_age: IntGauge =
            gauge("flotilla_backup_age_seconds", "Age of the newest scheduled backup, on the nodes that take them; since 1970 without any");
        pub backup_interval: IntGauge = gauge("flotilla_backup_interval_seconds", "The value of `backup.interval`");
        pub links_detoured: IntGauge = gauge("flotilla_links_detoured", "Nodes reached over a detour because the direct link is down");
        pub region_links_detoured: IntGauge = gauge("flotilla_region_links_detoured", "Nodes in other regions reached over a detour");
        pub region_records_imported: IntCounter =
            counter("flotilla_region_records_imported_total", "Records of other regions that this node wrote into the log");
        pub region_feeds_refused: IntCounter =
            counter("flotilla_region_feeds_refused_total", "Feeds of other regions with a gap, an old revision or a wrong group");
        regions: Gauges = gauges("flotilla_region_state", "This node's view of each region", &["region", "stat"]);
        isolated: IntGauge = gauge("flotilla_region_isolated", "1 while this region reaches no other region");
        pub orphans: IntGauge = gauge("flotilla_orphans", "Participants assigned to this node whose client has not resumed yet");
        pub takeovers: Counters =
            counters("flotilla_takeovers_total", "Participants that got a new home or epoch, as applied on this node", &["cause"]);
        pub takeover_detection: Histograms = histograms(
            "flotilla_takeover_detection_ms",
            "Time from the last contact with a node until this node detected its failure",
            &["cause"]
        );
        pub takeover_decision: Histograms = histograms(
            "flotilla_takeover_decision_ms",
            "Time from failure detection until the new home was applied, per participant",
            &["cause"]
        );
        pub takeover_adoption: Histograms = histograms(
            "flotilla_takeover_adoption_ms",
            "Time from the decision until the session resumed here, per participant",
            &["mode"]
        );
        pub takeover_first_packet: Histograms = histograms(
            "flotilla_takeover_first_packet_ms",
            "Time from the decision until the first packet of the session here, per participant",
            &["cause"]
        );
    }
}

impl Metrics {
    /// The counters that TCP ports update.
    #[must_use]
    pub fn for_ports(&self) -> Arc<PortMetrics> {
        Arc::new(PortMetrics {
            open: self.connections.0.clone(),
            refused: self.connections_refused.0.clone(),
            closed: self.connections_closed.0.clone(),
            accept_errors: self.accept_errors.clone(),
        })
    }

    /// Creates a registry with the node's constant labels.
    ///
    /// # Errors
    /// Fails only if two metrics share a name.
    pub fn new(node: NodeId) -> Result<Arc<Self>, prometheus::Error> {
        let labels = [
            ("node_id".to_owned(), node.livekit()),
            ("node_type".to_owned(), "SERVER".to_owned()),
        ];
        let registry = Registry::new_custom(None, Some(labels.into()))?;
        #[cfg(target_os = "linux")]
        registry.register(Box::new(
            prometheus::process_collector::ProcessCollector::for_self(),
        ))?;
        let metrics = Self::register(registry)?;
        metrics.takeovers.declare(&["crashed"]);
        Ok(Arc::new(metrics))
    }

    /// Renders all metrics in the Prometheus text format.
    #[must_use]
    pub fn render(&self) -> String {
        // LiveKit has these values under other names and types.
        for (family, label, value) in [
            (
                &self.node_packets,
                "out",
                self.datagrams_sent.get().cast_signed(),
            ),
            (
                &self.node_packets,
                "dropped",
                self.datagrams_unsent.get().cast_signed(),
            ),
            (
                &self.turn_connections,
                "incoming",
                self.turn_allocations.get(),
            ),
            (
                &self.turn_connections,
                "outgoing",
                self.turn_allocations.get(),
            ),
        ] {
            family.with_label_values(&[label]).set(value);
        }
        let mut text = Vec::new();
        // Encoding into memory fails only if two metric families share a name, which `new` rules
        // out.
        if let Err(error) = TextEncoder::new().encode(&self.registry.gather(), &mut text) {
            tracing::error!(%error, "metrics cannot be written");
        }
        String::from_utf8(text).unwrap_or_default()
    }
}

/// The default bucket bounds of a histogram, in milliseconds.
const BUCKETS_MS: [f64; 12] = [
    1.0, 5.0, 10.0, 25.0, 50.0, 100.0, 250.0, 1e3, 5e3, 6e4, 6e5, 3.6e6,
];

struct Registrar<'a>(&'a Registry);

impl Registrar<'_> {
    fn register<C: prometheus::core::Collector + Clone + 'static>(
        &self,
        metric: C,
    ) -> Result<C, prometheus::Error> {
        #[cfg(test)]
        reference::note(&metric);
        self.0.register(Box::new(metric.clone()))?;
        Ok(metric)
    }

    fn gauge(&self, name: &str, help: &str) -> Result<IntGauge, prometheus::Error> {
        self.register(IntGauge::new(name, help)?)
    }

    fn fraction(&self, name: &str, help: &str) -> Result<prometheus::Gauge, prometheus::Error> {
        self.register(prometheus::Gauge::new(name, help)?)
    }

    fn gauges(&self, name: &str, help: &str, labels: &[&str]) -> Result<Gauges, prometheus::Error> {
        self.register(IntGaugeVec::new(Opts::new(name, help), labels)?)
            .map(Family)
    }

    fn counter(&self, name: &str, help: &str) -> Result<IntCounter, prometheus::Error> {
        self.register(IntCounter::new(name, help)?)
    }

    fn counters(
        &self,
        name: &str,
        help: &str,
        labels: &[&str],
    ) -> Result<Counters, prometheus::Error> {
        self.register(IntCounterVec::new(Opts::new(name, help), labels)?)
            .map(Family)
    }

    fn histogram(
        &self,
        name: &str,
        help: &str,
        buckets: &[f64],
    ) -> Result<Histogram, prometheus::Error> {
        let options = HistogramOpts::new(name, help).buckets(buckets.to_vec());
        self.register(Histogram::with_opts(options)?)
    }

    fn histograms(
        &self,
        name: &str,
        help: &str,
        labels: &[&str],
    ) -> Result<Histograms, prometheus::Error> {
        self.bucketed(name, help, labels, &BUCKETS_MS)
    }

    fn bucketed(
        &self,
        name: &str,
        help: &str,
        labels: &[&str],
        buckets: &[f64],
    ) -> Result<Histograms, prometheus::Error> {
        let options = HistogramOpts::new(name, help).buckets(buckets.to_vec());
        self.register(HistogramVec::new(options, labels)?)
            .map(Family)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metrics_use_livekit_names_and_node_labels() {
        let metrics = Metrics::new(NodeId(3)).expect("metric names are unique");
        metrics.rooms.set(2);
        metrics.sessions.count_join(16, std::time::Instant::now());
        let text = metrics.render();
        // Check each label separately, because their order is unspecified.
        for (metric, parts) in [
            (
                "livekit_room_total{",
                [
                    r#"node_id="ND_000000000003""#,
                    r#"node_type="SERVER""#,
                    "} 2",
                ],
            ),
            (
                "livekit_node_service_operation{",
                [r#"status="success""#, r#"node_type="SERVER""#, "} 1"],
            ),
        ] {
            let line = text.lines().find(|line| line.starts_with(metric));
            let line = line.expect("is counted");
            for part in parts {
                assert!(line.contains(part), "{line}");
            }
        }
    }
}
