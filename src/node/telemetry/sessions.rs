//! Metrics about joins, signalling and tracks, with the names, labels and buckets of LiveKit 1.13.6.
//!
//! Each session's task shows its media commands and events to a [`SessionMeter`].

use std::sync::Arc;
use std::time::Instant;

use flotilla_model::command::Rejection;
use flotilla_model::id::{Identity, TrackSid};
use flotilla_model::participant::{Client, LeaveReason};
use flotilla_model::room::Room;
use flotilla_signal::data::{DataOut, content};
use flotilla_signal::media::{Channel, Command, Event, Target};
use flotilla_signal::proto::data_stream::header::ContentHeader;
use flotilla_signal::proto::{DataPacket, client_info, data_packet, participant_info};
use prometheus::IntCounter;
use prost::Message as _;

use super::{
    Counters, Histograms, Metrics, Registrar, kind_label, known_label, protocol_label, source_label,
};

/// Maximum number of a session's tracks whose start is timed at once.
const PENDING_MAX: usize = 256;

/// The metrics of sessions.
pub struct SessionMetrics {
    /// Signal messages from clients.
    pub requests: IntCounter,
    /// Signal messages to clients.
    pub responses: IntCounter,
    /// Signal messages that a client's connection did not take.
    pub responses_failed: IntCounter,
    joins: Counters,
    operations: Counters,
    connections: Counters,
    publications: Counters,
    subscriptions: Counters,
    join_latency: Histograms,
    start_time: Histograms,
    duration: Histograms,
    track_time: Histograms,
    stream_destinations: Histograms,
    stream_bytes: Histograms,
}

impl SessionMetrics {
    pub(super) fn new(make: &Registrar<'_>) -> Result<Self, prometheus::Error> {
        let between = |low: f64, high: f64| {
            prometheus::exponential_buckets(low, (high / low).powf(1.0 / 14.0), 15)
        };
        let messages = make.counters(
            "livekit_node_messages",
            "Signal messages",
            &["type", "status", "direction"],
        )?;
        let metrics = Self {
            requests: messages.with_label_values(&["signal", "success", "request"]),
            responses: messages.with_label_values(&["signal", "success", "response"]),
            responses_failed: messages.with_label_values(&["signal", "failure", "response"]),
            joins: make.counters(
                "livekit_participant_join_total",
                "Joins that have reached each state",
                &["state", "warp"],
            )?,
            operations: make.counters(
                "livekit_node_service_operation",
                "Joins, offers, answers and peer connections",
                &["type", "status", "error_type"],
            )?,
            connections: make.counters(
                "livekit_peer_connection_state",
                "Peer connections that have reached each state",
                &["transport", "state"],
            )?,
            publications: make.counters(
                "livekit_track_publish_counter",
                "Publications",
                &["kind", "state"],
            )?,
            subscriptions: make.counters(
                "livekit_track_subscribe_counter",
                "Subscriptions",
                &["state", "error"],
            )?,
            join_latency: make.bucketed(
                "livekit_session_join_latency_ms",
                "Time from the upgrade request to the join response",
                &["protocol_version"],
                &between(10.0, 1e4)?,
            )?,
            start_time: make.bucketed(
                "livekit_session_start_time_ms",
                "Time from the upgrade request to the first peer connection",
                &["protocol_version", "warp"],
                &between(100.0, 1e4)?,
            )?,
            duration: make.bucketed(
                "livekit_session_duration_ms",
                "Time that a connected participant has spent on this node",
                &["protocol_version"],
                &between(100.0, 1.44e7)?,
            )?,
            track_time: make.bucketed(
                "livekit_pubsubtime_ms",
                "Time from a publication or subscription to its first packet",
                &[
                    "direction",
                    "source",
                    "type",
                    "country",
                    "sdk",
                    "kind",
                    "count",
                ],
                &[1e2, 2e2, 5e2, 7e2, 1e3, 5e3, 1e4],
            )?,
            stream_destinations: make.bucketed(
                "livekit_datapacket_stream_dest_count",
                "Named recipients of a data stream",
                &["type", "mime_type"],
                &[1.0, 2.0, 3.0, 4.0, 5.0, 10.0, 15.0, 25.0, 50.0],
            )?,
            stream_bytes: make.bucketed(
                "livekit_datapacket_stream_bytes",
                "Announced length of a data stream",
                &["type", "mime_type"],
                &prometheus::exponential_buckets(128.0, 4.0, 10)?,
            )?,
        };
        for state in [
            "signal_connected",
            "signal_failed",
            "signal_validation_failed",
        ] {
            metrics.joins.declare(&[state, ""]);
        }
        for state in ["rtc_success", "rtc_failure"] {
            metrics.joins.declare(&[state, "false"]);
        }
        Ok(metrics)
    }

