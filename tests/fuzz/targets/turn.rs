//! Fuzzes the framing of ICE-TCP and TURN streams, and the TURN session that handles the frames.
//!
//! Each fuzzed message is sent twice: unchanged, and with a valid signature so that it passes
//! authentication.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::{Duration, Instant};

use aws_lc_rs::hmac;
use flotilla_media::framing::{FRAME_LEN_MAX, Framing};
use flotilla_media::path::{Carrier, ConnectionId};
use flotilla_media::peer::ice::request_ufrag;
use flotilla_media::turn::{TurnError, TurnOutput, TurnPolicy, TurnSession, User};
use flotilla_signal::ice_servers::TurnUser;

const MEDIA: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)), 7882);
/// The TURN long-term credential key: the MD5 of `anna:livekit:right` (user, realm, password).
const KEY: u128 = 0x398c_9768_6bbc_6edd_a6a2_7622_36fb_1b57;

struct AnyUser;

impl TurnPolicy for AnyUser {
    fn user(&self, name: &str) -> Option<User> {
        let has_expired = TurnUser::named(
            name,
            &super::keys(),
            &flotilla_signal::seal::Cipher::new([0; 32], []),
        )
        .is_some();
        Some(User {
            password: "right".to_owned(),
            has_expired,
        })
    }

    fn allocate(&mut self, _: &str, _: Option<bool>) -> Result<SocketAddr, TurnError> {
        Ok(MEDIA)
    }

    fn permits(&self, ip: IpAddr, port: Option<u16>) -> bool {
        ip == MEDIA.ip() && port.is_none_or(|port| port == MEDIA.port())
    }
}

fn signed(message: &[u8]) -> Vec<u8> {
    let mut bytes = message.to_vec();
    bytes[2..4].copy_from_slice(&(message.len() as u16 + 4).to_be_bytes());
    let key = hmac::Key::new(hmac::HMAC_SHA1_FOR_LEGACY_USE_ONLY, &KEY.to_be_bytes());
    [
        &bytes[..],
        &[0, 8, 0, 20],
        hmac::sign(&key, &bytes).as_ref(),
    ]
    .concat()
}

pub(crate) fn run(mut bytes: &[u8]) {
    let Ok(Some(framing)) = Framing::detect(bytes) else {
        return;
    };
    let mut session = TurnSession::new(ConnectionId(1), MEDIA, Carrier::Tcp, "once".to_owned());
    let mut now = Instant::now();
    while let Ok(Some(frame)) = framing.next(bytes) {
        let content = &bytes[frame.content];
        assert!(content.len() <= FRAME_LEN_MAX && frame.end > 0);
        bytes = &bytes[frame.end..];
        if framing == Framing::Ice {
            let _ = request_ufrag(content);
            continue;
        }
        now += Duration::from_secs(30);
        for message in [content, &signed(content)] {
            let mut answer = Vec::new();
            match session.handle(now, message, &mut AnyUser) {
                TurnOutput::Reply(reply, _) => answer = reply,
                TurnOutput::Data { to, payload, .. } => {
                    assert_eq!(to, MEDIA, "no other address is reached");
                    let payload = &message[payload];
                    session.write(now, 0, &payload[..payload.len().min(1400)], &mut answer);
                }
                TurnOutput::Discard(_) => continue,
            }
            let end = framing.next(&answer).ok().flatten().map(|frame| frame.end);
            assert_eq!(end, Some(answer.len()), "an answer is one whole frame");
        }
    }
}
