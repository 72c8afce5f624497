//! Logging setup and the definitions of all metrics.
//!
//! Metrics use LiveKit's names where the meaning matches, so that its Grafana dashboards work.
//! Other names start with `flotilla_`. No metric has a room or participant label.

use std::sync::Arc;

use flotilla_config::Config;
use flotilla_model::id::NodeId;
use flotilla_model::track::{Kind, Source};
use flotilla_net::tcp::PortMetrics;
use prometheus::core::{MetricVec, MetricVecBuilder};
use prometheus::{
    Encoder as _, Histogram, HistogramOpts, HistogramVec, IntCounter, IntCounterVec, IntGauge,
    IntGaugeVec, Opts, Registry, TextEncoder,
};
use tracing_subscriber::EnvFilter;
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;

pub mod audience;
mod escape;
pub mod hops;
pub mod media;
mod rate_limit;
#[cfg(test)]
mod reference;
mod regions;
pub mod services;
pub mod sessions;

use escape::EscapingWriter;
use rate_limit::LogLimiter;

/// Default log levels for libraries that log per message or per client.
const NOISY_LIBRARIES: [(&str, &str); 4] = [
    // Silence openraft, because it logs every failed RPC to an unreachable node. `flotilla_raft`
    // logs the relevant events.
    ("openraft", "off"),
    // Silence these two crates, because they log invalid client input as warnings or errors.
    ("rtc_dtls", "off"),
    ("rtc_sctp", "off"),
    // Silence the estimator, because it warns about a client's feedback without naming the client.
    ("goog_cc", "off"),
];

/// The crates to which a configured `debug` or `trace` level applies.
const OWN_CRATES: [&str; 6] = [
    "flotilla",
    "flotilla_node",
    "flotilla_signal",
    "flotilla_media",
    "flotilla_raft",
    "flotilla_storage",
];

type SetFilter = dyn Fn(EnvFilter) -> Result<(), tracing_subscriber::reload::Error> + Send + Sync;

/// Replaces the filter of the process's logger.
static SET_FILTER: std::sync::OnceLock<Box<SetFilter>> = std::sync::OnceLock::new();

/// Builds the filter for `level`, unless `RUST_LOG` overrides it.
///
/// # Errors
/// The filter is invalid.
pub fn env_filter(level: &str) -> anyhow::Result<EnvFilter> {
    // A filter would take a misspelt level for a module's name, and log nothing.
    let mut bare = level
        .split(',')
        .map(str::trim)
        .filter(|part| !part.contains('='));
    let is_level = |part: &str| {
        part == "warning" || part.parse::<tracing::level_filters::LevelFilter>().is_ok()
    };
    if let Some(word) = bare.find(|part| !is_level(part)) {
        anyhow::bail!("logging.level `{word}` is no level: use error, warn, info, debug or trace");
    }
    let given = std::env::var("RUST_LOG")
        .ok()
        .filter(|text| !text.is_empty());
    let level = given.as_deref().unwrap_or(level);
    EnvFilter::try_new(log_filter(level)).map_err(|error| {
        anyhow::anyhow!(
            "logging.level `{level}` is no level or filter ({error}): use `info`, for example"
        )
    })
}

/// Changes the level after [`start_logging`].
///
/// # Errors
/// The filter is invalid.
pub fn set_log_level(level: &str) -> anyhow::Result<()> {
    let filter = env_filter(level)?;
    Ok(SET_FILTER.get().map_or(Ok(()), |set| set(filter))?)
}

/// Starts rate-limited logging to standard error. `RUST_LOG` overrides `level`.
///
/// # Errors
/// Fails if the filter is invalid or logging is already initialized.
pub fn start_logging(level: &str, json: bool) -> anyhow::Result<()> {
    let coloured = !json && std::io::IsTerminal::is_terminal(&std::io::stderr());
    let logs = tracing_subscriber::fmt()
        .with_env_filter(env_filter(level)?)
        .with_writer(move || EscapingWriter::new(std::io::stderr(), coloured));
    let limiter = LogLimiter::default();
    let started = if json {
        let logs = logs.json().flatten_event(true).with_filter_reloading();
        let handle = logs.reload_handle();
        SET_FILTER.get_or_init(|| Box::new(move |filter| handle.reload(filter)));
        logs.finish().with(limiter.clone()).try_init()
    } else {
        let logs = logs.with_ansi(coloured).with_filter_reloading();
        let handle = logs.reload_handle();
        SET_FILTER.get_or_init(|| Box::new(move |filter| handle.reload(filter)));
        logs.finish().with(limiter.clone()).try_init()
    };
    started.map_err(|error| anyhow::anyhow!("logging cannot start: {error}"))?;
    // Use a thread, because logging starts before the async runtime and outlives it.
    let reporting = std::thread::Builder::new().name("log".into());
    reporting.spawn(move || {
        loop {
            std::thread::sleep(rate_limit::INTERVAL);
            limiter.report();
        }
    })?;
    Ok(())
}

