//! Tests of TURN authentication, permissions, channels and limits.

use rtc_crypto::providers::AwsLcRsCrypto;
use rtc_stun::integrity::MessageIntegrity;
use rtc_stun::message::{Message, MessageType, Method, Setter};
use rtc_turn::proto::PROTO_TCP;
use rtc_turn::proto::data::Data;
use rtc_turn::proto::peeraddr::PeerAddress;

use super::TurnError::*;
use super::*;

const MEDIA: &str = "192.0.2.1:7882";

fn address(text: &str) -> SocketAddr {
    text.parse().expect("an address")
}

fn peer(text: &str) -> Box<dyn Setter> {
    let address = address(text);
    Box::new(PeerAddress {
        ip: address.ip(),
        port: address.port(),
    })
}

struct SingleAddressPolicy {
    has_expired: bool,
}

impl TurnPolicy for SingleAddressPolicy {
    fn user(&self, name: &str) -> Option<User> {
        (name != "unknown").then(|| User {
            password: "right".into(),
            has_expired: self.has_expired,
        })
    }

    fn allocate(&mut self, _: &str, _: Option<bool>) -> Result<SocketAddr, TurnError> {
        Ok(address("192.0.2.1:50000"))
    }

    fn permits(&self, ip: IpAddr, port: Option<u16>) -> bool {
        SocketAddr::new(ip, port.unwrap_or(7882)) == address(MEDIA)
    }
}

struct Client {
    now: Instant,
    session: TurnSession,
    node: SingleAddressPolicy,
    /// The TURN username, password and nonce that authenticate requests.
    login: [&'static str; 3],
    id: u8,
}

impl Client {
    fn new(carrier: Carrier) -> Self {
        Self {
            now: crate::test_epoch(),
            session: TurnSession::new(
                ConnectionId(1),
                address("198.51.100.1:9"),
                carrier,
                "fresh".into(),
            ),
            node: SingleAddressPolicy { has_expired: false },
            login: ["anna", "right", "fresh"],
            id: 0,
        }
    }

    fn bound(carrier: Carrier) -> Self {
        let mut client = Self::new(carrier);
        assert_eq!(
            (client.allocate(), client.bind(0x4000, MEDIA)),
            (None, None)
        );
        client
    }

    fn signed(&mut self, method: Method, mut attributes: Attributes) -> Vec<u8> {
        let [name, password, nonce] = self.login.map(str::to_owned);
        attributes.push(Box::new(TextAttribute::new(ATTR_USERNAME, name.clone())));
        attributes.push(Box::new(TextAttribute::new(ATTR_NONCE, nonce)));
        let key = MessageIntegrity::new_long_term_integrity_with_provider(
            name,
            REALM.into(),
            password,
            &AwsLcRsCrypto,
        );
        attributes.push(Box::new(key.expect("a key")));
        self.id += 1;
        message::encode(
            TransactionId([self.id; 12]),
            MessageType::new(method, CLASS_REQUEST),
            attributes,
        )
    }

    fn send(&mut self, bytes: &[u8]) -> Option<TurnError> {
        match self.session.handle(self.now, bytes, &mut self.node) {
            TurnOutput::Reply(_, error) => error,
            TurnOutput::Discard(error) => Some(error),
            TurnOutput::Data { to, payload, .. } => {
                assert_eq!((to, &bytes[payload]), (address(MEDIA), &b"hello"[..]));
                None
            }
        }
    }

    fn request(&mut self, method: Method, attributes: Attributes) -> Option<TurnError> {
        let bytes = self.signed(method, attributes);
        self.send(&bytes)
    }

    fn allocate(&mut self) -> Option<TurnError> {
        self.request(
            METHOD_ALLOCATE,
            vec![Box::new(RequestedTransport {
                protocol: PROTO_UDP,
            })],
        )
    }

    fn bind(&mut self, channel: u16, to: &str) -> Option<TurnError> {
        self.request(
            METHOD_CHANNEL_BIND,
            vec![Box::new(ChannelNumber(channel)), peer(to)],
        )
    }

    fn indicate(&mut self, to: &str) -> Option<TurnError> {
        let attributes = vec![peer(to), Box::new(Data(b"hello".into()))];
        self.send(&message::encode(
            TransactionId([0; 12]),
            send_indication(),
            attributes,
        ))
    }