    /// Counts a join that has its response.
    pub fn count_join(&self, protocol: u32, started: Instant) {
        for state in ["signal_connected", "rtc_init", "rtc_connected"] {
            self.joins.add(&[state, ""], 1);
        }
        self.count_operation("participant_join");
        self.join_latency
            .observe(&[protocol_label(protocol)], millis_since(started));
    }

    /// Counts a join that was refused with this HTTP status and reason. A full room is no failure of the server.
    pub fn count_refusal(&self, status: u16, reason: &str) {
        let state = if status < 500 || reason == Rejection::RoomFull.to_string() {
            "signal_validation_failed"
        } else {
            "signal_failed"
        };
        self.joins.add(&[state, ""], 1);
    }

    /// Counts a data message if it opens a stream.
    pub fn count_data(&self, data: &DataOut) {
        if data.content == content::STREAM_HEADER
            && let Ok(packet) = DataPacket::decode(&data.payload[..])
            && let Some(data_packet::Value::StreamHeader(header)) = packet.value
        {
            let kind = match header.content_header {
                Some(ContentHeader::TextHeader(_)) => "text",
                Some(ContentHeader::ByteHeader(_)) => "bytes",
                None => "unknown",
            };
            let media_type = header
                .mime_type
                .split('/')
                .next()
                .unwrap_or_default()
                .to_ascii_lowercase();
            let labels = &[
                kind,
                known_label(
                    &media_type,
                    &["text", "image", "application", "audio", "video"],
                )
                .unwrap_or("unknown"),
            ];
            self.stream_destinations
                .observe(labels, data.destinations.len() as f64);
            if let Some(len) = header.total_length {
                self.stream_bytes.observe(labels, len as f64);
            }
        }
    }

    fn count_operation(&self, operation: &'static str) {
        self.operations.add(&[operation, "success", ""], 1);
    }

    fn count_track(&self, track: &PendingTrack, state: &'static str) {
        match track.published {
            Some(kind) => self.publications.add(&[kind, state], 1),
            None => self.subscriptions.add(&[state, ""], 1),
        }
    }
}

fn millis_since(start: Instant) -> f64 {
    start.elapsed().as_secs_f64() * 1e3
}

/// A track that waits for its first packet.
struct PendingTrack {
    sid: TrackSid,
    since: Instant,
    /// The label of its kind if the client publishes it, and `None` for a subscription.
    published: Option<&'static str>,
}

/// The steps of a peer connection, in their order.
const CONNECTION_STATES: [&str; 4] = ["started", "ice_connected", "connected", "fully_established"];

/// Counts the progress of one session.
pub struct SessionMeter {
    metrics: Arc<Metrics>,
    protocol: &'static str,
    sdk: &'static str,
    started: Instant,
    /// Whether the client has joined here, and has no peer connection yet.
    is_joining: bool,
    is_connected: bool,
    /// How many of [`CONNECTION_STATES`] each peer connection has reached.
    steps: [usize; 2],
    pending: Vec<PendingTrack>,
    /// The client's own tracks. A session publishes a track again whenever it changes.
    published: Vec<TrackSid>,
}

impl SessionMeter {
    /// Begins a session of `client`.
    #[must_use]
    pub fn new(metrics: Arc<Metrics>, client: &Client) -> Self {
        Self {
            metrics,
            protocol: protocol_label(client.protocol),
            sdk: client_info::Sdk::try_from(client.sdk)
                .unwrap_or_default()
                .as_str_name(),
            started: Instant::now(),
            is_joining: false,
            is_connected: false,
            steps: [0; 2],
            pending: Vec::new(),
            published: Vec::new(),
        }
    }

    /// Notes that the session is a join, and no takeover.
    pub const fn handle_joined(&mut self) {
        self.is_joining = true;
    }

    /// Counts a command for the media engine.
    pub fn handle_command(&mut self, command: &Command) {
        match command {
            Command::Publish { track, .. } if !self.published.contains(&track.sid) => {
                self.published.push(track.sid.clone());
                self.attempt(&track.sid, Some(kind_label(track.kind)));
            }
            Command::Subscribe { track, .. } => self.attempt(track, None),
            Command::Unpublish { track } | Command::Unsubscribe { track } => {
                self.published.retain(|sid| sid != track);
                if let Some(pending) = self.take(track) {
                    self.metrics.sessions.count_track(&pending, "cancel");
                }
            }
            _ => {}
        }
    }

