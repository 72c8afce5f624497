//! Fuzz targets for every parser and state machine that handles external input. None may panic.
//!
//! `cargo fuzz` runs them through `tests/fuzz/fuzz_targets`. `tests/corpus.rs` replays the corpus
//! and random mutations on stable Rust.

use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use flotilla_media::command::{Channel, Command, PeerId, PeerRole, Quirks, Restore, Settings};
use flotilla_media::engine::{Engine, EngineConfig, Output};
use flotilla_media::forward::track::REORDER_CLIENT;
use flotilla_media::peer::dtls::Certificate;
use flotilla_media::peer::snapshot::{ConnectionSnapshot, TransportSnapshot, decode, encode};
use flotilla_media::receive::nack::Origin;
use flotilla_media::receive::stream::{Arrival, SequenceNumber, Stream};
use flotilla_media::receive::svc::Splitter;
use flotilla_media::{codec, peer, rtp};
use flotilla_model::encoding;
use flotilla_model::id::{BootId, Identity, NodeId, UnixMillis};
use flotilla_signal::api::io_info::IoMethod;
use flotilla_signal::api::step::Context;
use flotilla_signal::api::{self, ApiRequest, Format};
use flotilla_signal::config::SessionConfig;
use flotilla_signal::connect::{self, Endpoint};
use flotilla_signal::id_source::IdSource;
use flotilla_signal::token::{self, Claims, Keys, SipGrant, VideoGrant};
use flotilla_signal::{data, psrpc, resp, wire};

#[path = "targets/draw.rs"]
mod draw;
#[path = "targets/engine.rs"]
mod engine_play;
#[path = "targets/node.rs"]
mod node;
#[path = "targets/recording.rs"]
mod recording;
#[path = "targets/relay.rs"]
mod relay;
#[path = "targets/requests.rs"]
mod requests;
#[path = "targets/session.rs"]
mod session;
#[path = "targets/store.rs"]
mod store;
#[path = "targets/turn.rs"]
mod turn;