    fn receive(&mut self) -> Vec<u8> {
        let mut out = Vec::new();
        self.session.write(self.now, 0, b"hello", &mut out);
        out
    }
}

#[test]
fn turn_allocate_fails_with_bad_credentials_or_an_existing_allocation() {
    let mut client = Client::new(Carrier::Udp);
    let tcp = Box::new(RequestedTransport {
        protocol: PROTO_TCP,
    });
    assert_eq!(
        client.request(METHOD_ALLOCATE, vec![tcp]),
        Some(UnsupportedTransport)
    );
    for (login, has_expired, error) in [
        (["unknown", "right", "fresh"], false, Some(BadCredentials)),
        (["anna", "wrong", "fresh"], false, Some(BadCredentials)),
        (["anna", "right", "old"], false, Some(StaleNonce)),
        (["anna", "right", "fresh"], true, Some(ExpiredCredentials)),
        (["anna", "right", "fresh"], false, None),
    ] {
        client.login = login;
        client.node.has_expired = has_expired;
        assert_eq!(client.allocate(), error);
        assert_eq!(client.session.deadline().is_some(), error.is_none());
    }
    client.id -= 1;
    assert_eq!(client.allocate(), None, "a retransmission");
    assert_eq!(client.allocate(), Some(AllocationMismatch));
    client.login[0] = "ben";
    assert_eq!(client.bind(0x4000, MEDIA), Some(OtherUser));
}

#[test]
fn turn_server_forwards_only_to_sfu_media_ports_for_which_the_client_has_a_permission() {
    let mut client = Client::new(Carrier::Udp);
    assert_eq!(client.indicate(MEDIA), Some(AllocationMismatch));
    client.allocate();
    let both = vec![peer(MEDIA), peer("127.0.0.1:7882")];
    assert_eq!(
        client.request(METHOD_CREATE_PERMISSION, both),
        Some(ForbiddenPeer)
    );
    let mut unsigned = Message::new();
    unsigned
        .write(&client.signed(METHOD_CREATE_PERMISSION, vec![]))
        .expect("decodes");
    peer(MEDIA).add_to(&mut unsigned).expect("fits");
    assert_eq!(client.send(&unsigned.raw), Some(Malformed));
    assert_eq!(client.indicate(MEDIA), Some(ForbiddenPeer));

    assert_eq!(
        client.request(METHOD_CREATE_PERMISSION, vec![peer("192.0.2.1:0")]),
        None
    );
    assert_eq!(client.indicate(MEDIA), None);
    assert!(
        client.receive().starts_with(&[0x00, 0x17]),
        "a Data indication"
    );
    assert_eq!(client.indicate("192.0.2.1:22"), Some(ForbiddenPeer));
    client.now += PERMISSION_LIFETIME;
    assert_eq!(client.indicate(MEDIA), Some(ForbiddenPeer));
    assert!(client.receive().is_empty());
}

#[test]
fn channel_data_is_padded_on_tcp_only() {
    let padded = b"\x40\0\0\x05hello\0\0\0";
    for (carrier, len) in [(Carrier::Udp, 9), (Carrier::Tcp, 12), (Carrier::Tls, 12)] {
        let mut client = Client::bound(carrier);
        assert_eq!(client.receive(), padded[..len]);
        assert_eq!(client.send(&padded[..len]), None);
        assert_eq!(client.send(&padded[..8]), Some(Malformed));
        assert_eq!(client.bind(0x4001, MEDIA), Some(Malformed));
    }
}

#[test]
fn expired_credentials_refresh_an_allocation_only_while_it_carries_media() {
    let mut client = Client::bound(Carrier::Tcp);
    client.node.has_expired = true;
    let forever = || -> Attributes { vec![Box::new(Lifetime(DEFAULT_LIFETIME * 1000))] };
    for _ in 0..5 {
        client.receive();
        client.now += DEFAULT_LIFETIME / 2;
        assert_eq!(client.request(METHOD_REFRESH, forever()), None);
        assert_eq!(
            client.session.deadline(),
            Some(client.now + DEFAULT_LIFETIME)
        );
    }
    client.now += DEFAULT_LIFETIME / 2;
    assert_eq!(
        client.request(METHOD_REFRESH, forever()),
        Some(ExpiredCredentials)
    );
    assert_eq!(
        client.request(METHOD_REFRESH, vec![Box::new(Lifetime(Duration::ZERO))]),
        None
    );
    assert_eq!(client.indicate(MEDIA), Some(AllocationMismatch));
}

#[test]
fn turn_requests_are_rate_limited() {
    let mut client = Client::bound(Carrier::Tcp);
    let last = (0..REQUESTS_MAX)
        .filter_map(|_| client.bind(0x4000, MEDIA))
        .next();
    assert_eq!(last, Some(TooManyRequests));
    client.now += Duration::from_secs(1);
    assert_eq!(client.bind(0x4000, MEDIA), None);
}
