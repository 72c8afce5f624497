//! The table of configuration keys. It drives the unknown-key check, the environment variables and
//! `docs/config.md`.
//!
//! Keys use LiveKit's names wherever the meaning is the same. Unsupported LiveKit keys are listed
//! in [`ignored()`] and only cause a warning, so that existing files still load.

mod connectivity;
mod ignored;
mod room;
mod services;

pub use ignored::ignored;

/// Whether a key applies to the cluster or to one node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Scope {
    /// Must be equal on all nodes: part of the hash that is compared when a node joins.
    Cluster,
    /// May differ between nodes.
    Node,
}

/// The YAML structure of a value.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Shape {
    /// A single value; may be given by environment variable.
    Scalar,
    /// A YAML sequence.
    List,
    /// A map with arbitrary keys.
    Map,
}

/// The description of one configuration key.
#[derive(Clone, Copy, Debug)]
pub struct Key {
    /// Dotted path, such as `rtc.udp_port`.
    pub path: &'static str,
    /// YAML structure of the value.
    pub shape: Shape,
    /// Type and unit, as shown in `docs/config.md`.
    pub kind: &'static str,
    /// Default value, as shown in `docs/config.md`.
    pub default: &'static str,
    /// Whether the value must be equal on all nodes.
    pub scope: Scope,
    /// Description of the key in `docs/config.md`.
    pub doc: &'static str,
}

impl Key {
    /// Whether the value is a text, and no boolean, number, duration, list or map.
    pub(crate) fn is_text(&self) -> bool {
        let others = [
            "true or false",
            "number",
            "port",
            "duration",
            "bytes",
            "bits",
            "seconds",
            "milliseconds",
        ];
        // LiveKit reads `rtc.udp_port` with its own parser, which accepts an empty text.
        self.shape == Shape::Scalar
            && (self.path == "rtc.udp_port"
                || !others.iter().any(|kind| self.kind.starts_with(kind)))
    }
}

const fn node(
    path: &'static str,
    kind: &'static str,
    default: &'static str,
    doc: &'static str,
) -> Key {
    Key {
        path,
        shape: Shape::Scalar,
        kind,
        default,
        scope: Scope::Node,
        doc,
    }
}

const fn cluster(
    path: &'static str,
    kind: &'static str,
    default: &'static str,
    doc: &'static str,
) -> Key {
    Key {
        path,
        shape: Shape::Scalar,
        kind,
        default,
        scope: Scope::Cluster,
        doc,
    }
}

const fn list(key: Key) -> Key {
    Key {
        shape: Shape::List,
        ..key
    }
}

const fn map(key: Key) -> Key {
    Key {
        shape: Shape::Map,
        ..key
    }
}

/// Returns all supported keys, in the order of the reference page.
pub fn all() -> impl Iterator<Item = &'static Key> {
    KEYS.iter()
        .chain(room::KEYS)
        .chain(connectivity::KEYS)
        .chain(services::KEYS)
}

