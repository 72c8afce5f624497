//! The STUN servers, TURN servers and credentials that a client receives when it joins or resumes.
//!
//! The embedded server uses LiveKit's credential scheme. Credentials derive from an API key, so
//! every node can verify them.

use std::time::Duration;

use aws_lc_rs::{digest, hmac};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use flotilla_model::id::{ParticipantSid, ProjectId, UnixMillis};
use livekit_protocol as proto;

use crate::seal::Cipher;
use crate::token::{Claims, Keys};

const ALPHABET: &[u8; 62] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789";

/// A STUN or TURN server.
#[derive(Clone)]
pub struct IceServer {
    /// The server's URLs (RFC 7064, RFC 7065).
    pub urls: Vec<String>,
    /// The credential scheme.
    pub login: Login,
}

impl std::fmt::Debug for IceServer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.urls.fmt(f)
    }
}

/// The credential scheme of a TURN server.
#[derive(Clone)]
pub enum Login {
    /// Credentials for Flotilla's embedded TURN server, valid for the given duration.
    Embedded(Duration),
    /// A shared secret and the lifetime of the derived credentials (draft-uberti-behave-turn-rest
    /// §2.2).
    SharedSecret(String, Duration),
    /// One user name and password for all clients.
    Fixed(String, String),
    /// A STUN server needs no credentials.
    None,
}

impl IceServer {
    /// Returns the server's URLs with credentials for the participant that has joined with `claims`.
    #[must_use]
    pub fn offer(
        &self,
        (keys, cipher): (&Keys, &Cipher),
        (claims, sid): (&Claims, &ParticipantSid),
        now: UnixMillis,
    ) -> Option<proto::IceServer> {
        let expiry = |ttl: &Duration| now.0 / 1000 + ttl.as_secs();
        let (username, credential) = match &self.login {
            Login::Embedded(ttl) => {
                let key = keys.secret_of(claims).map_or("", |_| &claims.iss);
                let name = encode(format!("{key}|{}|{}", sid.as_str(), expiry(ttl)).as_bytes());
                let password = TurnUser::named(&name, keys, cipher)?.password;
                (name, password)
            }
            Login::SharedSecret(secret, ttl) => {
                let name = format!("{}:{}", expiry(ttl), sid.as_str());
                let key = hmac::Key::new(hmac::HMAC_SHA1_FOR_LEGACY_USE_ONLY, secret.as_bytes());
                let password = BASE64_STANDARD.encode(hmac::sign(&key, name.as_bytes()));
                (name, password)
            }
            Login::Fixed(name, password) => (name.clone(), password.clone()),
            Login::None => Default::default(),
        };
        Some(proto::IceServer {
            urls: self.urls.clone(),
            username,
            credential,
        })
    }
}

/// A user of the embedded TURN server.
#[derive(Clone)]
pub struct TurnUser {
    /// The project of its key, whose holder can choose any sid.
    pub project: ProjectId,
    /// The participant that the username was issued to.
    pub sid: ParticipantSid,
    /// The time after which the user cannot create allocations.
    pub expires_at: UnixMillis,
    /// The password derived from the username and the API secret.
    pub password: String,
}

impl TurnUser {
    /// Parses a TURN username. Returns `None` if it is malformed or has an unknown API key.
    ///
    /// A name without a key is that of a running session whose key is gone, or that has a stream key. Its
    /// password derives from `cipher`.
    #[must_use]
    pub fn named(name: &str, keys: &Keys, cipher: &Cipher) -> Option<Self> {
        let text = String::from_utf8(decode(name)?).ok()?;
        let (rest, expiry) = text.rsplit_once('|')?;
        let (key, sid) = rest.rsplit_once('|')?;
        let expiry: u64 = expiry.parse().ok()?;
        let (project, secret) = match key {
            "" => (
                ProjectId::DEFAULT,
                encode(&cipher.seal_with(b"TURN", Vec::new())),
            ),
            key => keys.find(key)?,
        };
        let hashed = format!("{secret}|{sid}|{expiry}");
        Some(Self {
            project,
            sid: sid.into(),
            expires_at: UnixMillis(expiry.saturating_mul(1000)),
            password: encode(digest::digest(&digest::SHA256, hashed.as_bytes()).as_ref()),
        })
    }
}

