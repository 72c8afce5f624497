//! Descriptions of the configuration keys for congestion control, STUN, DTLS, TLS and TURN.

use super::{Key, list, node};

pub(super) const KEYS: &[Key] = &[
    list(node(
        "rtc.stun_servers",
        "list of host or host:port",
        "[]",
        "STUN servers to name to clients. Clients reach a node without one. The ESP32 SDK gets the node itself if no STUN or TURN server is set.",
    )),
    node(
        "rtc.congestion_control.enabled",
        "true or false",
        "true",
        "Choose each subscriber's video layers by its bandwidth. See docs/media.md.",
    ),
    node(
        "rtc.congestion_control.allow_pause",
        "true or false",
        "true",
        "Pause video if even its lowest layer does not fit. A client's `subscriberAllowPause` overrides it. LiveKit's default is false.",
    ),
    node(
        "rtc.dtls_rsa_min_bits",
        "number",
        "1024",
        "The smallest RSA key in a client's DTLS certificate, from 1024 to 8192. A higher bound excludes the ESP32 SDK before 0.3.10. See SECURITY.md.",
    ),
    node(
        "tls.port",
        "port",
        "443 with `tls.cert_file`, else off",
        "HTTPS and secure WebSocket. It may share the port of TURN and of `rtc.tcp_port`. 0: off.",
    ),
    node(
        "tls.cert_file",
        "path",
        "none",
        "PEM certificate chain for clients. Changes are reloaded within two seconds. A client whose SNI name does not match is refused.",
    ),
    node(
        "tls.key_file",
        "path",
        "none",
        "PEM private key of `cert_file`.",
    ),
    node(
        "turn.enabled",
        "true or false",
        "false",
        "The embedded TURN server. It reaches only this cluster's media ports. See docs/connectivity.md.",
    ),
    node(
        "turn.udp_port",
        "port",
        "off",
        "TURN over UDP, usually 3478 or 443.",
    ),
    node(
        "turn.tcp_port",
        "port",
        "off",
        "TURN over TCP without TLS: 80, 443, or 1024 and above.",
    ),
    node("turn.tls_port", "port", "off", "TURN over TLS."),
    node(
        "turn.public_tls_port",
        "port",
        "443",
        "Port advertised to clients for TURN over TLS.",
    ),
    node(
        "turn.domain",
        "name",
        "none",
        "Host name advertised to clients for TURN over TLS. It may resolve to any node of the cluster.",
    ),
    node(
        "turn.cert_file",
        "path",
        "`tls.cert_file`",
        "PEM certificate chain for `turn.domain`. It is reloaded as `tls.cert_file` is.",
    ),
    node(
        "turn.key_file",
        "path",
        "`tls.key_file`",
        "PEM private key of `cert_file`.",
    ),
    node(
        "turn.external_tls",
        "true or false",
        "false",
        "A proxy terminates TLS, and `turn.tls_port` accepts plain TCP.",
    ),
    list(node(
        "turn.bind_addresses",
        "list of IP addresses",
        "those of media",
        "Addresses that TURN listens on.",
    )),
    node(
        "turn.ttl_seconds",
        "seconds",
        "300",
        "Lifetime of the TURN credentials issued at a join or resume. Allocations that carry media outlive it.",
    ),
    node(
        "turn.per_user_relay_allocation_limit",
        "number",
        "32",
        "Allocations of one participant at this node. A client makes one for each URL, interface and peer connection. 0: no limit.",
    ),
    node(
        "turn.per_allocation_permission_limit",
        "number",
        "0",
        "Peer IP addresses that one allocation may have permissions for. 0 or less: the upper bound of 31.",
    ),
    list(node(
        "turn.allow_restricted_peer_cidrs",
        "list of addresses and networks",
        "[]",
        "Private and loopback media addresses of the cluster are reached only if they are listed here. The list opens no other address.",
    )),
    list(node(
        "turn.deny_peer_cidrs",
        "list of addresses and networks",
        "[]",
        "Media addresses to which TURN never relays.",
    )),
    node(
        "turn.proxy_protocol",
        "true or false",
        "false",
        "Turns `turn.proxy_protocol_trusted_cidrs` on.",
    ),
    list(node(
        "turn.proxy_protocol_trusted_cidrs",
        "list of addresses and networks",
        "[]",
        "As `proxy_protocol_trusted_cidrs`, for TURN's TCP ports only.",
    )),
];
