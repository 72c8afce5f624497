//! LiveKit configuration keys that Flotilla ignores, grouped by the reason shown in the warning.
//! Listing a YAML section ignores all keys inside it.

const GROUPS: &[(&str, &[&str])] = &[
    (
        "a node has few connections to Redis, with fixed timeouts",
        &[
            "redis.dial_timeout",
            "redis.read_timeout",
            "redis.write_timeout",
            "redis.max_redirects",
            "redis.pool_timeout",
            "redis.pool_size",
        ],
    ),
    (
        "LiveKit's server has no key in it either; the SIP worker has its own file",
        &["sip"],
    ),
    (
        "nodes coordinate through Raft and need no external service",
        &[
            "room.create_room_enabled",
            "room.create_room_timeout",
            "room.create_room_attempts",
            "node_selector",
            "signal_relay",
            "psrpc",
            "node_stats",
            "api",
        ],
    ),
    (
        "the public address needs no validation, replaces the private ones, and keeps the configured ports",
        &[
            "rtc.external_ip_only",
            "rtc.skip_external_ip_validation",
            "rtc.external_ip_validation_timeout",
            "rtc.use_stun_port_as_ice",
        ],
    ),
    (
        "a node is always an ICE-lite agent, and the client chooses the path",
        &[
            "rtc.use_ice_lite",
            "rtc.use_mdns",
            "rtc.host_acceptance_min_wait",
            "rtc.srflx_acceptance_min_wait",
            "rtc.prflx_acceptance_min_wait",
            "rtc.relay_acceptance_min_wait",
        ],
    ),
    (
        "an allocation needs no port of its own",
        &["turn.relay_range_start", "turn.relay_range_end"],
    ),
    (
        "events wait in the log, for up to a day and 64 MiB",
        &["webhook.url_notifier", "webhook.resource_url_notifier"],
    ),
    (
        "the worker with the least load gets a job, and HTTP endpoints are not supported",
        &["agents.target_load", "agents.endpoints"],
    ),
    (
        "logging.level takes a filter for each module, and repeated lines are limited",
        &[
            "logging.pion_level",
            "logging.sample",
            "logging.component_levels",
            "logging.sample_initial",
            "logging.sample_interval",
            "logging.item_sample_seconds",
            "logging.item_sample_initial",
            "logging.item_sample_interval",
        ],
    ),
    (
        "it tunes a part of LiveKit's server that works differently here",
        &[
            "rtc.batch_io",
            "rtc.packet_buffer_size",
            "rtc.packet_buffer_size_video",
            "rtc.packet_buffer_size_audio",
            "rtc.pli_throttle",
            "rtc.reconnect_on_publication_error",
            "rtc.reconnect_on_subscription_error",
            "rtc.reconnect_on_data_channel_error",
            "rtc.forward_stats",
            "rtc.enable_rtp_stream_restart_detection",
            "rtc.strict_acks",
            "room.update_batch_target_size",
            "rtc.sctp_min_cwnd",
            "rtc.sctp_fast_rtx_wnd",
            "rtc.sctp_cwnd_ca_step",
            "rtc.rtx_budget",
        ],
    ),
    (
        "send-side estimation is always on, and has no settings",
        &[
            "rtc.congestion_control.stream_allocator",
            "rtc.congestion_control.remote_bwe",
            "rtc.congestion_control.use_send_side_bwe_interceptor",
            "rtc.congestion_control.use_send_side_bwe",
            "rtc.congestion_control.send_side_bwe_pacer",
            "rtc.congestion_control.send_side_bwe",
            // These are of LiveKit 1.5 to 1.8, with their spelling.
            "rtc.congestion_control.channel_observer_non_probe_config",
            "rtc.congestion_control.channel_observer_probe_config",
            "rtc.congestion_control.disable_etimation_unmanaged_tracks",
            "rtc.congestion_control.expected_usage_threshold",
            "rtc.congestion_control.min_channel_capacity",
            "rtc.congestion_control.nack_ratio_attenuator",
            "rtc.congestion_control.probe_config",
            "rtc.congestion_control.probe_mode",
            "rtc.congestion_control.send_side_bandwidth_estimation",
        ],
    ),
    (
        "not supported by this version",
        &[
            "debug_handler",
            "debug_handler_port",
            "environment",
            "rtc.enable_warp",
            "audio",
            "video",
            "metric",
            "trace",
            "prometheus.room_exclude_regex",
            "webtransport",
            "rtc.flexfec",
            "limit.subscribe_pace_shadow_rates",
        ],
    ),
];

/// Returns each ignored key or section, with the reason.
pub fn ignored() -> impl Iterator<Item = (&'static str, &'static str)> {
    GROUPS
        .iter()
        .flat_map(|(because, paths)| paths.iter().map(|path| (*path, *because)))
}