/// Builds a log filter from a level or a filter string. Silences `NOISY_LIBRARIES`, unless the
/// string sets their level explicitly.
fn log_filter(level: &str) -> String {
    let level = level.trim();
    let mut filter = match level {
        "debug" | "trace" => {
            let ours = OWN_CRATES.map(|name| format!("{name}={level}"));
            format!("info,{}", ours.join(","))
        }
        "warning" => "warn".to_owned(),
        "" => "info".to_owned(),
        other => other.to_owned(),
    };
    for (library, most) in NOISY_LIBRARIES {
        if !filter.contains(library) && !matches!(filter.as_str(), "off" | "error") {
            filter.push_str(&format!(",{library}={most}"));
        }
    }
    filter
}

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

/// Every metric of the process.
pub struct Metrics {
    registry: Registry,
    /// Rooms with participants on this node.
    pub rooms: IntGauge,
    /// Participants on this node.
    pub participants: IntGauge,
    /// Tracks published on this node, by kind.
    pub tracks_published: Gauges,
    /// Seconds from the creation of a room until it closes. The leader counts them.
    pub room_duration: Histogram,
    /// Metrics about joins, signalling and tracks.
    pub sessions: sessions::SessionMetrics,
    /// Metrics about uplinks, relays and downlinks.
    pub hops: hops::HopMetrics,
    /// Seconds that a write to the disk takes.
    pub fsync: prometheus::Gauge,
    /// Serving nodes of this region that do not answer relay packets.
    pub relay_links_down: IntGauge,
    /// The nodes of this region, by state.
    pub nodes: Gauges,
    node_packets: Gauges,
    turn_connections: Gauges,
    /// Number of server API (Twirp) requests.
    pub twirp_requests: Counters,
    /// API request latency in milliseconds.
    pub twirp_latency: Histograms,
    /// Signal messages refused, by reason.
    pub signal_refused: Counters,
    /// TCP connections that are open, by port.
    pub connections: Gauges,
    /// Connections refused at a connection limit, by port and limit.
    pub connections_refused: Counters,
    /// Connections that this node closed, by reason.
    pub connections_closed: Counters,
    /// Established peer connections, by the transport of their ICE candidate pair.
    pub paths: Gauges,
    /// Number of active TURN allocations.
    pub turn_allocations: IntGauge,
    /// TURN messages that were refused, by reason.
    pub turn_refused: Counters,
    /// Webhook and agent metrics.
    pub services: services::ServiceMetrics,
    /// Metrics about viewers.
    pub audience: audience::AudienceMetrics,
    /// Packets dropped for TCP clients that read too slowly.
    pub congestion_drops: Counters,
    /// Failed `accept` calls.
    pub accept_errors: IntCounter,
    /// HTTP requests rejected while reading the body, by reason.
    pub requests_refused: Counters,
    /// Refused WebSocket upgrade requests, by HTTP status.
    pub upgrades_refused: Counters,
    /// Client connections that this node has passed to another node.
    pub connections_forwarded: IntCounter,
    /// Load of the busiest media thread, in percent.
    pub shard_load: IntGauge,
    /// The node's pressure, in percent.
    pub pressure: IntGauge,
    /// The pressure that each cause alone would give.
    pub pressure_by_cause: Gauges,
    /// Rooms whose media an overloaded shard discards.
    pub rooms_paused: IntGauge,
    /// Rooms that were asked to move, for load or sickness.
    pub rooms_moved: IntCounter,
    /// RTP packets that an overloaded shard discarded for their age.
    pub datagrams_late: IntCounter,
    /// Signal connections closed because the client did not read.
    pub slow_sockets: IntCounter,
    /// Updates of receive logs that were confirmed without a live peer.
    pub acknowledged_alone: IntCounter,
    /// Sessions ended by an inbox overflow.
    pub session_overruns: IntCounter,
    /// Reliable data messages that a session missed because it was too far behind.
    pub reliable_skipped: IntCounter,
    /// Lossy data messages dropped on the way to or from a session.
    pub lossy_dropped: IntCounter,
    /// Sessions ended by a panic.
    pub session_panics: IntCounter,
    /// Media engine restarts caused by a panic.
    pub shard_panics: IntCounter,
    /// Shard events dropped because the queue was full.
    pub shard_events_dropped: IntCounter,
    /// Datagrams received.
    pub datagrams_received: IntCounter,
    /// Datagrams sent.
    pub datagrams_sent: IntCounter,
    /// Datagrams the kernel refused.
    pub datagrams_unsent: IntCounter,
    /// Received datagrams that a full socket buffer or shard queue has dropped.
    pub datagrams_unread: IntCounter,
    /// Datagrams that a shard has passed to others.
    pub datagrams_handed_off: IntCounter,
    /// Datagrams dropped because the node's lease had expired.
    pub datagrams_fenced: IntCounter,
    /// System calls used for sending.
    pub send_calls: IntCounter,
    /// Frames received from other nodes.
    pub mesh_received: IntCounter,
    /// Inter-node frames dropped because a send or receive queue was full.
    pub mesh_dropped: IntCounter,
    /// Malformed frames from other nodes.
    pub mesh_malformed: IntCounter,
    /// Number of times that this node lagged, missed committed changes and had to resynchronize.
    pub feed_lags: IntCounter,
    /// This node's view of its Raft group: term, applied index, commit index and leader.
    pub group: Gauges,
    /// Gauges and counters of the media engines.
    pub media: media::MediaMetrics,
    /// Requests and data messages that sessions discarded, by reason.
    pub session_discards: Counters,
    /// Raft log writes delayed or refused by a rate limit, by source (session, API or node).
    pub writes_limited: Counters,
    /// Whether the region has no participants. Nodes then ping each other less often.
    pub region_idle: IntGauge,
    /// Whether this node holds its lease.
    pub lease_held: IntGauge,
    /// Number of times that the lease expired.
    pub lease_expirations: IntCounter,
    /// Nodes in this region that are reached over a detour.
    pub links_detoured: IntGauge,
    /// Nodes in other regions that are reached over a detour.
    pub region_links_detoured: IntGauge,
    /// State records that this node imported from other regions while it was the Raft leader.
    pub region_records_imported: IntCounter,
    /// Cross-region replication streams that this node refused to import.
    pub region_feeds_refused: IntCounter,
    regions: Gauges,
    isolated: IntGauge,
    /// Participants whose home is this node but that have no session yet.
    pub orphans: IntGauge,
    /// Takeovers committed through Raft, by cause.
    pub takeovers: Counters,
    /// Milliseconds from the last contact with a node until its failure was detected, by cause.
    pub takeover_detection: Histograms,
    /// Milliseconds from failure detection until the participant's move to a new home was applied,
    /// by cause.
    pub takeover_decision: Histograms,
    /// Milliseconds from the takeover decision until the session resumed, by takeover mode.
    pub takeover_adoption: Histograms,
    /// Milliseconds from the takeover decision to the first media packet, by cause.
    pub takeover_first_packet: Histograms,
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
        let make = Registrar(&registry);
        let metrics = Self {
            rooms: make.gauge("livekit_room_total", "Rooms with participants on this node")?,
            participants: make.gauge("livekit_participant_total", "Participants on this node")?,
            tracks_published: make.gauges(
                "livekit_track_published_total",
                "Tracks published on this node",
                &["kind"],
            )?,
            room_duration: make.histogram(
                "livekit_room_duration_seconds",
                "Duration of rooms",
                &[5.0, 10.0, 60.0, 3e2, 6e2, 1.8e3, 3.6e3, 7.2e3, 1.8e4, 3.6e4],
            )?,
            sessions: sessions::SessionMetrics::new(&make)?,
            hops: hops::HopMetrics::new(&make)?,
            fsync: make.register(prometheus::Gauge::new(
                "flotilla_fsync_seconds",
                "Mean time of the recent writes to the disk",
            )?)?,
            relay_links_down: make.gauge(
                "flotilla_relay_links_down",
                "Serving nodes of this region that do not answer relay packets",
            )?,
            nodes: make.gauges("flotilla_nodes", "Nodes of this region", &["state"])?,
            node_packets: make.gauges(
                "livekit_node_packet_total",
                "Datagrams that the media ports have sent or dropped",
                &["type"],
            )?,
            turn_connections: make.gauges("livekit_connection_total", "TURN allocations", &["kind"])?,
            twirp_requests: make.counters(
                "livekit_node_twirp_request_status",
                "Server API requests",
                &["service", "method", "status", "code"],
            )?,
            twirp_latency: make.bucketed(
                "livekit_node_twirp_request_latency_ms",
                "Time that server API requests took",
                &["service", "method", "status"],
                &[5.0, 10.0, 25.0, 50.0, 1e2, 250.0, 5e2, 1e3, 2.5e3, 5e3, 1e4, 3e4, 6e4],
            )?,
            signal_refused: make.counters(
                "flotilla_signal_messages_refused_total",
                "Invalid signal messages that closed their connection",
                &["reason"],
            )?,
            connections: make.gauges(
                "flotilla_connections",
                "TCP connections that are open",
                &["port"],
            )?,
            connections_refused: make.counters(
                "flotilla_connections_refused_total",
                "TCP connections refused at a connection limit",
                &["port", "limit"],
            )?,
            paths: make.gauges(
                "flotilla_paths",
                "Peer connections that are up, by the kind of their path",
                &["kind"],
            )?,
            turn_allocations: make.gauge("flotilla_turn_allocations", "TURN allocations")?,
            services: services::ServiceMetrics::new(&make)?,
            audience: audience::AudienceMetrics::new(&make)?,
            turn_refused: make.counters(
                "flotilla_turn_refused_total",
                "TURN messages that were refused",
                &["reason"],
            )?,
            congestion_drops: make.counters(
                "flotilla_congestion_dropped_packets_total",
                "Packets dropped for TCP clients that read too slowly",
                &["kind"],
            )?,
            connections_closed: make.counters(
                "flotilla_connections_closed_total",
                "TCP connections closed because their client sent or read nothing, or too much",
                &["reason"],
            )?,
            accept_errors: make.counter(
                "flotilla_accept_errors_total",
                "Failed TCP accept calls, for example at the file descriptor limit",
            )?,
            requests_refused: make.counters(
                "flotilla_requests_refused_total",
                "HTTP requests whose body was too large, too slow, or over the memory budget",
                &["reason"],
            )?,
            connections_forwarded: make.counter(
                "flotilla_connections_forwarded_total",
                "Client connections passed to the node that serves their room",
            )?,
            shard_load: make.gauge(
                "flotilla_shard_load_percent",
                "Share of the time in which the busiest media thread works",
            )?,
            pressure: make.gauge(
                "flotilla_pressure_percent",
                "How full or sick this node is; it takes no new room from 70",
            )?,
            pressure_by_cause: make.gauges(
                "flotilla_pressure_by_cause_percent",
                "The pressure that each cause alone would give",
                &["cause"],
            )?,
            rooms_paused: make.gauge(
                "flotilla_rooms_paused",
                "Rooms whose media an overloaded media thread discards",
            )?,
            rooms_moved: make.counter(
                "flotilla_rooms_moved_total",
                "Rooms that this node asked to move, because it was overloaded or sick",
            )?,
            datagrams_late: make.counter(
                "flotilla_datagrams_late_total",
                "RTP packets that an overloaded media thread discarded for their age",
            )?,
            upgrades_refused: make.counters(
                "flotilla_upgrades_refused_total",
                "Signal connections refused",
                &["status"],
            )?,
            slow_sockets: make.counter(
                "flotilla_slow_sockets_total",
                "Signal connections closed because the client did not read",
            )?,
            acknowledged_alone: make.counter("flotilla_data_acknowledged_alone_total", "Acknowledgements of client data without a copy, because every other node of the region was down")?,
session_overruns: make.counter(
                "flotilla_session_overruns_total",
                "Sessions ended by an inbox overflow",
            )?,
            reliable_skipped: make.counter(
                "flotilla_reliable_data_skipped_total",
                "Reliable data messages that a session missed because it was too far behind",
            )?,
            lossy_dropped: make.counter(
                "flotilla_lossy_data_dropped_total",
                "Lossy data messages dropped on the way to or from a session",
            )?,
            session_panics: make.counter(
                "flotilla_session_panics_total",
                "Sessions ended by a panic",
            )?,
            shard_panics: make.counter(
                "flotilla_shard_panics_total",
                "Media engines ended by a panic",
            )?,
            shard_events_dropped: make.counter(
                "flotilla_shard_events_dropped_total",
                "Shard events dropped at a full queue",
            )?,
            datagrams_received: make.counter(
                "flotilla_datagrams_received_total",
                "Datagrams received on media ports",
            )?,
            datagrams_sent: make.counter(
                "flotilla_datagrams_sent_total",
                "Datagrams sent from media ports",
            )?,
            datagrams_unsent: make.counter(
                "flotilla_datagrams_unsent_total",
                "Datagrams that the kernel refused",
            )?,
            datagrams_unread: make.counter("flotilla_datagrams_unread_total", "Received datagrams that a full socket buffer or shard queue dropped")?,
datagrams_handed_off: make.counter("flotilla_datagrams_handed_off_total", "Datagrams that the kernel did not steer to their shard")?,
datagrams_fenced: make.counter(
                "flotilla_datagrams_fenced_total",
                "Datagrams dropped because the node's lease had expired",
            )?,
            send_calls: make.counter(
                "flotilla_datagram_send_calls_total",
                "System calls used for sending datagrams",
            )?,
            mesh_received: make.counter(
                "flotilla_mesh_frames_received_total",
                "Frames received from other nodes",
            )?,
            mesh_dropped: make.counter(
                "flotilla_mesh_frames_dropped_total",
                "Frames to or from other nodes dropped because a queue was full",
            )?,
            mesh_malformed: make.counter(
                "flotilla_mesh_frames_malformed_total",
                "Malformed frames from other nodes",
            )?,
            feed_lags: make.counter(
                "flotilla_feed_lags_total",
                "Gaps in the change feed that forced sessions to resynchronize",
            )?,
            group: make.gauges(
                "flotilla_group_state",
                "This node's view of its Raft group",
                &["stat"],
            )?,
            media: media::MediaMetrics::new(&make)?,
            session_discards: make.counters(
                "flotilla_session_discards_total",
                "Requests and data messages that sessions dropped, replaced or delayed",
                &["reason"],
            )?,
            writes_limited: make.counters(
                "flotilla_writes_limited_total",
                "Log writes delayed (session) or refused (api, node) by a rate limit",
                &["source"],
            )?,
            region_idle: make.gauge(
                "flotilla_region_idle",
                "1 while this region has no participants and this node requests less frequent pings",
            )?,
            lease_held: make.gauge(
                "flotilla_lease_held",
                "1 while this node may serve, 0 while it is fenced",
            )?,
            lease_expirations: make.counter(
                "flotilla_lease_expirations_total",
                "Times this node fenced itself because its lease expired",
            )?,
            links_detoured: make.gauge(
                "flotilla_links_detoured",
                "Nodes reached over a detour because the direct link is down",
            )?,
            region_links_detoured: make.gauge("flotilla_region_links_detoured", "Nodes in other regions reached over a detour")?,
            region_records_imported: make.counter("flotilla_region_records_imported_total", "Records of other regions that this node wrote into the log")?,
            region_feeds_refused: make.counter("flotilla_region_feeds_refused_total", "Feeds of other regions with a gap, an old revision or a wrong group")?,
            regions: make.gauges("flotilla_region_state", "This node's view of each region", &["region", "stat"])?,
            isolated: make.gauge("flotilla_region_isolated", "1 while this region reaches no other region")?,
            orphans: make.gauge(
                "flotilla_orphans",
                "Participants assigned to this node whose client has not resumed yet",
            )?,
            takeovers: make.counters(
                "flotilla_takeovers_total",
                "Participants that got a new home or epoch, as applied on this node",
                &["cause"],
            )?,
            takeover_detection: make.histograms(
                "flotilla_takeover_detection_ms",
                "Time from the last contact with a node until this node detected its failure",
                &["cause"],
            )?,
            takeover_decision: make.histograms(
                "flotilla_takeover_decision_ms",
                "Time from failure detection until the new home was applied, per participant",
                &["cause"],
            )?,
            takeover_adoption: make.histograms(
                "flotilla_takeover_adoption_ms",
                "Time from the decision until the session resumed here, per participant",
                &["mode"],
            )?,
            takeover_first_packet: make.histograms(
                "flotilla_takeover_first_packet_ms",
                "Time from the decision until the first packet of the session here, per participant",
                &["cause"],
            )?,
            registry: registry.clone(),
        };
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

/// Logs one warning that lists the LiveKit configuration keys that are set but have no effect.
pub fn warn_of_ignored_keys(config: &Config) {
    if config.ignored.is_empty() {
        return;
    }
    let named: Vec<String> = config
        .ignored
        .iter()
        .map(|ignored| format!("{} ({})", ignored.path, ignored.because))
        .collect();
    tracing::warn!(
        keys = named.join(", "),
        "these configuration keys have no effect"
    );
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

    #[test]
    fn log_filter_silences_noisy_libraries_unless_explicitly_configured() {
        assert!(log_filter("debug").contains("flotilla_media=debug"));
        assert_eq!(
            log_filter("warn,openraft=trace"),
            "warn,openraft=trace,rtc_dtls=off,rtc_sctp=off,goog_cc=off"
        );
        for level in ["error", "warn", "info", "debug", "trace", "warning"] {
            EnvFilter::try_new(log_filter(level)).expect("parses");
        }
    }
}