const KEYS: &[Key] = &[
    node(
        "port",
        "port",
        "7880",
        "TCP port of HTTP and WebSocket: signalling, server API, health. Plain HTTP; see `tls.port`.",
    ),
    list(node(
        "bind_addresses",
        "list of IP addresses",
        "[] (all interfaces, IPv4 and IPv6)",
        "Addresses that HTTP listens on. In a cluster, media uses them too.",
    )),
    node(
        "shared_port",
        "port",
        "none",
        "A second HTTP port that several nodes on one machine may open together (`SO_REUSEPORT`), so that a client URL outlives a node.",
    ),
    list(node(
        "proxy_protocol_trusted_cidrs",
        "list of addresses and networks",
        "[]",
        "Trusted proxies. Their connections to any client TCP port must start with a PROXY header, version 1 or 2. No other address may send one.",
    )),
    map(node(
        "keys",
        "map: API key → secret",
        "{}",
        "API keys. Secrets have 16 characters or more on a node with a public address, and 6 or more in a cluster; `development` accepts any. Give the same keys to all nodes; SIGHUP reloads them; operations.md explains how to rotate a key.",
    )),
    node(
        "key_file",
        "path",
        "none",
        "YAML file with a map as in `keys`. A node applies a change within 4 s. On a single node it replaces `keys`; a cluster refuses both together.",
    ),
    node(
        "region",
        "text",
        "none",
        "LiveKit's name for `cluster.region`.",
    ),
    node(
        "development",
        "true or false",
        "false",
        "Readable logs at level debug, and loopback addresses for media.",
    ),
    node(
        "enable_data_tracks",
        "true or false",
        "true",
        "Clients may publish data tracks.",
    ),
    node(
        "enable_participant_data_blob",
        "true or false",
        "false",
        "Participants may store data blobs for each other, for example schemas. They are kept in the log until the participant leaves.",
    ),
    node("log_level", "text", "none", "Old name of `logging.level`."),
    node(
        "prometheus_port",
        "port",
        "none",
        "Old name of `prometheus.port`.",
    ),
    node(
        "logging.level",
        "error, warn, info, debug, trace or a filter",
        "\"info\"",
        "Least severe level that is logged. A filter such as `info,flotilla_media=debug` works too.",
    ),
    node(
        "logging.json",
        "true or false",
        "false",
        "Write one JSON object per line instead of text.",
    ),
    node(
        "prometheus.port",
        "port",
        "none (off)",
        "Port that serves `/metrics`.",
    ),
    node(
        "prometheus.username",
        "text",
        "none",
        "Basic authentication user for the metrics port. Needs `prometheus.password`.",
    ),
    node(
        "prometheus.password",
        "text",
        "none",
        "Basic authentication password for the metrics port. Needs `prometheus.username`.",
    ),
    node(
        "rtc.udp_port",
        "port, or \"first-last\"",
        "7882",
        "The UDP port of media. Of a range, a node takes only the first. Clients and the other nodes' relays must reach it. Without any port setting, a single node takes LiveKit's default: 50000, or 7882 with `development`.",
    ),
    node(
        "rtc.tcp_port",
        "port",
        "7881, or a free port if that is taken",
        "ICE over TCP, for clients without UDP. It may share the port of `tls.port` and of TURN. 0: off.",
    ),
    node(
        "rtc.force_tcp",
        "true or false",
        "false",
        "Offer only TCP candidates. TURN cannot reach those.",
    ),
    list(node(
        "rtc.turn_servers",
        "list of servers",
        "[]",
        "External TURN servers. Each has `host`, `port` and `protocol` (udp, tcp, tls). It also has `username` and `credential`, which can be in a YAML `credentials_file`. Or it has `secret` or `secret_file` with `ttl` in seconds.",
    )),
    node(
        "rtc.bind_address",
        "IP address",
        "`bind_addresses`; on a single node, all interfaces",
        "Address that media listens on, where it differs from HTTP's.",
    ),
    node(
        "rtc.node_ip",
        "IP address, or several with commas",
        "the host's own addresses",
        "Addresses offered to clients for media. Set it when the host's address is not the one clients can reach (NAT, cloud).",
    ),
    node(
        "rtc.standby_candidate",
        "true or false",
        "true",
        "Give clients an ICE candidate of their standby. Their media and data then continue about a second after a node fails silently, behind any load balancer. Home and standby both need it. See docs/failures.md.",
    ),
    node(
        "rtc.standby_candidate_safari",
        "true or false",
        "false",
        "Also give that candidate to Safari, to other browsers on iOS, and to unknown browsers. This is untested, so try a frozen node with your own clients first.",
    ),
    node(
        "rtc.standby_candidate_remote",
        "true or false",
        "true",
        "Also give clients on libwebrtc a candidate in the backup region, so that their calls continue there when their region falls silent. Use the same value on all nodes. See docs/regions.md.",
    ),
    node(
        "rtc.enable_loopback_candidate",
        "true or false",
        "false (true with `dev` and `demo`)",
        "Offer 127.0.0.1 too. For clients on the same machine.",
    ),
    node(
        "rtc.allow_tcp_fallback",
        "true or false",
        "true",
        "Move a client whose connection fails from UDP to TCP, and then to TURN over TLS. See docs/connectivity.md.",
    ),
    node(
        "rtc.tcp_fallback_rtt_threshold",
        "milliseconds",
        "0",
        "A fallback skips TCP if the signalling RTT is at least this long. 0: no threshold.",
    ),
    node(
        "rtc.allow_udp_unstable_fallback",
        "true or false",
        "false",
        "Also move a client that reports 25% loss for 20 s. Needs `tcp_fallback_rtt_threshold`.",
    ),
    node(
        "rtc.datachannel_lossy_target_latency",
        "duration",
        "100ms",
        "Longest wait of a lossy message in the send queue of a congested client. A short burst may wait 1 s. `0s`: always 1 s.",
    ),
    node(
        "rtc.datachannel_data_track_target_latency",
        "duration",
        "100ms",
        "As `datachannel_lossy_target_latency`, for frames of data tracks.",
    ),
    node(
        "rtc.datachannel_slow_threshold",
        "bits per second",
        "0",
        "Slow-consumer threshold for reliable data. Receivers above this rate apply backpressure to senders, and slower receivers miss messages. 0: messages for slow receivers are queued.",
    ),
    node(
        "rtc.data_channel_max_buffered_amount",
        "bytes",
        "0",
        "Reliable data queued for one receiver, beyond which it must join again. Applies only if `datachannel_slow_threshold` is 0. 0: 16 MiB.",
    ),
    node(
        "rtc.shards",
        "number, 1 to 64",
        "one per core",
        "Media threads. They share the UDP port. Nodes may differ.",
    ),
    node(
        "rtc.read_interval",
        "duration, at most 10ms",
        "4ms",
        "Above 500 datagrams a second, a media thread waits this long between reads. That saves CPU time, and can delay a packet by as much. Video and relays each halve the wait. From half of a CPU limit on, it is always 10 ms. `0s` reads at once.",
    ),
    cluster(
        "limit.max_metadata_size",
        "bytes",
        "524288",
        "Largest metadata of a participant or a room. 0: the upper bound of 1 MiB.",
    ),
    cluster(
        "limit.max_attributes_size",
        "bytes",
        "65536",
        "Names and values of the attributes of a participant or an agent dispatch, without `lk.` attributes. 0: the upper bound of 256 KiB per participant.",
    ),
    cluster(
        "limit.max_room_name_length",
        "bytes",
        "256",
        "Longest room name. 0: the upper bound of 1,024.",
    ),
    cluster(
        "limit.max_participant_identity_length",
        "bytes",
        "256",
        "Longest identity. 0: the upper bound of 1,024.",
    ),
    cluster(
        "limit.max_participant_name_length",
        "bytes",
        "256",
        "Longest display name in an update. 0: the upper bound of 1,024.",
    ),
    node(
        "limit.agent_signal_message_size_limit",
        "bytes",
        "2097152",
        "Maximum message size of an agent's worker. 0: no limit.",
    ),
    cluster(
        "limit.signal_message_size_limit",
        "bytes",
        "2097152",
        "Largest message a client may send on its signal connection. A larger one closes it with code 1009. 0: no limit.",
    ),
    cluster(
        "limit.max_api_request_body_size",
        "bytes",
        "10485760",
        "Largest request body of the server API. 0: no limit.",
    ),
    node(
        "limit.num_tracks",
        "number",
        "0",
        "Published plus subscribed tracks at which this node is full. Other nodes get new participants, or they get 503. Reconnects are exempt. 0 or less: no limit.",
    ),
    node(
        "limit.bytes_per_sec",
        "bytes per second",
        "0",
        "Received plus sent media, averaged over 10 s, at which this node is full. Other nodes get new participants, or they get 503. Reconnects are exempt. 0 or less: no limit.",
    ),
    node(
        "limit.commit_delay",
        "duration",
        "40ms",
        "If its participants' changes take this much longer to commit than the fastest recent one, a node limits the rate of new calls. It passes the others on, and they get 503 if all nodes are full. `0s`: no limit.",
    ),
    node(
        "limit.shard_load_percent",
        "number",
        "85",
        "A media thread that works this share of the time gets no new room; its pressure is then 70. Other nodes get the room, or its client gets 503. 0 disables CPU overload protection.",
    ),
    node(
        "limit.subscription_limit_audio",
        "number",
        "0",
        "Audio tracks that a participant receives at once. Further subscriptions are pending until one ends. 0 or less: no limit.",
    ),
    node(
        "limit.subscription_limit_video",
        "number",
        "0",
        "As `subscription_limit_audio`, for video.",
    ),
    node(
        "limit.max_lk_attributes_size",
        "bytes",
        "65536",
        "As `max_attributes_size`, for attributes whose names start with `lk.`.",
    ),
    node(
        "limit.max_data_track_custom_encoding_length",
        "bytes",
        "32",
        "Longest name of a data track's custom frame or schema encoding. 0: no limit.",
    ),
    node(
        "limit.max_data_tracks_per_participant",
        "number",
        "0",
        "Data tracks that a participant publishes. 0: the upper bound of 256.",
    ),
    node(
        "limit.max_agent_dispatches_per_room",
        "number",
        "0",
        "Unfinished dispatches at which `CreateDispatch` fails, and most agents in one `CreateRoom`. 0: the upper bound of 256.",
    ),
    node(
        "limit.num_participants",
        "number",
        "0 (no limit)",
        "Participants at which this node is full. Other nodes get new participants, or they get 503.",
    ),
    node(
        "limit.max_connections",
        "number",
        "10000",
        "Maximum concurrent client connections. A participant has one for signalling, and one for each ICE-TCP connection and TURN allocation. At the limit, the longest-idle connection is evicted. The node also stays below its limit of open files (`ulimit -Hn`).",
    ),
    node(
        "limit.max_connections_per_address",
        "number",
        "2000",
        "Maximum concurrent connections without a valid token, per IPv4 address or IPv6 /64 network. Loopback is exempt. 0: no limit.",
    ),
    list(node(
        "limit.proxy_addresses",
        "list of addresses and networks",
        "[]",
        "Proxies and load balancers in front of this node, for example `10.0.0.0/8`: they carry the connections of many clients and are not counted per address.",
    )),
    node(
        "limit.request_timeout",
        "duration",
        "10s",
        "How long a client may take to send the headers of a request, and how long the body may pause.",
    ),
    node(
        "limit.read_timeout",
        "duration",
        "15s",
        "Time after which a client that does not read pending responses is disconnected. The participant can resume.",
    ),
    node(
        "limit.max_request_memory",
        "bytes",
        "134217728",
        "Memory budget for partly received requests of all clients. 0: no limit.",
    ),
    node(
        "limit.max_unread_size",
        "bytes",
        "4194304",
        "Maximum size of the signal responses queued for one client. Above it, the client is disconnected and can resume. 0: no limit.",
    ),
    node(
        "limit.max_unread_memory",
        "bytes",
        "268435456",
        "Maximum size of the signal responses queued for all clients. Above it, slow clients with long queues are disconnected. 0: no limit.",
    ),
    node(
        "limit.max_state_size",
        "bytes",
        "an eighth of the node's memory",
        "Budget for the rooms, participants, trunks and other records that every node of a region holds. The smallest value in the region applies. Changes beyond it get `resource_exhausted`. 0 selects the default.",
    ),
    node(
        "limit.max_data_blob_key_length",
        "bytes",
        "256",
        "Longest key of a data blob. 0: no limit.",
    ),
    node(
        "limit.max_data_blobs_size",
        "bytes",
        "64000",
        "Maximum total size of a participant's data blobs, keys included. 0: 1 MiB.",
    ),
    node(
        "limit.session_changes_per_second",
        "number",
        "50",
        "Rate limit per session for room state changes (metadata, attributes, mutes, subscriptions, tracks), with a ten-second burst. Excess changes are delayed. 0: no limit.",
    ),
    node(
        "limit.session_change_bytes_per_second",
        "bytes",
        "65536",
        "Like `limit.session_changes_per_second`, in bytes.",
    ),
    node(
        "limit.joins_per_second",
        "number",
        "0",
        "Rate limit per node for joins, with a ten-second burst. Excess joins get status 503. Resumes are exempt. 0: no limit.",
    ),
    node(
        "limit.api_changes_per_second",
        "number",
        "2000",
        "Rate limit per node for server API writes, with a ten-second burst. Excess calls get status 429. 0: no limit.",
    ),
    node(
        "limit.api_change_bytes_per_second",
        "bytes",
        "4194304",
        "Like `limit.api_changes_per_second`, in bytes.",
    ),
    node(
        "limit.offers_per_second",
        "number",
        "10",
        "Rate limit per client for SDP offers. Above it, only the newest offer is answered, after a delay. 0: no limit.",
    ),
    node(
        "limit.update_bytes_per_second",
        "bytes",
        "16384",
        "Rate limit for updates about one participant to each other client. Above it, updates are delayed and coalesced. 0: no limit.",
    ),
    node(
        "limit.data_messages_per_second",
        "number",
        "5000",
        "Rate limit per client for data messages, enforced by backpressure. 0: no limit.",
    ),
    node(
        "limit.packets_per_second",
        "number",
        "20000",
        "Media packets that one peer connection may send per second. More are dropped. 0: no limit.",
    ),
    node(
        "signal.ping_interval",
        "seconds",
        "5",
        "Ping interval for clients. A shorter interval detects a frozen node sooner and adds traffic.",
    ),
    node(
        "signal.ping_timeout",
        "seconds",
        "15",
        "Time without a pong after which clients close the signal connection. Use at least twice the interval. Go below 10 only if the load balancer drops a silent node sooner than that.",
    ),
    cluster(
        "cluster.name",
        "text",
        "\"flotilla\"",
        "Name of the cluster. A data directory remembers it, so that a node never starts with another cluster's data.",
    ),
    node(
        "cluster.node_id",
        "number, 1 and up",
        "the stored id; for a new node 1, or automatic with `cluster.seeds`",
        "ID of this node, unique in the cluster. The automatic id follows from `cluster.advertise`, or else the host name and cluster port. A node with an empty data directory replaces a stopped member with its id.",
    ),
    node(
        "cluster.region",
        "text",
        "\"default\"",
        "Region of this node. Every node of a region belongs to the region's Raft group.",
    ),
    node(
        "cluster.region_url",
        "URL",
        "`cluster.client_url` of the leader",
        "URL at which clients reach this region, such as `wss://fra.rtc.example.org`. Use the same value on all its nodes.",
    ),
    list(node(
        "cluster.region_networks",
        "list of CIDR",
        "[]",
        "Client networks for which this region is the nearest. Use the same value on all its nodes.",
    )),
    list(node(
        "cluster.backup_regions",
        "list of names",
        "[]",
        "The only regions that may keep the copy of this region's rooms, best first. Empty means the nearest. Use the same value on all its nodes.",
    )),
    node(
        "cluster.region_failure_detection",
        "duration",
        "5s",
        "Time without a message after which this region reports another one as silent. At least 3s.",
    ),
    node(
        "cluster.region_url_failover",
        "duration",
        "30s",
        "Longest time until a lost region's URL leads to another region, such as the DNS health check plus the TTL. With rtc.standby_candidate_remote, the SDKs on LiveKit's Rust core get a ping timeout that outlasts it. Set 0s if a load balancer in front of all regions switches at once. At most 10m.",
    ),
    node(
        "cluster.data_dir",
        "path",
        "\"flotilla-data\"",
        "Folder for the Raft log, snapshots and the cluster certificate. The node cannot recover without it. Never share it between nodes. A relative path starts in `$FLOTILLA_HOME`, if that is set.",
    ),
    node(
        "cluster.bind",
        "address:port",
        "[::]:7890 (IPv4 and IPv6)",
        "Where this node listens for the other nodes: consensus and mesh (gRPC).",
    ),
    node(
        "cluster.advertise",
        "host:port",
        "the host's address, or `rtc.node_ip` unless the seeds are private; with the port of `cluster.bind`",
        "Cluster address advertised to the other nodes.",
    ),
    node(
        "cluster.relay_ip",
        "IP address",
        "the address of `cluster.advertise`",
        "Where the other nodes send media for this node.",
    ),
    node(
        "cluster.relay_port",
        "port",
        "`rtc.udp_port`",
        "The port at `cluster.relay_ip`, if a NAT between the nodes changes the ports.",
    ),
    node(
        "cluster.client_url",
        "URL",
        "http://<address>:<port>",
        "URL at which clients reach this specific node. The admin API and the demo page show it.",
    ),
    node(
        "cluster.secret",
        "text, 16 characters or more",
        "none (a single node needs none)",
        "Secret shared by all nodes. The certificates for TLS between nodes and the relay keys are derived from it. It grants full access to the cluster.",
    ),
    node(
        "cluster.secret_file",
        "path",
        "none",
        "File that holds `cluster.secret` instead.",
    ),
    list(node(
        "cluster.previous_secrets",
        "list of texts",
        "[]",
        "Further secrets that this node accepts from others. Use it to change `cluster.secret` node by node (runbook.md).",
    )),
    node(
        "cluster.zone",
        "text",
        "none",
        "This node's availability zone. Voters spread over the zones of a region.",
    ),
    node(
        "cluster.may_vote",
        "true or false",
        "true",
        "Whether this node may become a Raft voter. Set it to false on temporary machines, such as spot instances. Keep three nodes that may vote. After a bootstrap or recovery, this node votes until another can.",
    ),
    list(node(
        "cluster.seeds",
        "list of host:port",
        "[]",
        "Cluster addresses of the nodes. A name may resolve to many. A node joins through them, and members find each other through them after their addresses change. A node that is among its own seeds is preferred as a voter.",
    )),
    node(
        "cluster.bootstrap_expect",
        "number",
        "none",
        "Form a new cluster once every seed answers, none has a cluster, and they are at least this many. Use the same value on all nodes. See deployment.md.",
    ),
    cluster(
        "cluster.voters",
        "1, 3, 5 or 7",
        "3",
        "Number of Raft voters per region. Other nodes are learners, and are promoted to replace failed voters.",
    ),
    cluster(
        "cluster.heartbeat",
        "duration",
        "50ms",
        "Raft heartbeat interval. It doubles while all running members respond in time, if `election_timeout_max` is six heartbeats or more. Below 30 ms, a busy machine causes spurious elections.",
    ),
    cluster(
        "cluster.election_timeout_min",
        "duration",
        "150ms",
        "Minimum Raft election timeout. At least twice the heartbeat.",
    ),
    cluster(
        "cluster.election_timeout_max",
        "duration",
        "300ms",
        "Maximum Raft election timeout.",
    ),
    cluster(
        "cluster.voter_replace_after",
        "duration",
        "30s",
        "Time after which a learner replaces an unreachable voter. A voter that stops or drains is replaced at once.",
    ),
    cluster(
        "cluster.node_remove_after",
        "duration",
        "1h",
        "Time after which an unreachable learner is removed. If it returns, it joins again by itself. `0s` keeps it forever.",
    ),
    cluster(
        "cluster.failure_detection",
        "duration",
        "500ms",
        "Time without contact after which a quorum declares a node lost and its participants move. An isolated node's lease expires within the same time. A process exit is detected immediately. Smaller values detect frozen nodes sooner, but RTT and jitter must stay well below the value.",
    ),
    cluster(
        "cluster.node_lost_after",
        "duration",
        "10s",
        "Time after which a reachable but unhealthy node is declared lost. Causes are a stalled or failed disk, a stalled log, or a partition from the leader alone.",
    ),
    cluster(
        "cluster.clock_skew_max",
        "duration",
        "5s",
        "Maximum clock skew of a joining node. Token expiry and deadlines depend on the clock.",
    ),
    node(
        "cluster.tls.cert_file",
        "path",
        "derived from `cluster.secret`",
        "Your own PEM certificate for mutual TLS between nodes. All nodes then need `cert_file`, `key_file` and `ca_file`.",
    ),
    node(
        "cluster.tls.key_file",
        "path",
        "none",
        "PEM private key of `cert_file`.",
    ),
    node(
        "cluster.tls.ca_file",
        "path",
        "none",
        "PEM CA certificates for verifying other nodes.",
    ),
    node(
        "cluster.tls.domain",
        "text",
        "\"flotilla\"",
        "DNS name that each node's certificate must have as a subjectAltName. The certificate must allow both server and client authentication.",
    ),
    node(
        "admin.bind",
        "address:port",
        "127.0.0.1:7891",
        "Where the admin gRPC service and the console listen.",
    ),
    node(
        "admin.advertise",
        "host:port",
        "`admin.bind`",
        "Admin address advertised to operators in the node's record.",
    ),
    node(
        "admin.token",
        "text",
        "generated into `admin.token` in the data directory",
        "Token that admin calls must carry, 8 characters or more. Set it if `admin.bind` is no loopback address. Mutual TLS, `development` and `demo.enabled` need none.",
    ),
    node(
        "admin.token_file",
        "path",
        "none",
        "File that holds `admin.token` instead.",
    ),
    node(
        "admin.tls.cert_file",
        "path",
        "none (plain)",
        "PEM certificate of the admin port.",
    ),
    node(
        "admin.tls.key_file",
        "path",
        "none",
        "PEM private key of `cert_file`.",
    ),
    node(
        "admin.tls.client_ca_file",
        "path",
        "none",
        "PEM CA certificates for verifying clients. Enables mutual TLS.",
    ),
    node(
        "drain.notice",
        "duration",
        "2s",
        "How long a draining node fails its health checks before the first participant moves. It must exceed the load balancer's detection time, or resuming clients return to this node.",
    ),
    node(
        "drain.participants_per_second",
        "number",
        "100",
        "How many participants per second move to other nodes while this one is drained. Each move costs its client a resume and the new home a session.",
    ),
    node(
        "drain.timeout",
        "duration",
        "30s",
        "Timeout for draining at shutdown, if another node exists. All remaining participants then move at once.",
    ),
    node(
        "rebalance.after",
        "duration",
        "3s",
        "How long this node must be overloaded, while another has room, before it moves rooms there.",
    ),
    node(
        "rebalance.participants_per_second",
        "number",
        "10",
        "Participants that an overloaded node moves per second at most, in whole rooms. A sick node uses `drain.participants_per_second`. 0: neither moves any room.",
    ),
    node(
        "demo.enabled",
        "true or false",
        "false (true with `demo`, and with `dev` unless it has its own keys)",
        "Serve the demo page, which issues tokens without authentication. Never enable it on a public server.",
    ),
    node(
        "demo.allow_kill",
        "true or false",
        "false (true with `demo`)",
        "Let the demo page kill the node's process. Needs `demo.enabled`.",
    ),
];