/// A fuzz target's name and entry point.
pub(crate) type Target = (&'static str, fn(&[u8]));

/// All fuzz targets. Each has a folder in the corpus.
pub(crate) const TARGETS: &[Target] = &[
    ("signal_binary", signal_binary),
    ("signal_text", signal_text),
    ("psrpc", psrpc_payload),
    ("resp", resp_stream),
    ("recording", recording::run),
    ("join_request", join_request),
    ("upgrade_query", upgrade_query),
    ("token", verify_token),
    ("data_packet", data_packet),
    ("room_service", room_service_call),
    ("log_entry", log_entry),
    ("snapshot", snapshot),
    ("sdp", sdp),
    ("transport_snapshot", transport_snapshot),
    ("restore", restore),
    ("datagrams", datagrams),
    ("dtls", peer::dtls::check_handshake),
    ("transport_cc", |bytes| {
        flotilla_media::bwe::check_feedback(Instant::now(), bytes)
    }),
    ("rtp", rtp_packet),
    ("rtcp", rtcp_compound),
    ("payload", payload),
    ("svc", svc_stream),
    ("session", session::run),
    ("engine", engine_play::run),
    ("relay_message", relay::plain),
    ("relay_packet", relay::sealed),
    ("turn", turn::run),
    ("store", store::run),
    ("raft_wire", flotilla_raft::check_wire),
    ("configuration", node::configuration),
    ("mesh", node::mesh),
    ("admin_page", flotilla_node::api::admin::check_page),
];

/// Returns the entry point of the fuzz target `name`.
///
/// # Panics
/// Panics if no target has that name.
#[must_use]
pub(crate) fn target(name: &str) -> fn(&[u8]) {
    TARGETS
        .iter()
        .find(|(known, _)| *known == name)
        .expect("the target exists")
        .1
}

const BYTES_MAX: usize = 2 << 20;

fn keys() -> Keys {
    Keys::new(vec![("devkey".to_owned(), "secret".to_owned())])
}

fn signal_binary(bytes: &[u8]) {
    let _ = wire::Codec::new(BYTES_MAX).decode_binary(bytes);
}

fn signal_text(bytes: &[u8]) {
    let _ = wire::Codec::new(BYTES_MAX).decode_text(bytes);
}

fn join_request(bytes: &[u8]) {
    let _ = connect::decode_join_request(bytes, 1 << 20);
}

fn upgrade_query(bytes: &[u8]) {
    let Ok(query) = std::str::from_utf8(bytes) else {
        return;
    };
    let config = SessionConfig::new(NodeId(1), keys());
    for endpoint in [Endpoint::V0, Endpoint::V1] {
        let _ = connect::connect(endpoint, query, None, &config, UnixMillis(0));
    }
}

fn verify_token(bytes: &[u8]) {
    if let Ok(text) = std::str::from_utf8(bytes) {
        let _ = token::verify(text, &keys(), UnixMillis(0));
    }
}

fn data_packet(bytes: &[u8]) {
    let seen = data::inspect(bytes);
    let with = data::Rewrite {
        delegation: None,
        lossy: false,
        identity: "sender",
        sid: "PA_x",
        sequence: 7,
        destinations: &[Identity::from("other")],
    };
    let written = data::rewrite(bytes, &with);
    // Skip the remaining checks if parsing failed, because the server never forwards an unparsable
    // packet.
    let Ok(seen) = seen else {
        return;
    };
    let written = written.expect("a parsed packet can be rewritten");
    let again = data::inspect(&written).expect("encoded output decodes");
    assert_eq!(again.participant_identity, "sender");
    assert_eq!(again.sequence, 7);
    assert_eq!(again.destinations, with.destinations);
    assert_eq!(again.content, seen.content);
}

fn room_service_call(bytes: &[u8]) {
    let Some((first, body)) = bytes.split_first() else {
        return;
    };
    let methods: Vec<_> = api::Method::all().collect();
    let method = methods[usize::from(first >> 1) % methods.len()];
    let claims = Claims {
        video: Some(VideoGrant {
            room_create: true,
            room_list: true,
            ingress_admin: true,
            room_record: true,
            room_admin: true,
            room: "room".to_owned(),
            ..VideoGrant::default()
        }),
        sip: Some(SipGrant {
            admin: true,
            call: true,
        }),
        ..Claims::default()
    };
    let request = ApiRequest {
        viewers: &Default::default(),
        public_url: "",
        format: if first & 1 == 0 {
            Format::Protobuf
        } else {
            Format::Json
        },
        body,
        claims: &claims,
        config: &SessionConfig::new(NodeId(1), keys()),
        request_id: None,
        now: UnixMillis(0),
    };
    if let Ok(api::Call::Steps { first, .. }) = method.parse(&request, &mut IdSource::new([7; 32]))
    {
        let _ = first.resume(
            Context {
                state: &Default::default(),
                config: request.config,
                now: request.now,
            },
            (),
        );
    }
}

/// A payload from the workers' bus. Each method gets the body of a request.
fn psrpc_payload(bytes: &[u8]) {
    let Some(message) = psrpc::Message::decode(bytes) else {
        return;
    };
    let written = message.encode();
    assert_eq!(
        psrpc::Message::decode(&written)
            .expect("encoded output decodes")
            .encode(),
        written
    );
    if let psrpc::Message::Request(request) = message {
        let context = Context {
            state: &Default::default(),
            config: &SessionConfig::new(NodeId(1), keys()),
            now: UnixMillis(0),
        };
        for method in IoMethod::all() {
            let _ = (method.handle)(context, &request.body, &mut IdSource::new([7; 32]));
        }
    }
}

/// The bytes from a client of the embedded bus.
fn resp_stream(bytes: &[u8]) {
    let mut connection = resp::Connection::new("secret");
    let mut input = bytes.into();
    while let Ok(Some(action)) = connection.poll(&mut input) {
        assert!(connection.is_authenticated() || matches!(action, resp::Action::Reply(_)));
    }
}

fn log_entry(bytes: &[u8]) {
    if let Ok(entry) = encoding::decode_entry(bytes) {
        let written = encoding::encode_entry(&entry);
        assert_eq!(
            encoding::decode_entry(&written).expect("encoded output decodes"),
            entry
        );
        let mut state = flotilla_model::State::default();
        let _ = state.apply(&entry);
    }
}

fn snapshot(bytes: &[u8]) {
    if let Ok(state) = encoding::decode_snapshot(bytes) {
        let _ = encoding::state_hash(&state);
    }
}

fn sdp(bytes: &[u8]) {
    if let Ok(text) = std::str::from_utf8(bytes) {
        let _ = peer::sdp::parse::parse(text);
    }
}

fn engine(now: Instant) -> Engine {
    static CERTIFICATE: OnceLock<Arc<Certificate>> = OnceLock::new();
    let certificate = CERTIFICATE
        .get_or_init(|| Arc::new(Certificate::generate().expect("a certificate")))
        .clone();
    let here = "127.0.0.1:7882".parse().expect("an address");
    let config = EngineConfig::new(
        NodeId(1),
        BootId(1),
        [1; 32],
        certificate,
        vec![here],
        [2; 32],
    );
    Engine::new(now, config)
}

/// Checks that a `ConnectionSnapshot` survives encoding and decoding, then restores a peer
/// connection from its transport state.
fn transport_snapshot(bytes: &[u8]) {
    let Ok(snapshot) = decode::<ConnectionSnapshot>(bytes) else {
        return;
    };
    let written = encode(&snapshot);
    let again = decode::<ConnectionSnapshot>(&written).expect("encoded output decodes");
    assert!(again == snapshot);
    continue_peer(PeerRole::Single, Some(snapshot.transport), None);
}

/// Restores a connection from a client's previous offer and answer, separated by a zero byte.
fn restore(bytes: &[u8]) {
    let mut texts = bytes
        .splitn(2, |byte| *byte == 0)
        .map(|text| String::from_utf8_lossy(text).into_owned());
    let (Some(offer), Some(answer)) = (texts.next(), texts.next()) else {
        return;
    };
    for role in [PeerRole::Subscriber, PeerRole::Single] {
        continue_peer(role, None, Some((offer.clone(), answer.clone())));
    }
}

fn continue_peer(
    role: PeerRole,
    transport: Option<TransportSnapshot>,
    descriptions: Option<(String, String)>,
) {
    let mut now = Instant::now();
    let mut engine = engine(now);
    let peer = PeerId(1);
    let again = descriptions.as_ref().map(|(offer, _)| offer.clone());
    let restore = Restore {
        transport,
        descriptions: descriptions.map(|(offer, answer)| (offer.into(), answer.into())),
        channels: vec![(Channel::Reliable, 1), (Channel::Lossy, 3)],
        sequence: 7,
        logs: Vec::new(),
        sent: Vec::new(),
    };
    let mut commands = vec![
        Command::CreatePeer {
            peer,
            role,
            negotiated_channels: false,
            quirks: Quirks::default(),
            restore: Some(Box::new(restore)),
        },
        Command::Subscribe {
            peer,
            track: "TR_AM".into(),
            stream: "PA_x|TR_AM".to_owned(),
            settings: Settings::default(),
        },
        Command::RestartIce { peer },
    ];
    commands.extend(again.map(|sdp| Command::Offer {
        peer,
        id: 1,
        sdp: Box::new(sdp.into()),
    }));
    commands.push(Command::Export { peer });
    for command in commands {
        engine.handle_command(now, command);
    }
    for _ in 0..4 {
        drain(now, &mut engine);
        now += Duration::from_millis(500);
    }
}

/// Feeds datagrams to a media engine on a virtual clock. The input repeats three fields: a 16-bit
/// length, a delay in milliseconds and the datagram.
fn datagrams(bytes: &[u8]) {
    let start = Instant::now();
    let mut now = start;
    let mut engine = engine(now);
    let mut rest = bytes;
    while let [high, low, pause, tail @ ..] = rest {
        let length = (usize::from(*high) << 8 | usize::from(*low))
            .min(tail.len())
            .min(2048);
        let (datagram, after) = tail.split_at(length);
        rest = after;
        let from = std::net::SocketAddr::from(([127, 0, 0, 1], 1000 + u16::from(*pause)));
        engine.handle_datagram(now, from, &mut datagram.to_vec());
        now += Duration::from_millis(u64::from(*pause));
        drain(now, &mut engine);
    }
}

/// Runs the engine's timers, and drops its datagrams and events.
fn drain(now: Instant, engine: &mut Engine) {
    while let Output::Send(transmits) = engine.poll_output(now) {
        transmits.clear();
    }
    while engine.poll_event().is_some() {}
}

fn rtp_packet(bytes: &[u8]) {
    if let Ok(header) = rtp::packet::Header::parse(bytes) {
        assert!(header.payload.end <= bytes.len() && header.payload.start <= header.payload.end);
    }
    for profile in [0xbede, 0x1000] {
        let _ = rtp::extension::elements(profile, bytes).count();
    }
}

fn rtcp_compound(bytes: &[u8]) {
    let _ = rtp::rtcp::packets(bytes).count();
    let _ = rtp::twcc::read(bytes, |_, _| {});
}

/// Receives and splits a VP9 or AV1 stream. After the codec, the input repeats a packet: the distance
/// of its sequence number, the lengths of its dependency descriptor and its payload, and those two.
fn svc_stream(bytes: &[u8]) {
    let Some((first, mut rest)) = bytes.split_first() else {
        return;
    };
    let now = Instant::now();
    let source = Stream::new(flotilla_model::track::Quality::High, REORDER_CLIENT);
    let mut splitter = Splitter::new(source, 2);
    let mut sequence = 0_u16;
    while let [distance, descriptor_len, payload_len, tail @ ..] = rest {
        let (dependencies, tail) = tail.split_at(usize::from(*descriptor_len).min(tail.len()));
        let (payload, tail) = tail.split_at(usize::from(*payload_len).min(tail.len()));
        rest = tail;
        sequence = sequence.wrapping_add_signed(distance.cast_signed().into());
        let arrival = Arrival {
            numbering: SequenceNumber::Wire(sequence),
            timestamp: u32::from(sequence / 4),
            marker: sequence % 4 == 3,
            codec: [codec::Codec::Vp9, codec::Codec::Av1][usize::from(first & 1)],
            clock_rate: 90_000,
            extensions: Default::default(),
            dependencies,
            origin: Origin::Original,
            arrived: now,
        };
        if let Ok(accepted) = splitter.source.receive(now, &arrival, payload, true) {
            let parts = splitter.split(accepted.sequence, &[]);
            assert!(parts.iter().all(|part| part.layer < 3));
        }
    }
}

fn payload(bytes: &[u8]) {
    let Some((first, rest)) = bytes.split_first() else {
        return;
    };
    let codec = codec::Codec::from_number(first % 10);
    let _ = codec::inspect(codec, rest);
    let _ = codec::trailer::Trailer::find(codec, rest);
    let _ = codec::opus::duration(rest);
    let _ = codec::red::parse(rest);
}