/// Returns how many input bits the next digit encodes in LiveKit's variable-length base62. The
/// width is 5 if the low five bits of `digit` equal 30 or 31, and otherwise 6. The digit values 62
/// and 63 therefore never occur.
const fn width(digit: u32) -> u32 {
    if digit & 30 == 30 { 5 } else { 6 }
}

fn encode(bytes: &[u8]) -> String {
    let mut text = String::new();
    let mut bytes = bytes.iter().rev();
    let mut bits = 0_u32;
    let mut count = 0_u32;
    loop {
        if count <= 6
            && let Some(byte) = bytes.next()
        {
            bits |= u32::from(*byte) << count;
            count += 8;
        }
        if count == 0 {
            return text;
        }
        let width = width(bits);
        text.push(ALPHABET[(bits % (1 << width)) as usize].into());
        bits >>= width;
        // If at most one input bit remains and it is zero, stop without encoding another digit.
        count = if count <= 6 && bits == 0 {
            0
        } else {
            count - width
        };
    }
}

/// Decodes LiveKit's base62. Leading zero bytes may be lost, so use it only for text.
fn decode(text: &str) -> Option<Vec<u8>> {
    let mut bytes = Vec::new();
    let mut bits = 0_u32;
    let mut count = 0;
    for letter in text.bytes() {
        let digit = ALPHABET.iter().position(|known| *known == letter)? as u32;
        bits |= digit << count;
        count += width(digit);
        if count >= 8 {
            bytes.push(bits as u8);
            bits >>= 8;
            count -= 8;
        }
    }
    bytes.extend((bits != 0).then_some(bits as u8));
    bytes.reverse();
    Some(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn login(login: Login) -> [String; 2] {
        let keys = Keys::new(vec![
            ("other".into(), "x".into()),
            ("devkey".into(), "secret".into()),
        ]);
        let claims = Claims {
            iss: "devkey".into(),
            signer: crate::token::Fingerprint::of("devkey", "secret"),
            ..Claims::default()
        };
        let server = IceServer {
            urls: Vec::new(),
            login,
        };
        let offered = server.offer(
            (&keys, &Cipher::new([0; 32], [])),
            (&claims, &"PA_one".into()),
            UnixMillis(1_800_000_000_000),
        );
        offered
            .map(|offered| [offered.username, offered.credential])
            .expect("there is a key")
    }

    /// The expected values come from LiveKit's base62 package and Go's HMAC.
    #[test]
    fn turn_credentials_match_livekit() {
        let ttl = Duration::from_secs(300);
        assert_eq!(
            login(Login::Embedded(ttl)),
            [
                "wAzMwADMwADOxwXZu92XBBFfyrs1srMyA",
                "CDFpElivPRbWR8RffaBEFWxqUCqCKbKET2rUHmlasIh"
            ]
        );
        assert_eq!(
            login(Login::SharedSecret("shared".into(), ttl)),
            ["1800000300:PA_one", "dwF/oAa6PICxTxq4celRaOpO0hg="]
        );
        let all: String = (0..=u16::MAX)
            .map(|n| encode(&[(n >> 8) as u8, n as u8, (n % 251) as u8]))
            .collect();
        assert_eq!(
            encode(digest::digest(&digest::SHA256, all.as_bytes()).as_ref()),
            "ij3VpGfiJlpAPjiPATmdTzbnKCzteiEBOOnCA4wBrIg"
        );
    }

    proptest::proptest! {
        #[test]
        fn base62_round_trips_any_text(text in "\\PC{0,60}") {
            proptest::prop_assert_eq!(decode(&encode(text.as_bytes())), Some(text.into_bytes()));
        }
    }
}
