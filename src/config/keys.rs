//! Every key of the configuration file, with its meaning: the one table that the check for unknown
//! keys, the environment variables and `docs/config.md` come from.
//!
//! LiveKit's names come first wherever the meaning is equal. A key of LiveKit's that this server
//! does not act on yet stands in [`ignored()`]: it is accepted with a warning instead of refused, so
//! that an existing file starts.

mod connectivity;
mod ignored;
mod services;

pub use ignored::ignored;

/// Where a key takes effect.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Scope {
    /// Must be equal on all nodes: part of the hash that is compared when a node joins.
    Cluster,
    /// Of this node alone.
    Node,
}

/// What a value looks like.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Shape {
    /// A single value; may be given by environment variable.
    Scalar,
    /// A list.
    List,
    /// A map whose keys are free.
    Map,
}

/// One key.
#[derive(Clone, Copy, Debug)]
pub struct Key {
    /// Path with dots.
    pub path: &'static str,
    /// What its value looks like.
    pub shape: Shape,
    /// Type and unit, for the reader.
    pub kind: &'static str,
    /// Default, for the reader.
    pub default: &'static str,
    /// Where it takes effect.
    pub scope: Scope,
    /// Meaning and danger.
    pub doc: &'static str,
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

/// The keys that are acted on, in the order of the reference page.
pub fn all() -> impl Iterator<Item = &'static Key> {
    KEYS.iter().chain(connectivity::KEYS).chain(services::KEYS)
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
        "Addresses that HTTP and media listen on.",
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
        "Connections from these to any TCP port for clients must begin with a PROXY header, version 1 or 2. No other address may send one.",
    )),
    map(node(
        "keys",
        "map: API key → secret",
        "{}",
        "API keys. Secrets have 6 characters or more, and 16 or more on a node with a public address; `development` accepts any. The first key signs refreshed tokens. Give the same keys to all nodes; to rotate, add the new key everywhere before using it.",
    )),
    node(
        "key_file",
        "path",
        "none",
        "YAML file with a map as in `keys`, kept apart so that it can have tighter access rights.",
    ),
    node(
        "region",
        "text",
        "none",
        "LiveKit's place for `cluster.region`.",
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
        "One JSON object a line instead of text.",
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
        "User name asked for on the metrics port. Needs `prometheus.password`.",
    ),
    node(
        "prometheus.password",
        "text",
        "none",
        "Password asked for on the metrics port. Needs `prometheus.username`.",
    ),
    node(
        "rtc.udp_port",
        "port, or \"first-last\"",
        "7882",
        "First UDP port of media; shard number n uses this port plus n. Clients and the other nodes' relays must reach them all.",
    ),
    node(
        "rtc.tcp_port",
        "port",
        "7881, or a free port if that is taken",
        "ICE over TCP, for clients without UDP. It may be the port of `tls.port` and of TURN. 0: off.",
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
        "Outside TURN servers. Each has `host`, `port` and `protocol` (udp, tcp, tls). It also has `username` and `credential`, or `secret` or `secret_file` with `ttl` in seconds.",
    )),
    node(
        "rtc.bind_address",
        "IP address",
        "`bind_addresses`",
        "Address that media listens on, where it differs from HTTP's.",
    ),
    node(
        "rtc.node_ip",
        "IP address, or several with commas",
        "the host's own addresses",
        "Addresses offered to clients for media. Set it when the host's address is not the one clients can reach (NAT, cloud).",
    ),
    node(
        "rtc.floating_ip",
        "IP address",
        "none",
        "Address for media that moves: offered to clients first, and taken over together with this node's participants when it dies, so that their media goes on before they notice. Each node has its own; `rtc.udp_port` must be the same on all. See docs/operations.md.",
    ),
    node(
        "rtc.floating_interface",
        "name",
        "the interface in whose network the address is",
        "Interface that floating addresses are added to, this node's and those it takes over. Needs `CAP_NET_ADMIN` and `CAP_NET_RAW`.",
    ),
    node(
        "rtc.floating_command",
        "path",
        "none: the address is added to an interface",
        "Program that moves floating addresses where an interface is not enough (clouds, load balancers): called as `PROGRAM take ADDRESS` and `PROGRAM release ADDRESS`. When `take` returns, the address must be one of this host's.",
    ),
    node(
        "rtc.enable_loopback_candidate",
        "true or false",
        "false (true with `dev` and `demo`)",
        "Offer 127.0.0.1 too. For clients on the same machine.",
    ),
    node(
        "rtc.datachannel_slow_threshold",
        "bits per second",
        "100000",
        "Senders of reliable data are slowed down to the slowest reader that takes at least this much. Slower readers miss messages. 0: senders wait for every reader.",
    ),
    cluster(
        "rtc.shards",
        "number, 1 to 64",
        "1",
        "Media threads, each with its own UDP port. A room lives on one shard, the same on every node. About one per two cores; changing it needs a restart of the whole cluster.",
    ),
    cluster(
        "room.auto_create",
        "true or false",
        "true",
        "Create a room when the first participant joins. Otherwise joining an unknown room is refused with 404.",
    ),
    cluster(
        "room.max_participants",
        "number",
        "0 (no limit)",
        "Most participants in a room unless the room says otherwise.",
    ),
    cluster(
        "room.empty_timeout",
        "seconds",
        "300",
        "How long a room that nobody joined is kept.",
    ),
    cluster(
        "room.departure_timeout",
        "seconds",
        "20",
        "How long a room is kept after the last participant left.",
    ),
    node(
        "room.enable_full_room_in_webhooks",
        "true or false",
        "false",
        "Events of tracks have the whole room, not only its name and sid.",
    ),
    map(node(
        "room.room_configurations",
        "map of name to `RoomConfiguration`",
        "none",
        "Settings, agents and webhooks that `room_preset` of a request or `roomPreset` of a token names. Give all nodes the same.",
    )),
    cluster(
        "room.enable_remote_unmute",
        "true or false",
        "false",
        "Let the server API unmute tracks. Think of the people whose microphone that is.",
    ),
    cluster(
        "limit.max_metadata_size",
        "bytes",
        "524288",
        "Largest metadata of a participant or a room. 0: no limit.",
    ),
    cluster(
        "limit.max_attributes_size",
        "bytes",
        "65536",
        "Largest sum of a participant's attribute names and values. 0: no limit.",
    ),
    cluster(
        "limit.max_room_name_length",
        "bytes",
        "256",
        "Longest room name. 0: no limit.",
    ),
    cluster(
        "limit.max_participant_identity_length",
        "bytes",
        "256",
        "Longest identity. 0: no limit.",
    ),
    cluster(
        "limit.max_participant_name_length",
        "bytes",
        "256",
        "Longest display name. 0: no limit.",
    ),
    node(
        "limit.agent_signal_message_size_limit",
        "bytes",
        "2097152",
        "Largest message of an agent's worker. 0: no limit.",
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
        "limit.num_participants",
        "number",
        "0 (no limit)",
        "Most participants on this node; more are refused with 503.",
    ),
    node(
        "limit.max_connections",
        "number",
        "10000",
        "Most connections of clients at once. A participant has one for signalling, and one for each ICE-TCP connection and TURN allocation. When all are taken, the connection that has waited longest without a request makes room. The node also stays below its limit of open files (`ulimit -Hn`).",
    ),
    node(
        "limit.max_connections_per_address",
        "number",
        "2000",
        "Most of them from one address (IPv6: from one /64 network). 0: no limit. Loopback addresses are not counted.",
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
        "How long a client may read nothing while a response waits for it. Then its connection closes, and a participant can resume.",
    ),
    node(
        "limit.max_request_memory",
        "bytes",
        "134217728",
        "Most memory for requests that are being received, of all clients together. 0: no limit.",
    ),
    node(
        "limit.max_unread_size",
        "bytes",
        "4194304",
        "Most signal responses that may wait for one client. A client that does not read loses its connection and can resume. 0: no limit.",
    ),
    node(
        "limit.max_unread_memory",
        "bytes",
        "268435456",
        "Most signal responses that may wait for all clients together; above it, the clients with the most waiting lose their connections first. 0: no limit.",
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
        "Largest sum of a participant's data blobs, keys included. 0: 1 MiB.",
    ),
    node(
        "limit.session_changes_per_second",
        "number",
        "50",
        "Changes of room state (metadata, attributes, mutes, subscriptions, tracks) per session, ten seconds' worth at once. More wait. 0: no limit.",
    ),
    node(
        "limit.session_change_bytes_per_second",
        "bytes",
        "65536",
        "The same, in bytes.",
    ),
    node(
        "limit.joins_per_second",
        "number",
        "0",
        "New joins at a node, ten seconds' worth at once. More are refused with status 503. Resumes are not counted. 0: no limit.",
    ),
    node(
        "limit.api_changes_per_second",
        "number",
        "2000",
        "Changes by the server API of a node, ten seconds' worth at once. More are refused with status 429. 0: no limit.",
    ),
    node(
        "limit.api_change_bytes_per_second",
        "bytes",
        "4194304",
        "The same, in bytes.",
    ),
    node(
        "limit.offers_per_second",
        "number",
        "10",
        "Offers of one client that are answered per second. Beyond it only its newest offer is answered, a little later. 0: no limit.",
    ),
    node(
        "limit.update_bytes_per_second",
        "bytes",
        "16384",
        "Bytes about one participant that each other client is sent per second. Beyond it updates are merged: clients see the newest state a little later. 0: no limit.",
    ),
    node(
        "limit.data_messages_per_second",
        "number",
        "5000",
        "Data messages that one client may send per second. Beyond it the client is slowed down. 0: no limit.",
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
        "How often clients are told to ping. Smaller values notice a frozen node sooner and cost traffic.",
    ),
    node(
        "signal.ping_timeout",
        "seconds",
        "15",
        "After how much silence clients give their signal connection up. Keep it at twice the interval or more.",
    ),
    cluster(
        "cluster.name",
        "text",
        "\"flotilla\"",
        "Name of the cluster. A data folder remembers it, so that a node never starts with another cluster's data.",
    ),
    node(
        "cluster.node_id",
        "number, 1 and up",
        "1",
        "Number of this node, unique in the cluster and never given to another machine while its old record exists.",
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
        "Where clients reach this region, such as `wss://fra.rtc.example.org`. Give all its nodes the same.",
    ),
    list(node(
        "cluster.region_networks",
        "list of CIDR",
        "[]",
        "Networks of the clients for which this region is the nearest. Give all its nodes the same.",
    )),
    node(
        "cluster.region_failure_detection",
        "duration",
        "5s",
        "Time without a message after which this region reports another one as silent. At least 3s.",
    ),
    node(
        "cluster.data_dir",
        "path",
        "\"flotilla-data\"",
        "Folder of the Raft log, snapshots and the cluster's certificate. Back it up or lose the node, never share it.",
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
        "`rtc.node_ip` or the host's address, with the port of `cluster.bind`",
        "Where the other nodes reach it.",
    ),
    node(
        "cluster.relay_ip",
        "IP address",
        "`rtc.node_ip` or the host's address",
        "Where the other nodes send media for this node.",
    ),
    node(
        "cluster.relay_port",
        "port",
        "`rtc.udp_port`",
        "First port at `cluster.relay_ip`, if a NAT between the nodes changes the ports.",
    ),
    node(
        "cluster.client_url",
        "URL",
        "http://<address>:<port>",
        "Where clients reach this very node; shown by the admin API and the demo page.",
    ),
    node(
        "cluster.secret",
        "text, 16 characters or more",
        "none (only `dev` works without)",
        "Shared by all nodes: authenticates every call between nodes and is the root of the relays' keys. Whoever has it is a node.",
    ),
    node(
        "cluster.secret_file",
        "path",
        "none",
        "File that holds `cluster.secret` instead.",
    ),
    list(node(
        "cluster.seeds",
        "list of host:port",
        "[]",
        "Cluster addresses of other nodes to join at. Needed once; afterwards the members are known.",
    )),
    cluster(
        "cluster.voters",
        "1, 3, 5 or 7",
        "3",
        "How many nodes of a region vote. The others follow and take over a dead voter's place.",
    ),
    cluster(
        "cluster.heartbeat",
        "duration",
        "50ms",
        "Time between a leader's heartbeats. It doubles while all members confirm in time, if `election_timeout_max` is six heartbeats or more. Below 30 ms a busy machine causes needless elections.",
    ),
    cluster(
        "cluster.election_timeout_min",
        "duration",
        "150ms",
        "Least time without the leader before an election. At least twice the heartbeat.",
    ),
    cluster(
        "cluster.election_timeout_max",
        "duration",
        "300ms",
        "Greatest such time.",
    ),
    cluster(
        "cluster.voter_replace_after",
        "duration",
        "5m",
        "How long a voter may be unreachable before another node takes its vote.",
    ),
    cluster(
        "cluster.failure_detection",
        "duration",
        "500ms",
        "How long a node may be silent before a majority of the voters takes it for lost and its participants move to other nodes; also how long it may be without contact before it stops sending media by itself. A process that has ended is noticed at once, without this. Smaller values find frozen nodes sooner and need a steadier network: the round trip and its variation must stay well below.",
    ),
    cluster(
        "cluster.node_lost_after",
        "duration",
        "10s",
        "How long a node that answers may fail to work (its disk or its log stalls, its sessions do not connect, or the leader cannot reach it while others can) before its participants move to other nodes.",
    ),
    cluster(
        "cluster.clock_skew_max",
        "duration",
        "5s",
        "A node whose clock differs by more is not let in: tokens and deadlines would be judged wrongly.",
    ),
    node(
        "cluster.tls.cert_file",
        "path",
        "none (plain)",
        "PEM certificate of this node for calls between nodes. With it all three of `cluster.tls` are needed, on all nodes.",
    ),
    node(
        "cluster.tls.key_file",
        "path",
        "none",
        "PEM private key of that certificate.",
    ),
    node(
        "cluster.tls.ca_file",
        "path",
        "none",
        "PEM certificates of the authority that both sides of a call are checked against.",
    ),
    node(
        "cluster.tls.domain",
        "text",
        "\"flotilla\"",
        "Name that the other nodes' certificates must carry.",
    ),
    node(
        "admin.bind",
        "address:port",
        "127.0.0.1:7891",
        "Where the admin gRPC listens.",
    ),
    node(
        "admin.advertise",
        "host:port",
        "`admin.bind`",
        "Where operators reach it; part of the node's record.",
    ),
    node(
        "admin.token",
        "text",
        "none",
        "Token that admin calls must carry, 8 characters or more. Needed unless `admin.bind` is a loopback address or mutual TLS is set.",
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
        "PEM private key of that certificate.",
    ),
    node(
        "admin.tls.client_ca_file",
        "path",
        "none",
        "PEM certificates of the authority that callers must be certified by.",
    ),
    node(
        "drain.notice",
        "duration",
        "2s",
        "How long a draining node answers health checks with 406 before the first participant moves. Longer than balancers take to notice: a client that is asked to resume too early is led back here.",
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
        "How long a process that is asked to stop may take to move its participants, if there is another node. Whoever is left then moves at once.",
    ),
    node(
        "rebalance.after",
        "duration",
        "30s",
        "How long this node must have served clearly more than its share before it asks clients to resume elsewhere.",
    ),
    node(
        "rebalance.participants_per_second",
        "number",
        "0",
        "How many clients per second are asked to resume elsewhere while this node serves over 20 % (and two participants) more than its share, as after a node has joined. 0: none. Worth it with a balancer that leads new connections to the node with the fewest; each move costs its client a resume.",
    ),
    node(
        "demo.enabled",
        "true or false",
        "false (true with `dev` and `demo`)",
        "Serve the demo page and let anybody draw a token from it. Never on a server that strangers can reach.",
    ),
    node(
        "demo.allow_kill",
        "true or false",
        "false (true with `demo`)",
        "Let the demo page end the node's process. Needs `demo.enabled`.",
    ),
];