    /// Counts an event of the media engine. `room` looks up the room of the participant `identity`.
    pub fn handle_event(
        &mut self,
        event: &Event,
        identity: &Identity,
        room: impl FnOnce() -> Option<Arc<Room>>,
    ) {
        let metrics = &self.metrics.sessions;
        match event {
            Event::Offer { target, .. } | Event::Answer { target, .. } => {
                metrics.count_operation(if matches!(event, Event::Offer { .. }) {
                    "offer"
                } else {
                    "answer"
                });
                self.reach(*target, 1);
            }
            Event::DescriptionRefused { target, .. } => {
                let operation = if *target == Target::Publisher {
                    "offer"
                } else {
                    "answer"
                };
                metrics
                    .operations
                    .add(&[operation, "error", "remote_description"], 1);
            }
            Event::Path(target, _) => self.reach(*target, 2),
            Event::Connected { target } => {
                metrics.count_operation("peer_connection");
                if std::mem::take(&mut self.is_joining) {
                    metrics.joins.add(&["rtc_success", "false"], 1);
                    metrics.joins.add(&["rtc_active", "false"], 1);
                    metrics
                        .start_time
                        .observe(&[self.protocol, "false"], millis_since(self.started));
                }
                self.is_connected = true;
                self.reach(*target, 3);
            }
            Event::ChannelOpen {
                target,
                channel: Channel::Reliable,
            } => self.reach(*target, 4),
            Event::CodecUnsupported { track } => {
                metrics
                    .subscriptions
                    .add(&["failure", "codec is not supported"], 1);
                self.take(track);
            }
            Event::TrackStarted { track } | Event::SubscriptionStarted { track } => {
                if let Some(pending) = self.take(track) {
                    self.succeed(&pending, identity, room().as_deref());
                }
            }
            _ => {}
        }
    }

    /// Counts the end of the session on this node.
    pub fn handle_end(&self, reason: LeaveReason) {
        let metrics = &self.metrics.sessions;
        for pending in &self.pending {
            metrics.count_track(pending, "cancel");
        }
        if self.is_connected {
            metrics
                .duration
                .observe(&[self.protocol], millis_since(self.started));
        } else if self.is_joining {
            // An SDK that reaches no media port gives up after some seconds, and then leaves by itself.
            let has_failed = reason == LeaveReason::JoinFailure || millis_since(self.started) > 5e3;
            metrics.joins.add(
                &[
                    if has_failed {
                        "rtc_failure"
                    } else {
                        "rtc_canceled"
                    },
                    "false",
                ],
                1,
            );
        }
    }

    fn reach(&mut self, target: Target, steps: usize) {
        let transport = if target == Target::Publisher {
            "PUBLISHER"
        } else {
            "SUBSCRIBER"
        };
        let reached = &mut self.steps[target as usize];
        while *reached < steps {
            self.metrics
                .sessions
                .connections
                .add(&[transport, CONNECTION_STATES[*reached]], 1);
            *reached += 1;
        }
    }

    fn attempt(&mut self, sid: &TrackSid, published: Option<&'static str>) {
        if self.pending.len() < PENDING_MAX && self.pending.iter().all(|one| one.sid != *sid) {
            let pending = PendingTrack {
                sid: sid.clone(),
                since: Instant::now(),
                published,
            };
            self.metrics.sessions.count_track(&pending, "attempt");
            self.pending.push(pending);
        }
    }

    fn take(&mut self, sid: &TrackSid) -> Option<PendingTrack> {
        let at = self.pending.iter().position(|one| one.sid == *sid)?;
        let pending = self.pending.swap_remove(at);
        self.pending.shrink_to(2 * self.pending.len());
        Some(pending)
    }

    fn succeed(&self, pending: &PendingTrack, identity: &Identity, room: Option<&Room>) {
        let metrics = &self.metrics.sessions;
        metrics.count_track(pending, "success");
        if let Some(room) = room
            && let Some((_, track)) = room.track(&pending.sid)
        {
            let kind = room.participants.get(identity).map_or(0, |own| own.kind);
            let kind = participant_info::Kind::try_from(kind)
                .unwrap_or_default()
                .as_str_name();
            let direction = if pending.published.is_some() {
                "publish"
            } else {
                "subscribe"
            };
            let labels = [
                direction,
                source_label(track.source),
                kind_label(track.kind),
                "",
                self.sdk,
                kind,
                "1",
            ];
            metrics
                .track_time
                .observe(&labels, millis_since(pending.since));
        }
    }
}
